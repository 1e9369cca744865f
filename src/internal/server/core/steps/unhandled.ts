/**
 * Adds a message that was dead-lettered, removed or dropped as expired to its server's message history, so that an
 * operator sees what became of it. Tools call this without the definition. `keys.historyLength` is then `undefined`,
 * and the length in the server's stored header applies.
 */
import * as Effect from "effect/Effect"
import { allReads } from "../../../base/runtime/eager.ts"
import * as Envelopes from "../../../queue/envelope.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { type HistoryOutcome, resizeAndAppend } from "../../features/history/storage.ts"
import * as Header from "../../storage/header.ts"
import type { ServerKeys } from "../../storage/layout.ts"
import * as Manifest from "../../storage/manifest.ts"

export const recordUnhandled = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: ServerKeys,
  { attempts, id, message }: { readonly id: string; readonly message: Uint8Array; readonly attempts: number },
  outcome: HistoryOutcome
) {
  if (keys.historyLength === 0) return
  const [header, manifest] = yield* allReads([
    tx.get(keys.header),
    tx.get(Manifest.manifestKey(tx.prefix, keys.ref.name), "snapshot")
  ])
  const length = keys.historyLength ?? Header.tryDecode(header)?.historyLength
  if (length === undefined) return
  const { payload = null, tag = "", trace } = Envelopes.tryDecode(message) ?? {}
  // The manifest has the secrets of every application version. Without one, the empty mask hides the whole payload.
  const mask = Manifest.messageMask(Manifest.decode(manifest), tag)
  const entry = { id, tag, outcome, attempts, durationMillis: undefined, traceId: trace?.traceId, payload, mask }
  yield* resizeAndAppend(tx, keys, length, [entry])
})
