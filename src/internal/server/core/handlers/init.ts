/**
 * Gives a batch of messages the state with which it starts. A hosted server has no stored state before its first
 * message, so the batch then runs the application's `init`, under the same rules as a handler.
 */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../../Transaction.ts"
import { tryOr } from "../../../base/diagnostics/safeInspection.ts"
import { suspendEager } from "../../../base/runtime/eager.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { freezeDeep } from "../../state/freeze.ts"
import * as Header from "../../storage/rows/header.ts"
import { stateRowsHint } from "../../storage/state/state.ts"
import type { ServerInstance, UnreadableState } from "../instance/instance.ts"
import { catalogKey } from "../instance/reads.ts"
import { type LoadedRecord, loadRecord } from "../instance/record.ts"
import type { HandlerInvoker } from "./purity.ts"

/** Loads the record, or runs `init` if the server has no header. */
export const loadOrInit = (
  server: ServerInstance,
  tx: Attempt,
  invoker: HandlerInvoker,
  header: Header.ServerHeader | undefined
): Effect.Effect<LoadedRecord, UnreadableState, Transaction> => {
  if (header !== undefined) return loadRecord(server, header)
  // Messages that store nothing would keep a purged server's last state in its host. A look-ahead only guesses the header.
  if (!tx.isLookAhead) server.cache.drop()
  if (tx.keyspace.backend.isSharded !== true) return runInit(server, tx, invoker)
  // A read in the middle of the batch would start a look-ahead, an extra run of the handlers to find their reads.
  const catalog = tx.prefetch(() => [catalogKey(server.keys)])
  return Effect.flatMap(catalog, () => runInit(server, tx, invoker))
}

/** Runs `init` for a server that has no state, such as a hosted server on its first message. */
const runInit = (
  server: ServerInstance,
  tx: Attempt,
  invoker: HandlerInvoker
): Effect.Effect<LoadedRecord, never> => {
  const { writeCount } = tx
  // A new server has no state rows, which counts against prefetching them for the next server of its definition.
  stateRowsHint.record(tx, server.definition, "unneeded")
  const init = invoker.run("init", suspendEager(() => server.behaviour.init({ tuid: server.tuid })))
  return Effect.map(Effect.orDie(init), ({ state }) => {
    const header = Header.initialHeader(server.definition)
    // Handlers must see the state as it would be read back from the store. `preview` computes that without writing.
    const normalized = server.codec.preview(server.keys.state, undefined, state)
    const hasInitWrites = tx.writeCount > writeCount
    return {
      header,
      state: normalized === undefined ? tryOr(() => freezeDeep(state), state) : normalized.value,
      stored: undefined,
      hasInitWrites
    }
  })
}
