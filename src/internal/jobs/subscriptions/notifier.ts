/**
 * Subscriptions: who waits for a job's changes is told the latest one (rule J4).
 *
 * Owner: one notifier a hub, whose fiber lives in the tenant's scope and looks only while there are subscriptions. A
 * subscription belongs to the scope that it was made in.
 *
 * 1. One watch a type: when the bell "changed" rings, one pass reads the rows of all jobs that somebody subscribed to.
 * 2. A subscription is registered before its first look at the job, and takes in only what passes say that began after
 *    that look; if a pass began in between, another one follows. So it never goes back in time, and no change falls
 *    between the look and the passes: a pass reads the bell, which fixes what it sees, before it collects the jobs.
 * 3. A row is told from another one by its revision and by when its job was added. States in between can be missed, the
 *    latest one and the removal cannot. After the removal nothing follows.
 * 4. When the tenant's layer ends, open waits fail: nobody would wake them.
 */
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import type * as Scope from "effect/Scope"
import { BackendError, Closed } from "../../../BackendError.ts"
import type * as Tuple from "../../../Tuple.ts"
import { logWarning } from "../../telemetry/logging.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import type { ObservedValue } from "../../transaction/sharedWatch.ts"
import { type InvalidId, JobNotFound, render, damagedRowError } from "../definition/errors.ts"
import type { State } from "../definition/layout.ts"
import { checkId, elementToMapKey, type JobTypeModel } from "../definition/model.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import { decodeRow, readData } from "../storage/row.ts"

/** Rows that one transaction reads for subscribers at the most. */
const MAX_JOBS_PER_TRANSACTION = 500

const RETRY_DELAY_MILLIS = 250

/** A job as a subscriber sees it. */
export interface JobSnapshot {
  readonly state: State | "removed"
  /** Packed; `undefined` when the job is gone. */
  readonly data: Uint8Array | undefined
  readonly version: string
}

const REMOVED: JobSnapshot = { state: "removed", data: undefined, version: "removed" }

/** One subscription to one job. */
export class JobSubscriber {
  readonly model: JobTypeModel
  readonly id: Tuple.Element
  latest: JobSnapshot = REMOVED
  /** Passes up to this one began before the first look ended. */
  initialPass = Infinity
  /** What the last wait gave, or the subscription itself. */
  deliveredVersion = ""
  /** What the last wait for a state gave. */
  stateWaitVersion = ""
  isOpen = true
  failure: BackendError | undefined
  /** Looks at the job now. */
  refresh: Effect.Effect<void, BackendError> = Effect.void
  readonly #listeners = new Set<() => void>()

  constructor(model: JobTypeModel, id: Tuple.Element) {
    this.model = model
    this.id = id
  }

  /** Takes a newer look in; nothing follows a removal (3). */
  update(pass: number, snapshot: JobSnapshot): void {
    if (pass <= this.initialPass || this.latest.version === snapshot.version || this.latest === REMOVED) return
    this.latest = snapshot
    this.#wakeAll()
  }

  /** Takes a look in that began when this version was the latest one, unless a pass has told of another since. */
  updateIfUnchanged(version: string, snapshot: JobSnapshot): void {
    if (this.latest.version === version) this.update(Infinity, snapshot)
  }

  /** Begins with the first look. */
  initialize(pass: number, snapshot: JobSnapshot): void {
    this.initialPass = pass
    this.latest = snapshot
    this.deliveredVersion = snapshot.version
  }

  /** Ends the subscription: open waits end. */
  end(failure?: BackendError): void {
    this.isOpen = false
    this.failure = failure
    this.#wakeAll()
  }

