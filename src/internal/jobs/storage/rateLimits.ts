/**
 * Limits how many jobs of a type, or of one concurrency key, start within a sliding window, such as 100 a minute. A
 * counter in memory would let each process use the whole rate. The store therefore has a _rate log_: one row that lists
 * the recent times at which jobs have started. A _claim_, the transaction that takes due jobs, adds its starts to it.
 *
 * 1. A claim that starts a job conflicts with any other change of the log. No window therefore contains more starts
 *    than the limit, as measured by the clocks of the claiming processes.
 * 2. A log that grows too long keeps one entry for each hundredth of the window (a _bucket_), with the time of its
 *    latest start. Starts then leave the window late, never early, which costs at most a bucket's share of the rate.
 * 3. Each log of a concurrency key has an expiry entry, through which maintenance deletes it (`maintenance/keyCleaner.ts`).
 * 4. Starts by a clock that is more than one window ahead are ignored, because one of the two clocks is wrong.
 */
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import type * as Tuple from "../../../Tuple.ts"
import { singleKeyRange } from "../../base/encoding/singleKey.ts"
import * as Key from "../../store/table/key.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"
import { CONCURRENCY_KEY, JobType } from "../definition/layout.ts"
import type { JobScope, Rate } from "../definition/model.ts"

const BUCKETS_PER_WINDOW = 100

/** The length at which a log is merged into buckets. A log with fewer distinct times is exact. */
const MAX_ENTRIES = 250

type Entry = readonly [millis: number, starts: number]

const isEntry = (entry: unknown): entry is Entry =>
  Array.isArray(entry) && entry.length === 2 && entry.every(Number.isSafeInteger)

/** Every claim reads a log, so a plain function validates the entries, which is faster than a schema for each. */
const StoredLog = Value.fields({
  entries: Schema.declare((value): value is ReadonlyArray<Entry> => Array.isArray(value) && value.every(isEntry)),
  /** The time at which the last start leaves the window. */
  expiryMillis: Schema.Int
})

export const TypeLog = Table.make(JobType, "rate", {
  key: [],
  value: StoredLog,
  about: "The type's recent starts."
})

export const KeyLogs = Table.make(JobType, "rate", {
  key: [CONCURRENCY_KEY],
  value: StoredLog,
  about: "The recent starts of a concurrency key."
})

export const KeyExpiries = Table.make(JobType, "key-expiry", {
  key: [Key.number("time"), CONCURRENCY_KEY, Key.oneOf("kind", ["rate", "pause"])],
  value: Value.empty,
  about:
    "When maintenance looks whether the rate log or the pause of a concurrency key has run out, or its limits are gone."
})

const mergeIntoBuckets = (entries: ReadonlyArray<Entry>, { windowMillis }: Rate): ReadonlyArray<Entry> => {
  const buckets = new Map<number, Entry>()
  for (const [millis, starts] of entries) {
    const bucket = Math.floor(millis * BUCKETS_PER_WINDOW / windowMillis)
    buckets.set(bucket, [millis, starts + (buckets.get(bucket)?.[1] ?? 0)])
  }
  return [...buckets.values()]
}

/** The starts of a type or of a concurrency key, as one claim sees them. */
export class RateLog {
  /** The starts of this claim. */
  starts = 0
  readonly #jobScope: JobScope
  readonly #rate: Rate
  readonly #concurrencyKey: Tuple.Element | undefined
  readonly #isStored: boolean
  /** The earlier starts within the window, oldest first, and their number. */
  readonly #entries: ReadonlyArray<Entry>
  readonly #earlierStarts: number

  private constructor(jobScope: JobScope, rate: Rate, key: Tuple.Element | undefined, stored?: ReadonlyArray<Entry>) {
    const now = jobScope.tx.timeMillis
    this.#jobScope = jobScope
    this.#rate = rate
    this.#concurrencyKey = key
    this.#isStored = stored !== undefined
    this.#entries =
      stored?.filter(([millis]) => millis > now - rate.windowMillis && millis <= now + rate.windowMillis) ?? []
    this.#earlierStarts = this.#entries.reduce((sum, [, starts]) => sum + starts, 0)
  }

  /** Reads the log of a concurrency key, or else that of the type. Only `write` adds the read conflict. */
  static read(jobScope: JobScope, rate: Rate, concurrencyKey?: Tuple.Element): Effect.Effect<RateLog> {
    return Effect.mapEager(
      jobScope.tx.get(logKey(jobScope, concurrencyKey), "snapshot"),
      (bytes) => new RateLog(jobScope, rate, concurrencyKey, bytes && StoredLog.decode(bytes)?.entries)
    )
  }

  /** The number of further jobs that may start now. */
  get room(): number {
    return Math.max(0, this.#rate.limit - this.#earlierStarts - this.starts)
  }

  /** The time at which the next job may start, if none may now. */
  get nextStartMillis(): number {
    let excess = this.#earlierStarts + this.starts - this.#rate.limit
    for (const [millis, starts] of this.#withOwnStarts()) {
      excess -= starts
      if (excess < 0) return millis + this.#rate.windowMillis
    }
    return this.#jobScope.tx.timeMillis
  }

  /** Records the starts of this claim, if there are any. */
  write(): void {
    if (this.starts === 0) return
    const { keys, tx } = this.#jobScope
    const all = this.#withOwnStarts()
    const entries = all.length > MAX_ENTRIES ? mergeIntoBuckets(all, this.#rate) : all
    const expiryMillis = entries.at(-1)![0] + this.#rate.windowMillis
    const key = logKey(this.#jobScope, this.#concurrencyKey)
    tx.addReadConflict(singleKeyRange(key))
    tx.set(key, StoredLog.encode({ entries, expiryMillis }))
    if (this.#concurrencyKey !== undefined && !this.#isStored) {
      KeyExpiries.of(keys).set(tx, [expiryMillis, this.#concurrencyKey, "rate"], null)
    }
  }

  #withOwnStarts(): ReadonlyArray<Entry> {
    if (this.starts === 0) return this.#entries
    const own: Entry = [Math.ceil(this.#jobScope.tx.timeMillis), this.starts]
    return [...this.#entries, own].sort((a, b) => a[0] - b[0])
  }
}

export const logKey = ({ keys }: JobScope, concurrencyKey: Tuple.Element | undefined): Uint8Array =>
  concurrencyKey === undefined ? TypeLog.prefixOf(keys) : KeyLogs.of(keys).pack([concurrencyKey])
