/**
 * Slots make a transaction idempotent on stores whose commit can end without an answer (rule R1).
 *
 * Owner: a tenant's layer owns a pool of slots; a transaction owns one slot from its first try to its end.
 *
 * 1. A slot exists in the store before the first try of an operation uses it, so that a missing slot means it was
 *    swept as dead. Its making reads it for conflict: one whose answer was lost, and which arrives when the slot is in
 *    use already, must not empty it.
 * 2. Every try reads the slot for conflict and writes its operation and its number to it. So at most one try of an
 *    operation is ever applied, and a later try sees which.
 * 3. Only its owner writes a slot. A slot whose operation ended without an answer is never used again: a late commit
 *    of it may still arrive. While one may, a try that has nothing to write, or fails, writes its slot all the same: what
 *    comes after that is refused (2), and nothing is applied that was said not to be.
 * 4. A slot that was not written for `SLOT_REFRESH_MILLIS` is made anew before it is used, long before a sweep may
 *    take it.
 */
import type * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import type { CommitRequest } from "../../Backend.ts"
import { type BackendError, CommitUnknown } from "../../BackendError.ts"
import { equalsBytes } from "../../Tuple.ts"
import * as Bytes from "../encoding/bytes.ts"
import { withFinalizer } from "../runtime/withFinalizer.ts"
import { type Attempt, type Keyspace, TRANSACTION_ID_BYTES } from "./attempt.ts"

/** A tenth of the time after which a silent process counts as dead. */
const MARKER_REFRESH_MILLIS = 10 * 60_000

const MAX_CREATE_RETRIES = 100

/** A store that is away is asked again after so long: with the tries, for ten seconds. */
const CREATE_RETRY_DELAY_MILLIS = 100

/** One slot: a key of this process in the tenant. */
export class CommitMarker {
  readonly key: Uint8Array
  writtenMillis = -Infinity
  retired = false
  /** Whether a commit of the operation was not answered, and nothing was written to the slot since (3). */
  hasUnknownCommit = false

  constructor(key: Uint8Array) {
    this.key = Bytes.lasting(key)
  }

  /** Adds the slot to a try (2). */
  write(tx: Attempt): void {
    tx.addReadConflict(Bytes.single(this.key))
    tx.set(this.key, tx.attemptId)
  }

  /** A commit that writes to the slot alone, so that no earlier one is applied after it (3). */
  fence(attemptId: Uint8Array): CommitRequest {
    const conflicts = [Bytes.single(this.key)]
    const mutations = [{ op: "set" as const, key: this.key, value: attemptId }]
    return { mutations, readConflicts: conflicts, writeConflicts: conflicts, watches: [] }
  }

  /** The number of the earlier try that was applied, or 0; the try must have none applied to run its body. */
  readAppliedAttempt(tx: Attempt, attemptId: Uint8Array): Effect.Effect<number, never> {
    return Effect.map(tx.get(this.key), (value) => {
      if (value === undefined) {
        tx.fail(new CommitUnknown({ message: "the process was taken for dead while its commit was under way" }))
        return 0
      }
      if (value.length !== attemptId.length) return 0
      if (!equalsBytes(value.subarray(0, TRANSACTION_ID_BYTES), attemptId.subarray(0, TRANSACTION_ID_BYTES))) return 0
      return new DataView(value.buffer, value.byteOffset).getUint16(TRANSACTION_ID_BYTES)
    })
  }

  retire(): void {
    this.retired = true
  }
}

/** The owner's sign of life, which stands beside its slots. */
interface HeartbeatSource {
  readonly key: Uint8Array
  readonly encode: (timeMillis: number) => Uint8Array
  readonly onWritten: (timeMillis: number) => void
}

/** The slots of one tenant's layer. */
export class CommitMarkerPool {
  readonly #free: Array<CommitMarker> = []
  readonly #prefix: Uint8Array
  readonly #heartbeat: HeartbeatSource
  #nextIndex = 0

  constructor(prefix: Uint8Array, heartbeat: HeartbeatSource) {
    this.#prefix = prefix
    this.#heartbeat = heartbeat
  }

  /** Runs with a slot, and gives it back unless it could not be made, or a commit of it may still arrive (3). */
  withMarker<A, E>(
    keyspace: Keyspace,
    clock: Clock.Clock,
    use: (marker: CommitMarker) => Effect.Effect<A, E>
  ): Effect.Effect<A, E | BackendError> {
    return withFinalizer((setFinalizer): Effect.Effect<A, E | BackendError> => {
      const now = clock.currentTimeMillisUnsafe()
      const marker = this.#free.pop() ?? new CommitMarker(this.#nextKey())
      const isFresh = () => now - marker.writtenMillis < MARKER_REFRESH_MILLIS
      setFinalizer(() => {
        if (isFresh() && !marker.retired && !marker.hasUnknownCommit) this.#free.push(marker)
        return undefined
      })
      if (isFresh()) return use(marker)
      const created = Effect.map(createMarker(keyspace, this.#heartbeat, marker, now), () => marker.writtenMillis = now)
      return Effect.flatMap(Effect.uninterruptible(created), () => use(marker))
    })
  }

  #nextKey(): Uint8Array {
    const suffix = new Uint8Array(4)
    new DataView(suffix.buffer).setUint32(0, this.#nextIndex++)
    return Bytes.concat(this.#prefix, suffix)
  }
}

/** Writes an empty slot, with its owner's sign of life: to do that twice is as good as once, unless one comes late (1). */
const createMarker = (
  { backend }: Keyspace,
  heartbeat: HeartbeatSource,
  marker: CommitMarker,
  nowMillis: number
): Effect.Effect<void, BackendError> => {
  const rows = [
    { key: marker.key, value: new Uint8Array(0) },
    { key: heartbeat.key, value: heartbeat.encode(nowMillis) }
  ]
  const request = {
    mutations: rows.map(({ key, value }) => ({ op: "set" as const, key, value })),
    readConflicts: [Bytes.single(marker.key)],
    writeConflicts: rows.map(({ key }) => Bytes.single(key)),
    watches: []
  }
  const attempt = Effect.flatMap(
    backend.begin,
    (driver) =>
      Effect.ensuring(
        // a driver whose commits are durable when they are accepted says only that they are
        Effect.map(driver.commit(request, () => {}), () => heartbeat.onWritten(nowMillis)),
        Effect.sync(() => driver.close())
      )
  )
  return Effect.retry(
    Effect.tapError(
      attempt,
      (error) => error.reason._tag === "Unavailable" ? Effect.sleep(CREATE_RETRY_DELAY_MILLIS) : Effect.void
    ),
    { times: MAX_CREATE_RETRIES, while: (error) => error.isRetryable || error.isMaybeCommitted }
  )
}
