/**
 * Runs the hosted servers of one definition in this process. There can be millions, so a server without work gets no
 * fiber and no watch. Instead, a sender writes the server's _ready marker_, and `ReadyWatcher` offers the server to its
 * _preferred_ host, which the hash of its tuid selects.
 *
 * The host then keeps a record of the server in memory (`Activation`), and runs one _turn_ of it at a time. A turn
 * handles one batch of queued messages, then their actions, and then the locked handler if a message has locked the
 * server.
 *
 * The host must not lose a wake-up. A turn reads an empty queue, a sender commits a message, and the notification
 * arrives before the turn ends. If the activation then became idle, the message would stay unhandled (3).
 *
 * Owner: the scope of the host's layer. Each turn runs in its own fiber, as in-flight work of its server. Closing the
 * scope waits for that work for up to `shutdownGrace`.
 *
 * 1. A server has an activation while it has work on this host or its state is cached. An activation has exactly one
 *    status: queued, running, suspended (waiting for another process or for a lock permit) or idle. It is running
 *    during a turn, which includes the actions, the locked handler and the restart delay after a crash.
 * 2. A turn needs one of `concurrency` slots to start, and frees it when it ends, fails or waits for application code.
 *    An activation with more work goes to the back of the run queue (`runQueue.ts`). Its work class, which decides its
 *    share of the turns, is `retry` after a crash, otherwise `call` while a caller waits for any of its messages, and
 *    otherwise `background`.
 * 3. A suspended activation remembers its ready marker, and resumes when the marker changes or its delay elapses. If a
 *    new ready marker arrives while the activation is running, the host records that in `wasNotified` and acts on it
 *    when the turn ends.
 * 4. The run queue is bounded. A server that does not fit keeps its ready marker, and the watcher offers it again when
 *    there is capacity.
 * 5. At most `maxLocked` locked handlers run at a time, each with a lock permit. If none is free, a batch ends before a
 *    message that may lock, and the server waits for a permit (`core/instance/limit.ts`). No turn starts at
 *    `maxActions`, or while the work gate is closed, which means that the tenant is paused or this process's clock is
 *    wrong.
 * 6. A server that is now placed on another host gets no further turn, unless this host is already waiting for its lock
 *    to expire. The new host would have to start that wait again if it cannot trust the lock's timestamp.
 * 7. During a deploy, a turn may need another version of the application. The host then _declines_ it, and _delegates_
 *    the server: it asks other hosts in turn to run it (`delegator.ts`). A server that is delegated to this host gets
 *    turns wherever it is placed. Only the last host that declines records an unreadable state. A host that declines a
 *    delegated server counts no delivery attempt.
 * 8. During `runUntilIdle`, this host places every server on itself, because its peers may be dead or frozen.
 */
import type * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import * as Random from "effect/Random"
import * as Result from "effect/Result"
import * as Scope from "effect/Scope"
import * as Tuple from "../../../Tuple.ts"
import { applyJitter, backgroundLoop, jitteredMillis } from "../../base/background/backgroundLoop.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { forkScopedClean, runForkClean } from "../../base/platform/asyncContext.ts"
import { trackStackDepth } from "../../base/runtime/stackDepth.ts"
import { getScheduler } from "../../base/scheduling/scheduler.ts"
import type { SharedClass } from "../../base/scheduling/workClass.ts"
import { reportInternalError } from "../../base/telemetry/defects.ts"
import { logError } from "../../base/telemetry/logging.ts"
import { guardContext } from "../../base/telemetry/userContext.ts"
import { capSleep, monotonicMillis, WALL_CLOCK_POLL_MILLIS } from "../../base/time/clock.ts"
import { EXACT_RESOLUTION, setSharedTimeout } from "../../base/time/sharedTimers.ts"
import { getIndexKeys } from "../../queue/readyIndex.ts"
import type { LocalHost } from "../../store/messaging/localHosts.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import { getStoreLoad } from "../../store/transaction/overload/storeLoad.ts"
import { rememberCrash } from "../core/client/recentCrashes.ts"
import type { BatchResult } from "../core/consumer/consumerState.ts"
import { recordRetryTime } from "../core/consumer/pendingWork.ts"
import type { TurnError } from "../core/consumer/supervisor.ts"
import { type HostServices, reportUnreadable, signalShutdown } from "../core/instance/instance.ts"
import { Limit } from "../core/instance/limit.ts"
import { CurrentExecution } from "../core/instance/reentrancy.ts"
import type { Behaviour } from "../definition/model/model.ts"
import { notifyExpiry, runExpiry } from "../storage/expiry/expiry.ts"
import { isHostedTuid } from "../storage/layout/tuid.ts"
import { Activation, type HostConfig, recordRemoteWork, type ResidentServer } from "./activation.ts"
import { ActivationTable } from "./activationTable.ts"
import { AlarmWatcher } from "./alarmWatcher.ts"
import { Delegator, needsOtherVersion } from "./delegator.ts"
import { makeLimitReporter } from "./limitReporter.ts"
import { LoadFailureCheck } from "./loadFailureCheck.ts"
import { Membership } from "./membership.ts"
import { type Admits, type ReadyServer, ReadyWatcher } from "./readyWatcher.ts"
import { RunQueue } from "./runQueue.ts"

