/** What may be said of a failure to who looks: the library's own words, and of a store's only its kind. */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import type { DeadLetterNotFound } from "../../../DgenQueue.ts"
import { formatSuggestion } from "../../diagnostics/closestNames.ts"
import type { InvalidId, JobNotFound, ScheduleNotFound } from "../../jobs/definition/errors.ts"
import { logWarning } from "../../telemetry/logging.ts"
import type { DefinitionUnknown, InvalidMessage, InvalidOption, NameNotFound, ServerNotFound } from "../admin/errors.ts"
import { Refused } from "./authorization.ts"

/** What looks and changes fail with. */
export type Failure =
  | BackendError
  | DeadLetterNotFound
  | DefinitionUnknown
  | InvalidId
  | InvalidMessage
  | InvalidOption
  | JobNotFound
  | NameNotFound
  | ScheduleNotFound
  | ServerNotFound

const STATUS = { DefinitionUnknown: 409, InvalidId: 400, InvalidMessage: 400, InvalidOption: 400 } as const

const KINDS = {
  DeadLetterNotFound: "dead letter",
  JobNotFound: "job",
  ScheduleNotFound: "schedule",
  ServerNotFound: "server"
} as const

type Missing = Extract<Failure, { readonly _tag: `${string}NotFound` }>

const isMissing = (failure: Failure): failure is Missing => failure._tag.endsWith("NotFound")

/** A 404 whose message has no suggestion, because the requester may not be allowed to see it. */
const notFound = (failure: Missing): Refused => {
  const { message, suggestions: names = [] } = failure
  const kind = failure._tag === "NameNotFound" ? failure.kind : KINDS[failure._tag]
  const bare = message.slice(0, message.length - formatSuggestion(names).length)
  return new Refused({ status: 404, message: bare, suggestions: { kind, names } })
}

/** Fails with what may be said. What a store says of itself can name hosts and users: it goes to the log. */
export const told = <A, R>(effect: Effect.Effect<A, Failure | Refused, R>): Effect.Effect<A, Refused, R> =>
  Effect.catch(effect, (failure) => {
    if (failure._tag === "Refused") return Effect.fail(failure)
    if (isMissing(failure)) return Effect.fail(notFound(failure))
    if (failure._tag !== "BackendError") {
      return Effect.fail(new Refused({ status: STATUS[failure._tag], message: failure.message }))
    }
    const message = `The store did not do that (${failure.reason._tag}). The log of this page's server says more.`
    return Effect.andThen(
      logWarning("the dashboard's store failed", failure),
      Effect.fail(new Refused({ status: 503, message }))
    )
  })
