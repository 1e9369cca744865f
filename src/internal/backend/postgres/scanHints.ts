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
import { isWithinPartition, type Partition, partitionOf } from "./partitions.ts"

/** So many floors are kept; the one that was not used for the longest time goes. */
const MAX_HINTS = 1_000

/** After so many reads from a floor comes one without (3), at the most: `GROWTH` times as many each time that one was slow again. */
const MAX_HINTED_READS = 500
const BUDGET_GROWTH_FACTOR = 4

/** So many rows of the log are looked at for a floor at the most. */
const MAX_LOG_ROWS = 1_000

/** A commit: a standby that was promoted before it had everything gives versions again, at other times. */
export interface CommitId {
  readonly version: bigint
  readonly time: Uint8Array
}

interface ScanHint {
  readonly key: Uint8Array
  readonly commitId: CommitId
  /** How many reads have begun at it since one was slow, and how many may. */
  readonly reads: number
  readonly readBudget: number
}

/** The function that says where to begin (2), with the settings of its plans. */
export const scanStartFunction = (schema: string, plannerSettings: string): string => `
CREATE FUNCTION ${schema}.scan_start(a_partition bytea, a_version bigint, a_time bytea, a_begin bytea, a_hint bytea)
RETURNS bytea LANGUAGE plpgsql STABLE ${plannerSettings} AS $$
BEGIN
  IF a_time IS DISTINCT FROM (SELECT timestamptz_send(g.committed_at) FROM ${schema}.conflict_log g WHERE g.partition = a_partition AND g.version = a_version)
    OR EXISTS (SELECT FROM ${schema}.conflict_log g WHERE g.partition = a_partition AND g.version > a_version OFFSET ${MAX_LOG_ROWS}) THEN
    RETURN a_begin;
  END IF;
  RETURN COALESCE((SELECT w.k FROM (SELECT unnest(g.keys) k FROM ${schema}.conflict_log g WHERE g.partition = a_partition AND g.version > a_version) w
    WHERE w.k >= a_begin AND w.k < a_hint ORDER BY w.k LIMIT 1), a_hint);
END $$`

export class ScanHints {
  readonly #schema: string
  /** By the texts of the beginnings of their ranges. */
  readonly #hints = new Map<string, ScanHint>()

  constructor(schema: string) {
    this.#schema = schema
  }

  has({ begin }: KeyRange): boolean {
    return this.#hints.size > 0 && this.#hints.has(Bytes.toText(begin))
  }

  /** Whether a range was slow time after time. */
  isSlow({ begin }: KeyRange): boolean {
    return this.#hints.size > 0 && (this.#hints.get(Bytes.toText(begin))?.readBudget ?? 0) > BUDGET_GROWTH_FACTOR
  }

  /** The expression for where a read of a range begins, if it has a floor that is to be used. */
  scanStartSql({ begin }: KeyRange): string | undefined {
    const hint = this.#hints.get(Bytes.toText(begin))
    if (hint === undefined || hint.reads >= hint.readBudget) return undefined
    const { bytea } = Literals
    const { time, version } = hint.commitId
    const args = [bytea(Bytes.fromText(partitionOf(begin))), version, bytea(time), bytea(begin), bytea(hint.key)]
    return `${this.#schema}.scan_start(${args.join(",")})`
  }

  /** A snapshot of a lane has read a range from its front, and found a first key or none. */
  recordRead(
    partition: Partition,
    commitId: CommitId,
    range: KeyRange,
    { firstKey, usedHint, isSlow }: {
      readonly firstKey: Uint8Array | undefined
      readonly usedHint: boolean
      readonly isSlow: boolean
    }
  ): void {
    const beginKey = Bytes.toText(range.begin)
    // its end would be a floor below its beginning
    if (Bytes.toText(range.end) < beginKey) return
    const previous = this.#hints.get(beginKey)
    const reads = usedHint ? (previous?.reads ?? 0) + 1 : 0
    // one slow read may be that of a busy machine
    const readBudget = previous === undefined ? 1 : usedHint ? previous.readBudget : Math.min(MAX_HINTED_READS, BUDGET_GROWTH_FACTOR * previous.readBudget)
    this.#hints.delete(beginKey)
    if (!(usedHint || isSlow) || partitionOf(range.begin) !== partition || !isWithinPartition(partition, range)) return
    this.#hints.set(beginKey, { key: new Uint8Array(firstKey ?? range.end), commitId, reads, readBudget })
    if (this.#hints.size > MAX_HINTS) this.#hints.delete(this.#hints.keys().next().value!)
  }
}
