/**
 * Tracks the live hosts of a tenant and chooses the preferred host for each server.
 *
 * Owner: one instance per tenant layer, created with the layer's first host. Its fiber runs in the layer's scope while
 * the layer has hosts.
 *
 * 1. A layer with hosts has one heartbeat row, `<library> "h" <layer>`. The row contains the names of the hosted
 *    definitions and a sequence number that is incremented every `HEARTBEAT_MILLIS`. The layer deletes the row when its
 *    last host stops.
 * 2. A peer is live if this layer has seen its sequence number change within `LEASE_MILLIS`, measured on the local
 *    monotonic clock. Clocks are never compared across processes, and a row that is not renewed has no effect.
 * 3. Rendezvous hashing over the live hosts chooses a server's preferred host. Correctness does not depend on it: if
 *    hosts disagree, their transactions conflict, and all guarantees still hold (rules R2, H4).
 * 4. Any layer that has seen a row unchanged for `STALE_ROW_MILLIS` deletes it.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import * as Result from "effect/Result"
import * as Semaphore from "effect/Semaphore"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { packValue, unpackValue } from "../../encoding/codec.ts"
import { keepRunning } from "../../runtime/backgroundLoop.ts"
import { logDebug } from "../../telemetry/logging.ts"
import { libraryPrefix } from "../../tenant/layout.ts"
import { INSTANCE_ID_BYTES } from "../../tenant/limits.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"

/** Interval between heartbeats. */
export const HEARTBEAT_MILLIS = 500

/** Time without a heartbeat after which a host is no longer live. */
export const LEASE_MILLIS = 10_000

const STALE_ROW_MILLIS = 10 * LEASE_MILLIS

/** Maximum number of heartbeat rows to read. This also limits the number of processes that can host one tenant. */
const MAX_ROWS = 10_000

/** Timeout for deleting the heartbeat row, so that an unresponsive store cannot block shutdown. */
const DEREGISTER_TIMEOUT_MILLIS = 2_000

interface Peer {
  readonly sequence: number
  /** Monotonic time at which the current sequence number was first seen. */
  readonly changedMillis: number
  /** True if the sequence number was seen to change within the lease (invariant 2). */
  readonly isLive: boolean
  readonly names: ReadonlySet<string>
}

const heartbeatPrefix = (tenant: Uint8Array): Uint8Array => Tuple.pack(["h"], libraryPrefix(tenant))

const decodeHeartbeat = (
  bytes: Uint8Array
): { readonly sequence: number; readonly names: ReadonlySet<string> } | undefined => {
  const data = Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data) || typeof data[0] !== "number" || !Array.isArray(data[1])) return undefined
  return { sequence: data[0], names: new Set(data[1].filter((name) => typeof name === "string")) }
}

/** One tenant layer's view of the tenant's live hosts. */
export class Membership {
  readonly #tenant: TenantRuntime
  readonly #key: Uint8Array
  readonly #peers = new Map<string, Peer>()
  /** Callbacks for membership changes, keyed by the names of the definitions that this layer hosts. */
  readonly #listeners = new Map<string, () => void>()
  readonly #selfId: string
  /**
   * Serializes writes to the heartbeat row, so that a late heartbeat cannot recreate the row after `leave` has deleted
   * it (invariant 1).
   */
  readonly #writeLock = Semaphore.makeUnsafe(1)
  #sequence = 0
  #isRunning = false
  #fiber: Fiber.Fiber<void> | undefined

  private constructor(tenant: TenantRuntime) {
    this.#tenant = tenant
    this.#key = Tuple.pack([tenant.instance], heartbeatPrefix(tenant.prefix))
    this.#selfId = Bytes.toLatin1(tenant.instance)
  }

  static #byTenant = new WeakMap<object, Membership>()

  /** Returns the tenant layer's membership, creating it on first use. */
  static of(tenant: TenantRuntime): Membership {
    let membership = Membership.#byTenant.get(tenant)
    if (membership === undefined) Membership.#byTenant.set(tenant, membership = new Membership(tenant))
    return membership
  }

