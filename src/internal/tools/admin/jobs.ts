/**
 * The jobs of a tenant, of types that nobody here has a definition of: looked at, and put in order.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { BackendError } from "../../../BackendError.ts"
import type { Tenant } from "../../../Tenant.ts"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import { sanitizeText } from "../../diagnostics/sanitize.ts"
import * as Bytes from "../../encoding/bytes.ts"
import type { Mask } from "../../encoding/redactionMask.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"
import {
  type InvalidId,
  JobNotFound,
  ScheduleNotFound
} from "../../jobs/definition/errors.ts"
import { STAMP_BYTES, type State, STATES } from "../../jobs/definition/layout.ts"
import {
  bareModel,
  checkId,
  type JobScope,
  type JobTypeModel,
  keysOf,
  TYPE_LIMIT_BYTES,
  withJobScope
} from "../../jobs/definition/model.ts"
import * as Bulk from "../../jobs/operations/bulk.ts"
import * as Listing from "../../jobs/operations/list.ts"
import * as Operations from "../../jobs/operations/operations.ts"
import * as ScheduleAdmin from "../../jobs/schedules/admin.ts"
import { isWaiting, tryLoad } from "../../jobs/storage/indexes.ts"
import { readRecord } from "../../jobs/storage/manifest.ts"
import { hasEnded } from "../../jobs/storage/parents.ts"
import { decode, readData, type Row } from "../../jobs/storage/row.ts"
import * as Settings from "../../jobs/storage/settings.ts"
import { putBack } from "../../server/outbox/admin.ts"
import { advance, ownerOf } from "../../server/outbox/storage.ts"
import { CurrentTenant } from "../../tenant/service.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { InvalidOption, type JobTypeLookupError } from "./errors.ts"
import { requireJobType, suggest, typesPrefix } from "./lookup.ts"
import * as Paging from "./pagination.ts"
import { atMost, type PageAfter, streamOf } from "./scan.ts"
import type { ReadOptions } from "./serverDetail.ts"
import { jsonOf, textOf } from "./tupleSyntax.ts"
import { type Value, valueOfBytes } from "./values.ts"

/** The most types of one page, and the most jobs. */
const TYPES_LIMIT = 1_000
const TYPES_DEFAULT = 100

/** Rows of a page of a walk over jobs. */
const WALK_ROWS = 100

/**
 * A type or an id: as a text that `Admin.parseElement` takes, and as JSON has it.
 *
 * @since 0.1.0
 * @category models
 */
export interface ElementRow {
  readonly text: string
  readonly json: unknown
}

const elementOf = (element: Tuple.Element): ElementRow => ({ text: textOf(element), json: jsonOf(element) })

/**
 * A type of jobs.
 *
 * @since 0.1.0
 * @category models
 */
export interface JobTypeRow {
  readonly type: ElementRow
  readonly counts: Listing.Counts
  /** Runs that have begun since the type was used first: of two looks, the difference is how fast. */
  readonly runs: number
  readonly isPaused: boolean
  /** When the pending job was due that was due first, of those with the highest priority. */
  readonly oldestDueAt: number | undefined
  readonly schedules: number
  /** Whether the tenant says what of its data is redacted. */
  readonly hasRecord: boolean
}

/**
 * A page of types.
 *
 * @since 0.1.0
 * @category models
 */
export interface JobTypePage {
  readonly types: ReadonlyArray<JobTypeRow>
  readonly next: string | undefined
}

/**
 * A job. Times are milliseconds since 1970.
 *
 * @since 0.1.0
 * @category models
 */
export interface JobRow {
  readonly type: ElementRow
  readonly id: ElementRow
  readonly state: State
  readonly data: Value
  readonly attempts: number
  readonly priority: number
  readonly scheduledAt: number
  readonly addedAt: number
  readonly endedAt: number | undefined
  readonly error: string
  readonly isResubmitted: boolean
  /** How many jobs it waits for that have not ended. */
  readonly waitsFor: number
  /** What limits of jobs that run together count by. */
  readonly key: ElementRow | undefined
}

