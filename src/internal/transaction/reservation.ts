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
 *    read a value that is about to change, so it conflicts without asking the store.
 * 4. A transaction keeps its position until its writes are visible. If it conflicts although it was its turn, the cause is
 *    elsewhere, and it backs off with the delays of `contention.ts`. Later transactions wait behind it.
 * 5. A turn that lasts longer than `MAX_TURN_MILLIS` ends, so a transaction that waits for something else blocks no other.
 * 6. A transaction that keeps conflicting clears the backoff keys of its objects in a separate commit, which cannot
 *    conflict. Every writer of an object has a read conflict on that key, so the others conflict and back off in turn.
 */
import type * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Bytes from "../encoding/bytes.ts"
import { monotonicMillis } from "../runtime/clock.ts"
import type { Attempt, ContendedObject, Keyspace } from "./attempt.ts"
import { ATTEMPTS_PER_DELAY, Contention } from "./contention.ts"

const MAX_TURN_MILLIS = 1_000

/** Number of conflicts in its own turns after which a transaction makes the other writers back off (invariant 6). */
const STARVATION_CONFLICTS = 3 * ATTEMPTS_PER_DELAY

interface WaitList {
  /** The waiting and running transactions in arrival order, and whether each writes the object. */
  readonly entries: Map<Reservation, boolean>
  readonly contention: Contention
  /** Number of open reservations that have used the list. */
  users: number
}

const getWaitLists = memoize((_services: Keyspace["services"]) => new Map<string, WaitList>())

export class Reservation {
  readonly #allLists: Map<string, WaitList>
  readonly #clock: Clock.Clock
  /** The objects of all attempts so far. */
  readonly #objects = new Map<string, ContendedObject & { readonly list: WaitList }>()
  #hasJoined = false
  /** The start of the current turn. */
  #turnMillis = Infinity
  /** Whether the latest attempt has had its turn from its beginning. */
  #hadTurn = false
  #conflicts = 0
  #wake: (() => void) | undefined

  constructor(keyspace: Keyspace, clock: Clock.Clock) {
    this.#allLists = getWaitLists(keyspace.services)
    this.#clock = clock
  }

  /** Returns whether an attempt that writes may commit now (invariant 3). */
  admit(tx: Attempt, objects: ReadonlyMap<string, ContendedObject>): boolean {
    this.#hadTurn = this.#hasJoined
    for (const [id, object] of objects) {
      if (object.isWritten) tx.addReadConflict(Bytes.singleKeyRange(object.backoffKey))
      const known = this.#objects.get(id)
      if (known !== undefined && (known.isWritten || !object.isWritten)) continue
      this.#hadTurn = false
      this.#objects.set(id, { ...object, list: known?.list ?? this.#openList(id) })
    }
    if (!this.#hadTurn) this.leave()
    this.#join()
    if (!this.#tryTurn()) return false
    // This hook must be the last, so that the next transaction finds the caches up to date.
    tx.beforeCommit.push(() => tx.onPreCommitted.push(() => this.leave()))
    return true
  }

  /** Records a conflict, and returns the delay that precedes `awaitTurn` (invariant 4). `random` is from 0 to 1. */
  recordConflict(attemptMillis: number, random: number): number {
    this.#join()
    if (!this.#hadTurn) return 0
    this.#hadTurn = false
    const conflicts = ++this.#conflicts
    const nowMillis = monotonicMillis(this.#clock)
    let delayMillis = 0
    for (const { list } of this.#objects.values()) {
      delayMillis = Math.max(delayMillis, list.contention.delayMillis(conflicts, attemptMillis, nowMillis, random))
    }
    return delayMillis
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
    for (const [id, { list }] of this.#objects) if (--list.users === 0) this.#allLists.delete(id)
  }

  #openList(id: string): WaitList {
    const list = this.#allLists.get(id) ?? { entries: new Map(), contention: new Contention(), users: 0 }
    if (list.users++ === 0) this.#allLists.set(id, list)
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
