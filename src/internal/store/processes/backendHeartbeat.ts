/**
 * Shows other processes that this one is alive, and measures for how long each of them has been silent. Without it,
 * nobody would take over the servers of a crashed host (`docs/decisions/0025-hosted-servers.md`).
 *
 * Each backend layer (a process's connection to one store) keeps rewriting one row, which is its _heartbeat_. The rows
 * that register its hosts and tenants only name that row's id, so a thousand tenants cost one write. The layer checks
 * the rows of its _peers_: the other backend layers that have a host in one of its tenants.
 *
 * Invariant 3 prevents this sequence: the store is down for a minute, nobody can write a heartbeat, and when the store
 * returns, every host declares all others dead.
 *
 * Owner: the `HeartbeatUser`s together. One fiber runs from the first `attach` until the last `detach`.
 *
 * 1. With peers, the row is written five times within the hosts' timeout, the silence after which a host counts as
 *    failed. Without peers, only the _renewal_ remains: one write a minute, from which tools see that the layer is
 *    alive.
 * 2. A peer is live once it has been seen to write. The rows of crashed processes therefore have no effect on a layer
 *    that starts later.
 * 3. A peer's silence counts only the time between this layer's own successful heartbeats, and a long gap between two
 *    of them counts as little more than one interval. A store error restarts the count. A slow or unavailable store, or
 *    a pause of this process, therefore expires no peer. Clocks are never compared across processes.
 * 4. So that not every layer reads every row, the hosts of each tenant form a ring, and a layer watches only the next
 *    peer in each ring, its _successor_. It reads all peers' rows only if one of those watches has not fired, or if a
 *    peer is not yet live. A heartbeat therefore normally reads nothing, and hosts that fail together still expire
 *    together. On a backend with `maxWatches`, a watch costs more than a read, so the layer reads its successors' rows.
 * 5. A host that has stopped would look alive for as long as its registration names this heartbeat's id. The layer
 *    therefore takes a new id whenever the store may have such a leftover row: after a failed deletion, and after a
 *    restore or a failover. Its users then write their rows again.
 * 6. A test that skips a month must not run a month of heartbeats. Under a `TestClock`, they are therefore _dormant_
 *    while nothing is written (`base/time/polling.ts`). After the last write, they continue just long enough for a
 *    failed layer to expire, and then all layers stop together. A dormant layer counts as alive.
 * 7. While the process's clock is too far from the store's, the row says that the layer is `unready` (alive, but unfit
 *    for traffic), and is written every `RETRY_MILLIS`.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import { memoize } from "effect/Function"
import type { Backend, WatchRequest } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { RESERVED_PREFIX } from "../../backend/shared/directory.ts"
import { backgroundLoop } from "../../base/background/backgroundLoop.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { runForkClean } from "../../base/platform/asyncContext.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { logDebug } from "../../base/telemetry/logging.ts"
import { monotonicMillis } from "../../base/time/clock.ts"
import { isPollDormant } from "../../base/time/polling.ts"
import { observeSilence, type Silence } from "../../base/time/silence.ts"
import { ANY_KEY, NO_KEY } from "../../base/time/testTime.ts"
import { Heartbeats, identifyProcess } from "../keys/processTables.ts"
import { makeIdSource } from "../table/limits.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"
import { withAttempt } from "../transaction/attempt/service.ts"
import { unguardedClock } from "../transaction/guards/bodyGuard.ts"
import { runTransaction, transact } from "../transaction/retries/retryLoop.ts"
import type { TransactionTarget } from "../transaction/retries/transactionState.ts"
import { clockCheckOf } from "../transaction/time/storeTime.ts"
import { awaitStoreDuringShutdown } from "../transaction/time/storeWaits.ts"
import { type WatchLoop, withWatchLoop } from "../watches/watchLoop.ts"

const rows = Heartbeats.in(RESERVED_PREFIX, [])

/** The keys outside all tenants, where the heartbeats are. Their writes are idempotent, and need no commit marker. */
export const reservedTarget = (backend: Backend["Service"]): TransactionTarget => {
  const prefix = RESERVED_PREFIX
  return { backend, prefix, userPrefix: prefix, services: Context.empty(), commitMarkers: undefined }
}

