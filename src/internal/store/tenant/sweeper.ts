/**
 * The shared loop for background work that deletes or repairs stored rows, such as expired ones
 * (`docs/decisions/0037-loops-and-runtime.md`). Such work must stay within the limits of a transaction, yield to calls,
 * and not make processes conflict forever. The sweeper sees to that, so that no feature has to.
 *
 * A feature supplies one _pass_: a function that does the work that is due, in bounded transactions (batches), and
 * returns when more will be due. With `pollMillis`, a pass also runs periodically, to look for work that nothing has
 * announced. That is called a _poll_.
 *
 * Owner: the fiber that runs the sweeper. Every process may run the same one.
 *
 * 1. The next pass starts when the work that the last pass reported is due, when a key that it watched changes, on a
 *    notification of `wakeKey`, or at the next poll that `store/watches/pollGate.ts` admits. Under a `TestClock`,
 *    polls pause until a write concerns them, even in the middle of a scan, but a due time has its own timer.
 * 2. A batch that exceeds the store's limits runs again with fewer items. It fails if one item exceeds them.
 * 3. A process whose batch keeps conflicting sleeps, and so leaves the work to the process that it conflicts with.
 * 4. Passes and batches wait while the tenant is paused or the clock is wrong (`workGate.ts`).
 * 5. A batch has the work class `cleanup`, which yields to other work. A repair that work waits for runs
 *    transactions of its own instead.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Random from "effect/Random"
import type * as Scope from "effect/Scope"
import type { BackendError } from "../../../BackendError.ts"
import { backgroundLoop, cappedBackoff, type RetryOptions } from "../../base/background/backgroundLoop.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { forkScopedClean } from "../../base/platform/asyncContext.ts"
import { BatchSize } from "../../base/runtime/batchSize.ts"
import { MAX_CLEANUP_ITEMS } from "../../base/scheduling/workClass.ts"
import { sleepAfterContention } from "../../base/time/clock.ts"
import { type Concern, NO_KEY } from "../../base/time/testTime.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"
import type { Transaction } from "../transaction/attempt/service.ts"
import { isCausedByTransaction } from "../transaction/failures/failures.ts"
import { runTransaction } from "../transaction/retries/retryLoop.ts"
import { PollGate } from "../watches/pollGate.ts"
import { type WatchLoop, withWatchLoop } from "../watches/watchLoop.ts"
import { withTenantScope } from "./lifetime.ts"
import type { TenantRuntime } from "./service.ts"

/** The number of conflicting attempts after which a process sleeps, and for how long. */
const MAX_ATTEMPTS = 3
const CONTENTION_DELAY_MILLIS = 1_000

/** The work of a sweeper that polls is not urgent, so it retries less often than other loops. */
const POLL_RETRY = cappedBackoff("1 second", "1 minute")

/** Runs one transaction that handles at most `limit` items. */
export type RunBatch = <A>(
  step: (tx: Attempt, limit: number) => Effect.Effect<A, never, Transaction>
) => Effect.Effect<A, BackendError>

interface BatchOptions {
  /** The largest `limit` of a batch. Default: `MAX_CLEANUP_ITEMS`. */
  readonly batchSize?: number
  /** The number of conflicting attempts after which the process sleeps. Default: `MAX_ATTEMPTS`. */
  readonly maxAttempts?: number
}

export interface Sweeper extends BatchOptions, Omit<RetryOptions, "retry"> {
  /** Returns the wall-clock time at which the next work is due, or `Infinity`. */
  readonly pass: (batch: RunBatch, loop: WatchLoop) => Effect.Effect<number, BackendError>
  /** The time between passes that look for work of which the process is not notified. Such passes watch no key. */
  readonly pollMillis?: number
  /**
   * The keys in which background work can leave something for a poll to find. Under a `TestClock`, their writes resume
   * the polls (`base/time/polling.ts`). Default: none.
   */
  readonly concern?: Concern
  /** Whether that time varies by a fifth, so that processes do not poll together. */
  readonly isJittered?: boolean
  /** The longest time from a commit to the next poll, however many tenants the process has. */
  readonly maxPollMillis?: number
  /**
   * Returns `false` in the middle of a scan that takes several passes. Polls then continue even if the tenant has had
   * no commit. Default: `true`.
   */
  readonly isCaughtUp?: () => boolean
  /** If it is given, the first pass is a poll after this time. */
  readonly firstPollMillis?: number
  /** The least time from the start of one pass to the next unless there is a backlog, so that a steady stream of work forms batches. */
  readonly minDelayMillis?: number
  /** A key whose notifications in this process start a pass. */
  readonly wakeKey?: Uint8Array
}

