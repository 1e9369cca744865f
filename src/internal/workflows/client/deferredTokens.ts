/**
 * Checks that a token, which usually comes from a request, names the deferred that the application means to complete,
 * and that a start, a signal or an interrupt has the id of an execution.
 *
 * Otherwise the holder of a token for one `DurableDeferred` could complete it through the endpoint of another. A signal
 * is stored even if its execution does not exist yet, so one with a wrong id, such as an order's number, would be lost.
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

/** Fails unless the id in a token has the form of an execution's id. The error omits it, because a key can be private. */
export const checkExecutionId = (id: string): Effect.Effect<void, InvalidOption> =>
  EXECUTION_ID.test(id) ? Effect.void : invalidToken(`${NO_ID}, or give completeTx the workflow and its key`)

export const isExecutionId = (id: unknown): boolean => typeof id === "string" && EXECUTION_ID.test(id)

/** The error for a value that is not an execution's id. `missed` says what has not happened to the execution. */
export const invalidId = (missed: "started" | "interrupted"): InvalidOption =>
  new InvalidOption({ option: "executionId", problem: `${NO_ID}. Nothing was ${missed}` })

/** Fails unless an interrupt has an execution's id. With a key, it would miss its execution, which would then go on. */
export const checkInterruptedId = (id: unknown): Effect.Effect<void, InvalidOption> =>
  isExecutionId(id) ? Effect.void : Effect.fail(invalidId("interrupted"))

/** Fails unless `named`, the name in a token, belongs to the deferred. */
export const checkDeferredName = ({ name }: DurableDeferred.Any, named: string): Effect.Effect<void, InvalidOption> => {
  const suffix = name.startsWith(DURABLE_QUEUE_PREFIX) ? ELEMENT_SUFFIX : ATTEMPT_SUFFIX
  const isDerived = named.startsWith(name) && suffix.test(named.slice(name.length))
  if (named === name || isDerived) return Effect.void
  return invalidToken(`must name the deferred ${quote(name)}, not ${quote(named)}`)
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