const HEARTBEATS_PER_TIMEOUT = 5

/** The delay between heartbeats while a peer is not yet live. It doubles up to the normal interval. */
const INITIAL_INTERVAL_MILLIS = 200

export const RENEWAL_MILLIS = 60_000

/** Delay after a failed renewal. It is short, so that the processes show as alive soon after an outage. */
const RETRY_MILLIS = 10_000

/** Age of a renewal at which its layer is not alive. It allows for one missed renewal and for clock skew. */
export const LIVENESS_MILLIS = 150_000

/**
 * Age of a renewal at which the layer's heartbeat and roles (the rows that say what it runs) are deleted, and tools no
 * longer list it.
 */
export const ROLE_EXPIRY_MILLIS = 60 * 60_000

const SWEEP_MILLIS = 10 * 60_000
const MAX_ROWS_PER_SWEEP = 10_000

/** Stands in for a peer's `sequence` when a watch has reported a write, but the row has not been read. */
const UNREAD = "unread"

/** A part of a tenant layer that depends on the heartbeat. Ids are latin1 strings. */
export interface HeartbeatUser {
  /** Called when the heartbeat has a new id. The user must then write its rows again. */
  readonly onNewId: () => void
  /** Called about every `RENEWAL_MILLIS`. */
  readonly onRenewal?: () => void
  /** Called when `isLive` or `silenceOf` may have changed. */
  readonly onPeersRead?: () => void
  /** The heartbeat ids of a tenant's hosts with their timeouts. They are in ring order, and begin with this layer's. */
  readonly ring?: () => ReadonlyArray<{ readonly heartbeat: string; readonly timeoutMillis: number }>
}

interface Peer {
  isLive: boolean
  /** For how long the peer's row has been unchanged. Its `fingerprint` is the last `sequence` read, or `UNREAD`. */
  silence: Silence | undefined
  watch: WatchRequest | undefined
  /** Whether the watch has reported a write of the peer's row since this layer's last heartbeat. */
  hasFired: boolean
}

/** The time until which each dormant heartbeat counts as alive (invariant 6), or `Infinity` while it is dormant. */
const dormantUntil = memoize((_clock: Clock.Clock) => new Map<string, number>())

const nextId = makeIdSource("heartbeat")

/** Returns the time of a heartbeat's last renewal, or `-Infinity`. */
export const readRenewal = (tx: Attempt, id: Uint8Array): Effect.Effect<number> =>
  Effect.zipWith(rows.get(tx, [id], "snapshot"), Clock.Clock, (row, clock) => {
    const dormant = Math.min(tx.timeMillis, dormantUntil(unguardedClock(clock)).get(Bytes.toLatin1(id)) ?? -Infinity)
    return Math.max(row?.renewedMillis ?? -Infinity, dormant)
  })

/** Returns the `sequence` of a layer's row, or 0 if there is no row. */
export const readSequence = (tx: Attempt, id: string): Effect.Effect<number> =>
  Effect.map(rows.get(tx, [Bytes.fromLatin1(id)], "snapshot"), (row) => row?.sequence ?? 0)

/** Reads the heartbeats of the whole store. */
export const readHeartbeats = (tx: Attempt) => rows.range(tx, { limit: MAX_ROWS_PER_SWEEP, snapshot: true })

type Peers = ReadonlyArray<readonly [id: string, peer: Peer]>

interface PeerCheck {
  /** Whether all peers are live, and all successors have written since the last heartbeat. */
  readonly isSteady: boolean
  /** The `sequence` (count of writes) in each peer's row, in the order of the peers, or `undefined` if not read. */
  readonly read: ReadonlyArray<number | undefined>
}

