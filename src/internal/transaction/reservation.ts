/**
 * Makes the transactions of one process take turns on the objects that they contend for, such as the servers that they
 * call with `callTx`. This is an optimization; the store validates every commit (decision 49).
 *
 * Owner: one transaction of the retry loop, which closes its reservation when it ends.
 *
 * 1. Each object has a wait list, which is shared by the tenant layer. It is a transaction's turn when no earlier entry of
 *    any of its lists conflicts with it. Readers do not conflict with each other.
 * 2. A transaction joins all of its lists at once, and waits only between two attempts. Waiting therefore cannot deadlock.
 * 3. A first attempt runs without waiting, and joins when it is about to commit. If it is not its turn, it has probably
 *    read a value that is about to change, so it conflicts without asking the store. An in-process store has no such
 *    values, because its commits are visible at once. There, an attempt needs its turn only after a conflict (invariant 5).
 * 4. A transaction keeps its position until its writes are visible. If the store rejects it, the cause is elsewhere, and it
 *    backs off with the delays of `contention.ts`. Later transactions wait behind it. Attempts that were in flight together
 *    count as one conflict, and overlapping delays use one random number, so the transactions of a process resume together.
 * 5. After a conflict, the object's next transaction keeps its position until it is durable. Where commits are visible
 *    earlier, the store would otherwise reject all the transactions behind it again.
 * 6. A transaction that keeps conflicting clears the backoff keys of its objects in a separate commit, which cannot
 *    conflict. Every writer of an object has a read conflict on that key, so the others conflict and back off in turn.
 * 7. A turn that lasts longer than `MAX_TURN_MILLIS` ends, so a transaction that waits for something else blocks no other.
 */
import type * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Bytes from "../encoding/bytes.ts"
import { monotonicMillis } from "../runtime/clock.ts"
import type { Attempt, ContendedObject, Keyspace } from "./attempt.ts"
import { ATTEMPTS_PER_DELAY, Contention } from "./contention.ts"

const MAX_TURN_MILLIS = 1_000

/** Delays are longer than those of a batch, because each change of the committing process discards more work. */
const DELAY_SCALE = 5

/** Number of conflicts in the store after which a transaction makes the other writers back off (invariant 6). */
const STARVATION_CONFLICTS = 3 * ATTEMPTS_PER_DELAY

interface WaitList {
  /** The waiting and running transactions in arrival order, and whether each writes the object. */
  readonly entries: Map<Reservation, boolean>
  readonly contention: Contention
  /** Number of conflicts since the latest commit. */
  conflicts: number
  /** The value of `admissions` at the latest conflict. */
  admissionsAtConflict: number
  resumeMillis: number
  /** Number of open reservations that have used the list. */
  users: number
}

const getShared = memoize((_services: Keyspace["services"]) => ({
  lists: new Map<string, WaitList>(),
  /** Number of attempts that were sent to the store. */
  admissions: 0,
  /** The random number of the current delays, and the time at which the last of them ends (invariant 4). */
  random: 0,
  resumeMillis: -Infinity
}))

export class Reservation {
  readonly #shared: ReturnType<typeof getShared>
  readonly #clock: Clock.Clock
  /** The objects of all attempts so far. */
  readonly #objects = new Map<string, ContendedObject & { readonly list: WaitList }>()
  #hasJoined = false
  /** The start of the current turn. */
  #turnMillis = Infinity
  /** The sequence number of the latest attempt, if it was sent to the store. */
  #admission: number | undefined
  #conflicts = 0
  #wake: (() => void) | undefined

  constructor(keyspace: Keyspace, clock: Clock.Clock) {
    this.#shared = getShared(keyspace.services)
    this.#clock = clock
  }