/**
 * Maximum size of one class in the run queue. It keeps the host busy while the next page of ready markers is read.
 */
const MAX_RUN_QUEUE_SIZE = 4_096

/** Delay before a server is retried after an internal error. With an unreadable state, it doubles for each failure. */
const RETRY_MILLIS = 1_000

/** Delay after which an exhausted restart schedule starts again. */
const RESTART_COOLDOWN_MILLIS = 60_000

const CLOSED_REASON = "the host's scope closed"

export class Host implements LocalHost {
  readonly definition: Behaviour["definition"]
  readonly tenant: TenantRuntime
  readonly config: HostConfig
  readonly activations: ActivationTable
  readonly #membership: Membership
  readonly #alarms: AlarmWatcher
  readonly #watcher: ReadyWatcher
  readonly #delegator: Delegator

  readonly #runQueue: RunQueue<Activation>
  readonly #hostServices: HostServices
  readonly #loadFailures = new LoadFailureCheck()
  readonly #clock: Clock.Clock
  readonly #closing = Latch.makeUnsafe(false)
  /** The scopes of the calls of `runUntilIdle` in progress. */
  readonly #runUntilIdleScopes = new Set<Scope.Scope>()
  #isClosed = false

  constructor(config: HostConfig) {
    const { behaviour, options, tenant } = config
    const context = guardContext(config.context)
    this.config = { ...config, context }
    this.definition = behaviour.definition
    this.tenant = tenant
    this.#clock = Context.get(context, Clock.Clock)
    const scheduler = getScheduler(this.#clock)
    const load = scheduler && getStoreLoad(scheduler, tenant.backend)
    this.#runQueue = new RunQueue(options.concurrency, (workClass) => load?.pools[workClass].hasWaiters !== true)
    this.#hostServices = {
      ended: Deferred.makeUnsafe(),
      hasOtherVersions: Effect.suspend(() => this.#delegator.hasOtherVersions),
      loadFailures: this.#loadFailures,
      lockLimit: new Limit(options.maxLocked, makeLimitReporter(this.definition.name, context, "maxLocked")),
      actionLimit: new Limit(
        options.maxActions,
        makeLimitReporter(this.definition.name, context, "maxActions"),
        () => this.#startTurns()
      )
    }
    this.activations = new ActivationTable(this.config, this.#hostServices)
    this.#membership = Membership.of(tenant)
    this.#delegator = new Delegator(this.config, this.#membership, () => this.#now())
    this.#alarms = new AlarmWatcher(tenant, behaviour.definition, () => this.#watcher.placement)
    this.#watcher = new ReadyWatcher({
      tenant,
      indexes: getIndexKeys(tenant.prefix, this.definition.name),
      offer: (...args) => this.#offer(...args),
      accept: (...args) => this.#acceptDelegation(...args),
      alarms: this.#alarms
    })
  }

  // --- Notifications ---

  isPreferred(tuidHash: number): boolean {
    return !this.#isClosed && !this.tenant.gate.isClockWrong && this.#watcher.isPreferred(tuidHash)
  }

