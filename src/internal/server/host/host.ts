/**
 * A host: runs, in this process, the servers of one definition that have something to do.
 *
 * Owner: the scope of the host's layer. The turns of servers and their locked sections run in fibers of their own, which
 * the end of the scope waits for as long as `shutdownGrace` allows.
 *
 * 1. A server is known while it has something to do here, or its state is kept. Each is in one place at a time: in the
 *    line, at work, aside (locked, crashed, or without room for its lock), or at rest.
 * 2. At most `concurrency` servers work at a time, a batch each; one that has more to do goes to the end of the line, and
 *    those that come back after a crash stand in a line of their own (rule H5, `runQueue.ts`). One that is aside holds no place.
 * 3. One that is aside remembers its entry, and is taken up again when it hears of another, or when its time has come
 *    (rule H2). What is heard of a server at work is remembered until its batch has ended.
 * 4. The line is bounded: what finds no room stays an entry, and the bells go on with it when there is room.
 * 5. At most `maxLocked` locked sections run at a time; a batch ends before a message that may lock when there is no
 *    place, and its server waits for one (`lockPermits.ts`).
 * 6. At rest a server keeps nothing but its state, for `idleTimeToLive`, and not more than `maxResident` of them; one with
 *    an action, a call or a lock under way is kept (rule H4).
 * 7. While its locked section runs, and in the pause of the restart schedule after a crash, a server is aside whatever is
 *    heard of it. A schedule that has ended begins anew after `GIVEN_UP_MILLIS`.
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Latch from "effect/Latch"
import * as Schedule from "effect/Schedule"
import type * as Scope from "effect/Scope"
import { TRANSACTION_LIMIT_MILLIS } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { keepRunning } from "../../runtime/backgroundLoop.ts"
import { trackStackDepth } from "../../runtime/stackDepth.ts"
import { withFinalizer } from "../../runtime/withFinalizer.ts"
import { reportInternalError } from "../../telemetry/defects.ts"
import { logError, logWarning } from "../../telemetry/logging.ts"
import { guardContext } from "../../telemetry/userContext.ts"
import type { LocalHost, ShardNotification } from "../../tenant/localHosts.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import { CurrentExecution, isInsideServer, type ServerExecution } from "../client/reentrancy.ts"
import type { BatchResult } from "../consumer/batch.ts"
import { cancelWatches, defaultRestartSchedule, handleTurnFailure, makeConsumerState, runTurn } from "../consumer/consumer.ts"
import * as ServerHandle from "../consumer/handle.ts"
import { type AcquiredLock, runLocked } from "../consumer/lockedHandler.ts"
import { shutDown } from "../consumer/shutdown.ts"
import type { Behaviour, SideEffectHandlers, HostOptions } from "../definition/model.ts"
import { resetGauges } from "../dispatch/gauges.ts"
import {
  isEnded,
  type HostServices,
  type LockPermit,
  make,
  type ServerInstance,
  stop,
  signalShutdown,
  UnreadableState
} from "../dispatch/instance.ts"
import type { HandlerCrash } from "../dispatch/invoke.ts"
import { completesWithin } from "../dispatch/sideEffectRunner.ts"
import { ServerKeys, formatTuid } from "../storage/layout.ts"
import { getIndexKeys, type IndexKeys } from "../storage/readyIndex.ts"
import { isInUse, type Activation, makeActivation, type ResidentServer } from "./activation.ts"
import { fireDueAlarms } from "./dueTimers.ts"
import { IdleCache } from "./idleCache.ts"
import { LockPermits } from "./lockPermits.ts"
import { Membership } from "./membership.ts"
import { ReadyWatcher } from "./readyWatcher.ts"
import { RunQueue } from "./runQueue.ts"

/** Servers in the line: enough to keep any `concurrency` busy while the next page is read. */
const MAX_RUN_QUEUE_SIZE = 4_096

/** Whoever waits for a time looks at the clock at least so often: it can be set, and machines sleep. */
const MAX_SLEEP_MILLIS = 60_000

/** A server whose state cannot be read is looked at again after so long, and twice as long each time. */
const INITIAL_UNREADABLE_PAUSE_MILLIS = 1_000

/** A server whose turn ended as nobody foresaw is taken up again after so long. */
const INTERNAL_ERROR_PAUSE_MILLIS = 1_000

