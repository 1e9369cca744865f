/**
 * Prepares the actions that a handler requests. Every payload makes a round trip through its schema, and an invalid
 * payload counts as a handler crash. Durable actions are written in the handler's transaction. Ordinary actions run
 * after the commit (`core/actions/actions.ts`) with the decoded payload.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { getCodec, roundTrip } from "../../../base/encoding/codec.ts"
import { canonicalPayload } from "../../../base/encoding/identity.ts"
import { spanTraceContext } from "../../../base/telemetry/traceContext.ts"
import { DATA_LIMIT_BYTES } from "../../../jobs/definition/model.ts"
import { declareSecrets } from "../../../jobs/storage/manifest.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { nextIdentity } from "../../../store/transaction/identities.ts"
import { traceToStore } from "../../../store/transaction/strictMode.ts"
import type { ActionRequest } from "../../definition/model.ts"
import { type DurableActionData, getActionJobModels } from "../../features/outbox/jobs.ts"
import type { OutboxEntry } from "../../features/outbox/layout.ts"
import { appendToOutbox } from "../../features/outbox/storage.ts"
import { checkPayloadSize, invalidPayload } from "../../storage/payloadErrors.ts"
import { HandlerCrash, type HandlerResult } from "../handlers/invoke.ts"
import type { ServerInstance } from "../instance/instance.ts"

/** The actions of one message, ready for the commit. */
export interface PreparedActions {
  readonly durable: ReadonlyArray<OutboxEntry>
  /** The actions that are not durable. They run after the commit, at most once. */
  readonly ordinary: ReadonlyArray<ActionRequest>
}

export const NO_ACTIONS: PreparedActions = { durable: [], ordinary: [] }

const encodeDurable = (
  server: ServerInstance,
  tx: Attempt,
  { payload, tag }: ActionRequest
): Result.Result<Pick<OutboxEntry, "id" | "tag" | "data">, unknown> => {
  const { definition, keys: { tuid } } = server
  const encoded = roundTrip(getActionJobModels(definition).get(tag)!.codec, { tuid, payload })
  if (Result.isFailure(encoded)) return Result.fail(invalidPayload(server, tag, encoded.failure))
  const { bytes, value } = encoded.success
  const id = nextIdentity(tx, {
    subject: ["action", tag],
    payload: () =>
      canonicalPayload(definition.actions.get(tag)!.payload, bytes, () => (value as DurableActionData).payload)
  })
  return Result.map(checkPayloadSize(server, tag, bytes, DATA_LIMIT_BYTES), (data) => ({ id, tag, data }))
}

const continuationOf = ({ definition: { actions, hosted, name }, keys }: ServerInstance, action: string) => {
  const tag = actions.get(action)!.durable!.onEnd
  return tag === undefined ? undefined : { name, hosted, tuid: keys.tuid, tag }
}

const decodeOrdinary = (server: ServerInstance, request: ActionRequest): Result.Result<ActionRequest, unknown> => {
  const schema = server.definition.actions.get(request.tag)!.payload
  return schema === undefined ? Result.succeed(request) : Result.mapBoth(roundTrip(getCodec(schema), request.payload), {
    onSuccess: ({ value }) => ({ ...request, payload: value }),
    onFailure: (problem) => invalidPayload(server, request.tag, problem)
  })
}

/** Encodes the actions that a message requests. An invalid or oversized payload counts as a handler crash. */
export const prepareActions = (
  server: ServerInstance,
  tx: Attempt,
  tag: string,
  { actions, span }: HandlerResult
): Effect.Effect<PreparedActions, HandlerCrash> => {
  const trace = span && traceToStore(tx, spanTraceContext(span))
  const isDurable = (request: ActionRequest) => server.definition.actions.get(request.tag)!.durable !== undefined
  const toDurable = (request: ActionRequest) =>
    Result.map(
      encodeDurable(server, tx, request),
      (entry) => ({ ...entry, trace, onEnd: continuationOf(server, entry.tag) })
    )
  const prepared = Result.all({
    durable: Result.all(actions.filter(isDurable).map(toDurable)),
    ordinary: Result.all(actions.filter((action) => !isDurable(action)).map((action) => decodeOrdinary(server, action)))
  })
  return Effect.fromResult(Result.mapError(prepared, (error) => new HandlerCrash(tag, Cause.die(error))))
}

/** Appends durable actions to the outbox. */
export const enqueueDurableActions = (
  server: ServerInstance,
  tx: Attempt,
  entries: ReadonlyArray<OutboxEntry>
): Effect.Effect<void> => {
  if (entries.length === 0) return Effect.void
  const tags = new Set(entries.map(({ tag }) => tag))
  const models = getActionJobModels(server.definition)
  return Effect.flatMap(
    Effect.forEach(tags, (tag) => declareSecrets(tx, models.get(tag)!), { discard: true }),
    () => appendToOutbox(tx, server.definition.name, server.keys.tuid, entries)
  )
}
