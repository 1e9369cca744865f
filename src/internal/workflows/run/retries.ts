/**
 * Follows the retries of a run's activities, to log their failures and to tell tools which activity keeps failing.
 *
 * `Activity.retry` runs in the workflow's function, so the engine cannot tell from a failure whether it will be retried.
 * It sees only what follows: a step that records the time, a sleep, and the next attempt. Without a schedule, only the
 * next attempt follows. The step also follows the last failure, so only the other two prove a retry.
 *
 * Owner: the _run_, which is one pass through the workflow's function. Its replay finds the earlier failures again.
 *
 * 1. A failure is logged when its retry becomes certain, unless the run only replays that moment.
 * 2. An activity counts as being retried only while a fiber waits for its retry, so whatever ends that fiber ends the report.
 * 3. The function's fibers take the same operations here in a first run and in a replay.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import { sanitizeThrown } from "../../base/diagnostics/formatError.ts"
import { sanitizeText } from "../../base/diagnostics/sanitize.ts"
import { runForkClean } from "../../base/platform/asyncContext.ts"
import { BACKOFF_PREFIX, SLEEP_PREFIX } from "../../base/platform/effectInternals.ts"
import { withFinalizer } from "../../base/runtime/withFinalizer.ts"
import { logWarning } from "../../base/telemetry/logging.ts"
import type { EventLoop } from "../replay/eventLoop.ts"
import type { AnyExit } from "../storage/exits.ts"
import { type Address, type FailingActivity, formatAddress } from "../storage/layout.ts"
import type { FunctionContext } from "./functionContext.ts"
import type { History } from "./history.ts"

/** Matches the step and the sleep of a backoff. They have the name of the retry, and the number of the failed attempt. */
const BACKOFF = new RegExp(`^(${SLEEP_PREFIX})?${BACKOFF_PREFIX}(.*)/(\\d+)$`, "s")

const CANCELLED = "the attempt was cancelled, for example by a timeout"

/** The part of a run that its retries use. */
interface Run {
  readonly address: Address
  readonly history: History
  readonly loop: EventLoop
  readonly services: FunctionContext
  readonly owner: { readonly requestReport: () => void }
}

interface FailedAttempt {
  readonly attempt: number
  /** The index of the event with which the attempt ended. */
  readonly position: number
  readonly report: FailingActivity
  readonly isNested: boolean
  needsLog: boolean
}

/** Includes the causes, because a declared error often only wraps another. The stack would be that of the decoder. */
const describe = (error: unknown): string =>
  error instanceof Error && error.cause !== undefined ? `${error}, caused by ${describe(error.cause)}` : String(error)

/** Returns the text of an error, in which its redacted parts hide themselves. */
export const describeError = (error: unknown): string => sanitizeText(describe(sanitizeThrown(error)))

/** Adds a failure to the `earlier` ones of an activity. `error` must be decoded, so that its redacted parts hide themselves. */
export const countFailure = (
  name: string,
  error: unknown,
  at: number,
  earlier?: Pick<FailingActivity, "failures" | "since">
): FailingActivity => ({
  name: sanitizeText(name),
  failures: (earlier?.failures ?? 0) + 1,
  since: earlier?.since ?? at,
  error: describeError(error)
})

export class Retries {
  /** Whether `failing` has ever had a value. Only then can a stored report of it be out of date. */
  hasHadFailing = false
  readonly #run: Run
  /** The activities whose latest attempt has failed, by name. */
  readonly #failed = new Map<string, FailedAttempt>()
  /** The failure that each retry is handling, and the index of the event before its latest wait, by the retry's name. */
  readonly #backoffs = new Map<string, { readonly failed: FailedAttempt | undefined; readonly position: number }>()
  readonly #failing = new Set<FailingActivity>()
  #latest: FailedAttempt | undefined

  constructor(run: Run) {
    this.#run = run
  }

  /** The activity with the most failures among those that have failed more than once and are being retried. */
  get failing(): FailingActivity | undefined {
    return [...this.#failing].sort((a, b) => b.failures - a.failures)[0]
  }

  /** Counts an activity as being retried while `retry` runs. */
  during<A, E, R>(report: FailingActivity | undefined, retry: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> {
    if (report === undefined || report.failures < 2) return retry
    return withFinalizer((setFinalizer) => {
      this.hasHadFailing = true
      this.#failing.add(report)
      this.#run.owner.requestReport()
      setFinalizer(() => {
        this.#failing.delete(report)
        this.#run.owner.requestReport()
      })
      return retry
    })
  }

  /** Wraps the wait for a step or a timer, which may be part of a backoff. */
  followBackoff<A>(name: string, wait: Effect.Effect<A>): Effect.Effect<A> {
    const [, sleep, retry, attempt] = BACKOFF.exec(name) ?? []
    if (retry === undefined) return wait
    const failed = sleep === undefined ? this.#findFailure(retry, Number(attempt)) : this.#backoffs.get(retry)?.failed
    this.#backoffs.set(retry, { failed, position: this.#run.loop.position })
    if (sleep !== undefined) this.#log(failed)
    return this.during(failed?.report, wait)
  }

  /** Wraps the wait for the decoded exit of an attempt. One that `isNested` runs inside another activity. */
  followAttempt(
    name: string,
    attempt: number,
    isNested: boolean,
    wait: Effect.Effect<AnyExit>
  ): Effect.Effect<AnyExit> {
    if (BACKOFF.test(name)) return this.followBackoff(name, wait)
    const { history, loop } = this.#run
    const previous = this.#failed.get(name)?.attempt === attempt - 1 ? this.#failed.get(name) : undefined
    const isNewNested = isNested && history.get(["step", name, attempt]) === undefined
    this.#failed.delete(name)
    this.#log(previous)
    const fail = (error: unknown) => {
      const at = history.get(["step", name, attempt])?.at ?? loop.timeMillis
      const report = countFailure(name, error, at, previous?.report)
      const failed = { attempt, position: loop.position, report, isNested, needsLog: !isNested || isNewNested }
      this.#failed.set(name, failed)
      // A failure cancels the activities beside it, which are not the reason for the retry.
      if (error !== CANCELLED || this.#latest?.position !== loop.position) this.#latest = failed
    }
    return Effect.onExitPrimitive(this.during(previous?.report, wait), (exit) => {
      if (exit._tag === "Failure") fail(CANCELLED)
      else if (exit.value._tag === "Failure") fail(Cause.squash(exit.value.cause))
    })
  }

  /**
   * A retry need not have the name of its activity. It then handles the latest failure since its previous backoff, because
   * other steps can follow a failure. The start of a first attempt is unknown, so its failure must have just happened.
   */
  #findFailure(retry: string, attempt: number): FailedAttempt | undefined {
    const since = this.#backoffs.get(retry)?.position ?? this.#run.loop.position
    const latest = this.#latest !== undefined && this.#latest.position >= since ? this.#latest : undefined
    return [this.#failed.get(retry), latest].find((each) => each?.attempt === attempt)
  }

  #log(failed: FailedAttempt | undefined): void {
    const { address, loop, services } = this.#run
    if (!failed?.needsLog || loop.isDropped) return
    failed.needsLog = false
    // The end of a nested attempt is no event of the function.
    if (!failed.isNested && !loop.isPastHistory) return
    const { attempt, report: { error, name } } = failed
    const text = `${formatAddress(address)}: the activity "${name}" failed on attempt ${attempt} and will be retried`
    // With the real loggers and clock, all executions share one count of repeats.
    runForkClean(services.leave(services.context))(logWarning(text, error))
  }
}
