/**
 * A continuation is the cast that a server receives when a job, a durable action or a workflow ends (`onEnd`). These
 * types check that the cast's payload accepts that result, and the functions do so for untyped callers. A mismatch
 * would otherwise show only when the work has ended, as a message that cannot be decoded.
 */
import * as Result from "effect/Result"
import type { Continuation } from "../../../../Jobs.ts"
import { formatValue } from "../../../base/diagnostics/formatValue.ts"
import { atField } from "../../../base/diagnostics/location.ts"
import { getCodec } from "../../../base/encoding/codec.ts"
import { type ActionEnd, MAX_TAG_BYTES } from "../../../jobs/definition/continuation.ts"
import type { Action, Message } from "../model/model.ts"
import type { AddressArgs } from "../options/options.ts"
import type { Durable } from "../outcomes/durable.ts"
import type { CastTag, PayloadOf, PayloadType } from "./protocol.ts"

/** The tags of the casts whose payload accepts `Payload`. */
type ReceivingTag<M, Payload> = {
  readonly tags: { [T in CastTag<M>]: [Payload] extends [PayloadOf<M[T]>] ? T : never }[CastTag<M>]
}["tags"]

/** The one result that both a job and a workflow can have. The type of the `onEnd` option checks the other results. */
type Removal = { readonly id: string; readonly outcome: { readonly _tag: "Removed" } }

export type ContinuationTag<M> = ReceivingTag<M, Removal>

/** Refuses a durable action whose `onEnd` does not accept its end. The string appears in the compiler's error message. */
export type CheckActionEnds<A, M> = {
  readonly [T in keyof A]: A[T] extends Durable<any, infer Success, infer Tag extends string>
    ? [Tag] extends [ReceivingTag<M, ActionEnd<PayloadType<Success>>>] ? unknown
    : `onEnd must name a cast whose payload is DgenServer.ActionEnded of this action's success`
    : unknown
}

/**
 * The methods of a definition that create continuations.
 *
 * @since 0.1.0
 * @category models
 */
export interface ContinuationOperations<M, NeedsTuid extends boolean, Tuid> {
  /**
   * Creates the value for the `onEnd` option of a job or a workflow. At the end, the server at the given address receives
   * the cast `tag`, whose payload must be `Jobs.Ended` of the job's data, or `DgenWorkflow.Ended` of the workflow.
   * The tuid is required for a hosted definition, and
   * otherwise defaults to `[name]`. An invalid tag or tuid is a defect of the operation that uses the value.
   */
  readonly continuation: <T extends ContinuationTag<M>>(
    tag: T,
    ...address: AddressArgs<NeedsTuid, Tuid>
  ) => Continuation<PayloadOf<M[T]>>
}

type Messages = ReadonlyMap<string, Message>

/** Returns the reason why a message cannot be a continuation, if there is one. */
export const validateContinuationTag = (messages: Messages, tag: string): string | undefined => {
  const message = messages.get(tag)
  if (message?.kind !== "cast" || message.payload === undefined) return "a continuation must be a cast with a payload"
  return new TextEncoder().encode(tag).length > MAX_TAG_BYTES
    ? `the tag of a continuation must not exceed ${MAX_TAG_BYTES} bytes`
    : undefined
}

/** Returns the reason why a cast with a payload rejects an encoded payload, if it does. */
export const validateEncodedPayload = (messages: Messages, tag: string, payload: unknown): string | undefined =>
  Result.match(getCodec(messages.get(tag)!.payload!).decode(payload), {
    onSuccess: () => undefined,
    onFailure: ({ field, problem }) => field === "" ? problem : `${atField(field).trimStart()}: ${problem}`
  })

/** Throws a `TypeError` if the `onEnd` of a durable action does not name a cast that accepts its end. */
export const checkActionEnds = (name: string, messages: Messages, actions: Iterable<Action>): void => {
  for (const { durable, tag } of actions) {
    const onEnd = durable?.onEnd
    if (onEnd === undefined) continue
    const problem = validateContinuationTag(messages, onEnd) ??
      validateEncodedPayload(messages, onEnd, { id: "id", outcome: { _tag: "Dead", error: "error" } })
    if (problem === undefined) continue
    throw new TypeError(
      `${name}: the onEnd of the action "${tag}" is "${formatValue(onEnd)}", which must be a cast whose payload is ` +
        `DgenServer.ActionEnded: ${problem}`
    )
  }
}
