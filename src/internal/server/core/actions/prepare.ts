/**
 * Prepares the actions that a handler requests. Every payload makes a round trip through its schema, and an invalid
 * payload counts as a handler crash. Durable actions are written in the handler's transaction. Ordinary actions run
 * after the commit (`actions.ts`) with the decoded payload.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { getCodec, roundTrip } from "../../../base/encoding/codec.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { ActionRequest } from "../../definition/model/model.ts"
import { invalidPayload } from "../../storage/layout/payloadErrors.ts"
import { HandlerCrash, type HandlerResult } from "../handlers/invoke.ts"
import type { ServerInstance } from "../instance/instance.ts"
import { type DurableActions, encodeDurableActions } from "./outbox.ts"

/** The actions of one message, ready for the commit. */
export interface PreparedActions {
  readonly durable: DurableActions
  /** The actions that are not durable. They run after the commit, at most once. */
  readonly ordinary: ReadonlyArray<ActionRequest>
}

export const NO_ACTIONS: PreparedActions = { durable: [], ordinary: [] }

/** Encodes the actions that a message requests. An invalid or oversized payload counts as a handler crash. */
export const prepareActions = (
  server: ServerInstance,
  tx: Attempt,
  tag: string,
  { actions, span }: HandlerResult
): Effect.Effect<PreparedActions, HandlerCrash> => {
  const isDurable = (request: ActionRequest) => server.definition.actions.get(request.tag)!.durable !== undefined
  const prepared = Result.all({
    durable: encodeDurableActions(server, tx, actions.filter(isDurable), span),
    ordinary: Result.all(actions.filter((action) => !isDurable(action)).map((action) => decodeOrdinary(server, action)))
  })
  return Effect.fromResult(Result.mapError(prepared, (error) => new HandlerCrash(tag, Cause.die(error))))
}

const decodeOrdinary = (server: ServerInstance, request: ActionRequest): Result.Result<ActionRequest, unknown> => {
  const schema = server.definition.actions.get(request.tag)!.payload
  return schema === undefined ? Result.succeed(request) : Result.mapBoth(roundTrip(getCodec(schema), request.payload), {
    onSuccess: ({ value }) => ({ ...request, payload: value }),
    onFailure: (problem) => invalidPayload(server, request.tag, problem)
  })
}
