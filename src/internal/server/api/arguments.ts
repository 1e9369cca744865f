/** Validates the address of a client and the options of its calls, because untyped callers can pass anything. */
import * as Clock from "effect/Clock"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import * as Record from "effect/Record"
import { formatValue } from "../../base/diagnostics/formatValue.ts"
import { validateFilterOptions } from "../../base/options/filterOptions.ts"
import { mustBe } from "../../base/options/options.ts"
import { durationToMillis } from "../../base/options/timeInput.ts"
import { resemblesOptions } from "../../base/options/unknownOptions.ts"
import { isResolved } from "../../base/runtime/eager.ts"
import { MAX_CALL_TIMEOUT_MILLIS } from "../../store/table/limits.ts"
import { OperationGuard } from "../../store/transaction/guards/operationGuard.ts"
import { checkSendOptions, SEND_OPTION_PLACES, SEND_OPTIONS } from "../core/client/sendOptions.ts"
import type { CallOptions } from "../definition/declarations/protocol.ts"
import type { InvalidOption } from "../definition/errors/errors.ts"
import type * as Model from "../definition/model/model.ts"
import type { Address } from "../definition/options/options.ts"
import { invalidOption, rejectUnknownOptions } from "../definition/options/parse.ts"

/**
 * Returns the tuid of an address, without validating or encoding it. A malformed address must not select the default server, so this function
 * returns an invalid tuid for it, and the tuid is rejected when it is used. An address is malformed if it is not an
 * object, or if it has no tuid but has an unknown option. For a hosted server, `tuid: undefined` is also malformed.
 */
export const resolveTuidUnchecked = (
  { hosted, name }: Model.Definition,
  address: Address<unknown> | undefined
): unknown => {
  if (address === undefined) return [name]
  if (Predicate.isObject(address) && address.tuid !== undefined) return address.tuid
  const problem = validateFilterOptions(address, hosted ? SEND_OPTIONS : [...SEND_OPTIONS, "tuid"])
  return problem === undefined ? [name] : undefined
}

/** Default timeout of a call, the same as in Erlang. */
const DEFAULT_CALL_TIMEOUT = Duration.seconds(5)

/** Validates the `timeout` option of a call and returns it in milliseconds. */
const checkCallTimeout = (
  server: string,
  options: { readonly timeout?: Duration.Input | undefined }
): Effect.Effect<number, InvalidOption> => {
  if (!Predicate.isObject(options)) {
    return invalidOption(server, "timeout", `must be passed in an options object, not as ${formatValue(options)}`)
  }
  const { timeout = DEFAULT_CALL_TIMEOUT } = options
  const millis = durationToMillis(timeout)
  return millis > 0 && millis <= MAX_CALL_TIMEOUT_MILLIS
    ? Effect.succeed(millis)
    : invalidOption(
      server,
      "timeout",
      mustBe("a positive duration of at most 24 hours", timeout)
    )
}

/** Converts a call of the runtime to a public one, which takes options. */
export const withCallOptions =
  (definition: Model.Definition, operation: string, run: Model.CallMethod) =>
  // The public types derive the reply and its error from the tag, and the schemas check both when the reply is decoded.
  (tag: string, ...args: ReadonlyArray<unknown>): Effect.Effect<any, any> => {
    const takesPayload = definition.messages.get(tag)?.payload !== undefined
    const hasOptionsFirst = !takesPayload && args.length === 1 && isCallOptions(args[0])
    const [payload, options = {}] = hasOptionsFirst ? [undefined, args[0]] : args
    const timeout = checkCallTimeout(definition.name, options as CallOptions)
    const call: Effect.Effect<any, any> = Effect.withFiber((fiber) => {
      const guard = fiber.getRef(OperationGuard)
      if (guard !== undefined) return guard(operation, call)
      if (!isResolved(timeout)) return timeout
      const terms: Effect.Effect<Model.SendTerms | undefined, InvalidOption> = operation === "call"
        ? Effect.fromResult(
          checkSendOptions(definition.name, options, fiber.getRef(Clock.Clock).currentTimeMillisUnsafe(), CALL_OPTIONS)
        )
        : rejectOtherOptions(definition, options, ["timeout"], `is not supported by ${operation}; use call instead`)
      return isResolved(terms) ? run(tag, payload, timeout.value, terms.value) : terms
    })
    return call
  }

/**
 * Fails if `options` has a defined property that is not among `names`. An option of a queued message, which would have
 * no effect here, fails with `problem`.
 */
export const rejectOtherOptions = (
  { name }: Model.Definition,
  options: unknown,
  names: ReadonlyArray<string>,
  problem: string
): Effect.Effect<undefined, InvalidOption> => {
  if (!Predicate.isObject(options)) return Effect.undefined
  const option = SEND_OPTIONS.find((option) => options[option] !== undefined)
  if (option !== undefined) return invalidOption(name, option, problem)
  return rejectUnknownOptions(name, Record.filter(options, Predicate.isNotUndefined), names, SEND_OPTION_PLACES)
}

/** Runs an operation that takes no options, unless an untyped caller has passed some, such as an idempotency key. */
export const withoutOptions = <A, E>({ name }: Model.Definition, options: unknown, send: Effect.Effect<A, E>) =>
  Effect.flatMapEager(rejectUnknownOptions(name, options, [], SEND_OPTION_PLACES), () => send)

const CALL_OPTIONS = ["timeout", ...SEND_OPTIONS]

/** Returns whether `value` is meant as options. A call without a payload can pass its options first. */
const isCallOptions = (value: unknown): boolean =>
  resemblesOptions(value, CALL_OPTIONS) || (Predicate.isObject(value) && Object.keys(value).length === 0)