  wake(packedTuid: Uint8Array, readyMarker: Uint8Array, awaitedUntilMillis: number): void {
    // Only this host was notified. `handOver` asks all hosts to scan the ready markers, so that another finds the work.
    if (this.#isClosed) return this.#watcher.handOver()
    this.#watcher.notify({ packedTuid, readyMarker: Bytes.toLatin1(readyMarker), source: "local", awaitedUntilMillis })
  }

  /** The earliest time at which this host must wake a server, as for a timer (an _alarm_), or `Infinity`. */
  get firstAlarmMillis(): number {
    return this.#alarms.firstAlarmMillis
  }

  wakeAt(alarmMillis: number, shard: number): void {
    if (this.#isClosed) this.#watcher.handOver()
    else this.#alarms.wakeAt(alarmMillis, shard)
  }

  /** Looks for alarms of which this host was not notified. */
  scanAlarms(): void {
    this.#alarms.requestScan()
  }

  /**
   * Schedules a ready server. Returns false if it needs a new activation, and the run queue is full or the offer
   * `admits` only servers that have one. `source` is `"remote"` if another process has sent the work.
   */
  #offer({ awaitedUntilMillis, packedTuid, readyMarker, source }: ReadyServer, admits: Admits): boolean {
    const workClass = this.#classByWaitingCaller(awaitedUntilMillis)
    const activation = this.activations.get(packedTuid) ??
      (admits === "any" ? this.#makeActivation(packedTuid, workClass) : "full")
    if (activation === "full") return false
    // Offering a damaged ready marker again would not help.
    if (activation === "invalid") return true
    if (source === "remote") recordRemoteWork(activation, this.#now())
    const isNew = activation.readyMarker !== readyMarker
    activation.readyMarker = readyMarker
    activation.awaitedUntilMillis = Math.max(activation.awaitedUntilMillis, awaitedUntilMillis)
    if (isNew) this.#notify(activation)
    if (workClass === "call") this.#raiseToCallClass(activation)
    return true
  }

  /**
   * Schedules a server that another host has delegated to this one (7). `route` lists the hosts to ask next. If the run
   * queue is full, the preferred host asks again later.
   */
  #acceptDelegation(packed: Uint8Array, route: ReadonlyArray<string>): void {
    const activation = this.activations.get(packed) ?? this.#makeActivation(packed, "background")
    if (activation === "full" || activation === "invalid") return
    this.#delegator.accept(activation, route)
    recordRemoteWork(activation, this.#now())
    this.#notify(activation)
  }

  /** Returns a new activation, which is not in the table yet. */
  #makeActivation(packed: Uint8Array, workClass: SharedClass): Activation | "full" | "invalid" {
    if (this.#runQueue.sizeOf(workClass) >= MAX_RUN_QUEUE_SIZE) return "full"
    const tuid = Result.getOrUndefined(Tuple.unpackResult(packed))
    return tuid === undefined || !isHostedTuid(tuid)
      ? "invalid"
      : new Activation(packed, tuid)
  }

  /** Gives a server with new work another turn. If a turn is running, it only records the notification (3). */
  #notify(activation: Activation): void {
    if (activation.status === "running") {
      activation.wasNotified = true
      activation.resident?.supervisor.onNotified()
    } else if (activation.status !== "queued") this.#enqueue(activation)
  }

  /** Moves a turn that waits as background work to the class of calls. */
  #raiseToCallClass(activation: Activation): void {
    if (activation.status === "queued") this.#enqueue(activation)
    else activation.server?.waitingTurn?.raise()
  }

  #classOf({ awaitedUntilMillis, resident }: Activation): SharedClass {
    return resident?.supervisor.isRestarting === true ? "retry" : this.#classByWaitingCaller(awaitedUntilMillis)
  }

