/**
 * Tracks the live hosts of a tenant with heartbeats. Correctness does not depend on the result: if hosts disagree,
 * their transactions conflict, and all guarantees still hold (rules R2, H4).
 *
 * Owner: one instance per tenant layer. Its fiber runs in the layer's scope while the layer has hosts.
 *
 * 1. A layer with hosts has one row, with a sequence number that each heartbeat increments, the
 *    names and checksums of its definitions, and its timeout. A transaction that adds or deletes a row, or changes its
 *    definitions, also changes the membership version, which every layer watches.
 * 2. A peer is live once this layer has seen its row appear or change. The rows of crashed processes therefore have no
 *    effect on a layer that starts later.
 * 3. A layer deletes the row of a peer that stays unchanged for the timeout in that row. Only the time between this
 *    layer's own successful heartbeats counts, and each heartbeat counts for little more than one interval. A store
 *    error restarts the count. A slow or unavailable store, or a pause of this process, therefore expires no peer.
 *    Clocks are never compared across processes.
 * 4. A layer that finds its own row missing writes it again, so a process that was paused rejoins. Until then,
 *    the process registry shows it as failed.
 * 5. The rows form a ring in key order, and a heartbeat normally reads only the next row. It reads all rows if the
 *    version has changed, if the next row has not, or if a peer is not yet live. Reads therefore grow linearly with
 *    the number of hosts, and hosts that fail together still expire together.
 * 6. A layer without peers writes no heartbeats and only watches the version.
 * 7. Heartbeats are polls (`runtime/polling.ts`). Under a `TestClock`, all layers pause them together, once a layer that
 *    had failed at the time of the last write would have expired.
 */
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import { memoize } from "effect/Function"
import * as Result from "effect/Result"
import * as Semaphore from "effect/Semaphore"
import type { BackendError } from "../../../BackendError.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { packValue, unpackValue } from "../../encoding/codec.ts"
import { backgroundLoop } from "../../runtime/backgroundLoop.ts"
import { monotonicTimeMillis } from "../../runtime/clock.ts"
import { allReads } from "../../runtime/eager.ts"
import { observeSilence, type Silence } from "../../runtime/silence.ts"
import * as Key from "../../table/key.ts"
import * as Table from "../../table/table.ts"
import * as Value from "../../table/value.ts"
import { INSTANCE_ID_BYTES } from "../../tenant/limits.ts"
import { failedKey } from "../../tenant/registry.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { withAttempt } from "../../transaction/service.ts"
import { awaitStoreDuringShutdown } from "../../transaction/storeWaits.ts"
import { type WatchLoop, withWatchLoop } from "../../transaction/watchLoop.ts"
import { MIN_HEARTBEAT_TIMEOUT_MILLIS } from "../definition/model.ts"

const HEARTBEATS_PER_TIMEOUT = 5

/**
 * Delay between a layer's first two heartbeats, in which its peers can notice it and renew their rows. While a peer is
 * not yet live, the delay doubles up to the normal interval.
 */
const INITIAL_INTERVAL_MILLIS = 200

/** Maximum number of rows to read. This also limits the number of processes that can host one tenant. */
const MAX_ROWS = 10_000

interface Row {
  readonly sequence: number
  readonly timeoutMillis: number
  readonly names: ReadonlyArray<string>
  /** The checksum of each definition in `names` (`delegator.ts`). Checksums are only compared. */
  readonly checksums: ReadonlyArray<unknown>
}

/** A host of this layer. */
interface OwnHost {
  readonly timeoutMillis: number
  readonly checksum: number
  readonly onChange: () => void
}

/** Another host of a definition. It may have crashed long ago unless it is live (invariant 2). */
export interface PeerHost {
  readonly id: string
  readonly isLive: boolean
  readonly checksum: unknown
}

interface Peer extends Row {
  readonly isLive: boolean
  /** For how long the row has been unchanged (invariant 3). */
  readonly silence: Silence
}

