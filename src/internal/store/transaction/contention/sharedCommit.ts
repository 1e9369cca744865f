/**
 * Lets transactions that change the same servers share one commit (decision 49). A hundred transfers from one account
 * would otherwise need a hundred commits, one after the other. Here their bodies run one after the other on one
 * snapshot, and their writes commit together.
 *
 * A transaction that waits for its turn is a `Candidate`. When the turn comes, its ordinary retry loop runs an attempt
 * against a `Member` instead of the store. The member shows it the writes of the earlier members, and its `commit` only
 * adds the attempt's reads and writes to the `SharedCommit`.
 *
 * Invariant 2 prevents this sequence: one member empties an account, the next fails because the account is empty and
 * tells its caller, and the shared commit then conflicts, so the account was never empty.
 *
 * Owner: a fiber of its own, which ends with the commit. Interrupting a member therefore affects no other.
 *
 * 1. One member runs at a time, and its writes are added completely or not at all.
 * 2. The shared commit has the read conflicts of all accepted members, also of those that failed or wrote nothing. No
 *    member gets a result before that commit has one.
 * 3. Two members must not write the same key through their shared _versionstamp_, the commit's number, which the store
 *    fills into keys and values. The library's keys stay distinct and in order, because a counter follows the
 *    versionstamp, and each member continues the previous one's count. Nothing does that for a versionstamped value or
 *    for a key of the application, so such a write is refused. A read or a clear is refused too if an earlier member's
 *    versionstamped key, which is not yet known, can lie in its range.
 * 4. A watch is refused, because it would miss the writes of the later members.
 * 5. A member that is refused, is slow or fails its attempt adds nothing, and must run alone. So must all members after
 *    an error that one of them may have caused.
 * 6. The candidates run in order of arrival, except in an overload (`newestFirst.ts`). Each would then run just as its
 *    caller leaves, so the newest run first. The oldest candidate that is no new request, such as a job's transaction,
 *    runs before those, because it would otherwise wait until the callers of all older requests have left.
 */
import type * as Clock from "effect/Clock"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import { constVoid } from "effect/Function"
import {
  type CommitRequest,
  type DriverTransaction,
  type Mutation,
  TRANSACTION_LIMIT_BYTES
} from "../../../../Backend.ts"
import type { BackendError } from "../../../../BackendError.ts"
import { backendError } from "../../../backend/shared/errors.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { isResolved } from "../../../base/runtime/eager.ts"
import { completesWithin, monotonicMillis } from "../../../base/time/clock.ts"
import { getTestTime } from "../../../base/time/testTime.ts"
import { Attempt } from "../attempt/attempt.ts"
import { AttemptCommitRequest } from "../attempt/commitRequest.ts"
import { storeTimeMillis } from "../time/storeTime.ts"

/** Time after which no further member starts. It bounds the delay of the first member, and the risk of a conflict. */
const MAX_START_MILLIS = 100

/** Time after which the member that is still running counts as slow. */
export const SLOW_MILLIS = 300

/**
 * Ends an attempt that must be repeated once the transactions ahead of it have committed. The store has not seen its
 * writes.
 */
export const NOT_GRANTED = backendError("Conflict", "another transaction of this process is changing the same server")

const REFUSED = Effect.fail(NOT_GRANTED)

/** A transaction that waits behind other writers of its servers (`reservation.ts`). */
export interface Candidate {
  /** Its latest attempt, whose reads are prefetched. */
  readonly latest: Attempt
  mustRunAlone: boolean
  /** The monotonic time of its arrival, if it is a new request of the application. Other work, such as a job's, has none. */
  readonly requestMillis: number | undefined
  /** Called for the oldest candidate. Returns whether a later one runs instead, because of an overload (`newestFirst.ts`). */
  picksNewest(): boolean
  /** Runs its next attempt on `member`. Returns `false` if it no longer waits. */
  start(member: Member): boolean
  /** Gives up its place among the waiting writers. */
  leave(): void
  /** Tells it that the shared commit has ended, so that it may commit by itself again. */
  release(): void
}