const NO_PEERS_READ = Effect.succeed<PeerCheck>({ isSteady: true, read: [] })

const readAllPeers = (tx: Attempt, peers: Peers): Effect.Effect<PeerCheck> =>
  Effect.map(allReads(peers.map(([id]) => readSequence(tx, id))), (read) => ({ isSteady: false, read }))

/** Reads the successors' rows, and all others only if a successor has been silent. */
const readSuccessors = (tx: Attempt, peers: Peers, successors: ReadonlySet<string>): Effect.Effect<PeerCheck> => {
  const reads = peers.map(([id]) => successors.has(id) ? readSequence(tx, id) : Effect.undefined)
  return Effect.flatMap(allReads(reads), (read) => {
    const isAnySilent = peers.some(([id, peer], index) =>
      successors.has(id) && read[index] === peer.silence?.fingerprint
    )
    return isAnySilent ? readAllPeers(tx, peers) : Effect.succeed({ isSteady: true, read })
  })
}

const heartbeatsOf = memoize((backend: Backend["Service"]) =>
  memoize((clock: Clock.Clock) => new BackendHeartbeat(backend, clock))
)

export class BackendHeartbeat {
  id = ""
  /** Set while the layer keeps losing queries (`readiness.ts`). */
  unreadySinceMillis: number | undefined
  readonly #target: TransactionTarget
  readonly #clock: Clock.Clock
  readonly #users = new Set<HeartbeatUser>()
  readonly #peers = new Map<string, Peer>()
  #stop: Effect.Effect<void> = Effect.void
  #loop: WatchLoop | undefined
  /** The id under which the store may have this layer's row. */
  #storedId: string | undefined
  /** Counts the writes of the row. Peers detect a write by a change of this number. */
  #writeCount = 0
  /** Set while the row reports a wrong clock. */
  #clockWrongSinceMillis: number | undefined
  /** The time between heartbeats. It is `Infinity` while no tenant has a second host. */
  #intervalMillis = Infinity
  /** The monotonic times of the last renewal and sweep. */
  #renewedMillis = 0
  #sweptMillis = -Infinity

  constructor(backend: Backend["Service"], clock: Clock.Clock) {
    this.#target = reservedTarget(backend)
    this.#clock = clock
  }

  static of(backend: Backend["Service"], context: Context.Context<never>): BackendHeartbeat {
    return heartbeatsOf(backend)(Context.get(context, Clock.Clock))
  }

