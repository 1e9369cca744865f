/** The declaration of durable actions in a server definition. */
import * as Result from "effect/Result"
import * as Options from "../../encoding/options.ts"
import * as Jobs from "../../jobs/definition/model.ts"
import { toPayloadSchema } from "../definition/compile.ts"
import { type AnyDurable, type DurableOptions, DurableTypeId } from "../definition/durable.ts"
import type { PayloadInput } from "../definition/protocol.ts"

/** Implements `DgenServer.durable`. Throws a `TypeError` for invalid options. */
export const durable = (options: DurableOptions & { readonly payload?: PayloadInput | undefined }): AnyDurable => {
  const operation = "DgenServer.durable"
  // These are job options, so the job validation applies.
  Result.getOrThrowWith(
    Options.parse(Jobs.ATTEMPT_RULES, options ?? null),
    ({ option, problem }) => new TypeError(`${operation}: ${option === "options" ? "the options" : option} ${problem}`)
  )
  const { maxAttempts, payload, retry, leaseTimeout } = options
  return {
    [DurableTypeId]: { maxAttempts, retry, leaseTimeout },
    payload: toPayloadSchema(`${operation}: the payload`, payload)
  } as AnyDurable
}