/**
 * A page of jobs.
 *
 * @since 0.1.0
 * @category models
 */
export interface JobPage {
  readonly jobs: ReadonlyArray<JobRow>
  readonly looked: number
  readonly next: string | undefined
}

/**
 * Which jobs a page shows: those of one state, or all; 1 to 1,000, 100 if `limit` is absent.
 *
 * @since 0.1.0
 * @category models
 */
export interface JobOptions extends ReadOptions {
  readonly state?: State | undefined
  readonly limit?: number | undefined
  readonly after?: string | undefined
}

/**
 * A schedule.
 *
 * @since 0.1.0
 * @category models
 */
export interface ScheduleRow extends ScheduleAdmin.Scheduled {
  readonly type: ElementRow
}

/**
 * Runs may be limited: who makes room for one rings, as if they were. From the end of a durable action of a server follows
 * what does where its definition is at hand.
 */
const modelOf = (type: Tuple.Element): JobTypeModel => {
  const owner = ownerOf(type)
  const ended = owner && advance(owner.name, owner.tag)
  return { ...bareModel(type), maxRunning: Number.MAX_SAFE_INTEGER, ended }
}

/** A durable action goes to the end of those of its server: two of them never run together. */
const againOf = (type: Tuple.Element): Bulk.Again | undefined => {
  const owner = ownerOf(type)
  return owner && ((jobScope, id, row) => putBack(jobScope, owner.name, owner.tag, String(id), row))
}

const checkType = (type: unknown): Effect.Effect<JobTypeModel, InvalidOption> => {
  const packed = type === undefined ? undefined : Tuple.packResult([type as Tuple.Element])
  if (packed === undefined || Result.isFailure(packed)) return Paging.refuse("type", "must be an element of a tuple")
  return packed.success.length > TYPE_LIMIT_BYTES
    ? Paging.refuse("type", `has ${packed.success.length} bytes, and at most ${TYPE_LIMIT_BYTES} fit`)
    : Effect.succeed(modelOf(type as Tuple.Element))
}

/** Validates a job type and runs an operation on its model. */
const withModel = <A, E, R>(
  type: Tuple.Element,
  use: (model: JobTypeModel) => Effect.Effect<A, E | InvalidOption, R>
): Effect.Effect<A, E | InvalidOption, R> =>
  Effect.flatMap(checkType(type), use)

/** Runs an operation on a type that exists, and adds suggestions to the error for a missing job or schedule. */
const withType = <A, E>(
  type: Tuple.Element,
  use: (model: JobTypeModel) => Effect.Effect<A, E | InvalidOption, Transaction>
): Effect.Effect<A, E | JobTypeLookupError, Transaction> =>
  Effect.flatMap(CurrentAttempt, (tx) =>
    withModel(type, (model) =>
      Effect.andThen(
        requireJobType(tx, type),
        Effect.catch(use(model), (error) => Effect.flip(withSuggestions(tx, type, error)))
      )))

const withSuggestions = Effect.fnUntraced(function*<E>(tx: Attempt, type: Tuple.Element, error: E) {
  const keys = keysOf(tx.prefix, type)
  if (error instanceof JobNotFound) {
    const { id } = error
    return new JobNotFound({ type, id, suggestions: yield* suggest(tx, id as Tuple.Element, keys.jobs) }) as E
  }
  if (!(error instanceof ScheduleNotFound)) return error
  const { name } = error
  const suggestions = yield* suggest(tx, name.slice(0, TYPE_LIMIT_BYTES).toWellFormed(), keys.schedules)
  return new ScheduleNotFound({ type, name, suggestions }) as E
})

