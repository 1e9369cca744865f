/**
 * Reads the states of servers in the caller's transaction, without sending them a message. The states are consistent
 * with each other, and include the changes of that transaction's earlier `callTx` calls.
 *
 * Owner: the caller's transaction attempt.
 *
 * 1. The headers and the states are read in one exclusive section, which parks the transaction's other fibers, so a
 *    concurrent `callTx` of the same transaction cannot change a state after its header was read. The prefetch precedes
 *    the section, so that concurrent readers share it.
 * 2. The states are decoded for this reader and enter no cache, because application code may modify them.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Result from "effect/Result"
import type { StateError } from "../../../../StateCodec.ts"
import type { Transaction } from "../../../../Transaction.ts"
import type * as Tuple from "../../../../Tuple.ts"
import { exclusiveSection } from "../../../store/transaction/attempt/exclusiveSection.ts"
import { withAttempt } from "../../../store/transaction/service.ts"
import { calleeStateErrors } from "../../core/handlers/backpressure.ts"
import { CurrentInvoker } from "../../core/handlers/purity.ts"
import type { Definition } from "../../definition/model.ts"
import { ServerKeys } from "../../storage/layout.ts"
import { firstStateRows, isLikelySplit, readCurrentState, withServerIdentity } from "../../storage/state.ts"
import { findCycle } from "./callTx.ts"

/** Returns the state of each server or its error. A server without a state has `undefined`. The tuids are in their stored form. */
export const readStates = (
  definition: Definition,
  tuids: ReadonlyArray<Tuple.Tuple>,
  operation: string
): Effect.Effect<Array<Result.Result<unknown, StateError>>, never, Transaction> =>
  withAttempt((tx, context) => {
    const servers = tuids.map((tuid) => ({ definition, keys: new ServerKeys(tx.prefix, tuid, definition) }))
    const caller = Context.get(context, CurrentInvoker)
    for (const server of servers) {
      const cycle = caller && findCycle(caller, server, operation)
      if (cycle !== undefined) return Effect.die(cycle)
      tx.contendFor(server.keys, "read")
    }
    const section = Effect.forEach(
      servers,
      (server) =>
        withServerIdentity(server, readCurrentState(definition, server.keys)).pipe(
          Effect.tapError((error) => Effect.sync(() => calleeStateErrors.add(error))),
          Effect.result
        ),
      { concurrency: "unbounded" }
    )
    const isSplit = isLikelySplit(tx, definition)
    const reads = () => servers.flatMap(({ keys }) => isSplit ? [keys.header, firstStateRows(keys)] : [keys.header])
    return tx.prefetch(reads).pipe(
      Effect.andThen(
        exclusiveSection(tx, caller?.scheduler ?? tx.scheduler!, context as Context.Context<Transaction>, section)
      )
    )
  })
