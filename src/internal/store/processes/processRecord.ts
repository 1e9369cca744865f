/**
 * Keeps the keys of stopped processes from piling up. Each running `Tenant.layer` has a key prefix, named by its unique
 * id `instance`, for its undelivered replies and its commit markers. The layer deletes these keys when it closes. A
 * layer that crashes cannot, so each layer also stores a _record_ with the time at which it was last alive. When a
 * record has expired, another layer's _sweep_ deletes that layer's keys, and its _roles_: the rows that tell tools what
 * it runs.
 *
 * Owner: the tenant layer. The sweep fiber ends when the layer's scope closes.
 *
 * 1. Every commit marker and role is accompanied by the layer's record, written in the same commit or an earlier one. A
 *    reply can be written after the layer has closed. The next sweep writes a record for it.
 * 2. A layer renews its record when it causes a write under its prefix and the record is older than `RENEWAL_MILLIS`.
 *    Other layers delete its keys only when the record is older than `EXPIRY_MILLIS`. This exceeds the maximum call
 *    timeout, so no caller is still waiting for a deleted reply.
 * 3. Nothing here runs on a timer, so an idle layer costs nothing. A renewal starts a sweep, at most once per
 *    `RENEWAL_MILLIS`. A sweep is one bounded transaction, which resumes where the previous one stopped. A layer with
 *    roles must look alive even while it is idle. Its record therefore names the heartbeat that its process writes for
 *    all tenants (`backendHeartbeat.ts`), and counts as renewed whenever that is.
 * 4. A commit in progress can write its marker after the layer has closed, and without a record that marker would never
 *    expire. The layer therefore keeps its record while a marker is in use, and deletes its keys again when the last
 *    one is released. Each marker that a closed layer takes writes the record again, so that a deletion that began
 *    earlier conflicts.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import type { BackendError } from "../../../BackendError.ts"
import type * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { singleKeyRange } from "../../base/encoding/singleKey.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { unpackOrEmpty } from "../../base/encoding/unpackOrEmpty.ts"
import { runForkClean } from "../../base/platform/asyncContext.ts"
import { VERSION } from "../../base/platform/version.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { optionalReference } from "../../base/runtime/optionalReference.ts"
import { logDebug } from "../../base/telemetry/logging.ts"
import { completesWithin } from "../../base/time/clock.ts"
import { processesPrefix, registryPrefix } from "../keys/layout.ts"
import { identifyProcess, Process, type ProcessRecord, Records, Roles } from "../keys/processTables.ts"
import { MAX_CALL_TIMEOUT_MILLIS } from "../table/limits.ts"
import type { Attempt, Keyspace } from "../transaction/attempt/attempt.ts"
import { runTransaction } from "../transaction/retries/retryLoop.ts"
import { awaitStoreDuringShutdown } from "../transaction/time/storeWaits.ts"
import * as Heartbeat from "./backendHeartbeat.ts"

const RENEWAL_MILLIS = 10 * 60_000

/** Age of a record at which its layer's keys are deleted. The hour allows for clock skew and for `RENEWAL_MILLIS`. */
const EXPIRY_MILLIS = MAX_CALL_TIMEOUT_MILLIS + 60 * 60_000

const MAX_LAYERS_PER_SWEEP = 100

/** Time for which a closing layer waits for its sweep. Without it, layers that serve one request would never finish one. */
const SWEEP_GRACE_MILLIS = 1_000

/** Maximum number of roles in one read. */
const MAX_ROLES = 10_000

const recordOf = (tenant: Uint8Array, instance: Uint8Array) => Records.in(tenant, [instance])

/** Reads a record, with the time of its own last renewal or that of its heartbeat. */
const readRecord = Effect.fnUntraced(
  function*(tx: Attempt, instance: Uint8Array): Effect.fn.Return<ProcessRecord | undefined> {
    const record = yield* recordOf(tx.prefix, instance).get(tx, [], "snapshot")
    if (record?.heartbeat === undefined || tx.timeMillis - record.renewedMillis < Heartbeat.RENEWAL_MILLIS) {
      return record
    }
    const millis = yield* Heartbeat.readRenewal(tx, record.heartbeat)
    return { ...record, renewedMillis: Math.max(record.renewedMillis, millis) }
  }
)

/** A layer that has roles. Its record is `undefined` if it is missing or damaged. */
export interface Registered {
  readonly instance: Uint8Array
  readonly roles: ReadonlyArray<Tuple.Tuple>
  readonly record: ProcessRecord | undefined
}

/**
 * Reads one page of the layers that have roles, each with its roles and its record, without read conflicts. `next` is
 * the key at which the unread part begins.
 */
