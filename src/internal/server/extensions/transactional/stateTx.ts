/**
 * Reads the states of servers in the caller's transaction, without sending them a message. Separate reads of two
 * accounts could miss money that is being transferred between them. Here the states are consistent with each other, and
 * include the changes of that transaction's earlier `callTx` calls.
 *
 * Owner: the caller's transaction attempt.
 *
 * 1. A state is read after its _header_, the row that describes it, and a concurrent `callTx` of the same transaction
 *    must not change the state in between. So the transaction's other fibers wait meanwhile (`exclusiveSection`). The
 *    rows are prefetched before that, so that concurrent readers share the round trip.
 * 2. The states share no object with the cache, because application code may modify them.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Result from "effect/Result"
import type { StateError } from "../../../../StateCodec.ts"
import type { Transaction } from "../../../../Transaction.ts"
import type * as Tuple from "../../../../Tuple.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import { exclusiveSection } from "../../../store/transaction/attempt/exclusiveSection.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import { calleeStateErrors } from "../../core/handlers/backpressure.ts"
import { CurrentInvoker } from "../../core/handlers/purity.ts"
import { type ReadMode, readThroughCache } from "../../core/instance/cachedReads.ts"
import { StateCache } from "../../core/instance/stateCache.ts"
import type { Definition } from "../../definition/model/model.ts"
import { ServerKeys } from "../../storage/layout/layout.ts"
import { firstStateRows, isLikelySplit } from "../../storage/state/state.ts"
import { findCycle } from "./callTx.ts"

/** Returns the state of each server or its error. A server without a state has `undefined`. The tuids are in their stored form. */
export const readStates = (
  definition: Definition,
  tuids: ReadonlyArray<Tuple.Tuple>,
  operation: string,
  mode: Exclude<ReadMode, "shared">
): Effect.Effect<Array<Result.Result<unknown, StateError>>, never, Transaction> =>
  withAttempt((tx, context) => {
    const servers = tuids.map((tuid) => ({ definition, keys: new ServerKeys(tx.prefix, tuid, definition) }))
    const callingHandler = Context.get(context, CurrentInvoker)
    for (const server of servers) {
      // It is a defect to read the state of a server whose handler is still running, such as the caller's own.
      const cycle = callingHandler && findCycle(callingHandler, server, operation)
      if (cycle !== undefined) return Effect.die(cycle)
      // Lets this transaction queue with the server's other users, instead of conflicting with them.
      tx.contendFor(server.keys, "read")
    }
    const readAll = Effect.forEach(
      servers,
      (server) =>
        readThroughCache(server, mode).pipe(
          // If a handler fails with this error, its message then counts as blocked by another server.
          Effect.tapError((error) => Effect.sync(() => calleeStateErrors.add(error))),
          Effect.result
        ),
      { concurrency: "unbounded" }
    )
    const isSplit = isLikelySplit(tx, definition)
    const cache = StateCache.of(tx.keyspace as TenantRuntime)
    const reads = () =>
      servers.flatMap((server) =>
        isSplit && !cache.isLikelyCached(server)
          ? [server.keys.header, firstStateRows(server.keys)]
          : [server.keys.header]
      )
    return tx.prefetch(reads).pipe(
      Effect.andThen(
        exclusiveSection(
          tx,
          callingHandler?.scheduler ?? tx.scheduler!,
          context as Context.Context<Transaction>,
          readAll
        )
      )
    )
  })
