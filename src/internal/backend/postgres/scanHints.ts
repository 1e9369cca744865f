/**
 * Where the read of a range may begin. What is taken from the front of a queue stays in the index until vacuum has passed, and
 * whoever asks for the first row walks through all of that.
 *
 * Owner: the layer's snapshots.
 *
 * 1. A floor says that at some commit there was no key from the beginning of a range up to it: a snapshot has seen that.
 * 2. A key that lies there in a later snapshot was written since, so it is in the log. The server begins at the lowest such key,
 *    or at the floor; and at the range's beginning unless its snapshot has that very commit in the log, and so all later ones.
 *    What is read is the same with a floor as without one.
 * 3. Only ranges that the server has found slow have floors, since the look at the log has its price. Now and then one is read
 *    without, and loses it if that was quick.
 */
import type { KeyRange } from "../../../Backend.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Literals from "./literals.ts"
import { isWithin, type Lane, laneOf } from "./partitions.ts"

/** So many floors are kept; the one that was not used for the longest time goes. */
const FLOORS_LIMIT = 1_000

/** After so many reads from a floor comes one without (3), at the most: `GROWTH` times as many each time that one was slow again. */
const FLOOR_READS = 500
const GROWTH = 4

/** So many rows of the log are looked at for a floor at the most. */
const LOG_ROWS = 1_000

/** A commit: a standby that was promoted before it had everything gives versions again, at other times. */
export interface Moment {
  readonly version: bigint
  readonly time: Uint8Array
}

interface Floor {
  readonly key: Uint8Array
  readonly moment: Moment
  /** How many reads have begun at it since one was slow, and how many may. */
  readonly reads: number
  readonly credit: number
}

/** The function that says where to begin (2), with the settings of its plans. */
export const frontStatement = (s: string, plans: string): string => `
CREATE FUNCTION ${s}.front(a_lane bytea, a_version bigint, a_time bytea, a_begin bytea, a_floor bytea)
RETURNS bytea LANGUAGE plpgsql STABLE ${plans} AS $$
BEGIN
  IF a_time IS DISTINCT FROM (SELECT timestamptz_send(g.at) FROM ${s}.log g WHERE g.lane = a_lane AND g.version = a_version)
    OR EXISTS (SELECT FROM ${s}.log g WHERE g.lane = a_lane AND g.version > a_version OFFSET ${LOG_ROWS}) THEN
    RETURN a_begin;
  END IF;
  RETURN COALESCE((SELECT w.k FROM (SELECT unnest(g.keys) k FROM ${s}.log g WHERE g.lane = a_lane AND g.version > a_version) w
    WHERE w.k >= a_begin AND w.k < a_floor ORDER BY w.k LIMIT 1), a_floor);
END $$`

export class Floors {
  readonly #schema: string
  /** By the texts of the beginnings of their ranges. */
  readonly #floors = new Map<string, Floor>()

  constructor(schema: string) {
    this.#schema = schema
  }

  has({ begin }: KeyRange): boolean {
    return this.#floors.size > 0 && this.#floors.has(Bytes.toText(begin))
  }

  /** Whether a range was slow time after time. */
  isSlow({ begin }: KeyRange): boolean {
    return this.#floors.size > 0 && (this.#floors.get(Bytes.toText(begin))?.credit ?? 0) > GROWTH
  }

  /** The expression for where a read of a range begins, if it has a floor that is to be used. */
  frontOf({ begin }: KeyRange): string | undefined {
    const floor = this.#floors.get(Bytes.toText(begin))
    if (floor === undefined || floor.reads >= floor.credit) return undefined
    const { bytea } = Literals
    const { time, version } = floor.moment
    const args = [bytea(Bytes.fromText(laneOf(begin))), version, bytea(time), bytea(begin), bytea(floor.key)]
    return `${this.#schema}.front(${args.join(",")})`
  }

  /** A snapshot of a lane has read a range from its front, and found a first key or none. */
  found(
    lane: Lane,
    moment: Moment,
    range: KeyRange,
    { first, hadFloor, isSlow }: {
      readonly first: Uint8Array | undefined
      readonly hadFloor: boolean
      readonly isSlow: boolean
    }
  ): void {
    const text = Bytes.toText(range.begin)
    // its end would be a floor below its beginning
    if (Bytes.toText(range.end) < text) return
    const before = this.#floors.get(text)
    const reads = hadFloor ? (before?.reads ?? 0) + 1 : 0
    // one slow read may be that of a busy machine
    const credit = before === undefined ? 1 : hadFloor ? before.credit : Math.min(FLOOR_READS, GROWTH * before.credit)
    this.#floors.delete(text)
    if (!(hadFloor || isSlow) || laneOf(range.begin) !== lane || !isWithin(lane, range)) return
    this.#floors.set(text, { key: new Uint8Array(first ?? range.end), moment, reads, credit })
    if (this.#floors.size > FLOORS_LIMIT) this.#floors.delete(this.#floors.keys().next().value!)
  }
}