  /** Returns whether an attempt that writes may commit now (invariant 3). */
  admit(tx: Attempt, objects: ReadonlyMap<string, ContendedObject>): boolean {
    let hasNewObjects = false
    for (const [id, object] of objects) {
      if (object.isWritten) tx.addReadConflict(Bytes.singleKeyRange(object.backoffKey))
      const known = this.#objects.get(id)
      if (known !== undefined && (known.isWritten || !object.isWritten)) continue
      hasNewObjects = true
      this.#objects.set(id, { ...object, list: known?.list ?? this.#openList(id) })
    }
    if (hasNewObjects) this.leave()
    this.#join()
    const contended = [...this.#objects.values()].filter(({ list }) => list.conflicts > 0)
    if (!this.#tryTurn() && (tx.keyspace.backend.isRemote || contended.length > 0)) return false
    this.#admission = ++this.#shared.admissions
    if (contended.length > 0) tx.onCommit.push(() => contended.forEach(({ list }) => list.conflicts = 0))
    // This hook must be the last, so that the next transaction finds the caches up to date.
    else tx.beforeCommit.push(() => tx.onPreCommitted.push(() => this.leave()))
    return true
  }

  /** Records a conflict, and returns the delay that precedes `awaitTurn` (invariant 4). `random` is from 0 to 1. */
  recordConflict(attemptMillis: number, random: number): number {
    this.#join()
    const [admission, shared, nowMillis] = [this.#admission, this.#shared, monotonicMillis(this.#clock)]
    if (admission === undefined) return 0
    this.#admission = undefined
    this.#conflicts++
    // The backoff is not part of a turn (invariant 7).
    this.#turnMillis = Infinity
    if (nowMillis >= shared.resumeMillis) shared.random = random
    let resumeMillis = nowMillis
    for (const { list } of this.#objects.values()) {
      if (admission > list.admissionsAtConflict) {
        list.admissionsAtConflict = shared.admissions
        list.resumeMillis = nowMillis +
          list.contention.delayMillis(++list.conflicts, attemptMillis, nowMillis, shared.random)
      }
      resumeMillis = Math.max(resumeMillis, list.resumeMillis)
    }
    shared.resumeMillis = Math.max(shared.resumeMillis, resumeMillis)
    // The other writers back off further only if the requests follow each other closely (invariant 6).
    return (resumeMillis - nowMillis) / (this.#conflicts > STARVATION_CONFLICTS ? DELAY_SCALE : 1)
  }

  /** Waits until the next attempt may start. `clearKeys` commits the request to back off (invariant 6). */
  awaitTurn(clearKeys: (keys: ReadonlyArray<Uint8Array>) => Effect.Effect<void>): Effect.Effect<void> {
    return this.#conflicts > STARVATION_CONFLICTS
      ? Effect.andThen(
        this.#turn(),
        () => clearKeys(Array.from(this.#objects.values(), ({ backoffKey }) => backoffKey))
      )
      : this.#turn()
  }

  /** Gives up the position, and wakes the transactions whose turn it is then. */
  leave(): void {
    if (!this.#hasJoined) return
    this.#hasJoined = false
    this.#turnMillis = Infinity
    const next = new Set<Reservation>()
    for (const { list } of this.#objects.values()) {
      list.entries.delete(this)
      for (const [other, isWriter] of list.entries) {
        next.add(other)
        if (isWriter) break
      }
    }
    for (const other of next) if (other.#wake !== undefined && other.#tryTurn()) other.#wake()
  }

  close(): void {
    this.leave()
    for (const [id, { list }] of this.#objects) if (--list.users === 0) this.#shared.lists.delete(id)
  }

  #openList(id: string): WaitList {
    const list = this.#shared.lists.get(id) ?? {
      entries: new Map(),
      contention: new Contention(DELAY_SCALE),
      conflicts: 0,
      admissionsAtConflict: 0,
      resumeMillis: 0,
      users: 0
    }
    if (list.users++ === 0) this.#shared.lists.set(id, list)
    return list
  }

  #join(): void {
    if (this.#hasJoined) return
    this.#hasJoined = true
    for (const { isWritten, list } of this.#objects.values()) list.entries.set(this, isWritten)
  }

  /** Returns the first transaction that must end its turn before this one's begins (invariant 1). */
  #findBlocker(): Reservation | undefined {
    for (const { isWritten, list } of this.#objects.values()) {
      for (const [other, isWriter] of list.entries) {
        if (other === this) break
        if (isWritten || isWriter) return other
      }
    }
    return undefined
  }

  #tryTurn(): boolean {
    if (this.#findBlocker() !== undefined) return false
    this.#turnMillis = monotonicMillis(this.#clock)
    return true
  }

  #turn(): Effect.Effect<void> {
    const woken = Effect.callback<void>((resume) => {
      if (this.#tryTurn()) return resume(Effect.void)
      this.#wake = () => {
        this.#wake = undefined
        resume(Effect.void)
      }
      return Effect.sync(() => this.#wake = undefined)
    })
    const endLongTurns = () => {
      const startMillis = monotonicMillis(this.#clock) - MAX_TURN_MILLIS
      for (let other; (other = this.#findBlocker()) !== undefined && other.#turnMillis <= startMillis;) other.leave()
      return this.#turn()
    }
    return Effect.suspend(() => {
      this.#join()
      return this.#tryTurn()
        ? Effect.void
        : Effect.timeoutOrElse(woken, { duration: MAX_TURN_MILLIS, orElse: endLongTurns })
    })
  }
}
