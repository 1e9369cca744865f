/**
 * Stores what each process runs, so that tools can show it, and can warn of work that no live process runs. Each thing
 * that a tenant layer runs, such as a host or a worker, is a _role_, and is stored as one key.
 *
 * No guarantee depends on the registry (`docs/decisions/0028-administration.md`), but workflows consult it: an
 * execution that one worker's code cannot run is due again only while the registry lists a worker that has not tried
 * it.
 *
 * A crashed process cannot delete its roles. So a layer also stores a _process record_, with the id of the heartbeat
 * that its process rewrites periodically. `processRecord.ts` deletes the roles of the layers that have closed, or
 * whose heartbeat has expired. A _renewal_ is a background transaction that brings a layer's stored rows up to date.
 *
 * Owner: the tenant layer. Its first role attaches it to the heartbeat.
 *
 * 1. A role is written by the transaction that starts its component, so it costs no commit. That write needs no read,
 *    and each role has its own key, so components can start concurrently.
 * 2. A renewal writes the roles and the process record again if they may differ from the stored ones, and so does the
 *    recovery after a restore or a failover. A new heartbeat id causes a renewal, and so does a periodic check
 *    (`store/watches/pollGate.ts`).
 * 3. The end of a role causes a renewal, unless its kind is `started`: servers that the application starts itself, of
 *    which very many can start and stop.
 * 4. The transaction of the first role deletes expired roles, because a process in a crash loop never renews its
 *    record.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Scope from "effect/Scope"
import * as Tuple from "../../../Tuple.ts"
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { memoizeAcrossCopies } from "../../base/platform/acrossCopies.ts"
import { logDebug } from "../../base/telemetry/logging.ts"
import { resumePolls } from "../../base/time/polling.ts"
import { registryPrefix } from "../keys/layout.ts"
import { Roles } from "../keys/processTables.ts"
import { type HeartbeatUser, RENEWAL_MILLIS } from "../processes/backendHeartbeat.ts"
import { hasLostRoles, readRegistered, type Registered, sweepRoles } from "../processes/processRecord.ts"
import type { TenantRuntime } from "../tenant/service.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"
import { type Transaction, withAttempt } from "../transaction/attempt/service.ts"
import { runTransaction } from "../transaction/retries/retryLoop.ts"
import { PollGate, pollingTenants } from "../watches/pollGate.ts"

/** The delay before a renewal. A layer that is closing can end all its roles in that time, and then needs none. */
const ROLE_END_DELAY_MILLIS = 1_000

/** What a layer runs. */
export type Role =
  | readonly [kind: "host" | "started", definition: string]
  | readonly [kind: "index", definition: string, name: string, version: number]
  | readonly [kind: "worker", type: Tuple.Element]
  | readonly [kind: "projection", definition: string, name: string]

/** Returns the key which records that other hosts have taken over a layer's servers. */
export const failedKey = (tenant: Uint8Array, instance: Uint8Array): Uint8Array =>
  Tuple.pack([instance, "failed"], registryPrefix(tenant))

/**
 * Reads the tenant layers (usually one per process) that have a role. One that has stopped sending heartbeats counts until
 * its roles expire, because it may only be cut off from the store.
 */
export const readWithRole = (tx: Attempt, role: Role, from?: Uint8Array): Effect.Effect<ReadonlyArray<Registered>> =>
  Effect.flatMap(readRegistered(tx, from), ({ layers, next }) => {
    const packed = Tuple.pack(role)
    const isRole = (stored: Tuple.Tuple) => Tuple.equalsBytes(Tuple.pack(stored), packed)
    const found = layers.filter(({ record, roles }) => !hasLostRoles(tx, record) && roles.some(isRole))
    if (next === undefined) return Effect.succeed(found)
    return Effect.map(readWithRole(tx, role, next), (others) => [...found, ...others])
  })

export const readWorkers = (tx: Attempt, type: Tuple.Element) => readWithRole(tx, ["worker", type])