/** Runs an operation that makes its own transactions on a type that exists. */
const inPasses = (
  type: Tuple.Element,
  use: (model: JobTypeModel) => Effect.Effect<number, InvalidOption | BackendError, Tenant>
): Effect.Effect<number, JobTypeLookupError | BackendError, Tenant> =>
  Effect.andThen(
    Effect.flatMap(CurrentTenant, (tenant) => transact(tenant, withType(type, () => Effect.void))),
    withModel(type, use)
  )

// --- types ---

/** The type that a key begins with, and the rest of its elements, where it has no more than those. */
export const typeOfKey = (
  key: Uint8Array,
  prefix: Uint8Array
): { readonly type: Tuple.Element; readonly rest: Tuple.Tuple | undefined } | undefined => {
  const [type, ...rest] = Result.getOrElse(Tuple.unpackResult(key, prefix.length), (): Tuple.Tuple => [])
  if (type !== undefined) return { type, rest }
  // signs of life end with bytes that are no element
  const end = key.length - STAMP_BYTES
  const [cut] = end > prefix.length
    ? Result.getOrElse(Tuple.unpackResult(key.subarray(0, end), prefix.length), (): Tuple.Tuple => [])
    : []
  const isOwn = cut !== undefined && Ranges.inSubtree(key, Tuple.pack([cut], prefix))
  return isOwn ? { type: cut, rest: undefined } : undefined
}

/** The types that have anything, from a key on. */
export const typesFrom = Effect.fnUntraced(function*(tx: Attempt, from: Uint8Array, limit: number) {
  const prefix = typesPrefix(tx.prefix)
  const { end } = Tuple.range([], prefix)
  const types: Array<Tuple.Element> = []
  let at = from
  for (let looked = 0; looked < limit; looked++) {
    const [row] = yield* tx.getRange(at, end, { limit: 1, snapshot: true })
    if (row === undefined) return { types, next: undefined }
    const found = typeOfKey(row.key, prefix)
    if (found === undefined) at = Bytes.next(row.key)
    else {
      types.push(found.type)
      at = Ranges.endOf(Tuple.pack([found.type], prefix))
    }
  }
  return { types, next: at }
})

/** The counts and settings of one type. */
export const typeRow = Effect.fnUntraced(function*(
  tx: Attempt,
  type: Tuple.Element
): Effect.fn.Return<JobTypeRow, InvalidOption, Transaction> {
  const [counts, runs, isPaused, schedules, mask, oldestDueAt] = yield* withModel(type, (model) =>
    Effect.all([
      Listing.counts(model),
      Listing.runs(model),
      Settings.isPaused(model),
      ScheduleAdmin.list(model),
      readRecord(tx, type),
      oldestOf(model)
    ], { concurrency: "unbounded" }))
  return {
    type: elementOf(type),
    counts,
    runs,
    isPaused,
    oldestDueAt,
    schedules: schedules.length,
    hasRecord: mask !== undefined
  }
})

/** When the first of the jobs that wait was due. */
const oldestOf = (model: JobTypeModel) =>
  withJobScope(model, ({ keys, tx }) => {
    const first = (prefix: Uint8Array) => {
      const { begin, end } = Tuple.range([], prefix)
      return tx.getRange(begin, end, { limit: 1, snapshot: true })
    }
    return Effect.map(Effect.zip(first(keys.now), first(keys.pending)), ([[now], [pending]]) => {
      const times = [now && keys.nowPlaceOf(now.key), pending && keys.placeOf(pending.key)].flatMap((position) =>
        position === undefined ? [] : [position.scheduledAt]
      )
      return times.length === 0 ? undefined : Math.min(...times)
    })
  })

