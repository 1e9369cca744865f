/** Validates the options of a message: `idempotencyKey` and `timeToLive`. */
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import { mustBe } from "../../../base/options/options.ts"
import { durationToMillis } from "../../../base/options/timeInput.ts"
import { findUnknownOption, type OptionPlaces } from "../../../base/options/unknownOptions.ts"
import { isIdempotencyKey, MAX_IDEMPOTENCY_KEY_BYTES } from "../../../queue/envelope.ts"
import { isTime } from "../../../store/table/limits.ts"
import { InvalidOption } from "../../definition/errors/errors.ts"
import type { SendTerms } from "../../definition/model/model.ts"

export const SEND_OPTIONS = ["idempotencyKey", "timeToLive"] as const

/** Tells where an option belongs that another way of sending takes. */
export const SEND_OPTION_PLACES: OptionPlaces = {
  "on each message of call, cast or castAll": SEND_OPTIONS,
  "on a call": ["timeout"],
  "in castLater": ["delay", "at", "every", "cron"]
}

const NO_TERMS = Result.succeed<SendTerms>({})

/** Validates the options of a message that is sent at `nowMillis`. With `names`, it rejects any other option. */
export const checkSendOptions = (
  server: string,
  options: unknown,
  nowMillis: number,
  names?: ReadonlyArray<string>
): Result.Result<SendTerms, InvalidOption> => {
  const invalid = (option: string, expected: string, value: unknown) =>
    Result.fail(new InvalidOption({ server, option, problem: mustBe(expected, value) }))
  if (options === undefined) return NO_TERMS
  if (!Predicate.isObject(options)) return invalid("options", "an object", options)
  const unknown = names && findUnknownOption(options, names, SEND_OPTION_PLACES)
  if (unknown !== undefined) return Result.fail(new InvalidOption({ server, ...unknown }))
  const { idempotencyKey: key, timeToLive } = options
  if (key !== undefined && !isIdempotencyKey(key)) {
    return invalid("idempotencyKey", `a string of 1 to ${MAX_IDEMPOTENCY_KEY_BYTES} bytes`, key)
  }
  if (timeToLive === undefined) return key === undefined ? NO_TERMS : Result.succeed({ key })
  const millis = durationToMillis(timeToLive)
  if (!(millis > 0)) return invalid("timeToLive", "a positive duration", timeToLive)
  const expiresMillis = Math.ceil(nowMillis + millis)
  return Result.succeed({ key, expiresMillis: isTime(expiresMillis) ? expiresMillis : undefined })
}
