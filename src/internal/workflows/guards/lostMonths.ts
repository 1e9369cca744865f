/**
 * Notices that a workflow's function gives Effect a `Temporal.Duration` with months or years. Effect counts them as zero, so
 * a loop that bills and then sleeps for a month would bill a year at once.
 *
 * Owner: the run.
 *
 * 1. The execution stops even if the function ends without another step, because that end would be a month early.
 * 2. The fiber stores no deadline from the shortened duration. The repaired code would find it under its sleep's name.
 */
import * as Effect from "effect/Effect"
import { LazySet } from "../../base/collections/lazyCollections.ts"
import type { AnyFiber } from "../run/fiberTree.ts"
import type { Run } from "../run/runState.ts"
import { isFunctionCode, mayRefund } from "./plainJavaScript.ts"
import { judge } from "./policy.ts"
import { warnOnce } from "./warnings.ts"

const PROBLEM = "the function gives Effect a Temporal.Duration with months or years, which Effect counts as zero. " +
  "Give days, or sleep until a date"

export class LostMonths {
  readonly #run: Run
  readonly #refusedFibers = new LazySet<AnyFiber>()
  #isWarningDue = false

  constructor(run: Run) {
    this.#run = run
  }

  add(fiber: AnyFiber): void {
    const run = this.#run
    if (!isFunctionCode(run, fiber)) return
    // An earlier run that has recorded the function's end has begun its compensations.
    const verdict = judge(run, "lostMonths", mayRefund(run, fiber) || run.loop.marks.end !== undefined)
    if (verdict === "pass") this.#isWarningDue = true
    else run.stops.add(verdict === "fail" ? "strict" : "refusal", PROBLEM)
    if (verdict === "stop") this.#refusedFibers.add(fiber)
  }

  /** Holds a refused fiber before its next step (2). The finalizers that an interrupt then runs in it go on. */
  check(fiber: AnyFiber): Effect.Effect<void> {
    const isHeld = this.#refusedFibers.delete(fiber) && !mayRefund(this.#run, fiber)
    return isHeld ? this.#run.stops.refuse(PROBLEM) : Effect.void
  }

  /** Returns the effect that logs a warning, if one is due. */
  review(): Effect.Effect<void> | undefined {
    if (!this.#isWarningDue) return undefined
    this.#isWarningDue = false
    return warnOnce(this.#run, "lostMonths", PROBLEM)
  }
}