/** A page of types. */
export const jobTypes = Effect.fnUntraced(function*(
  input?: { readonly limit?: number | undefined; readonly after?: string | undefined }
): Effect.fn.Return<JobTypePage, InvalidOption, Transaction> {
  const options = yield* Paging.optionsOf(input)
  const limit = yield* Paging.limitOf(options.limit, TYPES_DEFAULT, TYPES_LIMIT)
  const tx = yield* CurrentAttempt
  const prefix = typesPrefix(tx.prefix)
  const from = yield* Paging.beginOf(Tuple.range([], prefix), prefix, options.after)
  const { next, types } = yield* typesFrom(tx, from, limit)
  return {
    types: yield* Effect.forEach(types, (type) => typeRow(tx, type), { concurrency: 8 }),
    next: next === undefined ? undefined : Paging.cursorAt(next, prefix)
  }
})

// --- jobs ---

const jobRow = (type: Tuple.Element, id: Tuple.Element, row: Row, data: Value): JobRow => ({
  type: elementOf(type),
  id: elementOf(id),
  state: row.state,
  data,
  attempts: row.attempts,
  priority: row.priority,
  scheduledAt: row.scheduledAt,
  addedAt: row.addedAt,
  endedAt: row.state === "finished" || row.state === "dead" ? row.endedAt : undefined,
  error: sanitizeText(row.error),
  isResubmitted: row.resubmit !== undefined,
  waitsFor: isWaiting(row) ? row.parents!.waits : 0,
  key: row.key === undefined ? undefined : elementOf(row.key)
})

const showing = (mask: Mask | undefined, { values }: ReadOptions) => ({ mask, values: values === true })

/** A page of jobs. */
export const jobs = Effect.fnUntraced(function*(
  type: Tuple.Element,
  input?: JobOptions
): Effect.fn.Return<JobPage, JobTypeLookupError, Transaction> {
  const options = yield* Paging.optionsOf(input)
  if (options.state !== undefined && !STATES.includes(options.state)) {
    return yield* Paging.refuse("state", `must be one of ${STATES.join(", ")}`)
  }
  const tx = yield* CurrentAttempt
  const { after: cursor, limit } = options
  return yield* withType(type, (model) =>
    Effect.gen(function*() {
      const mask = yield* readRecord(tx, type)
      const { looked, next, rows } = yield* Listing.pageOf(model, { state: options.state, limit, cursor })
      return {
        looked,
        next,
        jobs: rows.map(({ data, id, row }) => jobRow(type, id, row, valueOfBytes(data, showing(mask, options))))
      }
    }))
})

/** A page as a walk needs it. */
export const walkedJobs =
  (type: Tuple.Element, input?: JobOptions): PageAfter<JobRow, JobTypeLookupError> => (limit, after) =>
    Effect.map(
      jobs(type, { ...input, limit: atMost(input?.limit, limit), after: after ?? input?.after }),
      (page) => ({ rows: page.jobs, looked: page.looked, next: page.next })
    )

/** All jobs that are meant, page by page. */
export const allJobRows = (type: Tuple.Element, input?: JobOptions) => streamOf(WALK_ROWS, walkedJobs(type, input))

/** One job. */
export const job = Effect.fnUntraced(function*(
  type: Tuple.Element,
  id: Tuple.Element,
  input?: ReadOptions
): Effect.fn.Return<JobRow, JobTypeLookupError | InvalidId | JobNotFound, Transaction> {
  const options = yield* Paging.optionsOf(input)
  const tx = yield* CurrentAttempt
  return yield* withType(type, (model) =>
    Effect.gen(function*() {
      yield* checkId(model, id)
      const keys = keysOf(tx.prefix, type)
      const bytes = yield* tx.get(keys.job(id), true)
      if (bytes === undefined) return yield* new JobNotFound({ type, id })
      const row = decode(bytes)
      if (row === undefined) return yield* new InvalidOption({ option: "id", problem: DAMAGED })
      const { data } = yield* readData(tx, keys, id, row)
      return jobRow(type, id, row, valueOfBytes(data, showing(yield* readRecord(tx, type), options)))
    }))
})

