/**
 * Delivers the latest state of a job to its subscribers (rule J4).
 *
 * Owner: one notifier per `JobTypeRuntime`. Its fiber lives in the tenant's scope and reads only while there are
 * subscribers. A subscription belongs to the scope in which it was created.
 *
 * 1. There is one watch per job type. When the "changed" watch key changes, one pass reads the rows of all subscribed
 *    jobs.
 * 2. A subscriber is registered before its initial read, and accepts updates only from passes that began after that
 *    read. It therefore never receives a state older than the one it read. A pass that overlaps the initial read is
 *    ignored but may have seen a newer state, so the subscriber then requests another pass. A pass reads the watch key,
 *    which fixes its read version, before it collects the subscribed ids, so no change is lost between the initial read
 *    and the passes.
 * 3. A job's version consists of its revision and the time at which it was added. It also covers the state and the data,
 *    because revisions repeat after the store has lost commits. Intermediate states can be missed, but the latest state
 *    and the removal cannot. No update follows a removal.
 * 4. When the tenant layer closes, pending waits fail, because nothing would wake them.
 */
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import type * as Scope from "effect/Scope"
import { crc32 } from "node:zlib"
import { BackendError, Closed } from "../../../BackendError.ts"
import type * as Tuple from "../../../Tuple.ts"
import { backgroundLoop } from "../../runtime/backgroundLoop.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import type { ObservedValue } from "../../transaction/sharedWatch.ts"
import { damagedRowError, type InvalidId, JobNotFound } from "../definition/errors.ts"
import type { State } from "../definition/layout.ts"
import { checkId, elementToMapKey, type JobTypeModel, loopOptions } from "../definition/model.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import { decodeRow, readData } from "../storage/row.ts"

/** Maximum number of rows that one transaction of a pass reads. */
const MAX_JOBS_PER_TRANSACTION = 500

/** The state of a job as a subscriber sees it. */
export interface JobSnapshot {
  readonly state: State | "removed"
  /** The encoded data, or `undefined` if the job was removed. */
  readonly data: Uint8Array | undefined
  readonly version: string
  /** Identifies the stored row, so that its data need not be read again. */
  readonly rowId?: string
}

const REMOVED: JobSnapshot = { state: "removed", data: undefined, version: "removed" }

/** One subscription to one job. */
export class JobSubscriber {
  readonly model: JobTypeModel
  readonly id: Tuple.Element
  latest: JobSnapshot = REMOVED
  /** The number of the last pass that began before the initial read ended. Passes up to this number are ignored. */
  initialPass = Infinity
  /**
   * The job version that the last wait returned. Before the first wait, it is the version that the initial read found.
   */
  deliveredVersion = ""
  /** The job version that was last returned by a wait with the `state` option. */
  stateWaitVersion = ""
  isOpen = true
  failure: BackendError | undefined
  /** Reads the job immediately and updates `latest`. */
  refresh: Effect.Effect<void, BackendError> = Effect.void
  #changed = Latch.makeUnsafe(false)

  constructor(model: JobTypeModel, id: Tuple.Element) {
    this.model = model
    this.id = id
  }

  /** Applies a snapshot from a pass. No update follows a removal (invariant 3). */
  update(pass: number, snapshot: JobSnapshot): void {
    if (pass <= this.initialPass || this.latest === REMOVED) return
    const isChanged = this.latest.version !== snapshot.version
    this.latest = snapshot
    if (isChanged) this.#wakeAll()
  }

  /**
   * Applies a snapshot from `refresh`. `version` is the job version that the subscriber had when the read began. If a
   * pass has delivered another version since, the snapshot may be older and is ignored.
   */
  updateIfUnchanged(version: string, snapshot: JobSnapshot): void {
    if (this.latest.version === version) this.update(Infinity, snapshot)
  }

  /** Applies the snapshot of the initial read. */
  initialize(pass: number, snapshot: JobSnapshot): void {
    this.initialPass = pass
    this.latest = snapshot
    this.deliveredVersion = snapshot.version
  }

  /** Ends the subscription and wakes its pending waits. */
  end(failure?: BackendError): void {
    this.isOpen = false
    this.failure = failure
    this.#wakeAll()
  }

  /** Completes when the latest version differs from `version` or the subscription ends. */
  awaitChange(version: string): Effect.Effect<void> {
    return Effect.suspend(() => this.latest.version !== version || !this.isOpen ? Effect.void : this.#changed.await)
  }

  #wakeAll(): void {
    const changed = this.#changed
    this.#changed = Latch.makeUnsafe(false)
    changed.openUnsafe()
  }
}

