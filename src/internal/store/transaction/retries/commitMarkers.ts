/**
 * Commit markers make transactions idempotent on stores where the result of a commit can be unknown. A _commit marker_
 * is a key to which a commit writes the id of its attempt, together with its other writes.
 *
 * It prevents this sequence: the store applies a deposit, the connection breaks before the response arrives, and the
 * retry deposits again. The retry instead finds the first attempt's id in the commit marker, and returns that attempt's
 * result.
 *
 * A commit whose response was lost may also still be on its way, and arrive much later. It has a read conflict on its
 * commit marker, so a later write or deletion of that marker makes it fail. Most of the rules below use this.
 *
 * Owner: each tenant layer owns a pool of commit markers. A transaction owns one marker from its first attempt until it
 * ends.
 *
 * 1. A commit marker is created, with an empty value, before its first use. If it is missing later, another process has
 *    deleted it, because this one gave no sign of life for too long (it _expired_). The creation has a read conflict on
 *    the marker too, so a delayed creation cannot overwrite a marker that is in use.
 * 2. Every attempt that writes adds a read conflict on the marker and sets it to the transaction id and attempt number.
 *    At most one attempt of a transaction is therefore applied, and a later attempt can tell which. An attempt that is
 *    harmless to repeat (`isIdempotent`) has only the conflict: it can be applied before its retry, but not after.
 * 3. Only the transaction that owns a marker sets it. After an unknown result, the next attempt writes the marker even
 *    if it is read-only or its body fails. So a transaction that was reported as not applied is never applied later.
 * 4. A marker is created again before its next use if the store may no longer have it. That is so after a restore or a
 *    failover (a new _epoch_), and after `COMMIT_MARKER_REFRESH_MILLIS`, long before the process can expire. The age
 *    does not count in a layer that runs a host or a worker (`hasRoles`): its heartbeats keep it from expiring, and its
 *    periodic reads should cause no commit.
 * 5. If a transaction gives up with an unknown result, its writes must not appear after a later transaction has found
 *    them missing. Its marker, now _in doubt_, is therefore deleted before another transaction gets a marker. It is
 *    never reused, so a delayed deletion is harmless. The deletion does not wait for the layer's _recovery_ (its
 *    repairs in a new epoch), because the recovery's own transactions wait for the deletion.
 * 6. For the same reason, the commit of an interrupted transaction ends before another transaction gets a marker. A
 *    deletion would not stop that commit if it has no snapshot yet, because only a later write causes a conflict. This
 *    cannot deadlock: the commit waits only for the store and for transactions that already have their markers.
 */
import type * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import type { CommitRequest, Mutation } from "../../../../Backend.ts"
import { type BackendError, CommitUnknown } from "../../../../BackendError.ts"
import * as Tuple from "../../../../Tuple.ts"
import { writeConflictsOf } from "../../../backend/shared/directory.ts"
import { isRemovedError } from "../../../backend/shared/errors.ts"
import { retryIdempotent } from "../../../backend/shared/retries.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { singleKeyRange } from "../../../base/encoding/singleKey.ts"
import { runForkClean } from "../../../base/platform/asyncContext.ts"
import { withFinalizer } from "../../../base/runtime/withFinalizer.ts"
import { getTestTime } from "../../../base/time/testTime.ts"
import { type Attempt, type Keyspace, TRANSACTION_ID_BYTES } from "../attempt/attempt.ts"
import { toWaiterError } from "../failures/failures.ts"
import { recordStoreError } from "../failures/storeErrors.ts"
import { storeTimeMillis } from "../time/storeTime.ts"
import { completeWrite } from "../time/storeWaits.ts"

/** Age at which a commit marker is created again. This is far below the time after which a process record expires. */
const COMMIT_MARKER_REFRESH_MILLIS = 10 * 60_000

/** Number of commit markers that one commit deletes. */
const MAX_DELETIONS = 1_000

/** A commit marker: one key under the tenant layer's process prefix. */
export class CommitMarker {
  readonly key: Uint8Array
  /** The time at which the commit marker was created in the store, or `-Infinity` before that. */
  writtenMillis = -Infinity
  /** The epoch in which the commit marker was created. The store may have lost a marker of an earlier epoch. */
  epoch = 0
  /** Whether a commit had an unknown result and the commit marker has not been written since. */
  hasUnknownCommit = false
  /** The commit of an interrupted transaction, if it writes. It owns the commit marker until it ends. */
  interruptedCommit: Fiber.Fiber<unknown> | undefined
  /** The hooks to run if the commit marker's transaction ends with an unknown result, from all of its attempts. */
  readonly onUnknownResult: Array<() => void> = []