  /** Registers this layer as a host of a definition. `onChange` is called when the definition's live hosts change. */
  join(name: string, onChange: () => void): Effect.Effect<void> {
    return Effect.suspend(() => {
      this.#listeners.set(name, onChange)
      // If the first heartbeat fails, the loop retries it.
      const firstHeartbeat = Effect.ignore(this.#heartbeat)
      if (this.#isRunning) return firstHeartbeat
      this.#isRunning = true
      return Effect.flatMap(
        Effect.andThen(
          firstHeartbeat,
          Effect.forkIn(keepRunning("hosts", "the host heartbeat loop", this.#heartbeatLoop), this.#tenant.scope)
        ),
        (fiber) =>
          Effect.sync(() => {
            this.#fiber = fiber
          })
      )
    })
  }

  /**
   * Deregisters this layer as a host of a definition. Deletes the heartbeat row if no definitions remain (invariant 1).
   */
  leave(name: string): Effect.Effect<void> {
    return Effect.suspend(() => {
      this.#listeners.delete(name)
      if (this.#listeners.size > 0) return Effect.ignore(this.#heartbeat)
      const fiber = this.#fiber
      this.#fiber = undefined
      this.#isRunning = false
      const clear = transact(this.#tenant, Effect.map(CurrentAttempt, (tx) => tx.clear(this.#key)))
      const deregister = Effect.andThen(
        fiber === undefined ? Effect.void : Fiber.interrupt(fiber),
        this.#writeLock.withPermit(clear)
      )
      return Effect.ignore(Effect.timeoutOption(Effect.interruptible(deregister), DEREGISTER_TIMEOUT_MILLIS))
    })
  }

  /** Returns this layer's id and the sorted ids of a definition's live hosts, which include this layer. */
  liveHosts(name: string): { readonly selfId: string; readonly hostIds: ReadonlyArray<string> } {
    const hostIds = [this.#selfId]
    for (const [instanceId, peer] of this.#peers) if (peer.isLive && peer.names.has(name)) hostIds.push(instanceId)
    return { selfId: this.#selfId, hostIds: hostIds.sort() }
  }

  /**
   * Writes this layer's heartbeat and reads its peers' heartbeats periodically. A failure is retried at the next
   * interval.
   */
  get #heartbeatLoop(): Effect.Effect<never> {
    const heartbeat = Effect.catchCause(
      this.#heartbeat,
      (cause) => logDebug("could not write the host heartbeat; retrying at the next interval", cause)
    )
    return Effect.interruptible(Effect.forever(Effect.andThen(Effect.sleep(HEARTBEAT_MILLIS), heartbeat)))
  }

  get #heartbeat() {
    const { begin, end } = Tuple.range([], heartbeatPrefix(this.#tenant.prefix))
    const body = Effect.flatMap(CurrentAttempt, (tx) => {
      tx.set(this.#key, packValue([++this.#sequence, [...this.#listeners.keys()]]))
      return tx.getRange(begin, end, { limit: MAX_ROWS, snapshot: true })
    })
    const writeAndRead = Effect.suspend(() =>
      this.#listeners.size === 0 ? Effect.succeed([]) : transact(this.#tenant, body)
    )
    return this.#writeLock.withPermit(
      Effect.flatMap(writeAndRead, (rows) =>
        Effect.flatMap(Clock.monotonicTimeNanos, (nanos) => {
          const now = Number(nanos / 1_000_000n)
          const before = this.#snapshot()
          const seen = new Set<string>()
          for (const { key, value } of rows) {
            const instance =
              Result.getOrElse(Tuple.unpackResult(key, heartbeatPrefix(this.#tenant.prefix).length), () => [])[0]
            const row = decodeHeartbeat(value)
            if (!(instance instanceof Uint8Array) || instance.length !== INSTANCE_ID_BYTES || row === undefined) {
              continue
            }
            const instanceId = Bytes.toLatin1(instance)
            if (instanceId === this.#selfId) continue
            seen.add(instanceId)
            this.#observe(instanceId, row, now)
          }
          const stale: Array<Uint8Array> = []
          for (const [instanceId, peer] of this.#peers) {
            if (!seen.has(instanceId)) this.#peers.delete(instanceId)
            else if (now - peer.changedMillis > STALE_ROW_MILLIS) stale.push(Bytes.fromLatin1(instanceId))
            else if (now - peer.changedMillis > LEASE_MILLIS && peer.isLive) {
              this.#peers.set(instanceId, { ...peer, isLive: false })
            }
          }
          this.#notifyChanges(before)
          return this.#clearStaleRows(stale)
        }))
    )
  }

  #observe(
    instanceId: string,
    row: { readonly sequence: number; readonly names: ReadonlySet<string> },
    now: number
  ): void {
    const peer = this.#peers.get(instanceId)
    if (peer === undefined) {
      this.#peers.set(instanceId, { ...row, changedMillis: now, isLive: false })
    } else if (peer.sequence !== row.sequence) {
      this.#peers.set(instanceId, { ...row, changedMillis: now, isLive: true })
    }
  }

  /** Returns the live hosts of each hosted definition, as a string that can be compared. */
  #snapshot(): Map<string, string> {
    const members = new Map<string, string>()
    for (const name of this.#listeners.keys()) {
      members.set(name, this.liveHosts(name).hostIds.join())
    }
    return members
  }

  #notifyChanges(before: ReadonlyMap<string, string>): void {
    for (const [name, members] of this.#snapshot()) {
      if (before.get(name) === members) continue
      this.#listeners.get(name)?.()
    }
  }

  /** Deletes stale heartbeat rows, unless they have changed since they were last read (invariant 4). */
  #clearStaleRows(instanceIds: ReadonlyArray<Uint8Array>) {
    if (instanceIds.length === 0) return Effect.void
    const body = Effect.flatMap(CurrentAttempt, (tx) =>
      Effect.forEach(instanceIds, (instance) => {
        const key = Tuple.pack([instance], heartbeatPrefix(tx.prefix))
        return Effect.map(tx.get(key), (value) => {
          const row = value === undefined ? undefined : decodeHeartbeat(value)
          if (row?.sequence === this.#peers.get(Bytes.toLatin1(instance))?.sequence) tx.clear(key)
        })
      }, { discard: true }))
    return transact(this.#tenant, body)
  }
}
