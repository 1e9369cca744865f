/**
 * The actions that a handler's outcome requests. Every payload makes the same round trip through its schema, and one that
 * does not fit crashes its message. Durable actions are written with the commit; ordinary actions run after it
 * (`handling/actions.ts`) with the decoded payload.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { getCodec, type CodecProblem, roundTrip } from "../../encoding/codec.ts"
import { DATA_LIMIT_BYTES } from "../../jobs/definition/model.ts"
import { declareSecrets } from "../../jobs/storage/manifest.ts"
import { spanTraceContext } from "../../telemetry/traceContext.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { InvalidPayload, PayloadTooLarge } from "../definition/errors.ts"
import type { ActionRequest } from "../definition/model.ts"
import type { ServerInstance } from "../dispatch/instance.ts"
import { HandlerCrash, type HandlerResult } from "../dispatch/invoke.ts"
import type { LogBuffer } from "../dispatch/purity.ts"
import { serverIdentity } from "../storage/layout.ts"
import { type Data, modelsOf } from "./jobs.ts"
import { append, type Entry } from "./storage.ts"

/** A durable action on its way to the store: what the commit gives it is its id. */
export type Prepared = Omit<Entry, "id">

/** The actions of one message, ready for the commit. */
export interface Actions {
  readonly durable: ReadonlyArray<Prepared>
  readonly ordinary: ReadonlyArray<ActionRequest>
}

const NONE: Effect.Effect<Actions> = Effect.succeed({ durable: [], ordinary: [] })

const invalid = (server: ServerInstance, tag: string) => ({ field, problem }: CodecProblem) =>
  new InvalidPayload({ ...serverIdentity(server), tag, field, problem })

const encodeDurable = (server: ServerInstance, { payload, tag }: ActionRequest): Result.Result<Uint8Array, unknown> =>
  Result.flatMap(
    Result.mapError(
      roundTrip(modelsOf(server.definition).get(tag)!.codec, { tuid: server.tuid, payload } satisfies Data),
      invalid(server, tag)
    ),
    ({ bytes }) =>
      bytes.length <= DATA_LIMIT_BYTES ? Result.succeed(bytes) : Result.fail(
        new PayloadTooLarge({ ...serverIdentity(server), tag, bytes: bytes.length, limitBytes: DATA_LIMIT_BYTES })
      )
  )

const decodeOrdinary = (server: ServerInstance, request: ActionRequest): Result.Result<ActionRequest, unknown> => {
  const schema = server.definition.actions.get(request.tag)!.payload
  return schema === undefined ? Result.succeed(request) : Result.mapBoth(roundTrip(getCodec(schema), request.payload), {
    onSuccess: ({ value }) => ({ ...request, payload: value }),
    onFailure: invalid(server, request.tag)
  })
}

/** Encodes the actions that a message requests. A payload that cannot be stored or read back crashes the message. */
export const prepare = (
  server: ServerInstance,
  { actions, span }: HandlerResult,
  message: { readonly tag: string; readonly logs: LogBuffer; readonly index: number | undefined }
): Effect.Effect<Actions, HandlerCrash> => {
  if (actions.length === 0) return NONE
  const trace = span && spanTraceContext(span)
  const isDurable = ({ tag }: ActionRequest) => server.definition.actions.get(tag)!.durable !== undefined
  const prepared = Result.all({
    durable: Result.all(
      actions.filter(isDurable).map((request) =>
        Result.map(encodeDurable(server, request), (data): Prepared => ({ tag: request.tag, data, trace }))
      )
    ),
    ordinary: Result.all(actions.filter((request) => !isDurable(request)).map((one) => decodeOrdinary(server, one)))
  })
  return Effect.fromResult(
    Result.mapError(prepared, (error) => new HandlerCrash([message.tag], Cause.die(error), message.logs, message.index))
  )
}

/** Writes them, with this commit: their ids are its own, and their number in it. */
export const keep = (
  server: ServerInstance,
  tx: Attempt,
  prepared: ReadonlyArray<Prepared>
): Effect.Effect<void> => {
  if (prepared.length === 0) return Effect.void
  const commit = tx.transactionId
  const entries = prepared.map((action, index) => ({ ...action, id: `${commit}-${index}` }))
  const models = Array.from(new Set(prepared.map(({ tag }) => tag)), (tag) => modelsOf(server.definition).get(tag)!)
  return Effect.flatMap(
    Effect.forEach(models, (model) => declareSecrets(tx, model), { discard: true }),
    () => append(tx, server.definition.name, server.tuid, entries)
  )
}
