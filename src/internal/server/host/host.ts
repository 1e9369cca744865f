/**
 * A host schedules and runs the ready servers of one definition in this process.
 *
 * Owner: the scope of the host's layer. Turns and locked sections run in their own fibers. Closing the scope waits for
 * them for up to `shutdownGrace`.
 *
 * 1. A server has an activation while it has work on this host or its state is cached. An activation has exactly one
 *    status: queued, running, suspended (locked, crashed, or waiting for a lock permit) or idle.
 * 2. At most `concurrency` activations run at a time, for one batch each. An activation with more work goes to the back
 *    of the run queue. Activations that resume after a crash wait in a separate queue (rule H5, `runQueue.ts`).
 *    Suspended activations do not count towards `concurrency`.
 * 3. A suspended activation remembers its ready marker, and resumes when the marker changes or its delay elapses (rule
 *    H2). If a new ready marker arrives while the activation is running, the host records that in `wasNotified` and
 *    acts on it when the batch ends.
 * 4. The run queue is bounded. A server that does not fit keeps its ready marker, and the watcher offers it again when
 *    there is capacity.
 * 5. At most `maxLocked` locked sections run at a time. If no lock permit is free, a batch ends before a message that
 *    may lock, and the server waits for a permit (`lockPermits.ts`).
 * 6. An idle activation only caches the server's state. It is passivated after `idleTimeToLive`, or when more than
 *    `maxResident` are idle. An activation with an action, a call or a lock in progress is never passivated (rule H4).
 * 7. During its locked section, and during the backoff after a crash, an activation stays suspended regardless of
 *    notifications. An exhausted restart schedule starts again after `RESTART_COOLDOWN_MILLIS`.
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
import { WALL_CLOCK_POLL_MILLIS } from "../../runtime/clock.ts"
import { trackStackDepth } from "../../runtime/stackDepth.ts"
import { withFinalizer } from "../../runtime/withFinalizer.ts"
import { reportInternalError } from "../../telemetry/defects.ts"
import { logError, logWarning } from "../../telemetry/logging.ts"
import { guardContext } from "../../telemetry/userContext.ts"
import type { LocalHost, ShardNotification } from "../../tenant/localHosts.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import { CurrentExecution, isInsideServer, type ServerExecution } from "../client/reentrancy.ts"
import {
  cancelWatches,
  defaultRestartSchedule,
  handleTurnFailure,
  makeConsumerState,
  runTurn
} from "../consumer/consumer.ts"
import type { BatchResult } from "../consumer/consumerState.ts"
import * as ServerHandle from "../consumer/handle.ts"
import { type AcquiredLock, runLocked } from "../consumer/lockedHandler.ts"
import { shutDown } from "../consumer/shutdown.ts"
import type { Behaviour, HostOptions, SideEffectHandlers } from "../definition/model.ts"
import { resetGauges } from "../dispatch/gauges.ts"
import {
  type HostServices,
  isEnded,
  type LockPermit,
  make,
  type ServerInstance,
  signalShutdown,
  stop,
  UnreadableState
} from "../dispatch/instance.ts"
import type { HandlerCrash } from "../dispatch/invoke.ts"
import { completesWithin } from "../dispatch/sideEffectRunner.ts"
import { formatTuid, ServerKeys } from "../storage/layout.ts"
import { getIndexKeys, type IndexKeys } from "../storage/readyIndex.ts"
import { type Activation, isInUse, makeActivation, type ResidentServer } from "./activation.ts"
import { fireDueAlarms } from "./dueTimers.ts"
import { IdleCache } from "./idleCache.ts"
import { LockPermits } from "./lockPermits.ts"
import { Membership } from "./membership.ts"
import { ReadyWatcher } from "./readyWatcher.ts"
import { RunQueue } from "./runQueue.ts"

/**
 * Maximum size of the run queue. It is large enough to keep the host busy while the next page of ready markers is read.
 */
const MAX_RUN_QUEUE_SIZE = 4_096

/** Initial delay before a server with an unreadable state is retried. The delay doubles after each failure. */
const INITIAL_UNREADABLE_PAUSE_MILLIS = 1_000

/** Delay before a server is retried after an internal error in its turn. */
const INTERNAL_ERROR_PAUSE_MILLIS = 1_000

/** Time for which a server stays suspended after its restart schedule is exhausted. */
const RESTART_COOLDOWN_MILLIS = 60_000

const CLOSED_REASON = "the host's scope closed"