const EMPTY = new Uint8Array(0)

/** The roles of one tenant layer, and what it knows of their stored copies. */
class Registration implements HeartbeatUser {
  readonly #tenant: TenantRuntime
  readonly #layerPrefix: Uint8Array
  /** The roles by their keys as latin1 strings, with the number of components that have each. */
  readonly #roles = new Map<string, { count: number; isStored: boolean }>()
  readonly #pollGate: PollGate
  /** The number of changes of the roles, and its value when all roles were last written. */
  #changes = 0
  #writtenChanges = 0
  #writtenHeartbeatId = ""
  #hasRenewalFailed = false

  constructor(tenant: TenantRuntime) {
    this.#tenant = tenant
    this.#pollGate = new PollGate(tenant)
    this.#layerPrefix = Tuple.pack([tenant.instance], registryPrefix(tenant.prefix))
  }

  has(role: Role): boolean {
    return (this.#roles.get(Bytes.toLatin1(Tuple.pack(role, this.#layerPrefix)))?.count ?? 0) > 0
  }

  /** Adds a role until the scope closes, and returns the effect that stores it. */
  add(role: Role): Effect.Effect<Effect.Effect<void, never, Transaction>, never, Scope.Scope> {
    return Effect.uninterruptible(Effect.gen({ self: this }, function*() {
      const { processRecord } = this.#tenant
      const isFirst = !processRecord.hasRoles
      if (isFirst) yield* this.#attachToHeartbeat()
      const key = Tuple.pack(role, this.#layerPrefix)
      const id = Bytes.toLatin1(key)
      const state = getOrCreate(this.#roles, id, () => ({ count: 0, isStored: false }))
      state.count++
      yield* Effect.addFinalizer(() => Effect.sync(() => this.#release(role, id)))
      const write = (tx: Attempt) => {
        const heartbeatId = processRecord.heartbeat.id
        processRecord.write(tx)
        tx.set(key, EMPTY)
        tx.onCommit.push(() => {
          state.isStored = true
          this.#writtenHeartbeatId = heartbeatId
        })
      }
      const storeRole = withAttempt((tx) => Effect.map(isFirst ? sweepRoles(tx) : Effect.void, () => write(tx)))
      // @effect-diagnostics-next-line returnEffectInGen:off
      return state.isStored ? Effect.void : storeRole
    }))
  }

  /** The end of a role causes a renewal, except for started servers, of which very many can start and stop. */
  #release([kind]: Role, id: string): void {
    const role = this.#roles.get(id)!
    role.count--
    if (role.count > 0 || kind === "started") return
    this.#roles.delete(id)
    this.#changes++
    this.#requestRenewal()
    // A renewal is a poll, whose write resumes no other. But a worker that stops leaves its finished jobs to one.
    resumePolls(Context.get(this.#tenant.context, Clock.Clock))
  }

  /** The heartbeat has a new id, which the process record must name. */
  onNewId(): void {
    this.#requestRenewal()
  }

  /** The periodic check. It skips an idle tenant, unless the last renewal has failed. */
  onRenewal(): void {
    if (this.#hasRenewalFailed || this.#pollGate.tryPoll(RENEWAL_MILLIS)) this.#requestRenewal()
  }

  #attachToHeartbeat(): Effect.Effect<unknown> {
    const { backend, context, processRecord, recovery, scope } = this.#tenant
    processRecord.hasRoles = true
    processRecord.heartbeat.attach(this, context)
    pollingTenants(backend).count++
    const detach = Effect.suspend(() => {
      pollingTenants(backend).count--
      return processRecord.heartbeat.detach(this)
    })
    return Effect.andThen(
      Scope.addFinalizer(scope, Effect.provideContext(detach, context)),
      Scope.provide(recovery.addStep(withAttempt((tx) => Effect.sync(() => this.#writeAll(tx)))), scope)
    )
  }

  /** A renewal is idempotent and needs no commit marker. The next one repairs a failure. */
  #requestRenewal(): void {
    const target = { ...this.#tenant, commitMarkers: undefined }
    const renew = Effect.matchEffect(runTransaction(target, (tx) => this.#renew(tx), { isPoll: true }), {
      onSuccess: () =>
        Effect.sync(() => {
          this.#hasRenewalFailed = false
        }),
      onFailure: (error) => {
        this.#hasRenewalFailed = true
        return logDebug("failed to renew the process record", error)
      }
    })
    target.tasks.requestUnsafe(this, Effect.delay(renew, ROLE_END_DELAY_MILLIS), target.context)
  }

  /**
   * Writes the roles and the process record again if they may differ from the stored ones. The read conflict keeps a late
   * commit from restoring the keys of a closed layer.
   */
  #renew(tx: Attempt): Effect.Effect<void> {
    for (const [id, { count }] of this.#roles) {
      if (count !== 0) continue
      this.#roles.delete(id)
      this.#changes++
    }
    const [first] = this.#roles.keys()
    if (first === undefined) {
      // A layer without roles writes only if it has rows to delete. It must not commit while it is idle, or after its
      // tenant was removed.
      const hasRows = Roles.in(tx.prefix, []).has(tx, [this.#tenant.instance])
      return Effect.map(hasRows, (has) => {
        if (has) this.#writeAll(tx)
      })
    }
    return Effect.map(tx.get(Bytes.fromLatin1(first)), (stored) => {
      const { processRecord } = this.#tenant
      const isCurrent = this.#changes === this.#writtenChanges &&
        this.#writtenHeartbeatId === processRecord.heartbeat.id
      const isStored = stored !== undefined && [...this.#roles.values()].every((role) => role.isStored)
      if (!isStored || !isCurrent) this.#writeAll(tx)
      tx.onCommit.push(() => processRecord.sweepIfDue(tx.timeMillis))
    })
  }

  #writeAll(tx: Attempt): void {
    const changes = this.#changes
    const heartbeatId = this.#tenant.processRecord.heartbeat.id
    // The conflict keeps this from deleting a role that a concurrent transaction stores.
    tx.addReadConflict({ begin: this.#layerPrefix, end: Ranges.endOf(this.#layerPrefix) })
    tx.clearRange(this.#layerPrefix, Ranges.endOf(this.#layerPrefix))
    if (this.#roles.size > 0) this.#tenant.processRecord.write(tx)
    for (const [id, role] of this.#roles) {
      tx.set(Bytes.fromLatin1(id), EMPTY)
      tx.onCommit.push(() => {
        role.isStored = true
      })
    }
    tx.onCommit.push(() => {
      this.#writtenChanges = changes
      this.#writtenHeartbeatId = heartbeatId
    })
  }
}

const registrationOf = memoizeAcrossCopies("Registration", (tenant: TenantRuntime) => new Registration(tenant))

export const hasRole = (tenant: TenantRuntime, role: Role): boolean => registrationOf(tenant).has(role)

type Start<A, E, R> = (storeRoles: Effect.Effect<void, never, Transaction>) => Effect.Effect<A, E, R>

/**
 * Gives the tenant layer roles until the scope closes, or until `start` fails. `start` must run its argument in a
 * transaction, which stores the roles.
 */
export const withRoles = Effect.fnUntraced(function*<A, E, R>(
  tenant: TenantRuntime,
  roles: ReadonlyArray<Role>,
  start: Start<A, E, R>
) {
  const scope = yield* Scope.fork(yield* Scope.Scope)
  const added = Scope.provide(Effect.forEach(roles, (role) => registrationOf(tenant).add(role)), scope)
  const started = Effect.flatMap(added, (writes) => start(Effect.all(writes, { discard: true })))
  return yield* Effect.onExit(started, (exit) => exit._tag === "Failure" ? Scope.close(scope, exit) : Effect.void)
})

export const withRole = <A, E, R>(tenant: TenantRuntime, role: Role, start: Start<A, E, R>) =>
  withRoles(tenant, [role], start)
