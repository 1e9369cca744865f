/**
 * Which hosts there are, and which of them works on a server first.
 *
 * Owner: one a tenant layer, made with its first host; its fiber lives in the layer's scope while there are hosts.
 *
 * 1. A layer with hosts has one row, `<library> "h" <layer>`, with a number that it counts up every `BEAT_MILLIS` and the
 *    names of the definitions that it hosts. It takes the row away when its last host ends.
 * 2. Another layer is there while this one has seen its number change within `LEASE_MILLIS` on its own monotonic clock.
 *    No two clocks are compared, and a row that nobody renews says nothing, whatever is in it.
 * 3. Rendezvous hashing over those who are there says who works on a server first, and nothing else: hosts that disagree
 *    meet in their transactions, which keep every promise (rules R2, H4).
 * 4. A row that nobody has renewed for `FORGOTTEN_MILLIS` is cleared by whoever has watched it so long.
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
import { INSTANCE_BYTES } from "../../tenant/limits.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { hash } from "../storage/readyIndex.ts"

/** Three signs fit a lease. */
export const HEARTBEAT_MILLIS = 3_000

/** A host that has not renewed its row for so long is not there. */
export const LEASE_MILLIS = 10_000

const STALE_ROW_MILLIS = 10 * LEASE_MILLIS

/** Rows of one look: more processes do not host one tenant. */
const MAX_ROWS = 10_000

/** A store that does not answer must not hold up the end of a program. */
const DEREGISTER_TIMEOUT_MILLIS = 2_000

interface Peer {
  readonly sequence: number
  /** When its number was first seen. */
  readonly changedMillis: number
  /** Whether it was seen to renew its row (2). */
  readonly isLive: boolean
  readonly names: ReadonlySet<string>
}

const heartbeatPrefix = (tenant: Uint8Array): Uint8Array => Tuple.pack(["h"], libraryPrefix(tenant))

const decodeHeartbeat = (bytes: Uint8Array): { readonly sequence: number; readonly names: ReadonlySet<string> } | undefined => {
  const data = Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data) || typeof data[0] !== "number" || !Array.isArray(data[1])) return undefined
  return { sequence: data[0], names: new Set(data[1].filter((name) => typeof name === "string")) }
}

/** The hosts of a tenant, as one of its layers sees them. */
export class Membership {
  readonly #tenant: TenantRuntime
  readonly #key: Uint8Array
  readonly #peers = new Map<string, Peer>()
  /** What is told when the hosts of a definition change. */
  readonly #listeners = new Map<string, () => void>()
  /** The seeds of the hosts of a definition that are there, this one included. */
  readonly #seeds = new Map<string, ReadonlyArray<readonly [layer: string, seed: number]>>()
  readonly #selfId: string
  /** One sign at a time: the row is away for good when the last host has ended (1). */
  readonly #writeLock = Semaphore.makeUnsafe(1)
  #sequence = 0
  #isRunning = false
  #fiber: Fiber.Fiber<void> | undefined

  private constructor(tenant: TenantRuntime) {
    this.#tenant = tenant
    this.#key = Tuple.pack([tenant.instance], heartbeatPrefix(tenant.prefix))
    this.#selfId = Bytes.toText(tenant.instance)
  }

  static #byTenant = new WeakMap<object, Membership>()

  /** The one of a tenant layer. */
  static of(tenant: TenantRuntime): Membership {
    let membership = Membership.#byTenant.get(tenant)
    if (membership === undefined) Membership.#byTenant.set(tenant, membership = new Membership(tenant))
    return membership
  }