  /** Ends when there is something else to look at than this version. */
  awaitChange(version: string): Effect.Effect<void> {
    return Effect.callback<void>((resume) => {
      if (this.latest.version !== version || !this.isOpen) return resume(Effect.void)
      const listener = () => resume(Effect.void)
      this.#listeners.add(listener)
      return Effect.sync(() => this.#listeners.delete(listener))
    })
  }

  #wakeAll(): void {
    const listeners = Array.from(this.#listeners)
    this.#listeners.clear()
    for (const listener of listeners) listener()
  }
}

/**
 * A look at one row, or what is known of it where it has not changed: then its data is not read. `undefined` when the
 * row cannot be read.
 */
const readSnapshot = (
  runtime: JobTypeRuntime,
  tx: Attempt,
  id: Tuple.Element,
  cached?: JobSnapshot | undefined
): Effect.Effect<JobSnapshot | undefined> =>
  Effect.flatMap(tx.get(runtime.keys.job(id), true), (bytes) => {
    if (bytes === undefined) return Effect.succeed(REMOVED)
    const row = decodeRow(bytes)
    if (row === undefined) return Effect.undefined
    const version = `${row.addedAt}/${row.revision}`
    if (cached?.version === version) return Effect.succeed(cached)
    return Effect.map(readData(tx, runtime.keys, id, row), ({ data }) => ({ state: row.state, data, version }))
  })

/** The subscriptions of a hub, by job. */
class Notifier {
  readonly #runtime: JobTypeRuntime
  readonly #subscribers = new Map<string, Set<JobSubscriber>>()
  readonly #hasSubscribers = Latch.makeUnsafe(false)
  /** Passes that have begun. */
  passCount = 0
  isPassRunning = false

  constructor(runtime: JobTypeRuntime) {
    this.#runtime = runtime
  }

  /** Another pass follows, whatever the bell says. */
  requestPass(): void {
    this.#runtime.changedWatch.wakeAll()
  }

  add(subscriber: JobSubscriber): void {
    const mapKey = elementToMapKey(subscriber.id)
    const subscribers = this.#subscribers.get(mapKey) ?? new Set()
    this.#subscribers.set(mapKey, subscribers.add(subscriber))
    this.#hasSubscribers.openUnsafe()
  }

