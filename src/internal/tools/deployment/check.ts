/**
 * `Deployment.check` tests whether new code can read the stored data, before that code is deployed. This file has what
 * its scans of servers, jobs and workflows share: the paging, the counts and the report. A scan holds one page at a
 * time, so a large store needs neither much memory nor a long transaction.
 *
 * A `Problem` concerns one stored object. The report combines equal problems into a `Finding`, and lists the findings
 * of the `WARNING_KINDS` as mere warnings.
 */
import * as Effect from "effect/Effect"
import * as Stream from "effect/Stream"
import type { BackendError } from "../../../BackendError.ts"
import type * as Tuple from "../../../Tuple.ts"
import { BatchSize } from "../../base/runtime/batchSize.ts"
import type { DryRun } from "../../base/runtime/dryRun.ts"
import { genericModel } from "../../jobs/definition/model.ts"
import { countStates } from "../../jobs/operations/list.ts"
import type * as Table from "../../store/table/table.ts"
import type { Tenant } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { type Transaction, withAttempt } from "../../store/transaction/attempt/service.ts"
import { adaptively, readAdaptively, runTransaction, streamRows } from "../admin/operation/scan.ts"
import { type Counts, type Finding, Groups, type Problem, type Report } from "./report.ts"

export type Checking<A = void> = Effect.Effect<A, BackendError, Tenant>

/** Maximum number of objects per transaction. */
const PAGE_SIZE = 200

/** Maximum number of names per transaction. Each takes a round trip. */
const PAGE_NAMES = 20

const WARNING_KINDS = new Set<Finding["kind"]>([
  "stateVersion",
  "eventVersion",
  "deadLetter",
  "deadJob",
  "idempotencyKey"
])

/** The result of checking one page. `next` is the position of the following page, if there is one. */
export interface CheckedPage<Position> {
  readonly counts: Partial<Counts>
  /** The number of finished jobs or executions that the page has read, and that need no check. */
  readonly finished?: number
  readonly problems: ReadonlyArray<Problem>
  readonly next: Position | undefined
  /** The scans of whatever belongs to the page, but did not fit in its transaction. */
  readonly rest?: ReadonlyArray<Checking>
}

/** Reads at most `limit` objects in one transaction. The limit shrinks while the store allows only short transactions. */
export type ReadPage = <A>(body: (tx: Attempt, limit: number) => Effect.Effect<A, never, Transaction>) => Checking<A>

interface Settings {
  /** Whether the layer has all of the tenant's code. Stored data without code is then a finding, and not a warning. */
  readonly complete: boolean
  /** About how many objects each scan checks before it stops, or `Infinity` to check everything. */
  readonly sample: number
  readonly onProgress: ((checked: Counts, finished: number) => void) | undefined
}

export class Check {
  /** The servers, workers and workflows of the new code, which were registered without being started. */
  readonly dryRun: DryRun
  readonly #settings: Settings
  readonly #groups = new Groups()
  readonly #checked = { states: 0, messages: 0, events: 0, jobs: 0, executions: 0 }
  #finished = 0
  #isSampled = false

  constructor(dryRun: DryRun, settings: Settings) {
    this.dryRun = dryRun
    this.#settings = settings
  }

  /**
   * Checks page after page, until the end or until it has checked `sample` objects of `countedKind`, such as `"jobs"`.
   * Without that kind, it checks all.
   */
  scan<Position>(
    countedKind: keyof Counts | undefined,
    checkPage: (read: ReadPage, position: Position | undefined) => Checking<CheckedPage<Position>>
  ): Checking {
    return Effect.gen({ self: this }, function*() {
      const pageSize = new BatchSize(PAGE_SIZE)
      let remaining = this.#settings.sample
      let position: Position | undefined
      let limit = remaining
      const read: ReadPage = (body) =>
        readAdaptively(pageSize, (size) => withAttempt((tx) => body(tx, Math.min(size, limit))))
      do {
        let page = yield* checkPage(read, position)
        // The running version may have finished or repaired an object since it was read.
        if (page.problems.length > 0) page = yield* checkPage(read, position)
        this.#record(page)
        yield* Effect.all(page.rest ?? [], { discard: true })
        const count = countedKind === undefined ? 0 : page.counts[countedKind] ?? 0
        remaining -= count
        // Small pages would take too long to pass many finished objects.
        limit = count === 0 ? PAGE_SIZE : remaining
        position = page.next
      } while (position !== undefined && remaining > 0)
      if (position !== undefined) this.#isSampled = true
    })
  }

  /**
   * Returns whether to find the unfinished jobs of a type, or executions of a workflow, through the indexes by state,
   * instead of reading past all finished ones. The indexes can miss a job whose state changes meanwhile. So they are
   * used only if there are more finished jobs than `sample`, and the report then counts as a sample.
   */
  usesStateIndexes(type: Tuple.Element): Checking<boolean> {
    return Effect.map(runTransaction(() => countStates(genericModel(type))), ({ finished }) => {
      const hasMany = finished > this.#settings.sample
      this.#isSampled ||= hasMany
      return hasMany
    })
  }

  /** Checks all rows of a table, even in a sample. Damaged rows are left to the consistency check. */
  scanRows<K extends Tuple.Tuple, V>(
    rowsOf: (tx: Attempt) => Table.Rows<K, V>,
    inspect: (key: K, value: V) => ReadonlyArray<Problem>
  ): Checking {
    return this.scan<string>(
      undefined,
      (read, cursor) =>
        Effect.map(read((tx, limit) => rowsOf(tx).page(tx, { cursor, limit })), (page) => ({
          counts: {},
          problems: page.items.flatMap((row) => row.damage === undefined ? inspect(row.key, row.value) : []),
          next: page.cursor
        }))
    )
  }

  get report(): Report {
    const isWarning = ({ kind }: Finding) => kind === "missingCode" ? !this.#settings.complete : WARNING_KINDS.has(kind)
    const { all } = this.#groups
    return {
      findings: all.filter((group) => !isWarning(group)),
      warnings: all.filter(isWarning),
      checked: this.#checked,
      isSampled: this.#isSampled
    }
  }

  #record({ counts, finished = 0, problems }: CheckedPage<unknown>): void {
    for (const problem of problems) this.#groups.add(problem)
    for (const [countedKind, count] of Object.entries(counts)) this.#checked[countedKind as keyof Counts] += count
    this.#finished += finished
    this.#settings.onProgress?.({ ...this.#checked }, this.#finished)
  }
}

/** Visits each name that has rows in a part of the store, such as each job type. */
export const forEachName = <Name extends Tuple.Element>(
  space: Table.Space<any, readonly [], readonly [Name]>,
  visit: (name: Name) => Checking
): Checking => {
  const names = adaptively(
    PAGE_NAMES,
    (limit, cursor) => withAttempt((tx) => space.children(tx, [], { limit, cursor }))
  )
  return Stream.runForEach(streamRows(names, PAGE_NAMES), ({ key }) => key === undefined ? Effect.void : visit(key[0]))
}

/** Returns the problem of an object for which the layer lacks `code`, such as "worker for this job type". */
export const missingCode = (name: string, code: string, example: string): Problem => ({
  kind: "missingCode",
  name,
  cause: `the layer has no ${code}`,
  example
})