/**
 * Runs `run` as in-flight work of the server, so that shutdown waits for it. For re-entrancy detection, the work is
 * marked as blocking the server's queue.
 */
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
  /** Idle activations with a cached state (invariant 6). */
  readonly #idleCache: IdleCache
  readonly #runQueue = new RunQueue<Activation>()
  readonly #lockPermits: LockPermits<Activation>
  readonly #hostServices: HostServices = {
    ended: Deferred.makeUnsafe(),
    tryAcquireLockPermit: () => this.#lockPermits.tryAcquireSpare()
  }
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
    this.#lockPermits = new LockPermits(
      config.options.maxLocked,
      (activation) => this.#enqueue(activation, activation.readyMarker)
    )
    this.#membership = Membership.of(tenant)
    this.#indexes = getIndexKeys(tenant.prefix, this.#name)
    this.#watcher = new ReadyWatcher({
      tenant,
      indexes: this.#indexes,
      offer: (tuid, readyMarker) => this.#offer(tuid, Bytes.toLatin1(readyMarker)),
      fireAlarms: (keys) => fireDueAlarms(behaviour.definition, this.#indexes, keys)
    })
  }

  // --- Notifications ---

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
    if (!this.#offer(Tuple.unpack(packed), Bytes.toLatin1(readyMarker), packed)) this.#watcher.requestScan(shard)
    return true
  }

  /** Schedules a ready server, unless it is placed on another host. Returns false only if the run queue is full. */
  #offer(tuid: Tuple.Tuple, readyMarker: string, packed = Tuple.pack(tuid)): boolean {
    const id = Bytes.toLatin1(packed)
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

  /** Appends an activation to the run queue. */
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

  /**
   * Passivates idle activations that are now placed on another host, and rescans the ready index for servers that are
   * now placed on this host.
   */
  #onMembershipChange(): void {
    for (const activation of this.#idleCache.activations) {
      if (!isInUse(activation) && !this.#membership.isPreferredHost(this.#name, Tuple.pack(activation.tuid))) {
        this.#passivate(activation)
      }
    }
    this.#watcher.rescanAll()
  }

  // --- Scheduling ---

  /** Starts turns from the run queue, up to the concurrency limit (invariant 2). */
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
              reportInternalError(
                "hosts",
                `${this.#name} ${
                  formatTuid(activation.tuid)
                }: a turn failed with an internal error and will be retried`,
                cause
              )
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

  /** Forks a background task. Closing the host waits for it. */
  #fork(effect: Effect.Effect<void>): void {
    this.#taskCount++
    this.#noTasks.closeUnsafe()
    const run = Effect.ensuring(
      Effect.catchCause(
        effect,
        (cause) =>
          reportInternalError(
            "hosts",
            `${this.#name}: a background task of the host failed with an internal error`,
            cause
          )
      ),
      Effect.sync(() => {
        if (--this.#taskCount === 0) this.#noTasks.openUnsafe()
      })
    )
    trackStackDepth(() => Effect.runForkWith(this.#config.context)(run))
  }

  /** Runs one batch of a server. The activation then returns to the run queue, is suspended, or becomes idle. */
  #runTurn(activation: Activation): Effect.Effect<void> {
    return Effect.suspend(() => {
      const resident = this.#getResident(activation)
      const { consumer, server } = resident
      consumer.mayClearMarker = true
      const permit = consumer.lockPermit = this.#lockPermits.makePermit()
      let hasAcquiredLock = false
      const run = runTurn(server, consumer, (acquired) => {
        // The locked section now owns the permit.
        hasAcquiredLock = true
        return this.#forkLockedSection(activation, resident, acquired, permit)
      })
      const turnAndReschedule = Effect.flatMap(
        Effect.exit(trackInFlight(server, run)),
        (exit) =>
          Exit.isSuccess(exit)
            ? this.#reschedule(activation, resident, exit.value)
            : this.#onTurnFailure(activation, resident, exit)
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
          return batch.isMarkerCleared && !activation.wasNotified
            ? this.#markIdle(activation)
            : this.#enqueue(activation, activation.readyMarker)
        default:
          return this.#enqueue(activation, activation.readyMarker)
      }
    })
  }

  /** Suspends an activation until `millis` have elapsed or its ready marker changes (invariant 3). */
  #suspend(activation: Activation, millis: number): void {
    if (activation.wasNotified && !activation.isBlocked) return this.#enqueue(activation, activation.readyMarker)
    activation.status = "suspended"
    if (millis === Infinity) return
    const { readyMarker } = activation
    this.#sleep(Math.min(millis, WALL_CLOCK_POLL_MILLIS), () => {
      if (activation.status === "suspended" && activation.readyMarker === readyMarker) {
        this.#enqueue(activation, readyMarker)
      }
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
      resident.unreadablePauseMillis = Math.min(WALL_CLOCK_POLL_MILLIS, pause * 2)
      return Effect.andThen(
        logError(`${resident.server.name}: cannot read the stored state; retrying with backoff`, error.error),
        Effect.sync(() => this.#suspend(activation, pause))
      )
    }
    return Effect.gen({ self: this }, function*() {
      activation.isBlocked = true
      activation.hasCrashed = true
      activation.status = "suspended"
      yield* trackInFlight(resident.server, handleTurnFailure(resident.server, resident.consumer, exit.cause))
      // Back off in a separate fiber, so that the wait does not count towards `concurrency`.
      this.#fork(
        Effect.andThen(this.#backOff(resident, "restartStep", exit.cause), Effect.sync(() => this.#unblock(activation)))
      )
    })
  }

  /** Resumes an activation after its locked section or backoff (invariant 7). */
  #unblock(activation: Activation): void {
    activation.isBlocked = false
    if (activation.status === "suspended") this.#enqueue(activation, activation.readyMarker)
  }

  /**
   * Forks a server's locked section. It holds a lock permit but does not count towards `concurrency` (invariants 2, 5).
   */
  #forkLockedSection(
    activation: Activation,
    resident: ResidentServer,
    acquired: AcquiredLock,
    permit: LockPermit
  ): Effect.Effect<void> {
    return Effect.sync(() => {
      const { server } = resident
      activation.pinCount++
      activation.isBlocked = true
      const section = Effect.catchCause(
        trackInFlight(server, runLocked(server, acquired)),
        (cause) => Effect.as(logWarning(`${server.name}: could not commit the release of the lock`, cause), undefined)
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

  /** Waits for the next step of the restart schedule after a crash (invariant 7). */
  #backOff(
    resident: ResidentServer,
    stepField: "restartStep" | "lockRestartStep",
    cause: Cause.Cause<unknown>
  ): Effect.Effect<void> {
    return Effect.gen({ self: this }, function*() {
      const step = resident[stepField] ??= yield* Schedule.toStepWithSleep(
        this.#config.options.restart ?? defaultRestartSchedule
      )
      const closing = this.#closing.await
      const exit = yield* Effect.exit(Effect.raceFirst(Effect.exit(step(Cause.squash(cause))), closing))
      const hasEnded = Exit.isFailure(exit) || exit.value !== undefined && Exit.isFailure(exit.value)
      if (!hasEnded || this.#isClosed) return
      resident[stepField] = undefined
      yield* logError(`${resident.server.name}: the restart schedule is exhausted; it starts again in one minute`)
      yield* Effect.raceFirst(Effect.sleep(RESTART_COOLDOWN_MILLIS), closing)
    })
  }

  // --- Activations ---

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

  /** Marks an activation idle and keeps its state cached (invariant 6). */
  #markIdle(activation: Activation): void {
    activation.status = "idle"
    if (activation.resident === undefined) return this.#passivate(activation)
    resetGauges(activation.resident.server)
    this.#idleCache.add(activation, Context.get(this.#config.context, Clock.Clock))
  }

  /** Drops an idle activation from memory. */
  #passivate(activation: Activation): void {
    this.#idleCache.delete(activation)
    this.#activations.delete(activation.id)
    if (activation.resident !== undefined) stop(activation.resident.server, "the idle server was passivated")
  }

  /**
   * Returns the server's instance for a direct message, activating it if necessary. The activation is not passivated
   * until `release` is called.
   */
  pin(tuid: Tuple.Tuple): { readonly server: ServerInstance; readonly release: () => void } {
    const packed = Tuple.pack(tuid)
    const id = Bytes.toLatin1(packed)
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

  // --- Lifecycle ---

  /** Joins the membership and starts the ready watcher and the idle cache eviction. Both end with the scope. */
  get open(): Effect.Effect<void, never, Scope.Scope> {
    return Effect.gen({ self: this }, function*() {
      yield* this.#membership.join(this.#name, () => this.#onMembershipChange())
      const listen = keepRunning("hosts", `${this.#name}: the host's ready watcher`, this.#watcher.listen)
      yield* Effect.forkScoped(Effect.raceFirst(listen, this.#closing.await))
      yield* Effect.forkScoped(
        keepRunning("hosts", `${this.#name}: the host's idle cache eviction`, this.#idleCache.evictionLoop)
      )
    })
  }

  /** Stops scheduling turns and waits for running work. */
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
      // If code of one of this host's servers closes the host, that code may itself be one of the host's tasks. Waiting
      // for all tasks would then deadlock.
      const isReentrant = Effect.map(Effect.forEach(busy, isInsideServer), (reentrant) => reentrant.includes(true))
      const ended = Effect.flatMap(isReentrant, (reentrant) =>
        Effect.all([
          // Each server's shutdown ends in bounded time. A task that remains after that waits for at most one
          // transaction.
          Effect.forEach(busy, (server) => shutDown(server, CLOSED_REASON), {
            concurrency: "unbounded",
            discard: true
          }),
          reentrant ? Effect.void : completesWithin(this.#noTasks.await, TRANSACTION_LIMIT_MILLIS)
        ], { discard: true }))
      // Leave the membership concurrently, so that other hosts take over this host's servers during the grace period.
      return Effect.all([ended, this.#membership.leave(this.#name)], { concurrency: "unbounded", discard: true })
    })
  }
}
