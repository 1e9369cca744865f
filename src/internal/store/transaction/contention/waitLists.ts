/**
 * Where the transactions of one tenant layer queue for an _object_, which is a server that they all use. If they ran at
 * the same time, one would commit and the others would conflict. Each object has a list, which also remembers its
 * recent conflicts. This file only keeps the lists. `reservation.ts` decides who enters and leaves them.
 *
 * A list exists while a transaction has it open. A bounded number of unused lists is kept besides.
 */
import type * as Clock from "effect/Clock"
import { NewestFirst } from "../../../base/scheduling/newestFirst.ts"
import { isManualClock } from "../../../base/scheduling/scheduler.ts"
import { monotonicMillis } from "../../../base/time/clock.ts"
import type { Backoff } from "./backoffRequest.ts"

/** Number of unused lists that are kept, so that a busy object's conflicts are remembered between two transactions. */
const MAX_IDLE_LISTS = 256

/** Time for which a conflict counts as recent. */
export const RECENT_MILLIS = 5_000

export interface WaitList<Entry = unknown> {
  /** The waiting and running transactions in arrival order, and whether each writes the object. */
  readonly entries: Map<Entry, boolean>
  /** Decides whether the newest waiting transactions go first, when several commit together in an overload. */
  readonly order: NewestFirst
  /** Number of conflicts since the latest commit. */
  conflicts: number
  /**
   * How many attempts the tenant layer had sent to the store at the latest conflict. Those were in flight together, so
   * their conflicts count as one.
   */
  admissionsAtConflict: number
  /** The monotonic time at which the delay after the latest conflict ends, or `-Infinity` if there has been none. */
  resumeMillis: number
  /** A first attempt that began before this wall-clock time has probably read an outdated value, and is repeated. */
  busyMillis: number
  /**
   * Until this monotonic time, the object's transactions do not commit together with those of unrelated objects
   * (`commonList.ts`), because they would delay them.
   */
  isolatedMillis: number
  /** The latest request that this process has found to pause its writes of the object, so that another can commit. */
  backoff: Backoff | undefined
  /** Number of transactions that have opened the list and not closed it. */
  users: number
}

/**
 * Returns whether a list has had a recent conflict. It is false under a test's manual clock, which would never end a
 * backoff or make a conflict old.
 */
export const hadConflict = ({ resumeMillis }: WaitList, clock: Clock.Clock): boolean =>
  resumeMillis > monotonicMillis(clock) - RECENT_MILLIS && !isManualClock(clock)

export class WaitLists<Entry> {
  readonly #lists = new Map<string, WaitList<Entry>>()
  /** The ids of the lists without a user, the longest unused first. */
  readonly #idle = new Set<string>()

  hasAny(objects: ReadonlyMap<string, unknown>): boolean {
    return this.#lists.size > 0 && [...objects.keys()].some((id) => this.#lists.has(id))
  }

  open(id: string): WaitList<Entry> {
    const list = this.#lists.get(id) ?? {
      entries: new Map(),
      order: new NewestFirst(),
      conflicts: 0,
      admissionsAtConflict: 0,
      resumeMillis: -Infinity,
      busyMillis: 0,
      isolatedMillis: -Infinity,
      backoff: undefined,
      users: 0
    }
    list.users++
    this.#idle.delete(id)
    this.#lists.set(id, list)
    return list
  }

  /** Ends one use of a list that the caller has opened. */
  close(id: string): void {
    const list = this.#lists.get(id)!
    list.users--
    if (list.users > 0) return
    this.#idle.add(id)
    if (this.#idle.size <= MAX_IDLE_LISTS) return
    const [oldest] = this.#idle
    this.#idle.delete(oldest!)
    this.#lists.delete(oldest!)
  }
}
