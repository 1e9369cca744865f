/**
 * A model of a job queue, without queues, ready markers, counters or rate logs. It knows only the rows of the jobs and
 * the stored limits, which it follows through the commits of a run, and it checks two rules:
 *
 * 1. No job starts beyond a limit, during a pause, or before it is due.
 * 2. In a calm period, a job that nothing holds back starts within `MAX_WAIT_MILLIS` if a slot is free.
 */
import { type Backend, Tuple } from "effect-dgen"
import * as Ranges from "../../../../src/internal/base/encoding/tuple/ranges.ts"
import type { JobKeys } from "../../../../src/internal/jobs/definition/layout.ts"
import type { Rate } from "../../../../src/internal/jobs/definition/model.ts"
import { KeyLimits } from "../../../../src/internal/jobs/storage/limits.ts"
import { decodeRow, JobRows, type StoredJobRow } from "../../../../src/internal/jobs/storage/row.ts"
import { StoredSettings } from "../../../../src/internal/jobs/storage/settings.ts"
import type { Rows } from "../../../../src/internal/store/table/table.ts"
import type { Commit } from "./commitLog.ts"

/** It exceeds a worker's longest backoff, and the delay with which it takes over the holds of another definition. */
const MAX_WAIT_MILLIS = 3_000

const TICK_MILLIS = 100

export interface Limits {
  readonly maxRunning?: number | undefined
  readonly rateLimit?: Rate | undefined
  readonly pausedUntilMillis?: number | undefined
}

/** The limits that one version of the application defines. */
export interface Definition {
  readonly type: Limits
  readonly perKey: Limits
}

/** A period without crashes, freezes or lost notifications, throughout which workers with these definitions and slots run. */
export interface CalmPeriod {
  readonly fromMillis: number
  readonly toMillis: number
  readonly definitions: ReadonlyArray<Definition>
  readonly slots: number
}

/** A concurrency key, or the whole type. */
type Group = Tuple.Element | typeof TYPE
const TYPE = Symbol("the type")

interface Start {
  readonly beganAtMillis: number
  readonly sentAtMillis: number
  /** The window of the rate limit under which it was made. A limit need not count the starts under another window. */
  readonly windowMillis: number | undefined
}

const groupsOf = ({ concurrencyKey }: StoredJobRow): ReadonlyArray<Group> =>
  concurrencyKey === undefined ? [TYPE] : [TYPE, concurrencyKey]

const keyIn = <K extends Tuple.Tuple>(rows: Rows<K, any>, key: Uint8Array): K | undefined =>
  Ranges.inSubtree(key, rows.prefix) ? rows.unpack(key) : undefined

const nameOf = (group: Group) => group === TYPE ? "the type" : `key ${group}`

/** Only a job with this prefix can have data that the workers cannot decode. */
export const UNDECODABLE = "undecodable"

export class Model {
  readonly problems: Array<string> = []
  starts = 0
  readonly #keys: JobKeys
  readonly #skewMillis: number
  readonly #originMillis: number
  readonly #jobs = new Map<string, StoredJobRow>()
  #limits = new Map<Group, Limits>()
  readonly #starts = new Map<Group, Array<Start>>()
  /** The time since which each job could have started. */
  #runnableSince = new Map<string, number>()
  #nowMillis: number

  /** No clock differs from that of the simulation by more than `skewMillis`. */
  constructor(keys: JobKeys, skewMillis: number, originMillis: number) {
    this.#keys = keys
    this.#skewMillis = skewMillis
    this.#originMillis = originMillis
    this.#nowMillis = originMillis
  }

  replay(commits: ReadonlyArray<Commit<Definition>>, periods: ReadonlyArray<CalmPeriod>, endMillis: number): void {
    const advance = (toMillis: number) => {
      while (this.#nowMillis < toMillis) {
        const now = this.#nowMillis = Math.min(toMillis, this.#nowMillis + TICK_MILLIS)
        this.#checkWaiting(periods.find(({ fromMillis, toMillis }) => fromMillis <= now && now < toMillis))
      }
    }
    for (const commit of commits) {
      advance(commit.sentAtMillis)
      this.#apply(commit)
    }
    advance(endMillis)
  }

