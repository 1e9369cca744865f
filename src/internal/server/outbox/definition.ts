/** The declaration of durable actions in a server definition. */
import * as Predicate from "effect/Predicate"
import * as Schema from "effect/Schema"
import { formatValue } from "../../diagnostics/formatValue.ts"
import * as Jobs from "../../jobs/definition/model.ts"
import { toPayloadSchema } from "../definition/compile.ts"
import { type AnyDurable, type DurableOptions, DurableTypeId } from "../definition/durable.ts"
import type { PayloadInput } from "../definition/protocol.ts"

/** Implements `DgenServer.durable`. Throws a `TypeError` for invalid options. */
export const durable = (options: DurableOptions & { readonly payload?: PayloadInput | undefined }): AnyDurable => {
  const operation = "DgenServer.durable"
  const input: unknown = options
  if (!Predicate.isObject(input)) {
    throw new TypeError(`${operation}: the options must be an object, not ${formatValue(input)}`)
  }
  const { maxAttempts, payload, retry, leaseTimeout } = options
  // These are job options, so the job validation applies.
  const problem = Jobs.validateDefinition("", { data: Schema.Unknown, maxAttempts, retry, leaseTimeout })
  if (problem !== undefined) throw new TypeError(`${operation}: ${problem.option} ${problem.problem}`)
  return {
    [DurableTypeId]: { maxAttempts, retry, leaseTimeout },
    payload: toPayloadSchema(`${operation}: the payload`, payload)
  } as AnyDurable
}
