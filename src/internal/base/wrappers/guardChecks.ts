/**
 * Checks what the guards of workflows assume about Effect and the JavaScript engine (`docs/internals/private-access.md`). A
 * correct program needs none of these guards. So unlike in `runtime/effectCheck.ts`, a failure must not keep an application from
 * starting: the guard is off, the first engine warns, and the deployment check fails.
 */
import * as Effect from "effect/Effect"
import { tryOr } from "../diagnostics/safeInspection.ts"
import { recognizesFinalizers, recognizesRaces } from "../platform/effectInternals.ts"
import { describeEffectProblem } from "../runtime/effectCheck.ts"
import { logWarning } from "../telemetry/logging.ts"
import { learnCallSites } from "./callSites.ts"
import { recognizesLostMonths } from "./lostMonths.ts"
import { recognizesSecureIds } from "./randomDraws.ts"

/** Each check, by what the library cannot do if it fails. */
const CHECKS = {
  "tell a race from parallel branches": recognizesRaces,
  "tell a finalizer from code that is about to fail": recognizesFinalizers,
  "recognize the ids of SecureRandom": recognizesSecureIds,
  "tell the calls of a workflow's function from those of a library": () => learnCallSites().length > 0,
  "notice the months of a duration": recognizesLostMonths
}

let failures: ReadonlyArray<string> | undefined

/** Returns which guards are off and why, or `undefined` if all work. The checks run once. */
export const findGuardProblem = (): string | undefined => {
  failures ??= Object.entries(CHECKS).flatMap(([ability, check]) => tryOr(check, false) ? [] : [ability])
  if (failures.length === 0) return undefined
  return `a guard of workflows is off, because ${
    describeEffectProblem(failures)
  }. A runtime other than Node can also be the cause`
}

let hasWarned = false

/** Logs the problem, if there is one, the first time that it runs. */
export const warnOfGuardProblem: Effect.Effect<void> = Effect.suspend(() => {
  const problem = hasWarned ? undefined : findGuardProblem()
  hasWarned = true
  return problem === undefined ? Effect.void : logWarning(problem)
})