/** A server whose restart schedule has ended is left alone for so long. */
const RESTART_COOLDOWN_MILLIS = 60_000

const CLOSED_REASON = "the host's scope closed"

/** What a host runs of a server: its end waits for it, and the queue waits meanwhile. */
const trackInFlight = <A, E>(server: ServerInstance, run: Effect.Effect<A, E>): Effect.Effect<A, E> =>
  Effect.suspend(() => {
    server.inFlight.enter()
    const reentrancy: ServerExecution = { server, blocksQueue: true, isFinished: false }
    return Effect.ensuring(
      Effect.provideService(run, CurrentExecution, reentrancy),
      Effect.sync(() => server.inFlight.leave())
    )
  })

export interface HostConfig {
  readonly tenant: TenantRuntime
  readonly behaviour: Behaviour
  readonly effects: SideEffectHandlers
  readonly options: HostOptions
  readonly context: Context.Context<never>
}

export class Host implements LocalHost {
  readonly #config: HostConfig
  readonly #name: string
  readonly #membership: Membership
  readonly #indexes: IndexKeys
  readonly #watcher: ReadyWatcher
  readonly #activations = new Map<string, Activation>()
  /** The known servers at rest whose state is kept (6). */
  readonly #idleCache: IdleCache
  readonly #runQueue = new RunQueue<Activation>()
  readonly #lockPermits: LockPermits<Activation>
  readonly #hostServices: HostServices = { ended: Deferred.makeUnsafe(), tryAcquireLockPermit: () => this.#lockPermits.tryAcquireSpare() }
  readonly #noTasks = Latch.makeUnsafe(true)
  readonly #closing = Latch.makeUnsafe(false)
  #taskCount = 0
  #runningTurns = 0
  #isClosed = false

