/**
 * Validates the tokens and execution ids that the application passes to the engine. A token is Effect's address of one
 * `DurableDeferred`: the workflow's name, the execution's id and the deferred's name. It usually comes from a request.
 *
 * - A token must name the deferred that the application means to complete. Otherwise the holder of a token for one
 *   deferred could complete it through the endpoint of another.
 * - An id must have the form of an execution's id. It is easily confused with the execution's _key_, such as an order's
 *   number, from which it is derived. A signal, which completes a deferred, is stored even if its execution does not
 *   exist yet, so one with a wrong id would be lost unnoticed.
 */
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Schema from "effect/Schema"
import * as DurableDeferred from "effect/workflow/DurableDeferred"
import { InvalidOption } from "../../base/diagnostics/invalidOption.ts"
import { sanitizeText } from "../../base/diagnostics/sanitize.ts"
import { DURABLE_QUEUE_PREFIX } from "../../base/platform/effectInternals.ts"

/** What Effect appends to the name of a deferred: the id of a queue element, or the number of `withActivityAttempt`. */
const ELEMENT_SUFFIX = /^\/[0-9a-f]{32}$/
const ATTEMPT_SUFFIX = /^\/[1-9][0-9]*$/

const EXECUTION_ID = /^[0-9a-f]{32}$/

const NO_ID =
  "has a value that cannot be the id of an execution, which is 32 hexadecimal digits. Take the id from the " +
  "workflow's executionId"

const decodeToken = Schema.decodeUnknownOption(DurableDeferred.TokenParsed.FromString)

const quote = (name: string): string => `"${sanitizeText(name, 200)}"`

export const rejectSignal = (option: string, problem: string) =>
  Effect.fail(new InvalidOption({ option, problem: `${problem}. Nothing was completed` }))

const invalidToken = (problem: string) => rejectSignal("token", problem)

/** Fails unless `id`, from a token, is an execution's id. The error omits the value, which may be private. */
export const checkExecutionId = (id: string): Effect.Effect<void, InvalidOption> =>
  EXECUTION_ID.test(id) ? Effect.void : invalidToken(`${NO_ID}, or give completeTx the workflow and its key`)

export const isExecutionId = (id: unknown): boolean => typeof id === "string" && EXECUTION_ID.test(id)

/** The error for a value that is not an execution's id. `missed` says what has not happened to the execution. */
export const invalidId = (missed: "started" | "interrupted"): InvalidOption =>
  new InvalidOption({ option: "executionId", problem: `${NO_ID}. Nothing was ${missed}` })

/** Fails unless `id` is an execution's id. An interrupt with any other value would leave the execution running. */
export const checkInterruptedId = (id: unknown): Effect.Effect<void, InvalidOption> =>
  isExecutionId(id) ? Effect.void : Effect.fail(invalidId("interrupted"))

/** Fails unless the name in a token is the deferred's, with or without the suffix that Effect appends. */
export const checkDeferredName = (
  { name }: DurableDeferred.Any,
  nameInToken: string
): Effect.Effect<void, InvalidOption> => {
  const suffix = name.startsWith(DURABLE_QUEUE_PREFIX) ? ELEMENT_SUFFIX : ATTEMPT_SUFFIX
  const isNameWithSuffix = nameInToken.startsWith(name) && suffix.test(nameInToken.slice(name.length))
  if (nameInToken === name || isNameWithSuffix) return Effect.void
  return invalidToken(`must name the deferred ${quote(name)}, not ${quote(nameInToken)}`)
}

/** Parses a token of the deferred. `workflow` is the name of the workflow, if the caller knows it. */
export const parseToken = (
  deferred: DurableDeferred.Any,
  token: string,
  workflow?: string
): Effect.Effect<DurableDeferred.TokenParsed, InvalidOption> => {
  const parsed = Option.getOrUndefined(decodeToken(token))
  if (parsed === undefined) return invalidToken(`must be a token of the deferred ${quote(deferred.name)}`)
  if (workflow !== undefined && parsed.workflowName !== workflow) {
    return invalidToken(`must name the workflow ${quote(workflow)}, not ${quote(parsed.workflowName)}`)
  }
  return checkDeferredName(deferred, parsed.deferredName).pipe(
    Effect.andThen(checkExecutionId(parsed.executionId)),
    Effect.as(parsed)
  )
}