  /** Adds a user. The first one's context runs the fiber. */
  attach(user: HeartbeatUser, context: Context.Context<never>): void {
    if (this.#users.size === 0) this.#start(context)
    this.#users.add(user)
  }

  detach(user: HeartbeatUser): Effect.Effect<void> {
    return Effect.suspend(() => {
      const wasAttached = this.#users.delete(user)
      return wasAttached && this.#users.size === 0 ? this.#stop : Effect.void
    })
  }

  /** Deletes the registration of a user that shuts down. If that fails, the heartbeat takes a new id (invariant 5). */
  withdraw(deletion: Effect.Effect<unknown, BackendError>): Effect.Effect<void> {
    return Effect.suspend(() => {
      let isDone = false
      // `Closed` means that the tenant or the backend layer is gone, and with it the rows or the heartbeat.
      const run = Effect.match(deletion, {
        onSuccess: () => {
          isDone = true
        },
        onFailure: ({ reason }) => {
          isDone = reason._tag === "Closed"
        }
      })
      const check = Effect.sync(() => {
        if (!isDone) this.#takeNewId()
      })
      return Effect.ensuring(awaitStoreDuringShutdown(this.#target.backend, run), check)
    })
  }

  /** Writes the row ahead of its schedule, in one attempt. */
  get writeNow(): Effect.Effect<void, BackendError> {
    const write = (tx: Attempt) => Effect.sync(() => this.#write(tx))
    return runTransaction(this.#target, write, { workClass: "liveness", isPoll: true, maxAttempts: 1 })
  }

  knows(id: string): boolean {
    return id === this.id || this.#peers.has(id)
  }

  /** A peer is live only once it has been seen to write, because its row may be left from a crashed process. */
  isLive(id: string): boolean {
    return id === this.id || this.#peers.get(id)?.isLive === true
  }

  /** A peer's silence in milliseconds. Only time in which this layer's own heartbeats have succeeded counts. */
  silenceOf(id: string): number {
    return this.#peers.get(id)?.silence?.countedMillis ?? 0
  }

  /**
   * Records a host that a user has found in its tenant, by its heartbeat id. A host that has just registered is live.
   * Any other is live once its row differs from `sequence`. That must have been read before the peer could know of this
   * layer, so that the write with which the peer reacts counts as a change.
   */
  observe(id: string, timeoutMillis: number, hasJustRegistered: boolean, sequence: number | undefined): void {
    const shortensInterval = timeoutMillis / HEARTBEATS_PER_TIMEOUT < this.#intervalMillis && this.#peers.size > 0
    const isNew = !this.knows(id)
    if (isNew) {
      const silence = sequence === undefined ? undefined : observeSilence(undefined, sequence, this.#now(), 0)
      this.#peers.set(id, { isLive: false, silence, watch: undefined, hasFired: false })
    }
    const peer = this.#peers.get(id)
    if (hasJustRegistered && peer !== undefined && this.#isSuspect(id, peer)) {
      peer.isLive = true
      resetSilence(peer)
      for (const user of this.#users) user.onPeersRead?.()
    }
    if (isNew || shortensInterval) this.#loop?.wake()
  }

  // --- internal ---

  get #isClockWrong(): boolean {
    return clockCheckOf(this.#target.backend, this.#clock)?.problem !== undefined
  }

  #now(): number {
    return monotonicMillis(this.#clock)
  }

  /** Returns whether a peer has not been seen to write yet, or has fallen silent. */
  #isSuspect(id: string, peer: Peer): boolean {
    return !peer.isLive || this.silenceOf(id) > 0
  }

  #takeNewId(): void {
    dormantUntil(this.#clock).delete(this.id)
    this.id = Bytes.toLatin1(nextId(this.#target.backend))
    this.#loop?.wake()
    for (const user of this.#users) user.onNewId()
  }

  #start(context: Context.Context<never>): void {
    const { backend } = this.#target
    this.#takeNewId()
    this.#renewedMillis = this.#now()
    const stopListening = backend.timeline.listen(() => this.#takeNewId())
    const stopClock = backend.clockCheck?.listen(() => this.#loop?.wake())
    const fiber = runForkClean(context)(withWatchLoop(this.#target, (loop) => {
      this.#loop = loop
      // `wake` resumes the fiber synchronously, and its caller may be in the middle of a change.
      const step = Effect.andThen(Effect.yieldNow, loop.iterate(Effect.suspend(() => this.#step(loop))))
      return backgroundLoop({ component: "hosts", name: "the heartbeat" }, step)
    }))
    this.#stop = Effect.suspend(() => {
      const id = this.#storedId
      stopListening()
      stopClock?.()
      // The interruption cancels the watches of a commit in flight.
      fiber.interruptUnsafe()
      this.#forgetPeersExcept(new Set())
      dormantUntil(this.#clock).delete(this.id)
      this.#loop = undefined
      this.#storedId = undefined
      const clear = id === undefined
        ? Effect.void
        : runTransaction(this.#target, (tx) => Effect.sync(() => rows.clear(tx, [Bytes.fromLatin1(id)])))
      return awaitStoreDuringShutdown(backend, Effect.andThen(Fiber.await(fiber), Effect.ignore(clear)))
    })
  }

  #forgetPeersExcept(ids: ReadonlySet<string>): void {
    for (const [id, peer] of this.#peers) {
      if (ids.has(id)) continue
      this.#peers.delete(id)
      cancelWatch(peer)
    }
  }

  /** Writes a heartbeat or a renewal if one is due, and sets the time of the next. */
  #step(loop: WatchLoop): Effect.Effect<void> {
    const rings = Array.from(this.#users, (user) => user.ring?.() ?? []).filter((ring) => ring.length > 1)
    const members = rings.flat()
    this.#forgetPeersExcept(new Set(members.map(({ heartbeat }) => heartbeat)))
    const successors = new Set<string>()
    for (const ring of rings) {
      const successor = ring.find(({ heartbeat }) => this.#peers.has(heartbeat))
      if (successor !== undefined) successors.add(successor.heartbeat)
    }
    // All layers use the interval of the shortest timeout, so each can detect the failure of any other in time.
    const timeouts = [...new Set(members.map(({ timeoutMillis }) => timeoutMillis))]
    const hasPeers = this.#peers.size > 0
    const intervalMillis = Math.min(...timeouts) / HEARTBEATS_PER_TIMEOUT
    this.#intervalMillis = intervalMillis
    const dormantAfterMillis = hasPeers ? Math.max(...timeouts) + 2 * intervalMillis : LIVENESS_MILLIS
    // Any write can leave work for a peer that has failed.
    const concern = hasPeers ? ANY_KEY : NO_KEY
    const isRenewal = this.#now() - this.#renewedMillis >= RENEWAL_MILLIS
    const dormant = dormantUntil(this.#clock)
    if (dormant.get(this.id) === Infinity) dormant.set(this.id, this.#clock.currentTimeMillisUnsafe())
    const reportsClock = this.#isClockWrong || this.#clockWrongSinceMillis !== undefined
    return Effect.matchEffect(
      hasPeers || isRenewal || reportsClock ? this.#writeAndCheckPeers(successors) : Effect.void,
      {
        onFailure: (error) => {
          loop.pollAfter(Math.min(intervalMillis, RETRY_MILLIS), LIVENESS_MILLIS, ANY_KEY)
          return logDebug("failed to write the heartbeat", error)
        },
        onSuccess: () =>
          Effect.sync(() => {
            if (isRenewal) {
              this.#renewedMillis = this.#now()
              for (const user of this.#users) user.onRenewal?.()
            }
            const notYetLive = [...this.#peers].filter(([, peer]) => !peer.isLive)
            const delays = notYetLive.map(([id]) => Math.max(INITIAL_INTERVAL_MILLIS, this.silenceOf(id)))
            if (reportsClock) delays.push(RETRY_MILLIS)
            const renewalMillis = Math.ceil(this.#renewedMillis + RENEWAL_MILLIS - this.#now())
            if (isPollDormant(this.#clock, concern, dormantAfterMillis)) dormant.set(this.id, Infinity)
            const delayMillis = Math.min(hasPeers ? intervalMillis : Infinity, renewalMillis, ...delays)
            loop.pollAfter(delayMillis, dormantAfterMillis, concern)
          })
      }
    )
  }

  /** Writes the row, and checks the successors. It reads all peers' rows only if one of them may have failed. */
  #writeAndCheckPeers(successors: ReadonlySet<string>): Effect.Effect<void, BackendError> {
    const peers = [...this.#peers]
    const hasFired = new Set(peers.flatMap(([id, peer]) => peer.hasFired ? id : []))
    const usesWatches = this.#target.backend.maxWatches === undefined
    const areAllLive = peers.every(([id, peer]) => !this.#isSuspect(id, peer))
    const isSweep = this.#now() - this.#sweptMillis >= SWEEP_MILLIS
    const body = withAttempt((tx) => {
      const millis = this.#now()
      this.#write(tx)
      for (const [id, peer] of peers) {
        cancelWatch(peer)
        if (!usesWatches || !successors.has(id) || !this.#peers.has(id)) continue
        peer.watch = makeWatch(id, peer)
        tx.watch(peer.watch)
      }
      const isSteady = areAllLive && peers.every(([id]) => hasFired.has(id) || !successors.has(id))
      let sequences = NO_PEERS_READ
      if (areAllLive && !usesWatches) sequences = readSuccessors(tx, peers, successors)
      else if (!isSteady) sequences = readAllPeers(tx, peers)
      return Effect.zipWith(sequences, isSweep ? sweep(tx) : Effect.void, (result) => ({ millis, ...result }))
    })
    const onError = ({ reason }: BackendError) => {
      if (reason._tag !== "Conflict") peers.forEach(([, peer]) => resetSilence(peer))
    }
    const run = transact(this.#target, body, { workClass: "liveness", isPoll: true, onRetry: onError })
    const observed = Effect.tapError(run, (error) => Effect.sync(() => onError(error)))
    return Effect.map(observed, ({ isSteady, millis, read }) => {
      if (isSweep) this.#sweptMillis = millis
      peers.forEach(([id, peer], index) => {
        const sequence = read[index]
        const before = peer.silence
        if (sequence === undefined) {
          if (hasFired.has(id)) peer.silence = observeSilence(undefined, UNREAD, millis, 0)
          return
        }
        // The last check may have had no `sequence` to remember. If the watch has not fired since, it was this one.
        const baseline = before?.fingerprint === UNREAD && !hasFired.has(id)
          ? { ...before, fingerprint: sequence }
          : before
        const hasWritten = baseline !== undefined && sequence !== 0 && sequence !== baseline.fingerprint
        if (hasWritten) peer.isLive = true
        peer.silence = observeSilence(baseline, sequence, millis, this.#intervalMillis)
      })
      if (!isSteady) {
        for (const user of this.#users) user.onPeersRead?.()
      }
    })
  }

  #write(tx: Attempt): void {
    this.#clockWrongSinceMillis = this.#isClockWrong ? this.#clockWrongSinceMillis ?? tx.timeMillis : undefined
    const sinceMillis = this.#clockWrongSinceMillis ?? this.unreadySinceMillis
    const { id } = this
    const previous = this.#storedId
    if (previous !== undefined && previous !== id) rows.clear(tx, [Bytes.fromLatin1(previous)])
    this.#storedId = id
    this.#writeCount++
    const cause = this.#clockWrongSinceMillis === undefined ? "queries" as const : "clock" as const
    const unready = sinceMillis === undefined ? undefined : { unready: { ...identifyProcess(), sinceMillis, cause } }
    rows.set(tx, [Bytes.fromLatin1(id)], { sequence: this.#writeCount, renewedMillis: tx.timeMillis, ...unready })
    // Tells the backend that another process probably watches this row.
    tx.isAwaited = this.#peers.size > 0
  }
}

const resetSilence = (peer: Peer): void => {
  if (peer.silence !== undefined) peer.silence = { ...peer.silence, countedMillis: 0 }
}

const cancelWatch = (peer: Peer): void => {
  const { watch } = peer
  peer.watch = undefined
  peer.hasFired = false
  watch?.onCancel?.()
}

const makeWatch = (id: string, peer: Peer): WatchRequest => {
  const fire = () => {
    if (peer.watch === request) peer.hasFired = true
  }
  const request: WatchRequest = { key: rows.pack([Bytes.fromLatin1(id)]), fire, fail: () => {}, onCancel: undefined }
  return request
}

/** Deletes the rows of crashed processes. A live layer whose row is deleted by mistake writes it again. */
const sweep = (tx: Attempt): Effect.Effect<void> =>
  Effect.map(readHeartbeats(tx), (all) => {
    for (const { rawKey, value } of all) {
      if (value === undefined || tx.timeMillis - value.renewedMillis > ROLE_EXPIRY_MILLIS) tx.clear(rawKey)
    }
  })