  constructor(key: Uint8Array) {
    this.key = Bytes.intern(key)
  }

  /** Adds the commit marker's read conflict and write to an attempt, so that at most one attempt is applied. */
  write(tx: Attempt): void {
    tx.addReadConflict(singleKeyRange(this.key))
    if (!tx.isIdempotent || this.hasUnknownCommit) tx.set(this.key, tx.attemptId)
    this.onUnknownResult.push(...tx.onUnknownResult)
    // A retry reads the commit marker, so it belongs to the reads that are prefetched for that retry.
    tx.reads.log.push(this.key)
  }

  /**
   * Returns a commit request that writes only the commit marker, so that no earlier attempt can be applied after it.
   */
  lateCommitBlocker(attemptId: Uint8Array): CommitRequest {
    const conflicts = [singleKeyRange(this.key)]
    const mutations = [{ op: "set" as const, key: this.key, value: attemptId }]
    return { mutations, readConflicts: conflicts, writeConflicts: conflicts, watches: [] }
  }

  /**
   * Returns the number of the earlier attempt that was applied, or 0 if none was. The body may run again only if the
   * result is 0.
   */
  readAppliedAttempt(tx: Attempt): Effect.Effect<number, never> {
    const { attemptId } = tx
    return Effect.map(tx.get(this.key), (value) => {
      if (value === undefined && this.hasUnknownCommit) {
        const message = "the commit result is unknown, because the store's record of this process's commits has " +
          "expired or was lost. The commit may have been applied. Check your data before you retry the transaction"
        tx.fail(new CommitUnknown({ message }))
      }
      const isOwn = value?.length === attemptId.length &&
        Tuple.equalsBytes(value.subarray(0, TRANSACTION_ID_BYTES), attemptId.subarray(0, TRANSACTION_ID_BYTES))
      return isOwn ? new DataView(value.buffer, value.byteOffset).getUint16(TRANSACTION_ID_BYTES) : 0
    })
  }
}

/** The row that holds the tenant layer's last sign of life. It is written together with each new commit marker. */
interface ProcessRecordRow {
  readonly key: Uint8Array
  readonly encode: (timeMillis: number) => Uint8Array
  readonly onWritten: (timeMillis: number, epoch: number) => void
  /** Whether the heartbeat of the backend layer keeps the commit markers from expiring. */
  readonly hasRoles: boolean
  /** Whether the layer has closed, which deletes its commit markers. */
  readonly isClosed: boolean
  /** A commit marker is released when no commit can write it any more. */
  readonly onCommitMarkerAcquired: () => void
  readonly onCommitMarkerReleased: () => void
}

/**
 * Where commit markers are stored. A marker is created only after the layer's recovery, which may have to create the
 * tenant again (`recovery/recovery.ts`). `recordRefusal` starts a recovery, when the store reports that the tenant is
 * removed.
 */
interface CommitMarkerStore {
  readonly backend: Keyspace["backend"]
  readonly recovery?: { readonly await: Effect.Effect<void, BackendError>; recordRefusal(): void } | undefined
}

/** The commit markers of one tenant layer. */
export class CommitMarkerPool {
  readonly #free: Array<CommitMarker> = []
  /**
   * The commit markers whose transactions have ended with an unknown result, and the latest fiber that deletes them.
   */
  readonly #inDoubt: Array<CommitMarker> = []
  #deletion: Fiber.Fiber<void, BackendError> | undefined
  /**
   * The commits that interrupted transactions have left in flight. They must end before a commit marker is given out.
   */
  readonly #interruptedCommits = new Set<Fiber.Fiber<unknown>>()
  readonly #prefix: Uint8Array
  readonly #processRecord: ProcessRecordRow
  #nextIndex = 0

  constructor(prefix: Uint8Array, processRecord: ProcessRecordRow) {
    this.#prefix = prefix
    this.#processRecord = processRecord
  }

