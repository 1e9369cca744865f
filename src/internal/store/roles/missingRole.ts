/**
 * Warns of work that no process runs. If an application adds jobs, but has forgotten the worker's layer or gave it
 * another tenant, nothing fails, and the jobs wait forever.
 *
 * Code that creates or awaits work therefore calls `expectRole`. That starts a background check, which reads at
 * intervals whether the work still waits, and whether a live process has registered the _role_ that runs it, such as
 * the worker of that job type.
 *
 * Owner: the tenant layer, which has at most one check for each kind of work.
 *
 * 1. A check continues until no work is left that could lack a process. It reads nothing if this layer has the role.
 * 2. A check warns once, and only if two reads in a row agree. The other process may only be restarting, and would then
 *    use up the one warning.
 * 3. A check keeps no process alive. Under a `TestClock`, it reads again only after a write or at a due time.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import { memoizeAcrossCopies } from "../../base/platform/acrossCopies.ts"
import { logDebug, logDistinctWarning } from "../../base/telemetry/logging.ts"
import { awaitPollActive } from "../../base/time/polling.ts"
import { setUnreferencedTimeout } from "../../base/time/sharedTimers.ts"
import { ANY_KEY, getTestTime } from "../../base/time/testTime.ts"
import { LIVENESS_MILLIS } from "../processes/backendHeartbeat.ts"
import { CurrentTenantStarter, type TenantStarter } from "../tenant/lifetime.ts"
import type { TenantRuntime } from "../tenant/service.ts"
import type { Attempt, Keyspace } from "../transaction/attempt/attempt.ts"
import { runTransaction } from "../transaction/retries/retryLoop.ts"
import { hasRole, readWithRole, type Role } from "./registry.ts"

const INTERVAL_MILLIS = 25_000

/**
 * What one read of the store has found:
 *
 * - `settled`: no work is left that could lack a process.
 * - `unfinished`: the work has a process or does not need one yet, but that can change.
 * - `missing`: work waits, and no process runs it.
 * - A number: the work has no process, and becomes due in this many milliseconds.
 */
export type Finding = "settled" | "unfinished" | "missing" | number

/** A kind of work, and the role that runs it. */
export interface Expectation {
  readonly role: Role
  /** Names the work, as in "no live process runs …". */
  readonly subject: string
  /** Says which layer to build. */
  readonly remedy: string
  /** Reads the state of the work. `hasProcess` reads whether a live process has the role. */
  readonly look: (tx: Attempt, hasProcess: Effect.Effect<boolean>) => Effect.Effect<Finding>
}

/** The checks of a tenant layer. Each has a latch, which is open if `expectRole` was called in the current interval. */
const checksOf = memoizeAcrossCopies("missingRoles", (_start: TenantStarter) => new Map<string, Latch.Latch>())

const readHasProcess = Effect.fnUntraced(function*(tx: Attempt, role: Role, clock: Clock.Clock) {
  // Heartbeats are dormant under a `TestClock`.
  const aliveSince = getTestTime(clock) === undefined ? tx.timeMillis - LIVENESS_MILLIS : -Infinity
  return (yield* readWithRole(tx, role)).some(({ record }) => record!.renewedMillis > aliveSince)
})

const sleep = (clock: Clock.Clock, millis: number): Effect.Effect<void> =>
  Effect.callback((resume) => Effect.sync(setUnreferencedTimeout(clock, millis, () => resume(Effect.void))))

/** Runs one check. After a warning it does not call `forget`, so that no second check begins for the same work. */
const check = Effect.fnUntraced(
  function*(
    tenant: TenantRuntime,
    { look, remedy, role, subject }: Expectation,
    hasNewWork: Latch.Latch,
    forget: () => void
  ) {
    const clock = yield* Clock.Clock
    const lookOnce = Effect.catch(
      runTransaction(tenant, (tx) => look(tx, readHasProcess(tx, role, clock)), { isPoll: true }),
      (error) => Effect.as(logDebug(`failed to check whether a process runs ${subject}`, error), "unfinished" as const)
    )
    for (let misses = 0; misses < 2;) {
      hasNewWork.closeUnsafe()
      yield* sleep(clock, INTERVAL_MILLIS)
      if (hasRole(tenant, role)) return forget()
      const finding: Finding = yield* lookOnce
      // A transaction calls `expectRole` before it commits, so this read may not have seen its work.
      if (finding === "settled" && !hasNewWork.isOpen()) return forget()
      if (finding === "unfinished") yield* awaitPollActive(ANY_KEY)
      if (typeof finding === "number") yield* Effect.raceFirst(hasNewWork.await, sleep(clock, finding))
      misses = finding === "missing" ? misses + 1 : 0
    }
    const text = `work is waiting, but no live process runs ${subject} in the tenant ${JSON.stringify(tenant.path)}. ` +
      `${remedy} in some process, with the same store and the same path in Tenant.layer`
    yield* logDistinctWarning(text)
  }
)

/**
 * Reports new work to the check that `key` identifies, and starts that check with `expectation` unless it runs. The
 * check judges by the store, so a transaction that does not commit causes no warning.
 */
export const expectRole = ({ services }: Keyspace, key: string, expectation: () => Expectation): void => {
  const startOnce = Context.get(services, CurrentTenantStarter)
  if (startOnce === undefined) return
  const checks = checksOf(startOnce)
  const hasNewWork = getOrCreate(checks, key, () => Latch.makeUnsafe())
  hasNewWork.openUnsafe()
  startOnce(hasNewWork, (tenant) => check(tenant, expectation(), hasNewWork, () => checks.delete(key)))
}