/**
 * Reads a snapshot of a job. If the row is that of `cached`, returns `cached` without reading the data. Returns
 * `undefined` if the row is damaged.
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
    const { addedAt, revision, state } = row
    const rowId = `${tx.epoch}/${addedAt}/${revision}`
    if (cached?.rowId === rowId) return Effect.succeed(cached)
    return Effect.map(
      readData(tx, runtime.keys, id, row),
      ({ data }) => ({ state, data, rowId, version: `${addedAt}/${revision}/${state}/${crc32(data)}` })
    )
  })

/** The subscribers of one job type, by job id. */
class Notifier {
  readonly #runtime: JobTypeRuntime
  readonly #subscribers = new Map<string, Set<JobSubscriber>>()
  readonly #hasSubscribers = Latch.makeUnsafe(false)
  /** Number of passes that have begun. */
  passCount = 0
  isPassRunning = false

  constructor(runtime: JobTypeRuntime) {
    this.#runtime = runtime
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

  /** Waits for a subscriber, runs one pass, and waits for the next change. */
  get step(): Effect.Effect<void, BackendError> {
    const pass = Effect.ensuring(Effect.gen(() => this.#pass()), Effect.sync(() => this.isPassRunning = false))
    return Effect.andThen(
      this.#hasSubscribers.await,
      Effect.flatMap(pass, (observed) => this.#runtime.changedWatch.awaitChange(observed))
    )
  }

  /** Runs one pass (invariants 1 and 2). */
  *#pass(): Effect.fn.Return<ObservedValue, BackendError> {
    this.isPassRunning = true
    this.passCount++
    let ids: Array<Tuple.Element> = []
    let offset = 0
    const observe = this.#runtime.changedWatch.beginRead()
    let observed: ObservedValue | undefined
    do {
      const readBatch = (tx: Attempt) =>
        Effect.forEach(
          ids.slice(offset, offset + MAX_JOBS_PER_TRANSACTION),
          (id) =>
            Effect.map(readSnapshot(this.#runtime, tx, id, this.#sharedSnapshot(id)), (snapshot) => ({ id, snapshot })),
          { concurrency: "unbounded" }
        )
      const readFirstBatch = (tx: Attempt) =>
        Effect.flatMap(observe(tx), (value) => {
          observed = value
          ids = Array.from(this.#subscribers.values(), ([subscriber]) => subscriber!.id)
          return readBatch(tx)
        })
      const body = Effect.flatMap(CurrentAttempt, offset === 0 ? readFirstBatch : readBatch)
      for (const { id, snapshot } of yield* transact(this.#runtime.tenant, body)) {
        // A damaged row produces no update.
        if (snapshot !== undefined) this.#publish(id, snapshot)
      }
      offset += MAX_JOBS_PER_TRANSACTION
    } while (offset < ids.length)
    return observed!
  }

  /** Returns the latest snapshot of a job if all its subscribers have the same version. */
  #sharedSnapshot(id: Tuple.Element): JobSnapshot | undefined {
    const [first, ...others] = this.#subscribers.get(elementToMapKey(id)) ?? []
    return others.every(({ latest }) => latest.version === first?.latest.version) ? first?.latest : undefined
  }

  #publish(id: Tuple.Element, snapshot: JobSnapshot): void {
    for (const subscriber of Array.from(this.#subscribers.get(elementToMapKey(id)) ?? [])) {
      subscriber.update(this.passCount, snapshot)
    }
  }

  /** Ends all subscriptions and fails their pending waits (invariant 4). */
  failAll(): void {
    const failure = new BackendError({
      reason: new Closed({ message: "the job subscription ended because the tenant layer was closed" })
    })
    for (const subscribers of Array.from(this.#subscribers.values())) {
      for (const subscriber of Array.from(subscribers)) subscriber.end(failure)
    }
  }
}

const notifiers = new WeakMap<JobTypeRuntime, Notifier>()

const getNotifier = (runtime: JobTypeRuntime): Effect.Effect<Notifier> =>
  Effect.suspend(() => {
    if (notifiers.has(runtime)) return Effect.succeed(notifiers.get(runtime)!)
    const notifier = new Notifier(runtime)
    notifiers.set(runtime, notifier)
    const loop = backgroundLoop(loopOptions(runtime.type, "the notifier"), notifier.step)
    return Effect.map(Effect.forkIn(loop, runtime.scope), (fiber) => {
      // An observer also fires if the scope closes before the fiber has started.
      fiber.addObserver(() => {
        notifiers.delete(runtime)
        notifier.failAll()
      })
      return notifier
    })
  })

/** Ends a subscription. It is idempotent. */
const unsubscribe = (runtime: JobTypeRuntime, subscriber: JobSubscriber): Effect.Effect<void> =>
  Effect.sync(() => {
    notifiers.get(runtime)?.remove(subscriber)
    if (subscriber.isOpen) subscriber.end()
  })

/** Subscribes to an existing job until the scope closes. */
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
  // Request another pass, even if the watch key has not changed (invariant 2).
  if (notifier.passCount !== passesBefore) runtime.changedWatch.wakeAll()
  return subscriber
})