  /** Hosts a definition from now on; `changed` is called when its hosts change. */
  join(name: string, onChange: () => void): Effect.Effect<void> {
    return Effect.suspend(() => {
      this.#listeners.set(name, onChange)
      this.#seeds.delete(name)
      // a first sign that fails is followed by others
      const firstHeartbeat = Effect.ignore(this.#heartbeat)
      if (this.#isRunning) return firstHeartbeat
      this.#isRunning = true
      return Effect.flatMap(
        Effect.andThen(
          firstHeartbeat,
          Effect.forkIn(keepRunning("hosts", "the signs of life of hosts", this.#heartbeatLoop), this.#tenant.scope)
        ),
        (fiber) =>
          Effect.sync(() => {
            this.#fiber = fiber
          })
      )
    })
  }

  /** Hosts a definition no more; the last one takes the row away (1). */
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

  /** Whether this layer works first on a server of a definition that it hosts (3). */
  isPreferredHost(name: string, packedTuid: Uint8Array): boolean {
    let seeds = this.#seeds.get(name)
    if (seeds === undefined) this.#seeds.set(name, seeds = this.#computeSeeds(name))
    if (seeds.length === 1) return true
    let bestScore = -1
    let bestId = ""
    for (const [instanceId, seed] of seeds) {
      const score = hash(packedTuid, seed)
      if (score > bestScore || score === bestScore && instanceId > bestId) {
        bestScore = score
        bestId = instanceId
      }
    }
    return bestId === this.#selfId
  }

  #computeSeeds(name: string): ReadonlyArray<readonly [string, number]> {
    const instanceIds = [this.#selfId]
    for (const [instanceId, peer] of this.#peers) if (peer.isLive && peer.names.has(name)) instanceIds.push(instanceId)
    return instanceIds.map((instanceId) => [instanceId, hash(Bytes.fromText(instanceId))] as const)
  }

  /** A sign of life, and a look at the others', again and again; a store that is away is asked again at the next beat. */
  get #heartbeatLoop(): Effect.Effect<never> {
    const heartbeat = Effect.catchCause(
      this.#heartbeat,
      (cause) => logDebug("a host's sign of life could not be written, it is tried again", cause)
    )
    return Effect.interruptible(Effect.forever(Effect.andThen(Effect.sleep(HEARTBEAT_MILLIS), heartbeat)))
  }

  get #heartbeat() {
    const { begin, end } = Tuple.range([], heartbeatPrefix(this.#tenant.prefix))
    const body = Effect.flatMap(CurrentAttempt, (tx) => {
      tx.set(this.#key, packValue([++this.#sequence, [...this.#listeners.keys()]]))
      return tx.getRange(begin, end, { limit: MAX_ROWS, snapshot: true })
    })
    const writeAndRead = Effect.suspend(() => this.#listeners.size === 0 ? Effect.succeed([]) : transact(this.#tenant, body))
    return this.#writeLock.withPermit(Effect.flatMap(writeAndRead, (rows) =>
      Effect.flatMap(Clock.monotonicTimeNanos, (nanos) => {
        const now = Number(nanos / 1_000_000n)
        const before = this.#snapshot()
        const seen = new Set<string>()
        for (const { key, value } of rows) {
          const instance =
            Result.getOrElse(Tuple.unpackResult(key, heartbeatPrefix(this.#tenant.prefix).length), () => [])[0]
          const row = decodeHeartbeat(value)
          if (!(instance instanceof Uint8Array) || instance.length !== INSTANCE_BYTES || row === undefined) continue
          const instanceId = Bytes.toText(instance)
          if (instanceId === this.#selfId) continue
          seen.add(instanceId)
          this.#observe(instanceId, row, now)
        }
        const stale: Array<Uint8Array> = []
        for (const [instanceId, peer] of this.#peers) {
          if (!seen.has(instanceId)) this.#peers.delete(instanceId)
          else if (now - peer.changedMillis > STALE_ROW_MILLIS) stale.push(Bytes.fromText(instanceId))
          else if (now - peer.changedMillis > LEASE_MILLIS && peer.isLive) {
            this.#peers.set(instanceId, { ...peer, isLive: false })
          }
        }
        this.#notifyChanges(before)
        return this.#clearStaleRows(stale)
      })))
  }

  #observe(instanceId: string, row: { readonly sequence: number; readonly names: ReadonlySet<string> }, now: number): void {
    const peer = this.#peers.get(instanceId)
    if (peer === undefined) {
      this.#peers.set(instanceId, { ...row, changedMillis: now, isLive: false })
    } else if (peer.sequence !== row.sequence) {
      this.#peers.set(instanceId, { ...row, changedMillis: now, isLive: true })
    }
  }

  /** Who is there, definition by definition, as text. */
  #snapshot(): Map<string, string> {
    const members = new Map<string, string>()
    for (const name of this.#listeners.keys()) {
      members.set(name, this.#computeSeeds(name).map(([instanceId]) => instanceId).sort().join())
    }
    return members
  }

  #notifyChanges(before: ReadonlyMap<string, string>): void {
    for (const [name, members] of this.#snapshot()) {
      if (before.get(name) === members) continue
      this.#seeds.delete(name)
      this.#listeners.get(name)?.()
    }
  }

  /** Clears rows that nobody renews (4), if they are still as they were. */
  #clearStaleRows(instanceIds: ReadonlyArray<Uint8Array>) {
    if (instanceIds.length === 0) return Effect.void
    const body = Effect.flatMap(CurrentAttempt, (tx) =>
      Effect.forEach(instanceIds, (instance) => {
        const key = Tuple.pack([instance], heartbeatPrefix(tx.prefix))
        return Effect.map(tx.get(key), (value) => {
          const row = value === undefined ? undefined : decodeHeartbeat(value)
          if (row?.sequence === this.#peers.get(Bytes.toText(instance))?.sequence) tx.clear(key)
        })
      }, { discard: true }))
    return transact(this.#tenant, body)
  }
}
