/**
 * The process registry, which tells tools what each tenant layer runs and whether it is alive. No guarantee depends on
 * it (`docs/decisions/0058-problems-and-processes.md`).
 *
 * Owner: the tenant layer. Its first role starts one fiber in the layer's scope. `processHeartbeat.ts` deletes the
 * roles of closed and expired layers.
 *
 * 1. A role is written by the transaction that starts its component, so it costs no commit. That write is blind, and
 *    each role has its own key, so components can start concurrently.
 * 2. While the layer has roles, its process record is renewed every `RENEWAL_MILLIS`. A renewal writes the roles again if
 *    they may differ from the stored ones, and so does a recovery (rule R28).
 * 3. The end of a role causes a renewal, unless the role is a started server, of which very many can start and stop.
 * 4. Renewals are polls (`runtime/polling.ts`). While a `TestClock` pauses them, the layer counts as alive.
 * 5. The transaction of the first role deletes expired roles, because a process in a crash loop never renews its record.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Latch from "effect/Latch"
import * as Scope from "effect/Scope"
import * as Tuple from "../../Tuple.ts"
import * as Bytes from "../encoding/bytes.ts"
import * as Ranges from "../encoding/tuple/ranges.ts"
import { backgroundLoop } from "../runtime/backgroundLoop.ts"
import { arePollsPaused, awaitPollsResumed } from "../runtime/polling.ts"
import { logDebug } from "../telemetry/logging.ts"
import type { Attempt } from "../transaction/attempt.ts"
import { transact } from "../transaction/retryLoop.ts"
import { type Transaction, withAttempt } from "../transaction/service.ts"
import { registryPrefix } from "./layout.ts"
import { sweepRoles } from "./processHeartbeat.ts"
import { Roles } from "./processTables.ts"
import type { TenantRuntime } from "./service.ts"

const RENEWAL_MILLIS = 60_000

/** Delay after a failed renewal. It is short, so that the processes show as alive soon after an outage. */
const RETRY_MILLIS = 10_000

/** Age of a record at which its layer is not alive. It allows for one missed renewal and for clock skew. */
export const LIVENESS_MILLIS = 150_000

/** Lets the components of a layer that closes end their roles without a renewal. */
const ROLE_END_DELAY_MILLIS = 1_000

/** What a layer runs. */
export type Role =
  | readonly [kind: "host" | "started", definition: string]
  | readonly [kind: "index", definition: string, name: string, version: number]
  | readonly [kind: "worker", type: Tuple.Element]
  | readonly [kind: "projection", definition: string, name: string]

export const failedKey = (tenant: Uint8Array, instance: Uint8Array): Uint8Array =>
  Tuple.pack([instance, "failed"], registryPrefix(tenant))

/** The time until which each paused layer is known to be alive, by its id in hexadecimal (invariant 4). */
export const pausedRenewals = memoize((_clock: Clock.Clock) => new Map<string, number>())

const EMPTY = new Uint8Array(0)

class Registration {
  readonly #tenant: TenantRuntime
  readonly #key: Uint8Array
  /** The roles by their keys as latin1 strings, with the number of components that have each. */
  readonly #roles = new Map<string, { count: number; isStored: boolean }>()
  readonly #roleEnded = Latch.makeUnsafe(false)
  /** The number of changes of the roles, and its value when all roles were last written. */
  #changes = 0
  #writtenChanges = 0
  #hasFailed = false

  constructor(tenant: TenantRuntime) {
    this.#tenant = tenant
    this.#key = Tuple.pack([tenant.instance], registryPrefix(tenant.prefix))
  }