  remove(subscriber: JobSubscriber): void {
    const mapKey = elementToMapKey(subscriber.id)
    const subscribers = this.#subscribers.get(mapKey)
    subscribers?.delete(subscriber)
    if (subscribers?.size === 0) this.#subscribers.delete(mapKey)
    if (this.#subscribers.size === 0) this.#hasSubscribers.closeUnsafe()
  }

  get run(): Effect.Effect<never> {
    const step = Effect.andThen(
      this.#hasSubscribers.await,
      Effect.flatMap(this.#runPass, (observed) => this.#runtime.changedWatch.awaitChange(observed))
    )
    const stepWithRetry = Effect.catchCause(step, (cause) =>
      Effect.andThen(
        logWarning(
          `jobs of type ${render(this.#runtime.type)}: looking for changes failed, trying again`,
          cause
        ),
        Effect.sleep(RETRY_DELAY_MILLIS)
      ))
    return Effect.forever(stepWithRetry)
  }

  /** One pass (1, 2). */
  get #runPass(): Effect.Effect<ObservedValue, BackendError> {
    return Effect.ensuring(
      Effect.gen(() => this.#pass()),
      Effect.sync(() => {
        this.isPassRunning = false
      })
    )
  }

  *#pass(): Effect.fn.Return<ObservedValue, BackendError> {
    this.isPassRunning = true
    this.passCount++
    let ids: Array<Tuple.Element> = []
    let offset = 0
    const observe = this.#runtime.changedWatch.beginRead()
    let observed = observe(undefined)
    do {
      const readBatch = (tx: Attempt) =>
        Effect.forEach(
          ids.slice(offset, offset + MAX_JOBS_PER_TRANSACTION),
          (id) => Effect.map(readSnapshot(this.#runtime, tx, id, this.#sharedSnapshot(id)), (snapshot) => ({ id, snapshot })),
          { concurrency: "unbounded" }
        )
      const readFirstBatch = (tx: Attempt) =>
        Effect.flatMap(tx.get(this.#runtime.keys.changedWatchKey, true), (watchValue) => {
          observed = observe(watchValue)
          ids = Array.from(this.#subscribers.values(), ([subscriber]) => subscriber!.id)
          return readBatch(tx)
        })
      const body = Effect.flatMap(CurrentAttempt, offset === 0 ? readFirstBatch : readBatch)
      for (const { id, snapshot } of yield* transact(this.#runtime.tenant, body)) {
        // of what cannot be read there is no news
        if (snapshot !== undefined) this.#publish(id, snapshot)
      }
      offset += MAX_JOBS_PER_TRANSACTION
    } while (offset < ids.length)
    return observed
  }

  /** What all subscribers of a job know of it already. */
  #sharedSnapshot(id: Tuple.Element): JobSnapshot | undefined {
    const [first, ...others] = this.#subscribers.get(elementToMapKey(id)) ?? []
    return others.every(({ latest }) => latest.version === first?.latest.version) ? first?.latest : undefined
  }

  #publish(id: Tuple.Element, snapshot: JobSnapshot): void {
    for (const subscriber of Array.from(this.#subscribers.get(elementToMapKey(id)) ?? [])) subscriber.update(this.passCount, snapshot)
  }

  /** Nobody will look any more: open waits fail (4). */
  failAll(): void {
    const failure = new BackendError({
      reason: new Closed({ message: "the tenant's layer has ended, and with it its subscriptions" })
    })
    for (const subscribers of Array.from(this.#subscribers.values())) {
      for (const subscriber of Array.from(subscribers)) subscriber.end(failure)
    }
  }
}

const notifiers = new WeakMap<JobTypeRuntime, Notifier>()

const getNotifier = (runtime: JobTypeRuntime): Effect.Effect<Notifier> =>
  Effect.suspend(() => {
    let notifier = notifiers.get(runtime)
    if (notifier === undefined) {
      notifier = new Notifier(runtime)
      notifiers.set(runtime, notifier)
    }
    const current = notifier
    return Effect.as(runtime.forkOnce("notifier", current.run, () => current.failAll()), current)
  })

/** Ends a subscription; again is no harm. */
export const unsubscribe = (runtime: JobTypeRuntime, subscriber: JobSubscriber): Effect.Effect<void> =>
  Effect.sync(() => {
    notifiers.get(runtime)?.remove(subscriber)
    if (subscriber.isOpen) subscriber.end()
  })

/** Subscribes to a job that exists, for as long as the scope is open. */
export const subscribe = Effect.fnUntraced(function*(
  runtime: JobTypeRuntime,
  model: JobTypeModel,
  id: Tuple.Element
): Effect.fn.Return<JobSubscriber, InvalidId | JobNotFound | BackendError, Scope.Scope> {
  yield* checkId(model, id)
  const notifier = yield* getNotifier(runtime)
  const subscriber = new JobSubscriber(model, id)
  yield* Effect.acquireRelease(
    Effect.sync(() => notifier.add(subscriber)),
    () => unsubscribe(runtime, subscriber)
  )
  const passesBefore = notifier.isPassRunning ? -1 : notifier.passCount
  const body = Effect.flatMap(CurrentAttempt, (tx) => readSnapshot(runtime, tx, id))
  const snapshot = yield* transact(runtime.tenant, body)
  if (snapshot === undefined) return yield* Effect.die(damagedRowError(model.type, id))
  if (snapshot === REMOVED) {
    yield* unsubscribe(runtime, subscriber)
    return yield* new JobNotFound({ type: model.type, id })
  }
  subscriber.initialize(notifier.passCount, snapshot)
  subscriber.refresh = Effect.suspend(() => {
    const { version } = subscriber.latest
    return Effect.map(transact(runtime.tenant, body), (current) => {
      if (current !== undefined) subscriber.updateIfUnchanged(version, current)
    })
  })
  if (notifier.passCount !== passesBefore) notifier.requestPass()
  return subscriber
})