export const readRegistered = Effect.fnUntraced(function*(tx: Attempt, begin?: Uint8Array) {
  const table = Roles.in(tx.prefix, [])
  const rows = yield* table.range(tx, { begin, limit: MAX_ROLES, snapshot: true })
  const roleKeys = rows.map(({ key }) => key).filter((key) => key !== undefined)
  const groups = [...Map.groupBy(roleKeys, ([instance]) => Bytes.toLatin1(instance)).values()]
  const isFull = rows.length >= MAX_ROLES
  let next: Uint8Array | undefined
  if (isFull && groups.length > 1) {
    // The last layer may have further roles, so it is left to the next read.
    const [lastInstance] = groups.pop()![0]!
    next = table.pack([lastInstance])
  } else if (isFull) {
    next = Ranges.endOf(rows.at(-1)!.rawKey)
  }
  const records = yield* allReads(groups.map(([key]) => readRecord(tx, key![0])))
  const layers = groups.map((keys, index): Registered => ({
    instance: keys[0]![0],
    roles: keys.map(([, role]) => unpackOrEmpty(role)),
    record: records[index]
  }))
  return { layers, next }
})

/** Returns whether a layer has been silent for so long that its roles no longer count. */
export const hasLostRoles = (tx: Attempt, record: ProcessRecord | undefined): boolean =>
  record === undefined || tx.timeMillis - record.renewedMillis > Heartbeat.ROLE_EXPIRY_MILLIS

/** Returns whether a layer that has stored a role has since closed or expired. */
export const isGone = (tx: Attempt, instance: Uint8Array): Effect.Effect<boolean> =>
  Effect.map(readRecord(tx, instance), (record) => hasLostRoles(tx, record))

/** Deletes the roles of the layers that have expired or have no record. */
export const sweepRoles = (tx: Attempt): Effect.Effect<void> =>
  Effect.map(readRegistered(tx), ({ layers }) => {
    for (const { instance, record } of layers) {
      if (!hasLostRoles(tx, record)) continue
      tx.addReadConflict(singleKeyRange(recordOf(tx.prefix, instance).prefix))
      Roles.in(tx.prefix, []).clear(tx, [instance])
    }
  })

/** Deletes the keys of an expired layer. A layer without a readable record gets one, so that it can expire later. */
const removeIfExpired = (tx: Attempt, instance: Uint8Array): Effect.Effect<void> => {
  const row = recordOf(tx.prefix, instance)
  const { timeMillis } = tx
  return Effect.map(readRecord(tx, instance), (record) => {
    if (record !== undefined && timeMillis - record.renewedMillis <= EXPIRY_MILLIS) return
    tx.addReadConflict(singleKeyRange(row.prefix))
    if (record !== undefined) Process.clear(tx, [instance])
    else row.set(tx, [], { hostname: "", pid: 0, startedMillis: timeMillis, renewedMillis: timeMillis })
  })
}

/** The `ProcessRecordKeeper` of the current transaction's tenant layer. */
export const CurrentProcessRecordKeeper = optionalReference<ProcessRecordKeeper>("tenant/ProcessRecordKeeper")

/** Renews the record of one tenant layer, sweeps for expired layers, and deletes the layer's keys when it closes. */
export class ProcessRecordKeeper {
  /** The key of the record. */
  readonly key: Uint8Array
  /** The periodic heartbeat that all tenant layers of this backend layer share (invariant 3). */
  readonly heartbeat: Heartbeat.BackendHeartbeat
  /** Whether the layer may have roles in the store. */
  hasRoles = false
  readonly #keyspace: Keyspace & { readonly commitMarkers: undefined }
  readonly #context: Context.Context<never>
  readonly #instance: Uint8Array
  readonly #startedMillis: number
  #isClosed = false
  /** The number of commit markers that a commit may still write. */
  #commitMarkersInUse = 0
  /** The time of the last renewal, or `-Infinity` if there has been none. */
  #writtenMillis = -Infinity
  /** The store's epoch at the last renewal. A restore or a failover starts a new one, and may have lost the renewal. */
  #epoch = 0
  #sweptMillis = -Infinity
  #sweepCursor: string | undefined
  #sweepFiber: Fiber.Fiber<void> | undefined

  constructor(keyspace: Keyspace, instance: Uint8Array, context: Context.Context<never>) {
    this.#context = context
    this.heartbeat = Heartbeat.BackendHeartbeat.of(keyspace.backend, context)
    // The sweep and the final deletion are idempotent, so they need no commit marker. A marker would also leave a key
    // under the prefix that is being deleted.
    this.#keyspace = { ...keyspace, commitMarkers: undefined }
    this.#instance = instance
    this.#startedMillis = Context.get(context, Clock.Clock).currentTimeMillisUnsafe()
    this.key = recordOf(keyspace.prefix, instance).prefix
  }

