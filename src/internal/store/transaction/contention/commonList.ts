/**
 * Transactions that write the same server (an _object_) wait in that object's list, and those that have waited share
 * one commit (`reservation.ts`). If many objects are contended, that still makes many small commits. The _common list_
 * is one more wait list, whose transactions share one commit although they share no object. Their process then takes
 * turns with the other processes as a whole. This module decides which transactions join the list.
 *
 * A transaction on one object joins if the object is busy (several transactions waited for it a moment ago) and has
 * recently had a conflict. One on several objects joins if either holds for one of them.
 *
 * A slow transaction would delay all others in the list, so two rules keep it out:
 *
 * - Its objects are _isolated_ for a while. No transaction that uses one of them joins. This rule uses fixed times, so
 *   it also works when most transactions in the list are slow.
 * - Slow transactions can use other objects each time. So one also stays out if its first attempt was much slower
 *   than is usual for the list.
 */
import type * as Clock from "effect/Clock"
import { monotonicMillis } from "../../../base/time/clock.ts"
import { SLOW_MILLIS } from "./sharedCommit.ts"
import { hadConflict, RECENT_MILLIS, type WaitList } from "./waitLists.ts"

/** The id of the common list. */
export const COMMON = ""

/**
 * Replaces the higher `SLOW_MILLIS` for a transaction that shares a commit. Its reads are prefetched, so it should not
 * have to wait for the store.
 */
const SLOW_SHARED_MILLIS = 25

/** A first attempt is slow if it takes this multiple of the median. A fixed time would not suit every network and load. */
const SLOW_FIRST_FACTOR = 4

/** Each attempt moves the estimate of that median up or down by this factor. */
const MEDIAN_STEP = 1.1

/**
 * An object is isolated for this multiple of the delay that it has caused, so a stall of the process isolates it only
 * briefly.
 */
const ISOLATION_FACTOR = 10

/** Returns whether an attempt has taken so long that the transaction's objects must be isolated. */
export const isSlow = (millis: number, sharesCommit: boolean): boolean =>
  millis > (sharesCommit ? SLOW_SHARED_MILLIS : SLOW_MILLIS)

/** Returns the time for which objects are isolated after their transaction has caused a delay. */
export const isolationMillis = (delayMillis: number): number => Math.min(RECENT_MILLIS, ISOLATION_FACTOR * delayMillis)

export class CommonListPolicy {
  /** The median duration of the first attempts that qualify for the list. */
  #medianMillis = SLOW_SHARED_MILLIS

  /**
   * Returns the contended object because of which a transaction joins the common list, or `undefined` if it stays out.
   * Its attempt began at the wall-clock time `startMillis`, and took `elapsedMillis`. The list of each object says
   * until when that object is isolated (`isolatedMillis`) and busy (`busyMillis`).
   */
  findReasonToJoin<UsedObject extends { readonly list: WaitList }>(
    objects: ReadonlyArray<UsedObject>,
    startMillis: number,
    elapsedMillis: number,
    clock: Clock.Clock
  ): UsedObject | undefined {
    const nowMillis = monotonicMillis(clock)
    if (objects.some(({ list }) => nowMillis < list.isolatedMillis)) return undefined
    const isBusy = ({ list }: UsedObject) => startMillis < list.busyMillis
    const contended = objects.length === 1
      ? objects.find((object) => isBusy(object) && hadConflict(object.list, clock))
      : objects.find((object) => isBusy(object) || hadConflict(object.list, clock))
    if (contended === undefined) return undefined
    const medianMillis = this.#medianMillis
    this.#medianMillis = Math.max(1, medianMillis * (elapsedMillis > medianMillis ? MEDIAN_STEP : 1 / MEDIAN_STEP))
    return elapsedMillis > SLOW_FIRST_FACTOR * medianMillis ? undefined : contended
  }
}