/** What a layer knows after a successful heartbeat. */
interface View {
  /** The other layers by id, in key order. */
  readonly peers: ReadonlyMap<string, Peer>
  /** The membership version that `peers` reflects. `undefined` if the next heartbeat must read all rows. */
  readonly version: string | undefined
  /** Whether the heartbeat created this layer's row. */
  readonly hasJoined: boolean
}

const INITIAL_VIEW: View = { peers: new Map(), version: undefined, hasJoined: false }

const decodeRow = (bytes: Uint8Array): Row | undefined => {
  const data = Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data)) return undefined
  const [sequence, names, timeoutMillis, checksums] = data
  const isTimeout = Number.isFinite(timeoutMillis) && timeoutMillis >= MIN_HEARTBEAT_TIMEOUT_MILLIS
  return Number.isSafeInteger(sequence) && Array.isArray(names) && isTimeout
    ? {
      sequence,
      timeoutMillis,
      names: names.filter((name) => typeof name === "string"),
      checksums: [checksums].flat()
    }
    : undefined
}

const encodeRow = (row: Row): Uint8Array => packValue([row.sequence, row.names, row.timeoutMillis, row.checksums])

const instanceId = Key.kind<Uint8Array>((id) => id instanceof Uint8Array && id.length === INSTANCE_ID_BYTES)

export const Members = Table.make(Table.Library, "h", {
  key: [instanceId("process")],
  value: Value.custom(encodeRow, decodeRow),
  about: "The heartbeat of a process that runs hosts, and the definitions that it hosts."
})

export const MembershipVersion = Table.make(Table.Library, "m", {
  key: [],
  value: Value.bytes,
  about: "The membership version, which changes when a host joins or leaves."
})

const hasPendingPeer = (peers: View["peers"]): boolean => [...peers.values()].some((peer) => !peer.isLive)

/** One tenant layer's view of the tenant's live hosts. */
export class Membership {
  readonly #tenant: TenantRuntime
  readonly #selfId: string
  readonly #members: Table.Rows<readonly [Uint8Array], Row>
  readonly #versionKey: Uint8Array
  /** This layer's hosts by definition name. */
  readonly #hosts = new Map<string, OwnHost>()
  /** Serializes heartbeats, each of which derives its view from the previous one. */
  readonly #lock = Semaphore.makeUnsafe(1)
  #view = INITIAL_VIEW
  #fiber: Fiber.Fiber<unknown> | undefined

  private constructor(tenant: TenantRuntime) {
    this.#tenant = tenant
    this.#selfId = Bytes.toLatin1(tenant.instance)
    this.#members = Members.in(tenant.prefix, [])
    this.#versionKey = MembershipVersion.in(tenant.prefix, []).prefix
  }

  /** Returns the tenant layer's membership, creating it on first use. */
  static readonly of = memoize((tenant: TenantRuntime): Membership => new Membership(tenant))