  #classByWaitingCaller(awaitedUntilMillis: number): SharedClass {
    return awaitedUntilMillis > this.#clock.currentTimeMillisUnsafe() ? "call" : "background"
  }

  #now(): number {
    return monotonicMillis(this.#clock)
  }

  /** Appends an activation to the run queue. */
  #enqueue(activation: Activation): void {
    if (this.#isClosed) return
    activation.cancelTimer?.()
    activation.cancelTimer = undefined
    this.activations.markQueued(activation)
    this.#hostServices.lockLimit.waiters.delete(activation)
    this.#runQueue.push(activation, this.#classOf(activation), this.#now())
    this.#startTurns()
  }

  /**
   * Drops from memory (`passivateIdle`) the idle servers that are now placed on another host, and scans the ready
   * markers for those now placed here. Delegates the declined servers again, because a host that can run them may have
   * joined or failed.
   */
  #onMembershipChange(): void {
    const { hostIds, selfId } = this.#membership.liveHosts(this.definition.name)
    this.#watcher.setHosts(selfId, this.#runUntilIdleScopes.size > 0 ? [selfId] : hostIds)
    notifyExpiry(this.tenant, this.definition.name)
    this.activations.passivateIdle((activation) => !this.isPreferred(activation.hash))
    for (const activation of this.activations.all) {
      if (activation.declined !== undefined && this.isPreferred(activation.hash)) {
        this.#delegator.delegate(activation, "allHosts")
      }
    }
    // A server that is woken for a lock permit but has moved to another host wakes no successor, so all try again.
    const { lockLimit } = this.#hostServices
    for (let count = lockLimit.waiters.size; count > 0 && lockLimit.waiters.size > 0; count--) lockLimit.wakeNext()
  }

  /**
   * Makes the host find its work again when the store may have lost commits, as in a restore or a failover. That can
   * bring back ready markers and alarms that the host has already handled. Cached states need no reset, because their
   * versions never repeat.
   */
  get forgetWork(): Effect.Effect<void> {
    return Effect.sync(() => {
      for (const activation of this.activations.all) activation.readyMarker = ""
      this.#watcher.restart()
    })
  }

  #onGateChange(): void {
    this.#membership.requestUpdate()
    if (this.#isClosed || !this.tenant.gate.isOpen) return
    this.#watcher.restart()
    this.scanAlarms()
    this.#startTurns()
  }

  // --- Scheduling ---

  readonly delayMillis = (): number => this.tenant.gate.isOpen ? this.#runQueue.delayMillis(this.#now()) : 0

  /** Starts turns from the run queue while slots are free. */
  #startTurns(): void {
    while (!this.#isClosed && this.tenant.gate.isOpen && !this.#hostServices.actionLimit.isReached) {
      const next = this.#runQueue.take()
      if (next === undefined) break
      const { item: activation, workClass } = next
      if (!this.#mayRun(activation)) this.#leaveToNewHost(activation)
      else if (workClass === "call" && this.#classOf(activation) === "background") {
        // The callers have left, so the server must not delay those who still wait.
        this.#runQueue.release(activation)
        this.#runQueue.push(activation, "background", this.#now())
      } else this.#startTurn(activation, workClass)
    }
    if (this.#runQueue.sizeOf("background") < MAX_RUN_QUEUE_SIZE / 2) this.#watcher.onCapacity()
  }

  /** Returns whether a server gets turns here: it is placed here, awaits a lock's expiry (6) or was delegated (7). */
  #mayRun(activation: Activation): boolean {
    return this.isPreferred(activation.hash) || activation.isAwaitingLock || activation.delegation !== undefined
  }

  #startTurn(activation: Activation, workClass: SharedClass): void {
    activation.status = "running"
    activation.wasNotified = false
    // `resident` is the loaded server, which its turns share: its instance, consumer state and restart supervisor.
    const resident = this.activations.getResident(activation)
    // A server that other processes keep busy keeps its ready marker, because clearing it would conflict with their
    // sends.
    resident.consumer.mayClearReadyMarker = this.#now() >= activation.keepReadyMarkerUntilMillis
    resident.consumer.workClass = workClass
    resident.server.inFlight.enter()
    trackStackDepth(resident.forkTurn ??= this.#makeForkTurn(activation, resident))
  }

  /** Returns the function that runs one turn of an activation in a new fiber (`core/consumer/turn.ts`). */
  #makeForkTurn(activation: Activation, resident: ResidentServer): () => void {
    const { consumer, server, supervisor } = resident
    consumer.lockPermit = this.#hostServices.lockLimit.makePermit()
    const endTurn = (result: BatchResult | number) => this.#endTurn(activation, resident, result)
    const turn = Effect.matchCauseEffect(supervisor.turn, {
      onSuccess: endTurn,
      onFailure: (cause) => Effect.flatMap(this.#onTurnFailure(activation, resident, cause), endTurn)
    })
    const execution = { server, blocksQueue: true, isFinished: false, onWait: () => this.#releaseSlot(activation) }
    const fork = runForkClean(Context.add(this.config.context, CurrentExecution, execution))
    return () => {
      fork(turn)
    }
  }

  /** Frees what a turn holds, and schedules the next one. After a failure, `result` is the delay in milliseconds. */
  #endTurn(activation: Activation, resident: ResidentServer, result: BatchResult | number): Effect.Effect<void> {
    resident.server.inFlight.leave()
    this.#runQueue.release(activation)
    resident.consumer.lockPermit?.release()
    const hasFailed = typeof result === "number"
    const endsDelegation = this.#delegator.endTurn(activation, resident, hasFailed ? undefined : result)
    if (endsDelegation && !this.isPreferred(activation.hash)) this.#stopScheduling(activation)
    else if (hasFailed) this.#suspend(activation, result)
    else this.#reschedule(activation, result)
    this.#startTurns()
    return Effect.void
  }

  /**
   * Returns an activation to the run queue after a successful turn, suspends it, or marks it idle. Here the batch
   * result `Idle` means that a lock or an undecodable message blocks the queue, and `Empty` that it has no messages.
   */
  #reschedule(activation: Activation, batch: BatchResult): void {
    if (batch._tag !== "Continue") activation.isAwaitingLock = batch._tag === "Idle" && batch.undecodable === undefined
    switch (batch._tag) {
      case "Idle":
        return this.#suspend(activation, batch.dueMillis)
      case "NoLockPermit":
        // A server that has moved during its turn must not wait here, because it would wake no successor.
        if (!this.#mayRun(activation)) break
        activation.status = "suspended"
        return this.#hostServices.lockLimit.addWaiter(activation, () => this.#enqueue(activation))
      case "Processed":
      case "Empty":
        if (activation.wasNotified) break
        if (batch._tag === "Processed" && !batch.isDrained) break
        activation.awaitedUntilMillis = 0
        if (batch.isReadyMarkerCleared) return this.activations.markIdle(activation)
        return this.#suspend(activation, Math.max(0, activation.keepReadyMarkerUntilMillis - this.#now()))
    }
    this.#enqueue(activation)
  }

  /** Frees the slot of a failed turn, and recovers. Returns the time for which the activation is then suspended. */
  #onTurnFailure(activation: Activation, resident: ResidentServer, cause: Cause.Cause<TurnError>) {
    activation.isAwaitingLock = false
    resident.consumer.lockPermit?.release()
    this.#releaseSlot(activation)
    return Effect.catchCause(
      Effect.flatMap(Random.next, (random) => this.#recover(activation, resident, cause, random)),
      (internal) => {
        const message = `${resident.server.name}: a turn failed with an internal error and will be retried`
        return Effect.andThen(reportInternalError("hosts", message, internal), jitteredMillis(RETRY_MILLIS))
      }
    )
  }

  /** Declines a server that needs another version of the application, or restarts it after a crash. */
  #recover(
    activation: Activation,
    resident: ResidentServer,
    cause: Cause.Cause<TurnError>,
    random: number
  ): Effect.Effect<number> {
    const { server, supervisor } = resident
    const error = cause.reasons.find((reason) => reason._tag === "Fail")?.error
    const isDelegate = activation.delegation !== undefined && !this.isPreferred(activation.hash)
    if (error?._tag === "Unreadable") {
      const isNewerState = error.error.reason === "NewerVersion"
      const isLastHostToAsk = this.#delegator.decline(activation, resident, { isNewerState })
      const millis = applyJitter(
        Math.min(WALL_CLOCK_POLL_MILLIS, RETRY_MILLIS * 2 ** activation.declined!.repeats),
        random
      )
      recordRetryTime(server, this.#clock.currentTimeMillisUnsafe(), millis)
      // A state of a newer version is normal in a deploy, so only the last host to decline logs it. The preferred host
      // logs any other error, such as a failed migration, even if old hosts can still run the server.
      const isExpected = isNewerState || isDelegate
      if (isExpected && !isLastHostToAsk) return Effect.succeed(millis)
      rememberCrash(server, "loading the state", millis)
      const logged = logError(`${server.name}: cannot read the stored state; retrying with backoff`, error.error)
      return Effect.as(isLastHostToAsk ? Effect.andThen(logged, reportUnreadable(server, error)) : logged, millis)
    }
    if (needsOtherVersion(resident, cause)) {
      this.#delegator.decline(activation, resident)
      if (isDelegate) return jitteredMillis(RETRY_MILLIS)
    } else activation.declined = undefined
    const report = logError(
      `${server.name}: the server keeps failing, and its restart schedule is exhausted. Its messages stay queued, ` +
        "and the host tries again in one minute. Fix the error that the earlier log entries show"
    )
    return Effect.as(supervisor.recover(cause, { report, delayMillis: RESTART_COOLDOWN_MILLIS }), 0)
  }

  /** Suspends an activation until `millis` have elapsed or its ready marker changes. */
  #suspend(activation: Activation, millis: number): void {
    const resume = () => this.#enqueue(activation)
    if (activation.wasNotified || millis === 0) return resume()
    activation.status = "suspended"
    if (millis === Infinity || this.#isClosed) return
    const delayMillis = Math.max(1, capSleep(this.#clock, millis))
    activation.cancelTimer = setSharedTimeout(this.#clock, this.config.context, delayMillis, EXACT_RESOLUTION, resume)
  }

  /** Leaves a server that is now placed elsewhere to its new host, which will find its ready marker. */
  #leaveToNewHost(activation: Activation): void {
    this.#runQueue.release(activation)
    this.#watcher.handOver()
    this.#stopScheduling(activation)
  }

  /** Stops scheduling a server that is placed on another host. */
  #stopScheduling(activation: Activation): void {
    // The ready marker must count as new if the server returns to this host.
    activation.readyMarker = ""
    activation.declined = undefined
    activation.isAwaitingLock = false
    this.activations.markIdle(activation)
  }

  #releaseSlot(activation: Activation): void {
    this.#runQueue.release(activation)
    this.#startTurns()
  }

  // --- runUntilIdle ---

  /** Places every server on this host until `run` closes, because its peers may be dead or frozen. */
  placeAll(run: Scope.Scope): Effect.Effect<void> {
    if (this.#runUntilIdleScopes.has(run)) return Effect.void
    const update = (change: "add" | "delete") => {
      this.#runUntilIdleScopes[change](run)
      if (!this.#isClosed) this.#onMembershipChange()
    }
    update("add")
    return Scope.addFinalizer(run, Effect.sync(() => update("delete")))
  }

  /**
   * Schedules a server for which `runUntilIdle` has found due work. This host may have had no notification, or its
   * timers may have stood still in a frozen process. Forgetting the last ready marker makes this one count as new.
   */
  resume(packed: Uint8Array, readyMarker: Uint8Array): void {
    const activation = this.activations.get(packed)
    if (activation === undefined || activation.status === "idle" || activation.isAwaitingLock) {
      if (activation !== undefined) activation.readyMarker = ""
      this.wake(packed, readyMarker, 0)
    }
  }

  get isClosed(): boolean {
    return this.#isClosed
  }

  // --- Lifecycle ---

  /** Joins the membership and starts the ready watcher and the idle cache eviction. Both end with the scope. */
  get open(): Effect.Effect<void, never, Scope.Scope> {
    return Effect.gen({ self: this }, function*() {
      yield* this.#watcher.seekToEnd
      yield* this.#loadFailures.start(this.tenant, this.definition)
      yield* this.#membership.join(this.definition.name, {
        timeoutMillis: this.config.options.heartbeatTimeoutMillis,
        checksum: this.#delegator.checksum,
        onChange: () => {
          this.#loadFailures.request()
          this.#onMembershipChange()
        }
      })
      this.#onMembershipChange()
      yield* this.#watcher.start
      yield* this.tenant.gate.listen(() => this.#onGateChange())
      // The gate may have opened since a local send has queued a server.
      this.#startTurns()
      // A shard is a group of servers, which several hosts can share. Only one of them deletes its expired rows: the
      // host that is preferred for the hash that equals the shard's number.
      const expiry = runExpiry(
        this.tenant,
        this.definition,
        () => this.#watcher.placement.shards.filter((shard) => this.isPreferred(shard))
      )
      yield* forkScopedClean(Effect.raceAllFirst([this.#alarms.run, expiry, this.#closing.await]))
      yield* forkScopedClean(
        backgroundLoop(
          { component: "hosts", name: `${this.definition.name}: passivation` },
          this.activations.evictExpired
        )
      )
    })
  }

  /** Stops scheduling turns and waits for running work. */
  get close(): Effect.Effect<void> {
    return Effect.suspend(() => {
      this.#isClosed = true
      this.#closing.openUnsafe()
      signalShutdown(this.#hostServices, { reason: CLOSED_REASON, killed: false })
      if (this.#alarms.hasAlarm) this.#watcher.handOver()
      for (const { cancelTimer, status } of this.activations.all) {
        cancelTimer?.()
        if (status !== "idle") this.#watcher.handOver()
      }
      const ended = this.activations.close(CLOSED_REASON)
      // Leave the membership concurrently, so that other hosts take over this host's servers during the grace period.
      return Effect.all([ended, this.#membership.leave(this.definition.name)], {
        concurrency: "unbounded",
        discard: true
      })
    })
  }
}