/** Returns a function that shrinks a batch that exceeds the store's limits, and sleeps if a batch keeps conflicting. */
export const makeRunBatch = (tenant: TenantRuntime, options: BatchOptions): RunBatch => {
  const { batchSize = MAX_CLEANUP_ITEMS, maxAttempts = MAX_ATTEMPTS } = options
  const size = new BatchSize(batchSize)
  const batch: RunBatch = (step) =>
    Effect.catchIf(
      size.fit(
        (limit) => runTransaction(tenant, (tx) => step(tx, limit), { maxAttempts, workClass: "cleanup" }),
        isCausedByTransaction
      ),
      ({ reason }) => {
        // Another process's range clear can also make this transaction's snapshot too old.
        if (reason._tag === "TransactionTooOld") return size.limit > 1
        return reason._tag === "Conflict"
      },
      () => {
        size.shrink()
        return Effect.andThen(sleepAfterContention(CONTENTION_DELAY_MILLIS), batch(step))
      }
    )
  return batch
}

/**
 * Makes batches wait for the tenant's `gate`, which closes while the tenant is paused or the clock is wrong. It can
 * close while a batch waits for its turn, so the batch's transaction checks it again.
 */
const whileWorkIsAllowed = ({ gate }: TenantRuntime, runBatch: RunBatch): RunBatch => {
  const batch: RunBatch = (step) =>
    Effect.flatMap(
      gate.whenOpen(runBatch((tx, limit) => gate.isOpen ? Effect.asSome(step(tx, limit)) : Effect.succeedNone)),
      Option.match({ onNone: () => batch(step), onSome: Effect.succeed })
    )
  return batch
}

/** Runs a sweeper until the fiber is interrupted. */
export const runSweeper = (tenant: TenantRuntime, sweeper: Sweeper): Effect.Effect<never> =>
  withWatchLoop(tenant, (loop) => {
    const { isCaughtUp, isJittered, minDelayMillis = 0, pollMillis, wakeKey } = sweeper
    const batch = whileWorkIsAllowed(tenant, makeRunBatch(tenant, sweeper))
    let isNotified = false
    let hasRunPass = false
    const pollGate = new PollGate(tenant)
    // The time at which known work is due. `-Infinity` means at once, and `Infinity` that none is known.
    let nextDueMillis = sweeper.firstPollMillis === undefined ? -Infinity : Infinity
    // The interval is 0 until the first poll has been scheduled.
    let pollIntervalMillis = 0
    const passIfNeeded = Effect.gen(function*() {
      const startMillis = yield* Clock.currentTimeMillis
      const isMidScan = isCaughtUp?.() === false
      const isPoll = pollMillis !== undefined && startMillis < nextDueMillis && !isNotified
      if (isPoll) {
        if (pollIntervalMillis <= 0) return
        const mayFindWork = isMidScan || pollGate.hasChanged
        if (!mayFindWork || !pollGate.tick(pollIntervalMillis, sweeper.maxPollMillis)) return
      }
      // `hasChanged` reports the commits since `mark`. A scan of several passes marks only at its start, because a
      // later commit can lie in the part that it has already covered.
      if (!isMidScan) pollGate.mark()
      isNotified = false
      hasRunPass = true
      // If the pass fails, its retry is due at once, and is not a poll that may be skipped.
      nextDueMillis = -Infinity
      const dueAt = yield* sweeper.pass(batch, loop)
      // Under a steady stream, more work becomes due during every pass, so only work that was due before it is a backlog.
      nextDueMillis = dueAt <= startMillis ? dueAt : Math.max(dueAt, startMillis + minDelayMillis)
    })
    const passAndSchedule = Effect.gen(function*() {
      yield* tenant.gate.whenOpen(passIfNeeded)
      const waitMillis = nextDueMillis - (yield* Clock.currentTimeMillis)
      if (waitMillis <= 0) return loop.wake()
      loop.wakeAfter(Math.ceil(waitMillis))
      if (pollMillis === undefined) return
      pollIntervalMillis = hasRunPass ? pollMillis : sweeper.firstPollMillis ?? pollMillis
      const millis = isJittered
        ? Math.round(pollIntervalMillis * (yield* Random.nextBetween(0.8, 1.2)))
        : pollIntervalMillis
      loop.pollAfter(millis, 0, sweeper.concern ?? NO_KEY)
    })
    const run = backgroundLoop(
      { ...sweeper, retry: pollMillis ? POLL_RETRY : undefined },
      loop.iterate(passAndSchedule)
    )
    if (wakeKey === undefined) return run
    return Effect.acquireUseRelease(
      Effect.sync(() =>
        tenant.backend.notifier.listen(Bytes.toLatin1(wakeKey), () => {
          isNotified = true
          loop.wake()
        })
      ),
      () => run,
      (stopListening) => Effect.sync(stopListening)
    )
  })

/** Runs a sweeper until the scope or the tenant layer closes. */
export const startSweeper = (tenant: TenantRuntime, sweeper: Sweeper): Effect.Effect<void, never, Scope.Scope> =>
  Effect.asVoid(withTenantScope(tenant, forkScopedClean(runSweeper(tenant, sweeper))))
