/** The declaration of durable actions in a server definition. */
import * as Schema from "effect/Schema"
import * as Options from "../../base/encoding/options.ts"
import * as Jobs from "../../jobs/definition/model.ts"
import { schemaRule, toPayloadSchema } from "../definition/compile.ts"
import { type AnyDurable, type DurableOptions, DurableTypeId } from "../definition/durable.ts"
import { parseOrThrow } from "../definition/parse.ts"
import type { PayloadInput, PureSchema } from "../definition/protocol.ts"

const RULES = {
  ...Jobs.ATTEMPT_RULES,
  success: Options.optional(schemaRule),
  onEnd: Options.optional(Options.rule(Schema.String, "the tag of a cast"))
}

/** Implements `DgenServer.durable`. Throws a `TypeError` for invalid options. */
export const durable = (
  options: DurableOptions & {
    readonly payload?: PayloadInput
    readonly success?: PureSchema | undefined
    readonly onEnd?: string | undefined
  }
): AnyDurable => {
  const operation = "DgenServer.durable"
  parseOrThrow(operation, RULES, options ?? null)
  const { maxAttempts, onEnd, payload, retry, leaseTimeout, success } = options
  return {
    [DurableTypeId]: { maxAttempts, retry, leaseTimeout, success, onEnd },
    success,
    onEnd,
    payload: toPayloadSchema(`${operation}: the payload`, payload)
  } as AnyDurable
}