  constructor(config: HostConfig) {
    const { behaviour, tenant } = config
    this.#config = { ...config, context: guardContext(config.context) }
    this.#name = behaviour.definition.name
    this.#idleCache = new IdleCache(config.options, (activation) => this.#passivate(activation))
    this.#lockPermits = new LockPermits(config.options.maxLocked, (activation) => this.#enqueue(activation, activation.readyMarker))
    this.#membership = Membership.of(tenant)
    this.#indexes = getIndexKeys(tenant.prefix, this.#name)
    this.#watcher = new ReadyWatcher({
      tenant,
      indexes: this.#indexes,
      offer: (tuid, readyMarker) => this.#offer(tuid, Bytes.toText(readyMarker)),
      fireAlarms: (keys) => fireDueAlarms(behaviour.definition, this.#indexes, keys)
    })
  }

  // --- what it hears ---

  call(
    tuid: Tuple.Tuple,
    tag: string,
    payload: unknown,
    timeoutMillis: number,
    idempotencyKey?: string
  ): Effect.Effect<unknown, unknown> | undefined {
    if (this.#isClosed || !this.#membership.isPreferredHost(this.#name, Tuple.pack(tuid))) return undefined
    return withFinalizer((addFinalizer) => {
      const { release, server } = this.pin(tuid)
      addFinalizer(() => void release())
      return ServerHandle.makeCall(server)(tag, payload, timeoutMillis, idempotencyKey)
    })
  }

  beginNotification(shard: number): ShardNotification {
    return this.#watcher.beginNotification(shard)
  }

  wake(packed: Uint8Array, readyMarker: Uint8Array, shard: number): boolean {
    if (this.#isClosed || !this.#membership.isPreferredHost(this.#name, packed)) return false
    if (!this.#offer(Tuple.unpack(packed), Bytes.toText(readyMarker), packed)) this.#watcher.requestScan(shard)
    return true
  }

  /** A server has something to do. Whether there was room for it, or it is not this host's. */
  #offer(tuid: Tuple.Tuple, readyMarker: string, packed = Tuple.pack(tuid)): boolean {
    const id = Bytes.toText(packed)
    const activation = this.#activations.get(id)
    if (activation === undefined) {
      if (this.#isClosed || !this.#membership.isPreferredHost(this.#name, packed)) return true
      if (this.#runQueue.size >= MAX_RUN_QUEUE_SIZE) return false
      this.#enqueue(makeActivation(id, tuid, "suspended"), readyMarker)
      return true
    }
    const isNew = activation.readyMarker !== readyMarker
    activation.readyMarker = readyMarker
    if (activation.status === "running") activation.wasNotified ||= isNew
    else if (activation.status === "idle" || activation.status === "suspended" && isNew && !activation.isBlocked) {
      this.#enqueue(activation, readyMarker)
    }
    return true
  }

  /** Puts a server at the end of the line. */
  #enqueue(activation: Activation, readyMarker: string): void {
    if (this.#isClosed) return
    activation.readyMarker = readyMarker
    activation.status = "queued"
    this.#activations.set(activation.id, activation)
    this.#idleCache.delete(activation)
    this.#lockPermits.waiters.delete(activation)
    this.#runQueue.push(activation, activation.hasCrashed)
    this.#startTurns()
  }

  /** The hosts of the definition are others: so is the share of this one. */
  #onMembershipChange(): void {
    for (const activation of this.#idleCache.activations) {
      if (!isInUse(activation) && !this.#membership.isPreferredHost(this.#name, Tuple.pack(activation.tuid))) this.#passivate(activation)
    }
    this.#watcher.rescanAll()
  }

  // --- what it does ---

  /** Lets servers of the line work while there are places (2). */
  #startTurns(): void {
    while (!this.#isClosed && this.#runningTurns < this.#config.options.concurrency) {
      const activation = this.#runQueue.dequeue()
      if (activation === undefined) return
      activation.status = "running"
      activation.wasNotified = false
      this.#runningTurns++
      this.#fork(
        Effect.ensuring(
          Effect.catchCause(this.#runTurn(activation), (cause) =>
            Effect.andThen(
              Effect.sync(() => this.#suspend(activation, INTERNAL_ERROR_PAUSE_MILLIS)),
              reportInternalError("hosts", `${this.#name} ${formatTuid(activation.tuid)}: its turn ended unexpectedly`, cause)
            )),
          Effect.sync(() => {
            this.#runningTurns--
            this.#startTurns()
            if (this.#runQueue.size < MAX_RUN_QUEUE_SIZE / 2) this.#watcher.wake()
          })
        )
      )
    }
  }

  /** Runs in the background; the end of the host waits for it. */
  #fork(effect: Effect.Effect<void>): void {
    this.#taskCount++
    this.#noTasks.closeUnsafe()
    const run = Effect.ensuring(
      Effect.catchCause(effect, (cause) => reportInternalError("hosts", `${this.#name}: a host met what nobody foresaw`, cause)),
      Effect.sync(() => {
        if (--this.#taskCount === 0) this.#noTasks.openUnsafe()
      })
    )
    trackStackDepth(() => Effect.runForkWith(this.#config.context)(run))
  }

  /** One batch of a server, and where the server goes after it. */
  #runTurn(activation: Activation): Effect.Effect<void> {
    return Effect.suspend(() => {
      const resident = this.#getResident(activation)
      const { consumer, server } = resident
      consumer.mayClearMarker = true
      const permit = consumer.lockPermit = this.#lockPermits.makePermit()
      let hasAcquiredLock = false
      const run = runTurn(server, consumer, (acquired) => {
        // the place is the section's from here on
        hasAcquiredLock = true
        return this.#forkLockedSection(activation, resident, acquired, permit)
      })
      const turnAndReschedule = Effect.flatMap(
        Effect.exit(trackInFlight(server, run)),
        (exit) => Exit.isSuccess(exit) ? this.#reschedule(activation, resident, exit.value) : this.#onTurnFailure(activation, resident, exit)
      )
      return Effect.ensuring(turnAndReschedule, Effect.sync(() => hasAcquiredLock || permit.release()))
    })
  }

  #reschedule(activation: Activation, resident: ResidentServer, batch: BatchResult): Effect.Effect<void> {
    return Effect.sync(() => {
      activation.hasCrashed = false
      resident.restartStep = undefined
      resident.unreadablePauseMillis = INITIAL_UNREADABLE_PAUSE_MILLIS
      if (isEnded(resident.server)) activation.resident = undefined
      switch (batch._tag) {
        case "Idle":
          cancelWatches(batch)
          return this.#suspend(activation, batch.dueMillis)
        case "NoLockPermit":
          activation.status = "suspended"
          return void this.#lockPermits.waiters.add(activation)
        case "Processed":
        case "Empty":
          if (batch._tag === "Processed" && batch.acquired !== undefined) return this.#suspend(activation, Infinity)
          return batch.isMarkerCleared && !activation.wasNotified ? this.#markIdle(activation) : this.#enqueue(activation, activation.readyMarker)
        default:
          return this.#enqueue(activation, activation.readyMarker)
      }
    })
  }

  /** Sets a server aside until its time has come, or it hears of another entry (3). */
  #suspend(activation: Activation, millis: number): void {
    if (activation.wasNotified && !activation.isBlocked) return this.#enqueue(activation, activation.readyMarker)
    activation.status = "suspended"
    if (millis === Infinity) return
    const { readyMarker } = activation
    this.#sleep(Math.min(millis, MAX_SLEEP_MILLIS), () => {
      if (activation.status === "suspended" && activation.readyMarker === readyMarker) this.#enqueue(activation, readyMarker)
    })
  }

  #sleep(millis: number, callback: () => void): void {
    Effect.runForkWith(this.#config.context)(
      Effect.raceFirst(
        Effect.andThen(Effect.sleep(Math.max(1, millis)), Effect.sync(callback)),
        this.#closing.await
      )
    )
  }

  #onTurnFailure(
    activation: Activation,
    resident: ResidentServer,
    exit: Exit.Failure<unknown, HandlerCrash | UnreadableState | BackendError>
  ): Effect.Effect<void> {
    const error = exit.cause.reasons.find((reason) => reason._tag === "Fail")?.error
    if (error instanceof UnreadableState) {
      const pause = resident.unreadablePauseMillis
      resident.unreadablePauseMillis = Math.min(MAX_SLEEP_MILLIS, pause * 2)
      return Effect.andThen(
        logError(`${resident.server.name}: its state cannot be read, it is tried again`, error.error),
        Effect.sync(() => this.#suspend(activation, pause))
      )
    }
    return Effect.gen({ self: this }, function*() {
      activation.isBlocked = true
      activation.hasCrashed = true
      activation.status = "suspended"
      yield* trackInFlight(resident.server, handleTurnFailure(resident.server, resident.consumer, exit.cause))
      // a place is held by who works, and not by who waits
      this.#fork(Effect.andThen(this.#backOff(resident, "restartStep", exit.cause), Effect.sync(() => this.#unblock(activation))))
    })
  }

  /** What held a server is over (7). */
  #unblock(activation: Activation): void {
    activation.isBlocked = false
    if (activation.status === "suspended") this.#enqueue(activation, activation.readyMarker)
  }

  /** The locked section of a server: it holds a place for locks, and none of those who work (2, 5). */
  #forkLockedSection(activation: Activation, resident: ResidentServer, acquired: AcquiredLock, permit: LockPermit): Effect.Effect<void> {
    return Effect.sync(() => {
      const { server } = resident
      activation.pinCount++
      activation.isBlocked = true
      const section = Effect.catchCause(
        trackInFlight(server, runLocked(server, acquired)),
        (cause) => Effect.as(logWarning(`${server.name}: the end of a lock could not be written`, cause), undefined)
      )
      this.#fork(Effect.flatMap(section, (ended) => {
        activation.pinCount--
        permit.release()
        const pause = ended?._tag === "Crashed" ? this.#backOff(resident, "lockRestartStep", ended.cause) : Effect.void
        if (ended?._tag === "Completed") resident.lockRestartStep = undefined
        return Effect.ensuring(pause, Effect.sync(() => this.#unblock(activation)))
      }))
    })
  }

  /** The pause after a crash (7). */
  #backOff(resident: ResidentServer, stepField: "restartStep" | "lockRestartStep", cause: Cause.Cause<unknown>): Effect.Effect<void> {
    return Effect.gen({ self: this }, function*() {
      const step = resident[stepField] ??= yield* Schedule.toStepWithSleep(this.#config.options.restart ?? defaultRestartSchedule)
      const closing = this.#closing.await
      const exit = yield* Effect.exit(Effect.raceFirst(Effect.exit(step(Cause.squash(cause))), closing))
      const hasEnded = Exit.isFailure(exit) || exit.value !== undefined && Exit.isFailure(exit.value)
      if (!hasEnded || this.#isClosed) return
      resident[stepField] = undefined
      yield* logError(`${resident.server.name}: the restart schedule has ended, it begins anew in a minute`)
      yield* Effect.raceFirst(Effect.sleep(RESTART_COOLDOWN_MILLIS), closing)
    })
  }

  // --- what it keeps ---

  #getResident(activation: Activation): ResidentServer {
    const { behaviour, context, effects, options, tenant } = this.#config
    if (activation.resident !== undefined && !isEnded(activation.resident.server)) return activation.resident
    const { definition } = behaviour
    const keys = new ServerKeys(tenant.prefix, activation.tuid, definition)
    const server = make({
      definition,
      behaviour,
      effects,
      options: { ...options, tuid: activation.tuid },
      tenant,
      tuid: activation.tuid,
      keys,
      context,
      host: this.#hostServices
    })
    return activation.resident = {
      server,
      consumer: makeConsumerState(server, Context.get(context, Clock.Clock).currentTimeMillisUnsafe()),
      restartStep: undefined,
      lockRestartStep: undefined,
      unreadablePauseMillis: INITIAL_UNREADABLE_PAUSE_MILLIS,
      lastUsedMillis: 0
    }
  }

  /** A server has nothing to do: its state stays for a while (6). */
  #markIdle(activation: Activation): void {
    activation.status = "idle"
    if (activation.resident === undefined) return this.#passivate(activation)
    resetGauges(activation.resident.server)
    this.#idleCache.add(activation, Context.get(this.#config.context, Clock.Clock))
  }

  /** Keeps nothing of a server at rest. */
  #passivate(activation: Activation): void {
    this.#idleCache.delete(activation)
    this.#activations.delete(activation.id)
    if (activation.resident !== undefined) stop(activation.resident.server, "its state is kept no longer")
  }

  /** A server for what goes past its queue, held until `release`; `undefined` where another host works on it first. */
  pin(tuid: Tuple.Tuple): { readonly server: ServerInstance; readonly release: () => void } {
    const packed = Tuple.pack(tuid)
    const id = Bytes.toText(packed)
    let activation = this.#activations.get(id)
    if (activation === undefined) {
      activation = makeActivation(id, tuid, "idle")
      this.#activations.set(id, activation)
    }
    const pinned = activation
    pinned.pinCount++
    return {
      server: this.#getResident(pinned).server,
      release: () => {
        pinned.pinCount--
        if (pinned.status === "idle") this.#markIdle(pinned)
      }
    }
  }

  get definition(): Behaviour["definition"] {
    return this.#config.behaviour.definition
  }

  get tenant(): TenantRuntime {
    return this.#config.tenant
  }

  get isClosed(): boolean {
    return this.#isClosed
  }

  // --- its life ---

  /** Hosts from now on, until it is closed; what listens ends with the scope. */
  get open(): Effect.Effect<void, never, Scope.Scope> {
    return Effect.gen({ self: this }, function*() {
      yield* this.#membership.join(this.#name, () => this.#onMembershipChange())
      const listen = keepRunning("hosts", `${this.#name}: the host's bells`, this.#watcher.listen)
      yield* Effect.forkScoped(Effect.raceFirst(listen, this.#closing.await))
      yield* Effect.forkScoped(keepRunning("hosts", `${this.#name}: the host's sweep`, this.#idleCache.evictionLoop))
    })
  }

  /** Takes nothing more, and waits for what runs: the end of the host. */
  get close(): Effect.Effect<void> {
    return Effect.suspend(() => {
      this.#isClosed = true
      this.#closing.openUnsafe()
      signalShutdown(this.#hostServices, { reason: CLOSED_REASON, killed: false })
      const busy: Array<ServerInstance> = []
      for (const { resident } of this.#activations.values()) {
        if (resident === undefined) continue
        if (resident.server.inFlight.isIdle) stop(resident.server, CLOSED_REASON)
        else busy.push(resident.server)
      }
      // what a server of the host runs does not wait for its own end
      const isReentrant = Effect.map(Effect.forEach(busy, isInsideServer), (reentrant) => reentrant.includes(true))
      const ended = Effect.flatMap(isReentrant, (reentrant) =>
        Effect.all([
          // each of them in bounded time; what else runs waits for nothing but a transaction
          Effect.forEach(busy, (server) => shutDown(server, CLOSED_REASON), { concurrency: "unbounded", discard: true }),
          reentrant ? Effect.void : completesWithin(this.#noTasks.await, TRANSACTION_LIMIT_MILLIS)
        ], { discard: true }))
      // the others take its share meanwhile: it must not stand still for the grace period
      return Effect.all([ended, this.#membership.leave(this.#name)], { concurrency: "unbounded", discard: true })
    })
  }
}