  #report(problem: string): void {
    this.problems.push(`at ${(this.#nowMillis - this.#originMillis).toFixed(0)} ms, ${problem}`)
  }

  #limitsOf(group: Group, { perKey, type }: Definition, stored = this.#limits): Limits {
    const [own, defined] = [stored.get(group), group === TYPE ? type : perKey]
    return {
      maxRunning: own?.maxRunning ?? defined.maxRunning,
      rateLimit: own?.rateLimit ?? defined.rateLimit,
      pausedUntilMillis: own?.pausedUntilMillis
    }
  }

  #countRunning(group: Group): number {
    return [...this.#jobs.values()].filter((row) => row.state === "running" && groupsOf(row).includes(group)).length
  }

  // --- rule 1 ---

  #apply(commit: Commit<Definition>): void {
    const limitsBefore = new Map(this.#limits)
    const started = commit.mutations.flatMap((mutation) => this.#mutate(mutation) ?? [])
    for (const id of started) {
      const row = this.#jobs.get(id)!
      this.starts++
      this.#runnableSince.delete(id)
      if (row.order === undefined && row.scheduledAt > commit.sentAtMillis + this.#skewMillis) {
        this.#report(`${id} starts before it is due`)
      }
      for (const group of groupsOf(row)) {
        // Transactions of one process can share a commit, so the claim may have come before or after a change of limits.
        const candidates = [limitsBefore, this.#limits].map((stored) => this.#limitsOf(group, commit.author, stored))
        const [before, after] = candidates.map((limits) => this.#findExcess(group, limits, commit))
        if (before && after) this.#report(`${id} starts although ${nameOf(group)} ${after}`)
        const [first, second] = candidates.map(({ rateLimit }) => rateLimit?.windowMillis)
        const start = { ...commit, windowMillis: first === second ? first : undefined }
        this.#starts.set(group, [...this.#starts.get(group) ?? [], start])
      }
    }
  }

  /** Returns the id of the job that the mutation starts, if it does. */
  #mutate(mutation: Backend.Mutation): string | undefined {
    if (mutation.op !== "set" && mutation.op !== "clear") return undefined
    const value = mutation.op === "set" ? mutation.value : undefined
    const [concurrencyKey] = keyIn(KeyLimits.of(this.#keys), mutation.key) ?? []
    if (concurrencyKey !== undefined) this.#limits.set(concurrencyKey, (value && KeyLimits.value.decode(value)) ?? {})
    if (Tuple.equalsBytes(mutation.key, StoredSettings.prefixOf(this.#keys))) {
      const settings = StoredSettings.value.decode(value!)!
      this.#limits.set(TYPE, { ...settings, pausedUntilMillis: settings.isPaused ? Infinity : undefined })
    }
    const id = keyIn(JobRows.of(this.#keys), mutation.key)?.[0] as string | undefined
    if (id === undefined) return undefined
    if (value === undefined) return void this.#jobs.delete(id)
    const [before, after] = [this.#jobs.get(id), decodeRow(value)!]
    this.#jobs.set(id, after)
    return after.state === "running" && String(after.token) !== String(before?.token) ? id : undefined
  }

  #findExcess(group: Group, limits: Limits, { sentAtMillis }: Commit<Definition>): string | undefined {
    const { maxRunning = Infinity, pausedUntilMillis = -Infinity, rateLimit } = limits
    if (pausedUntilMillis > sentAtMillis + this.#skewMillis) return "is paused"
    if (this.#countRunning(group) > maxRunning) return `may run only ${maxRunning} jobs`
    if (rateLimit === undefined) return undefined
    const { limit, windowMillis } = rateLimit
    const starts = this.#starts.get(group) ?? []
    const counted = starts.slice(starts.findLastIndex((start) => start.windowMillis !== windowMillis) + 1)
      .filter(({ beganAtMillis }) => beganAtMillis - 2 * this.#skewMillis - 1 > sentAtMillis - windowMillis)
    return counted.length >= limit ? `may start only ${limit} jobs in ${windowMillis} ms` : undefined
  }

  // --- rule 2 ---

  #checkWaiting(period: CalmPeriod | undefined): void {
    const jobs = period === undefined ? [] : [...this.#jobs]
    // Workers hold other jobs back while they isolate one that has lost its lease.
    const isIsolating = jobs.some(([, row]) => row.expiredLeases > 0 && ["pending", "running"].includes(row.state))
    const hasSlot = period !== undefined && !isIsolating && this.#countRunning(TYPE) < period.slots
    const runnable = hasSlot ? jobs.filter(([id, row]) => this.#isRunnable(id, row, period)) : []
    this.#runnableSince = new Map(runnable.map(([id]) => [id, this.#runnableSince.get(id) ?? this.#nowMillis]))
    for (const [id, { concurrencyKey }] of runnable) {
      if (this.#nowMillis - this.#runnableSince.get(id)! <= MAX_WAIT_MILLIS + 2 * this.#skewMillis) continue
      this.#report(`${id} of key ${concurrencyKey} still waits, although a slot is free and no limit holds it`)
      this.#runnableSince.set(id, Infinity)
    }
  }

  #isRunnable(id: string, row: StoredJobRow, { definitions }: CalmPeriod): boolean {
    if (row.state !== "pending" || (row.parents?.remaining ?? 0) > 0 || id.startsWith(UNDECODABLE)) return false
    if (row.order === undefined && row.scheduledAt > this.#nowMillis) return false
    return groupsOf(row).every((group) =>
      definitions.every((definition) => this.#hasRoom(group, this.#limitsOf(group, definition)))
    )
  }

  #hasRoom(group: Group, { maxRunning = Infinity, pausedUntilMillis = -Infinity, rateLimit }: Limits): boolean {
    if (pausedUntilMillis > this.#nowMillis || this.#countRunning(group) >= maxRunning) return false
    if (rateLimit === undefined) return true
    const isRecent = ({ sentAtMillis }: Start) => sentAtMillis > this.#nowMillis - rateLimit.windowMillis
    return (this.#starts.get(group) ?? []).filter(isRecent).length < rateLimit.limit
  }
}