  /** Adds a role until the scope closes, and returns the effect that stores it (invariant 1). */
  add(role: Role): Effect.Effect<Effect.Effect<void, never, Transaction>, never, Scope.Scope> {
    return Effect.uninterruptible(Effect.gen({ self: this }, function*() {
      const { heartbeat } = this.#tenant
      const isFirst = !heartbeat.hasRoles
      if (isFirst) yield* this.#start()
      const key = Tuple.pack(role, this.#key)
      const id = Bytes.toLatin1(key)
      const state = this.#roles.get(id) ?? { count: 0, isStored: false }
      this.#roles.set(id, state)
      if (state.count++ === 0) this.#changes++
      yield* Effect.addFinalizer(() => Effect.sync(() => this.#release(role, id)))
      // @effect-diagnostics-next-line returnEffectInGen:off
      return state.isStored ?
        Effect.void :
        withAttempt((tx) =>
          Effect.map(isFirst ? sweepRoles(tx) : Effect.void, () => {
            heartbeat.write(tx)
            tx.set(key, EMPTY)
            tx.onCommit.push(() => void (state.isStored = true))
          })
        )
    }))
  }

  /** Invariant 3. */
  #release([kind]: Role, id: string): void {
    if (--this.#roles.get(id)!.count > 0 || kind === "started") return
    this.#roles.delete(id)
    this.#changes++
    this.#roleEnded.openUnsafe()
  }

  #start(): Effect.Effect<unknown> {
    const { heartbeat, recovery, scope } = this.#tenant
    heartbeat.hasRoles = true
    const loop = backgroundLoop({ component: "hosts", name: "the process heartbeat" }, this.#awaitAndRenew)
    return Effect.andThen(
      Scope.provide(recovery.addStep(withAttempt((tx) => Effect.sync(() => this.#writeAll(tx)))), scope),
      Effect.forkIn(Effect.setContext(loop, heartbeat.context), scope)
    )
  }

  get #awaitAndRenew(): Effect.Effect<void> {
    const { instance } = this.#tenant
    const id = Bytes.toHex(instance)
    const due = Effect.raceFirst(
      Effect.suspend(() => Effect.sleep(this.#hasFailed ? RETRY_MILLIS : RENEWAL_MILLIS)),
      Effect.andThen(this.#roleEnded.await, Effect.sleep(ROLE_END_DELAY_MILLIS))
    )
    // A renewal is idempotent and needs no commit marker. The next one repairs a failure.
    const renew = transact({ ...this.#tenant, commitMarkers: undefined }, withAttempt((tx) => this.#renew(tx)), {
      isPoll: true
    }).pipe(Effect.matchEffect({
      onSuccess: () => Effect.succeed(false),
      onFailure: (error) => Effect.as(logDebug("failed to renew the process heartbeat", error), true)
    }))
    return Clock.clockWith((clock) =>
      Effect.gen({ self: this }, function*() {
        yield* due
        if (!this.#roleEnded.closeUnsafe() && arePollsPaused(clock, LIVENESS_MILLIS)) {
          if (!this.#hasFailed) pausedRenewals(clock).set(id, Infinity)
          yield* awaitPollsResumed
          if (!this.#hasFailed) pausedRenewals(clock).set(id, clock.currentTimeMillisUnsafe())
        }
        this.#hasFailed = yield* renew
      }).pipe(Effect.ensuring(Effect.sync(() => pausedRenewals(clock).delete(id))))
    )
  }

  /** Invariant 2. The read conflict keeps a late commit from restoring the keys of a closed layer. */
  #renew(tx: Attempt): Effect.Effect<void> {
    for (const [id, { count }] of this.#roles) if (count === 0 && this.#roles.delete(id)) this.#changes++
    const [first] = this.#roles.keys()
    if (first === undefined) {
      // The read keeps the layer from committing, both while it is idle and after its tenant was removed.
      return Effect.map(
        Roles.in(tx.prefix, []).has(tx, [this.#tenant.instance]),
        (has) => void (has && this.#writeAll(tx))
      )
    }
    return Effect.map(tx.get(Bytes.fromLatin1(first)), (stored) => {
      if (stored === undefined || this.#changes !== this.#writtenChanges) this.#writeAll(tx)
      this.#tenant.heartbeat.renew(tx)
    })
  }

  #writeAll(tx: Attempt): void {
    const changes = this.#changes
    tx.clearRange(this.#key, Ranges.endOf(this.#key))
    if (this.#roles.size > 0) this.#tenant.heartbeat.write(tx)
    for (const id of this.#roles.keys()) tx.set(Bytes.fromLatin1(id), EMPTY)
    tx.onCommit.push(() => void (this.#writtenChanges = changes))
  }
}

const registrationOf = memoize((tenant: TenantRuntime) => new Registration(tenant))

type Start<A, E, R> = (storeRoles: Effect.Effect<void, never, Transaction>) => Effect.Effect<A, E, R>

/**
 * Gives the tenant layer roles until the scope closes, or until `start` fails. `start` must run its argument in a
 * transaction, which stores the roles (invariant 1).
 */
export const withRoles = <A, E, R>(
  tenant: TenantRuntime,
  roles: ReadonlyArray<Role>,
  start: Start<A, E, R>
): Effect.Effect<A, E, R | Scope.Scope> =>
  Effect.flatMap(Effect.flatMap(Scope.Scope, Scope.fork), (scope) =>
    Effect.onExit(
      Effect.flatMap(
        Scope.provide(Effect.forEach(roles, (role) => registrationOf(tenant).add(role)), scope),
        (stores) => start(Effect.all(stores, { discard: true }))
      ),
      (exit) => exit._tag === "Failure" ? Scope.close(scope, exit) : Effect.void
    ))

export const withRole = <A, E, R>(tenant: TenantRuntime, role: Role, start: Start<A, E, R>) =>
  withRoles(tenant, [role], start)