  /**
   * Registers this layer as a host of a definition. `onChange` is called when the definition's live hosts change, when
   * any row stops listing the definition, and when this layer joins or rejoins.
   */
  join(name: string, host: OwnHost): Effect.Effect<void> {
    return Effect.gen({ self: this }, function*() {
      this.#hosts.set(name, host)
      // If this heartbeat fails, the loop retries it.
      yield* this.refresh
      const options = { component: "hosts", name: "the host heartbeat" } as const
      const run = withWatchLoop(this.#tenant, (loop) => backgroundLoop(options, loop.iterate(this.#heartbeat(loop))))
      const fork = Effect.forkIn(
        Effect.delay(run, Math.min(INITIAL_INTERVAL_MILLIS, this.#intervalMillis)),
        this.#tenant.scope
      )
      yield* this.#lock.withPermit(
        Effect.suspend(() =>
          this.#fiber === undefined ? Effect.map(fork, (fiber) => void (this.#fiber = fiber)) : Effect.void
        )
      )
    })
  }

  /** Deregisters this layer as a host of a definition. Deletes the row if no definitions remain. */
  leave(name: string): Effect.Effect<void> {
    return Effect.suspend(() => {
      this.#hosts.delete(name)
      const fiber = this.#hosts.size === 0 ? this.#fiber : undefined
      if (fiber !== undefined) this.#fiber = undefined
      const write = Effect.andThen(fiber === undefined ? Effect.void : Fiber.interrupt(fiber), this.#heartbeat())
      return awaitStoreDuringShutdown(this.#tenant.backend, Effect.ignore(write))
    })
  }

  /** Runs a heartbeat now. Unless it fails, `peerHosts` then includes every host that has joined before. */
  get refresh(): Effect.Effect<void> {
    return Effect.suspend(() => Effect.ignore(this.#heartbeat()))
  }

  /** Returns the sorted ids of a definition's live hosts, which include this layer's id. */
  liveHosts(name: string): { readonly selfId: string; readonly hostIds: ReadonlyArray<string> } {
    const peerIds = this.peerHosts(name).flatMap(({ id, isLive }) => isLive ? id : [])
    return { selfId: this.#selfId, hostIds: [this.#selfId, ...peerIds].sort() }
  }

  peerHosts(name: string): ReadonlyArray<PeerHost> {
    return [...this.#view.peers].flatMap(([id, { checksums, isLive, names }]) =>
      names.includes(name) ? { id, isLive, checksum: checksums[names.indexOf(name)] } : []
    )
  }

  // --- internal ---

  /** The timeout that this layer publishes. Its hosts share one event loop, so the longest of theirs applies. */
  get #timeoutMillis(): number {
    return Math.max(...Array.from(this.#hosts.values(), (host) => host.timeoutMillis))
  }

  /** All layers use the interval of the shortest timeout, so each can detect the failure of any other in time. */
  get #intervalMillis(): number {
    const timeouts = Array.from(this.#view.peers.values(), (peer) => peer.timeoutMillis)
    return Math.min(this.#timeoutMillis, ...timeouts) / HEARTBEATS_PER_TIMEOUT
  }

  /** The time within which the heartbeats detect the failure of any layer. It is the same for all layers. */
  get #detectionMillis(): number {
    const timeouts = Array.from(this.#view.peers.values(), (peer) => peer.timeoutMillis)
    return Math.max(this.#timeoutMillis, ...timeouts) + 2 * this.#intervalMillis
  }

  /** Runs one heartbeat transaction. If `loop` is given, also sets what the loop waits for afterwards. */
  #heartbeat(loop?: WatchLoop): Effect.Effect<void, BackendError> {
    const body = withAttempt((tx) => {
      loop?.watch(tx, this.#versionKey)
      return this.#hosts.size === 0 ? Effect.sync(() => this.#deleteRow(tx)) : this.#renew(tx)
    })
    const restartCounts = (error: BackendError) => {
      if (error.reason._tag === "Conflict") return
      const peers = new Map(
        Array.from(this.#view.peers, ([id, peer]) => [id, { ...peer, silence: { ...peer.silence, countedMillis: 0 } }])
      )
      this.#view = { ...this.#view, peers }
    }
    // A heartbeat is idempotent and needs no commit marker.
    const run = transact({ ...this.#tenant, commitMarkers: undefined }, body, {
      isUrgent: true,
      isPoll: true,
      onRetry: restartCounts
    })
    return this.#lock.withPermit(
      Effect.map(Effect.tapError(run, (error) => Effect.sync(() => restartCounts(error))), (view) => {
        this.#setView(view)
        if (view.peers.size === 0 && view.version !== undefined) return
        const pending = [...view.peers.values()].filter((peer) => !peer.isLive)
        const delays = pending.map((peer) => Math.max(INITIAL_INTERVAL_MILLIS, peer.silence.countedMillis))
        loop?.pollAfter(Math.min(this.#intervalMillis, ...delays), this.#detectionMillis)
      })
    )
  }

  /** Deletes this layer's row. The last layer also deletes the version. */
  #deleteRow(tx: Attempt): View {
    this.#members.clear(tx, [this.#tenant.instance])
    if (this.#view.peers.size === 0) tx.clear(this.#versionKey)
    else tx.set(this.#versionKey, tx.attemptId)
    return INITIAL_VIEW
  }

  /** Reads the peers, deletes the rows of expired ones and renews this layer's row. */
  #renew(tx: Attempt): Effect.Effect<View> {
    const before = this.#view
    // Hosts can join and leave during the reads. Each then runs its own heartbeat.
    const [names, timeoutMillis, intervalMillis] = [[...this.#hosts.keys()], this.#timeoutMillis, this.#intervalMillis]
    const checksums = Array.from(this.#hosts.values(), (host) => host.checksum)
    return Effect.gen({ self: this }, function*() {
      const millis = yield* monotonicTimeMillis
      const { isComplete, own, rows, version } = yield* this.#read(tx)
      const peers = new Map(isComplete ? [] : before.peers)
      let isChanged = own?.timeoutMillis !== timeoutMillis ||
        JSON.stringify([own.names, own.checksums]) !== JSON.stringify([names, checksums])
      for (const { key: [instance], rawKey: key, value: row } of rows.filter(Table.isIntact)) {
        const id = Bytes.toLatin1(instance)
        if (id === this.#selfId) continue
        const known = before.peers.get(id)
        const silence = observeSilence(known?.silence, row.sequence, millis, intervalMillis)
        if (known?.sequence !== row.sequence) {
          const isLive = known !== undefined || own !== undefined && before !== INITIAL_VIEW
          peers.set(id, { ...row, isLive, silence })
        } else if (silence.countedMillis < row.timeoutMillis) {
          peers.set(id, { ...known, silence })
        } else {
          tx.addReadConflict(Bytes.singleKeyRange(key))
          tx.clear(key)
          tx.set(failedKey(tx.prefix, instance), new Uint8Array(0))
          isChanged = true
        }
      }
      if (own === undefined) tx.clear(failedKey(tx.prefix, this.#tenant.instance))
      if (isChanged) tx.set(this.#versionKey, tx.attemptId)
      if (isChanged || peers.size > 0) {
        this.#members.set(tx, [this.#tenant.instance], {
          sequence: (own?.sequence ?? 0) + 1,
          names,
          timeoutMillis,
          checksums
        })
      }
      // This layer's write of the version can overwrite a concurrent one, so the next heartbeat reads all rows.
      return { peers, version: isChanged ? undefined : version, hasJoined: own === undefined }
    })
  }

  /** Reads this layer's row, the version, and either the next row in the ring or all rows (invariant 5). */
  #read(tx: Attempt) {
    return Effect.gen({ self: this }, function*() {
      const { peers, version: knownVersion } = this.#view
      const nextId = [...peers.keys()].find((id) => id > this.#selfId) ?? peers.keys().next().value
      const [own, versionBytes, next] = yield* allReads([
        // The read conflict makes this layer notice that a peer has deleted its row (invariant 4).
        this.#members.get(tx, [this.#tenant.instance]),
        tx.get(this.#versionKey, true),
        nextId === undefined ? Effect.undefined : this.#members.read(tx, [Bytes.fromLatin1(nextId)], true)
      ])
      const version = versionBytes === undefined ? "" : Bytes.toLatin1(versionBytes)
      const hasNextChanged = (next?.value?.sequence ?? 0) > (peers.get(nextId ?? "")?.sequence ?? Infinity)
      const isComplete = !hasNextChanged || version !== knownVersion || hasPendingPeer(peers)
      const rows = isComplete ? yield* this.#members.range(tx, { limit: MAX_ROWS, snapshot: true }) : [next!]
      return { own, version, isComplete, rows }
    })
  }

  #setView(view: View): void {
    const before = this.#view.peers
    this.#view = view
    const changedNames = new Set<string>()
    for (const [id, peer] of before) {
      const after = view.peers.get(id)
      if (after === peer) continue
      for (const name of peer.names) if (after?.names.includes(name) !== true) changedNames.add(name)
    }
    for (const [id, peer] of view.peers) {
      const known = before.get(id)
      if (!peer.isLive || known === peer) continue
      for (const name of peer.names) if (known?.isLive !== true || !known.names.includes(name)) changedNames.add(name)
    }
    for (const [name, { onChange }] of this.#hosts) if (view.hasJoined || changedNames.has(name)) onChange()
  }
}