const DAMAGED = "names a job whose row cannot be read: it is damaged. Removing it takes it away"

/** Asks for another run. */
const resubmit = (model: JobTypeModel, id: Tuple.Element) =>
  Effect.gen(function*() {
    const again = againOf(model.type)
    if (again !== undefined) {
      const tx = yield* CurrentAttempt
      const jobScope: JobScope = { model, tx, keys: keysOf(tx.prefix, model.type) }
      yield* checkId(model, id)
      const row = yield* tryLoad(jobScope, id)
      if (row !== undefined && row !== "unreadable" && hasEnded(row.state)) {
        yield* again(jobScope, id, row)
        return "pending" as const
      }
    }
    return yield* Operations.resubmit(model, id)
  })

/** Runs a dead or finished job again. */
export const requeueJob = (
  type: Tuple.Element,
  id: Tuple.Element
): Effect.Effect<State, JobTypeLookupError | InvalidId | JobNotFound, Transaction> =>
  withType(type, (model) =>
    Effect.catchTags(resubmit(model, id), {
      // no data is given
      InvalidData: Effect.die,
      JobTooLarge: Effect.die
    }))

/** Removes a job, whatever it does, and one that is damaged. */
export const removeJob = (
  type: Tuple.Element,
  id: Tuple.Element
): Effect.Effect<void, JobTypeLookupError | InvalidId | JobNotFound, Transaction> =>
  withType(type, (model) => Operations.remove(model, id))

/** Which jobs are meant, of many. */
export interface ManyJobs {
  /** Leave it out to select by no state: `undefined` fails with `InvalidOption`. */
  readonly state?: State
  /** Is told after each pass how many it has been so far. */
  readonly onProgress?: ((count: number) => void) | undefined
}

/** Runs all dead or all finished jobs again, in passes. Succeeds with how many. */
export const requeueJobs = (
  type: Tuple.Element,
  options: ManyJobs = {}
): Effect.Effect<number, JobTypeLookupError | BackendError, Tenant> =>
  inPasses(type, (model) => Bulk.requeueAll(model, options, againOf(type)))

/** Removes all jobs, or all of a state, in passes. Succeeds with how many. */
export const removeJobs = (
  type: Tuple.Element,
  options: ManyJobs = {}
): Effect.Effect<number, JobTypeLookupError | BackendError, Tenant> =>
  inPasses(type, (model) => Bulk.removeAll(model, options))

/** Lets nobody take jobs of a type any more. */
export const pause = (type: Tuple.Element): Effect.Effect<void, JobTypeLookupError, Transaction> =>
  withType(type, Settings.pause)

/** Lets jobs of a type be taken again. */
export const resume = (type: Tuple.Element): Effect.Effect<void, JobTypeLookupError, Transaction> =>
  withType(type, Settings.resume)

// --- schedules ---

/** The schedules of a type. */
export const schedules = (
  type: Tuple.Element
): Effect.Effect<ReadonlyArray<ScheduleRow>, JobTypeLookupError, Transaction> =>
  Effect.map(
    withType(type, ScheduleAdmin.list),
    (found) => found.map((one): ScheduleRow => ({ ...one, type: elementOf(type) }))
  )

const ofSchedule =
  <A>(use: (model: JobTypeModel, name: string) => Effect.Effect<A, ScheduleNotFound | InvalidOption, Transaction>) =>
  (type: Tuple.Element, name: string): Effect.Effect<A, ScheduleNotFound | JobTypeLookupError, Transaction> =>
    withType(type, (model) => use(model, name))

export const pauseSchedule = ofSchedule(ScheduleAdmin.pause)
export const resumeSchedule = ofSchedule(ScheduleAdmin.resume)
export const resetSchedule = ofSchedule(ScheduleAdmin.reset)
export const removeSchedule = ofSchedule(ScheduleAdmin.remove)
export const runSchedule = ofSchedule(ScheduleAdmin.run)
