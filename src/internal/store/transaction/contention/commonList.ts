/**
 * Decides which transactions join the _common list_, a wait list that belongs to no object (`reservation.ts`). Those in it
 * share one commit instead of making many small ones, and their process alternates with the other processes as a whole.
 *
 * A transaction on one object joins if that object is busy and has recently had a conflict. One on several objects joins
 * if either holds for one of them.
 *
 * A slow transaction would delay all others in the list, so one stays out if its first attempt was much slower than is
 * usual for the list. So does one that uses an _isolated_ object, on which a transaction has lately had to run alone.
 */
import type * as Clock from "effect/Clock"
import { monotonicMillis } from "../../../base/time/clock.ts"
import { hadConflict, type WaitList } from "./waitLists.ts"

/** The id of the common list. */
export const COMMON = ""

/** A first attempt is slow if it takes this multiple of the median. A fixed time would not suit every network and load. */
const SLOW_FIRST_FACTOR = 4

/** The first estimate of that median, and the factor by which each attempt moves it up or down. */
const INITIAL_MEDIAN_MILLIS = 25
const MEDIAN_STEP = 1.1

export class CommonListPolicy {
  /** The median duration of the first attempts that qualify for the list. */
  #medianMillis = INITIAL_MEDIAN_MILLIS

  /**
   * Returns the object because of which a transaction joins the list, or `undefined` if it stays out. Its attempt began
   * at the wall-clock time `startMillis`, and has taken `elapsedMillis`.
   */
  findReasonToJoin<Use extends { readonly list: WaitList }>(
    uses: ReadonlyArray<Use>,
    startMillis: number,
    elapsedMillis: number,
    clock: Clock.Clock
  ): Use | undefined {
    const nowMillis = monotonicMillis(clock)
    if (uses.some(({ list }) => nowMillis < list.isolatedMillis)) return undefined
    const isBusy = ({ list }: Use) => startMillis < list.busyMillis
    const contended = uses.length === 1
      ? uses.find((use) => isBusy(use) && hadConflict(use.list, clock))
      : uses.find((use) => isBusy(use) || hadConflict(use.list, clock))
    if (contended === undefined) return undefined
    const medianMillis = this.#medianMillis
    this.#medianMillis = Math.max(1, medianMillis * (elapsedMillis > medianMillis ? MEDIAN_STEP : 1 / MEDIAN_STEP))
    return elapsedMillis > SLOW_FIRST_FACTOR * medianMillis ? undefined : contended
  }
}
