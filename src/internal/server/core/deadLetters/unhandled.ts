/**
 * Adds a message that was dead-lettered, removed or dropped as expired to its server's _history_, the stored list of
 * its latest messages. Otherwise an operator could not see what became of the message.
 */
import * as Effect from "effect/Effect"
import { allReads } from "../../../base/runtime/eager.ts"
import * as Envelopes from "../../../queue/envelope.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { type HistoryOutcome, resizeAndAppend } from "../../features/history/storage.ts"
import type { ServerKeys } from "../../storage/layout/layout.ts"
import * as Manifest from "../../storage/manifest/manifest.ts"
import * as Header from "../../storage/rows/header.ts"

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
  // The admin tools do not have the server's definition, so they use the length in the server's stored header.
  const length = keys.historyLength ?? Header.tryDecode(header)?.historyLength
  if (length === undefined) return
  const { payload = null, tag = "", trace } = Envelopes.tryDecode(message) ?? {}
  // The mask says which parts of the payload are secret. It comes from the manifest, the stored description of the
  // definition, which knows the secrets of every application version. Without a manifest, the whole payload is hidden.
  const mask = Manifest.messageMask(Manifest.decode(manifest), tag)
  const entry = { id, tag, outcome, attempts, durationMillis: undefined, traceId: trace?.traceId, payload, mask }
  yield* resizeAndAppend(tx, keys, length, [entry])
})
