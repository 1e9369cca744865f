/**
 * Warns of work that no process runs, because the layer of its worker or host was forgotten or has another tenant. A _role_
 * is one thing that a process runs, as the process registry lists it.
 *
 * Owner: the tenant layer, which has at most one _check_ for each kind of work. Creating or awaiting such work _arms_ it.
 *
 * 1. A check looks at the store at intervals, until no work is left that could lack a process. It reads nothing if this
 *    layer has the role.
 * 2. A check warns once, and only if two looks in a row agree. The other process may only be restarting, and would then use
 *    up the one warning.
 * 3. A check keeps no process alive. Under a `TestClock`, it repeats a look only after a write or at a due time.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import { memoizeAcrossCopies } from "../../base/platform/acrossCopies.ts"
import { logDebug, logWarning } from "../../base/telemetry/logging.ts"
import { awaitPollsActive } from "../../base/time/polling.ts"
import { setUnreferencedTimeout } from "../../base/time/sharedTimers.ts"
import { getTestTime } from "../../base/time/testTime.ts"
import { CurrentTenantStarter, type TenantStarter } from "../tenant/lifetime.ts"
import type { TenantRuntime } from "../tenant/service.ts"
import type { Attempt, Keyspace } from "../transaction/attempt/attempt.ts"
import { runTransaction } from "../transaction/retries/retryLoop.ts"
import { LIVENESS_MILLIS } from "./backendHeartbeat.ts"
import { hasRole, readWithRole, type Role } from "./registry.ts"

const INTERVAL_MILLIS = 25_000

/**
 * What a look has found. Work that is `unfinished` has a process or does not need one yet, but that can change. A number
 * is the time in milliseconds until work without a process is due.
 */
export type Finding = "settled" | "unfinished" | "missing" | number

/** A kind of work, and the role that runs it. */
export interface Expectation {
  readonly role: Role
  /** Names the work, as in "no live process runs …". */
  readonly subject: string
  /** Says which layer to build. */
  readonly remedy: string
  /** `isRun` reads whether a live process has the role. */
  readonly look: (tx: Attempt, isRun: Effect.Effect<boolean>) => Effect.Effect<Finding>
}

/** The checks of a tenant layer. A latch is open if its check has been armed since its interval began. */
const checksOf = memoizeAcrossCopies("missingRoles", (_start: TenantStarter) => new Map<string, Latch.Latch>())

const readIsRun = Effect.fnUntraced(function*(tx: Attempt, role: Role, clock: Clock.Clock) {
  // Heartbeats are dormant under a `TestClock`.
  const aliveSince = getTestTime(clock) === undefined ? tx.timeMillis - LIVENESS_MILLIS : -Infinity
  return (yield* readWithRole(tx, role)).some(({ record }) => record!.renewedMillis > aliveSince)
})

const sleep = (clock: Clock.Clock, millis: number): Effect.Effect<void> =>
  Effect.callback((resume) => Effect.sync(setUnreferencedTimeout(clock, millis, () => resume(Effect.void))))

/** After a warning, the check is not forgotten, so that no other begins. */
const check = Effect.fnUntraced(
  function*(
    tenant: TenantRuntime,
    { look, remedy, role, subject }: Expectation,
    armed: Latch.Latch,
    forget: () => void
  ) {
    const clock = yield* Clock.Clock
    const lookOnce = Effect.catch(
      runTransaction(tenant, (tx) => look(tx, readIsRun(tx, role, clock)), { isPoll: true }),
      (error) => Effect.as(logDebug(`failed to check whether a process runs ${subject}`, error), "unfinished" as const)
    )
    for (let misses = 0; misses < 2;) {
      armed.closeUnsafe()
      yield* sleep(clock, INTERVAL_MILLIS)
      if (hasRole(tenant, role)) return forget()
      const finding: Finding = yield* lookOnce
      // A transaction arms the check before it commits, so this look may not have seen its work.
      if (finding === "settled" && !armed.isOpen()) return forget()
      if (finding === "unfinished") yield* awaitPollsActive
      if (typeof finding === "number") yield* Effect.raceFirst(armed.await, sleep(clock, finding))
      misses = finding === "missing" ? misses + 1 : 0
    }
    const text = `work is waiting, but no live process runs ${subject} in the tenant ${JSON.stringify(tenant.path)}. ` +
      `${remedy} in some process, with the same store and the same path in Tenant.layer`
    yield* logWarning(text, undefined, { kind: text })
  }
)

/**
 * Arms the check that `key` identifies. `expectation` is called only if that check has to start. The check judges by the
 * store, so a transaction that does not commit causes no warning.
 */
export const expectRole = ({ services }: Keyspace, key: string, expectation: () => Expectation): void => {
  const start = Context.get(services, CurrentTenantStarter)
  if (start === undefined) return
  const checks = checksOf(start)
  const armed = getOrCreate(checks, key, () => Latch.makeUnsafe())
  armed.openUnsafe()
  start(armed, (tenant) => check(tenant, expectation(), armed, () => checks.delete(key)))
}
