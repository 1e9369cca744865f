/** Durable actions as a user's definition declares them. */
import * as Predicate from "effect/Predicate"
import * as Schema from "effect/Schema"
import { formatValue } from "../../diagnostics/formatValue.ts"
import * as Jobs from "../../jobs/definition/model.ts"
import { toPayloadSchema } from "../definition/compile.ts"
import { type AnyDurable, type DurableOptions, DurableTypeId } from "../definition/durable.ts"
import type { PayloadInput } from "../definition/protocol.ts"

/** A durable action as the user's constructor makes it; throws a `TypeError` for what is none. */
export const durable = (options: DurableOptions & { readonly payload?: PayloadInput | undefined }): AnyDurable => {
  const operation = "DgenServer.durable"
  const input: unknown = options
  if (!Predicate.isObject(input)) throw new TypeError(`${operation}: the options must be an object, not ${formatValue(input)}`)
  const { maxAttempts, payload, retry, leaseTimeout } = options
  // they are those of jobs, which say what is wrong with them
  const problem = Jobs.validateDefinition("", { data: Schema.Unknown, maxAttempts, retry, leaseTimeout })
  if (problem !== undefined) throw new TypeError(`${operation}: ${problem.option} ${problem.problem}`)
  return {
    [DurableTypeId]: { maxAttempts, retry, leaseTimeout },
    payload: toPayloadSchema(`${operation}: the payload`, payload)
  } as AnyDurable
}