/** Stands in for the store's transaction during one attempt of a candidate. */
export class Member implements DriverTransaction {
  /** The retry loop sets it before the body runs. */
  tx: Attempt | undefined
  /** Whether the member's reads and writes have been added to the shared commit. */
  isAccepted = false
  /** The attempt of the latest earlier member whose body succeeded. This one continues its counter (invariant 3). */
  readonly earlier: Attempt | undefined
  readonly #commit: SharedCommit
  /** Lets the next member start. It is `undefined` once this one has ended. */
  #onEnd: (() => void) | undefined

  constructor(commit: SharedCommit, onEnd: () => void) {
    this.#commit = commit
    this.earlier = commit.lastSucceeded
    this.#onEnd = onEnd
  }

  get readVersion(): Effect.Effect<bigint, BackendError> {
    return this.#read((shared) => shared.readVersion)
  }

  get(key: Uint8Array): Effect.Effect<Uint8Array | undefined, BackendError> {
    return this.#read((shared) => shared.get(key, "snapshot"))
  }

  getRange(...[begin, end, options]: Parameters<DriverTransaction["getRange"]>) {
    if (this.#commit.mayHaveVersionstampedKeyIn(begin, end)) return REFUSED
    return this.#read((shared) => shared.getRange(begin, end, { ...options, snapshot: true }))
  }

  commit(request: CommitRequest, onPreCommit: () => void): Effect.Effect<Uint8Array, BackendError> {
    this.isAccepted = this.#onEnd !== undefined && this.#commit.accept(this.tx!, request, onPreCommit)
    if (!this.isAccepted) return REFUSED
    this.close()
    const hasWrites = request.mutations.length > 0
    return Effect.mapError(Deferred.await(this.#commit.result), (error) => {
      const isInDoubt = error.isMaybeCommitted && hasWrites
      // Another member may have caused any other error, so this one runs again.
      return isInDoubt || error.reason._tag === "Conflict" ? error : NOT_GRANTED
    })
  }

  close(): void {
    const onEnd = this.#onEnd
    this.#onEnd = undefined
    onEnd?.()
  }

  /** A member that has ended must not see the writes of later ones. */
  #read<A>(run: (shared: Attempt) => Effect.Effect<A>): Effect.Effect<A, BackendError> {
    const read = this.#onEnd === undefined ? REFUSED : run(this.#commit.shared)
    return isResolved(read) ? read : Effect.matchCauseEffect(read, {
      onSuccess: (value) => this.#onEnd === undefined ? REFUSED : Effect.succeed(value),
      onFailure: () => REFUSED
    })
  }
}

class SharedCommit {
  /** Holds the snapshot and the requests of the accepted members, without their versionstamped keys. */
  readonly shared: Attempt
  readonly result = Deferred.makeUnsafe<Uint8Array, BackendError>()
  lastSucceeded: Attempt | undefined
  readonly #versionstampedKeys: Array<Extract<Mutation, { readonly op: "versionstampedKey" }>> = []
  /** The bytes before the versionstamps. */
  readonly #versionstampPrefixes = new Set<string>()
  #size = 0

  constructor(shared: Attempt) {
    this.shared = shared
  }