  /**
   * Runs `use` with a commit marker. Afterwards the marker returns to the pool, unless its creation failed or a commit
   * that writes it may still reach the store.
   */
  withCommitMarker<A, E>(
    store: CommitMarkerStore,
    clock: Clock.Clock,
    use: (marker: CommitMarker) => Effect.Effect<A, E>
  ): Effect.Effect<A, E | BackendError> {
    return withFinalizer((setFinalizer): Effect.Effect<A, E | BackendError> => {
      if (this.#interruptedCommits.size > 0) {
        return Effect.flatMap(
          Fiber.awaitAll([...this.#interruptedCommits]),
          () => this.withCommitMarker(store, clock, use)
        )
      }
      if (this.#inDoubt.length > 0) {
        return Effect.flatMap(this.#deleteInDoubt(store, clock), () => this.withCommitMarker(store, clock, use))
      }
      const now = storeTimeMillis(store.backend, clock)
      const marker = this.#free.pop() ?? this.#makeCommitMarker()
      const { epoch } = store.backend.timeline
      const isFresh = () => {
        const maxAgeMillis = this.#processRecord.hasRoles ? Infinity : COMMIT_MARKER_REFRESH_MILLIS
        return now - marker.writtenMillis < maxAgeMillis && marker.epoch === epoch && !this.#processRecord.isClosed
      }
      this.#processRecord.onCommitMarkerAcquired()
      const release = () => {
        marker.interruptedCommit = undefined
        const hooks = marker.onUnknownResult.splice(0)
        if (marker.hasUnknownCommit) {
          this.#inDoubt.push(marker)
          for (const hook of hooks) hook()
          return
        }
        if (isFresh()) this.#free.push(marker)
        this.#processRecord.onCommitMarkerReleased()
      }
      setFinalizer(() => {
        const commit = marker.interruptedCommit
        if (commit === undefined) {
          release()
          return
        }
        this.#interruptedCommits.add(commit)
        commit.addObserver(() => {
          this.#interruptedCommits.delete(commit)
          release()
        })
        return undefined
      })
      if (isFresh()) return use(marker)
      const rows = [
        { op: "set", key: marker.key, value: new Uint8Array(0) },
        { op: "set", key: this.#processRecord.key, value: this.#processRecord.encode(now) }
      ] as const
      const onWritten = () => this.#processRecord.onWritten(now, epoch)
      // The read conflict rejects a delayed duplicate, which would overwrite the commit marker while it is in use.
      const created = commitWithRetries(store, clock, rows, [singleKeyRange(marker.key)], onWritten)
      return Effect.flatMap(created, () => {
        marker.writtenMillis = now
        marker.epoch = epoch
        return use(marker)
      })
    })
  }

  #makeCommitMarker(): CommitMarker {
    const key = Tuple.pack([this.#nextIndex], this.#prefix)
    this.#nextIndex++
    return new CommitMarker(key)
  }

  /**
   * Deletes the commit markers in doubt, so that their delayed commits conflict. All transactions that wait share one
   * commit.
   */
  #deleteInDoubt({ backend, recovery }: CommitMarkerStore, clock: Clock.Clock): Effect.Effect<void, BackendError> {
    const deleted = Effect.withFiber(({ context }) => {
      if (this.#inDoubt.length === 0) return Effect.void
      if (this.#deletion === undefined || this.#deletion.pollUnsafe() !== undefined) {
        const clears = this.#inDoubt.slice(0, MAX_DELETIONS).map(({ key }) => ({ op: "clear" as const, key }))
        const release = () =>
          this.#inDoubt.splice(0, clears.length).forEach(() => this.#processRecord.onCommitMarkerReleased())
        this.#deletion = runForkClean(context)(commitWithRetries({ backend }, clock, clears, [], release))
      }
      return Fiber.join(this.#deletion)
    })
    return recovery === undefined ? deleted : Effect.catchIf(deleted, isRemovedError, () => {
      recovery.recordRefusal()
      return recovery.await
    })
  }
}

/** Commits a request that is safe to repeat. `onCommit` runs even if the caller has been interrupted. */
const commitWithRetries = (
  { backend, recovery }: CommitMarkerStore,
  clock: Clock.Clock,
  mutations: ReadonlyArray<Mutation>,
  readConflicts: CommitRequest["readConflicts"],
  onCommit: () => void
): Effect.Effect<void, BackendError> => {
  const request = { mutations, readConflicts, writeConflicts: writeConflictsOf(mutations), watches: [] }
  const attempt = Effect.acquireUseRelease(
    backend.begin,
    // The pre-commit callback is not used, because a driver whose commits are durable immediately may never call it.
    (driver) => Effect.map(driver.commit(request, () => {}), onCommit),
    (driver) => Effect.sync(() => driver.close())
  )
  const held = getTestTime(clock)?.holdFor(attempt, { hasIo: true }) ?? attempt
  const run = Effect.andThen(
    recovery?.await ?? Effect.void,
    Effect.uninterruptibleMask((restore) => completeWrite(backend, held, restore))
  )
  return retryIdempotent(
    Effect.tapError(run, (error) => {
      if (isRemovedError(error)) recovery?.recordRefusal()
      return recordStoreError(backend, error)
    }),
    (error) => recovery !== undefined && isRemovedError(error)
  ).pipe(Effect.mapError(toWaiterError))
}
