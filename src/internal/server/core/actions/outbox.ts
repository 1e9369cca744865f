/**
 * Stores the durable actions that a handler requests in the handler's own transaction, so that a crash after the commit
 * cannot lose them. They go to the server's _outbox_, the queue from which workers later run them as jobs.
 *
 * Each message encodes its own actions, so that an invalid payload fails that message. They are appended together at
 * the end of the batch.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { roundTrip } from "../../../base/encoding/codec.ts"
import { canonicalPayload } from "../../../base/encoding/identity.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { spanTraceContext } from "../../../base/telemetry/traceContext.ts"
import { DATA_LIMIT_BYTES } from "../../../jobs/definition/model.ts"
import { declareSecrets } from "../../../jobs/storage/manifest.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { isRunTwice, traceToStore } from "../../../store/transaction/guards/strictMode.ts"
import { nextIdentity } from "../../../store/transaction/operations/identities.ts"
import type { ActionRequest } from "../../definition/model/model.ts"
import { startHeadEagerly } from "../../features/outbox/eagerStart.ts"
import { type DurableActionData, getActionJobModels } from "../../features/outbox/jobs.ts"
import type { OutboxEntry } from "../../features/outbox/layout.ts"
import { appendToOutbox } from "../../features/outbox/storage.ts"
import { checkPayloadSize, invalidPayload } from "../../storage/layout/payloadErrors.ts"
import type { HandlerResult } from "../handlers/invoke.ts"
import type { ServerInstance } from "../instance/instance.ts"
import { outboxHint, outboxReads } from "../instance/reads.ts"

const encodeDurable = (
  server: ServerInstance,
  tx: Attempt,
  { payload, tag }: ActionRequest
): Result.Result<Pick<OutboxEntry, "id" | "tag" | "data">, unknown> => {
  const { definition, keys: { tuid } } = server
  const encoded = roundTrip(getActionJobModels(definition).get(tag)!.codec, { tuid, payload })
  if (Result.isFailure(encoded)) return Result.fail(invalidPayload(server, tag, encoded.failure))
  const { bytes, value } = encoded.success
  // The id depends on the message, the tag and the payload, so a handler that runs again gives its action the same id.
  const id = nextIdentity(tx, {
    subject: ["action", tag],
    payload: () =>
      canonicalPayload(definition.actions.get(tag)!.payload, bytes, () => (value as DurableActionData).payload)
  })
  return Result.map(checkPayloadSize(server, tag, bytes, DATA_LIMIT_BYTES), (data) => ({ id, tag, data }))
}

/** Returns the address of the `onEnd` cast that tells the server of an action's end, if the action declares one. */
const continuationOf = ({ definition: { actions, hosted, name }, keys }: ServerInstance, action: string) => {
  const tag = actions.get(action)!.durable!.onEnd
  return tag === undefined ? undefined : { name, hosted, tuid: keys.tuid, tag }
}

export type DurableActions = ReadonlyArray<OutboxEntry>

/** Fails if a payload is invalid or too large. The actions continue the trace of `span`, which is their handler's. */
export const encodeDurableActions = (
  server: ServerInstance,
  tx: Attempt,
  requests: ReadonlyArray<ActionRequest>,
  span: HandlerResult["span"]
): Result.Result<DurableActions, unknown> => {
  const trace = span && traceToStore(tx, spanTraceContext(span))
  const toEntry = (request: ActionRequest) =>
    Result.map(
      encodeDurable(server, tx, request),
      (entry) => ({ ...entry, trace, onEnd: continuationOf(server, entry.tag) })
    )
  return Result.all(requests.map(toEntry))
}

/**
 * Appends durable actions to the outbox. It first stores which parts of their payloads are secret, so that tools
 * without the definition can hide those.
 *
 * With `isFinal`, no code of the application follows in the transaction, so the first action may start eagerly. After a
 * `callTx`, the caller could still remove the action, which must then not run.
 */
export const enqueueDurableActions = (
  server: ServerInstance,
  tx: Attempt,
  entries: DurableActions,
  isFinal: boolean
): Effect.Effect<void> => {
  outboxHint.record(tx, server.definition, entries.length === 0 ? "unneeded" : "needed")
  if (entries.length === 0) return Effect.void
  const tags = new Set(entries.map(({ tag }) => tag))
  const { definition, keys } = server
  const models = getActionJobModels(definition)
  // Strict mode compares the writes of two runs, and a worker can get busy between them.
  const mayStart = isFinal && !tx.isLookAhead && !isRunTwice(tx)
  const start = mayStart ? startHeadEagerly(tx, definition, keys.tuid) : undefined
  const prepare = allReads([
    // A batch that has not expected a durable action has not fetched these keys.
    start === undefined ? Effect.void : tx.prefetch(() => outboxReads(tx, definition, keys)),
    Effect.forEach(tags, (tag) => declareSecrets(tx, models.get(tag)!), { discard: true })
  ])
  return Effect.flatMap(prepare, () => appendToOutbox(tx, definition.name, keys.tuid, entries, start))
}
