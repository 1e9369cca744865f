/**
 * Implements `DgenServer.durable`, which declares a durable action in a server definition. It validates the options at
 * once, and says where a misplaced one belongs, because some are set on the action and others on its worker.
 */
import * as Schema from "effect/Schema"
import * as Options from "../../../base/options/options.ts"
import { type OptionPlaces, throwIfUnknownOption } from "../../../base/options/unknownOptions.ts"
import * as Jobs from "../../../jobs/definition/model.ts"
import { schemaRule, toPayloadSchema } from "../../definition/declarations/compile.ts"
import type { PayloadInput, PureSchema } from "../../definition/declarations/protocol.ts"
import { DURABLE_RULES } from "../../definition/options/optionRules.ts"
import { parseOrThrow } from "../../definition/options/parse.ts"
import { type AnyDurable, type DurableOptions, DurableTypeId } from "../../definition/outcomes/durable.ts"

const RULES = {
  ...Jobs.ATTEMPT_RULES,
  success: Options.optional(schemaRule),
  onEnd: Options.optional(Options.rule(Schema.String, "the tag of a cast"))
}

/** Tells where an option of durable actions belongs. */
export const OPTION_PLACES: OptionPlaces = {
  "on the action, in DgenServer.durable": Options.namesOf(RULES),
  "on the worker, in layerDurable": Options.namesOf(DURABLE_RULES)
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
  throwIfUnknownOption(operation, options, ["payload", ...Options.namesOf(RULES)], OPTION_PLACES)
  parseOrThrow(operation, RULES, options ?? null)
  const { maxAttempts, onEnd, payload, retry, leaseTimeout, success } = options
  return {
    [DurableTypeId]: { maxAttempts, retry, leaseTimeout, success, onEnd },
    success,
    onEnd,
    payload: toPayloadSchema(`${operation}: the payload`, payload)
  } as AnyDurable
}