  /** Returns the value of the record. */
  encode(renewedMillis: number): Uint8Array {
    const record = { ...identifyProcess(), startedMillis: this.#startedMillis, renewedMillis, version: VERSION }
    const namesHeartbeat = this.hasRoles && !this.#isClosed
    return Records.value.encode(namesHeartbeat ? { ...record, heartbeat: Bytes.fromLatin1(this.heartbeat.id) } : record)
  }

  /** Writes the record, without causing a sweep. */
  write(tx: Attempt): void {
    tx.set(this.key, this.encode(tx.timeMillis))
  }

  renew(tx: Attempt): void {
    const { epoch, timeMillis } = tx
    this.write(tx)
    tx.onCommit.push(() => this.onWritten(timeMillis, epoch))
  }

  /** Adds a renewal, if one is due, to a transaction that causes a write under the layer's prefix. */
  renewIfDue(tx: Attempt): void {
    if (tx.timeMillis - this.#writtenMillis >= RENEWAL_MILLIS || tx.epoch !== this.#epoch) this.renew(tx)
  }

  /** Records that a commit has renewed the record, and starts a sweep if one is due. */
  onWritten(timeMillis: number, epoch: number): void {
    this.#epoch = epoch
    this.#writtenMillis = timeMillis
    this.sweepIfDue(timeMillis)
  }

  sweepIfDue(timeMillis: number): void {
    const isSweeping = this.#sweepFiber !== undefined && this.#sweepFiber.pollUnsafe() === undefined
    if (this.#isClosed || isSweeping || Math.abs(timeMillis - this.#sweptMillis) < RENEWAL_MILLIS) return
    this.#sweptMillis = timeMillis
    const sweep = runTransaction(this.#keyspace, (tx) => Effect.andThen(this.#removeExpiredLayers(tx), sweepRoles(tx)))
    // A failure is only logged, because a later renewal starts a new sweep.
    this.#sweepFiber = runForkClean(this.#context)(
      Effect.catchCause(sweep, (cause) => logDebug("failed to delete the keys of expired processes", cause))
    )
  }

  get isClosed(): boolean {
    return this.#isClosed
  }

  onCommitMarkerAcquired(): void {
    this.#commitMarkersInUse++
  }

  /**
   * A commit can write its commit marker after the layer has closed, so the last release deletes the layer's keys
   * again.
   */
  onCommitMarkerReleased(): void {
    this.#commitMarkersInUse--
    if (this.#commitMarkersInUse === 0 && this.#isClosed) runForkClean(this.#context)(this.close())
  }

  #removeExpiredLayers(tx: Attempt): Effect.Effect<void> {
    const range = { begin: processesPrefix(tx.prefix), end: registryPrefix(tx.prefix) }
    const page = Process.children(tx, [], { range, cursor: this.#sweepCursor, limit: MAX_LAYERS_PER_SWEEP })
    return Effect.flatMap(page, ({ cursor, items }) => {
      tx.onCommit.push(() => {
        this.#sweepCursor = cursor
      })
      return Effect.asVoid(allReads(items.flatMap(({ key }) => key ? [removeIfExpired(tx, key[0])] : [])))
    })
  }

  close(): Effect.Effect<void> {
    return Effect.suspend(() => {
      this.#isClosed = true
      if (this.#writtenMillis === -Infinity && !this.hasRoles) return Effect.void
      const sweep = this.#sweepFiber
      const clear = runTransaction(this.#keyspace, (tx) => this.#deleteOwnKeys(tx))
      // The deletion does not wait for the sweep, because a shutdown has little time for the store.
      const deletion: Effect.Effect<unknown, BackendError> = sweep === undefined || sweep.pollUnsafe() !== undefined
        ? clear
        : Effect.ensuring(
          Effect.zip(clear, completesWithin(Fiber.await(sweep), SWEEP_GRACE_MILLIS), { concurrent: true }),
          Fiber.interrupt(sweep)
        )
      return this.hasRoles
        ? this.heartbeat.withdraw(deletion)
        : awaitStoreDuringShutdown(this.#keyspace.backend, Effect.ignore(deletion))
    })
  }

  /**
   * Deletes the layer's keys and roles. It first checks that they exist, so that nothing is committed to a removed
   * tenant. Such a commit would leave rows in the log that the store keeps to detect conflicts.
   */
  #deleteOwnKeys(tx: Attempt): Effect.Effect<void> {
    const id = [this.#instance] as const
    const roles = Roles.in(tx.prefix, [])
    const reads = allReads([Process.has(tx, id), this.hasRoles ? roles.has(tx, id, "snapshot") : Effect.succeed(false)])
    return Effect.map(reads, ([hasKeys, hasRoles]) => {
      if (hasRoles) roles.clear(tx, id)
      if (!hasKeys) return
      // A commit marker that is created meanwhile writes the record, and must make this deletion conflict.
      tx.addReadConflict(singleKeyRange(this.key))
      Process.clear(tx, id)
      if (this.#commitMarkersInUse > 0) this.write(tx)
    })
  }
}