  /** Returns whether a versionstamped key of an accepted member can lie in a range. */
  mayHaveVersionstampedKeyIn(begin: Uint8Array, end: Uint8Array): boolean {
    const low = Bytes.toLatin1(begin)
    const high = Bytes.toLatin1(end)
    return [...this.#versionstampPrefixes].some((prefix) => low <= prefix ? prefix < high : low.startsWith(prefix))
  }

  /** Adds the whole request of a member. If it cannot share a commit, adds nothing and returns `false`. */
  accept(tx: Attempt, request: CommitRequest, onPreCommit: () => void): boolean {
    const { shared } = this
    const userPrefix = Bytes.toLatin1(tx.keyspace.userPrefix)
    const isRefused = (mutation: Mutation) => {
      if (mutation.op === "versionstampedKey") return Bytes.toLatin1(mutation.key).startsWith(userPrefix)
      if (mutation.op === "clearRange") return this.mayHaveVersionstampedKeyIn(mutation.begin, mutation.end)
      return mutation.op === "versionstampedValue"
    }
    const isTooLarge = this.#size + tx.size > TRANSACTION_LIMIT_BYTES
    if (isTooLarge || request.watches.length > 0 || request.mutations.some(isRefused)) return false
    this.#size += tx.size
    // The request of a failed body lacks the body's reads.
    if (request instanceof AttemptCommitRequest) this.lastSucceeded = tx
    else for (const range of tx.toCommitRequest().readConflicts) shared.addReadConflict(range)
    for (const range of request.readConflicts) shared.addReadConflict(range)
    for (const mutation of request.mutations) {
      if (mutation.op === "set") shared.set(mutation.key, mutation.value)
      else if (mutation.op === "clear") shared.clear(mutation.key)
      else if (mutation.op === "add") shared.add(mutation.key, mutation.operand)
      else if (mutation.op === "clearRange") shared.clearRange(mutation.begin, mutation.end)
      else if (mutation.op === "versionstampedKey") {
        this.#versionstampedKeys.push(mutation)
        this.#versionstampPrefixes.add(Bytes.toLatin1(mutation.key).slice(0, mutation.position))
      }
    }
    shared.isAwaited ||= request.isAwaited === true
    shared.mayHaveSubscribers ||= request.mayHaveSubscribers === true
    shared.onPreCommitted.push(onPreCommit)
    return true
  }

  /** Runs the candidates one after the other, until the time is up. */
  runMembers(candidates: ReadonlyArray<Candidate>, clock: Clock.Clock): Effect.Effect<unknown> {
    const endMillis = monotonicMillis(clock) + MAX_START_MILLIS
    const run = (candidate: Candidate) =>
      Effect.callback<void>((resume) => {
        const member = new Member(this, () => {
          candidate.mustRunAlone = !member.isAccepted
          resume(Effect.void)
        })
        if (!candidate.start(member)) resume(Effect.void)
        return Effect.sync(() => {
          member.close()
          candidate.leave()
        })
      })
    const rest = [...candidates]
    let oldestNonRequest = rest.find(({ requestMillis }) => requestMillis === undefined)
    const pick = (): Candidate => {
      const picked = rest[0]!.picksNewest() ? oldestNonRequest ?? rest.at(-1)! : rest[0]!
      if (picked === oldestNonRequest) oldestNonRequest = undefined
      rest.splice(rest.indexOf(picked), 1)
      return picked
    }
    const runAll = Effect.whileLoop({
      while: () => rest.length > 0 && monotonicMillis(clock) <= endMillis,
      body: () => run(pick()),
      step: constVoid
    })
    const realMillis = getTestTime(clock) === undefined ? Infinity : SLOW_MILLIS
    return completesWithin(runAll, SLOW_MILLIS, realMillis)
  }

  commit(): Effect.Effect<Uint8Array, BackendError> {
    const { shared } = this
    for (const { key, position, value } of this.#versionstampedKeys) shared.setVersionstampedKey(key, position, value)
    if (shared.failure !== undefined) return REFUSED
    const onPreCommit = () => shared.onPreCommitted.splice(0).forEach((hook) => hook())
    return Effect.tap(shared.driver.commit(shared.toCommitRequest(), onPreCommit), () => Effect.sync(onPreCommit))
  }
}

/** Runs the next attempts of the candidates in one commit, and releases the candidates. */
export const runSharedCommit = Effect.fnUntraced(function*(candidates: ReadonlyArray<Candidate>, clock: Clock.Clock) {
  const { attemptId, keyspace } = candidates[0]!.latest
  let commit: SharedCommit | undefined
  const exit = yield* Effect.exit(Effect.flatMap(keyspace.backend.begin, (driver) => {
    const timeMillis = storeTimeMillis(keyspace.backend, clock)
    const shared = new Attempt(driver, { keyspace, attemptId, attemptNumber: 1, timeMillis })
    const started = new SharedCommit(shared)
    commit = started
    return shared.prefetch(() => candidates.flatMap(({ latest }) => latest.reads.log)).pipe(
      Effect.andThen(() => started.runMembers(candidates, clock)),
      Effect.andThen(() => started.commit()),
      Effect.ensuring(Effect.sync(() => shared.close()))
    )
  }))
  const error = Exit.isFailure(exit) ? exit.cause.reasons.find((reason) => reason._tag === "Fail")?.error : undefined
  const isConflictInStore = error !== NOT_GRANTED && error?.reason._tag === "Conflict"
  const mayShareAgain = Exit.isSuccess(exit) || isConflictInStore
  for (const candidate of candidates) {
    if (!mayShareAgain) candidate.mustRunAlone = true
    candidate.release()
  }
  if (commit !== undefined) Deferred.doneUnsafe(commit.result, exit)
})
