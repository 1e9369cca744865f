/**
 * The transaction effects on one job: what a creator and a holder can ask for. Everything is checked before anything is
 * written.
 */
import type * as Context from "effect/Context"
import type * as DateTime from "effect/DateTime"
import type * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import { formatThrown } from "../../diagnostics/formatError.ts"
import { millisOfTime } from "../../encoding/timeInput.ts"
import { type TraceContext, currentTraceContext } from "../../telemetry/traceContext.ts"
import {
  type Halt,
  InvalidData,
  type InvalidId,
  InvalidOption,
  JobExists,
  JobNotFound,
  type JobTooLarge,
  type ParentNotFound,
  type UnreadableData
} from "../definition/errors.ts"
import type { State } from "../definition/layout.ts"
import {
  checkId,
  decodeData,
  elementProblem,
  encodeData,
  isPriority,
  type JobScope,
  type JobTypeModel,
  millisOf,
  optionsOf,
  PRIORITY_LIMIT,
  retryDelay,
  TIME_LIMIT_MILLIS,
  withJobScope
} from "../definition/model.ts"
import { addChild, findParents } from "../storage/dependents.ts"
import * as Places from "../storage/indexes.ts"
import { type Job, lockOf, makeJob, settles } from "../storage/job.ts"
import { declareSecrets } from "../storage/manifest.ts"
import { countOnCommit } from "../storage/metrics.ts"
import { sameElement, sameKey } from "../storage/parents.ts"
import * as Removal from "../storage/removal.ts"
import { readData, type Row } from "../storage/row.ts"
import * as Lifecycle from "../storage/stateMachine.ts"
import { checkDependencies, type DependencyOptions } from "./dependencies.ts"

/**
 * How a job is added.
 *
 * @since 0.1.0
 * @category models
 */
export interface AddOptions extends DependencyOptions {
  /** When the job is due: at once if absent. Not together with `delay`. */
  readonly scheduledAt?: DateTime.DateTime.Input | undefined
  /** How long after now the job is due. Not together with `scheduledAt`. */
  readonly delay?: Duration.Input | undefined
  /** What happens when the id is there already: `"error"` if absent. */
  readonly ifExists?: "error" | "resubmit" | "ignore" | undefined
  /** A whole number from -100 to 100, 0 if absent: of the due jobs the highest is taken first. */
  readonly priority?: number | undefined
  /** What `maxRunningPerConcurrencyKey` counts by: any element of a tuple, or a tuple. */
  readonly concurrencyKey?: Tuple.Element | undefined
}

/**
 * What an `add` did.
 *
 * @since 0.1.0
 * @category models
 */
export type AddResult = "added" | "resubmitted" | "ignored"

/** What an `add` can fail with. */
export type AddError = InvalidId | InvalidOption | InvalidData | JobTooLarge | JobExists | ParentNotFound

type BadInput = InvalidId | InvalidOption

const invalid = (model: JobTypeModel, option: string, problem: string) =>
  Effect.fail(new InvalidOption({ type: model.type, option, problem }))

/** A time in milliseconds, or `undefined` where none is given. */
export const timeOf = (
  model: JobTypeModel,
  option: string,
  input: DateTime.DateTime.Input | undefined
): Effect.Effect<number | undefined, InvalidOption> => {
  if (input === undefined) return Effect.undefined
  const millis = millisOfTime(input)
  return Math.abs(millis) <= TIME_LIMIT_MILLIS
    ? Effect.succeed(Math.round(millis) + 0)
    : invalid(model, option, "must be a time: a DateTime, a Date, milliseconds since 1970 or an ISO string")
}

const scheduleOf = Effect.fnUntraced(function*(model: JobTypeModel, options: AddOptions, now: number) {
  const at = yield* timeOf(model, "scheduledAt", options.scheduledAt)
  if (options.delay === undefined) return at
  if (at !== undefined) return yield* invalid(model, "delay", "cannot be used together with scheduledAt")
  const millis = millisOf(options.delay)
  if (millis === 0) return undefined
  return millis === undefined || now + millis > TIME_LIMIT_MILLIS
    ? yield* invalid(model, "delay", "must be a duration that ends at some time")
    : Math.round(now + millis)
})

const checkAdd = Effect.fnUntraced(function*(model: JobTypeModel, options: AddOptions) {
  const { ifExists = "error", concurrencyKey, priority = 0 } = options
  if (!["error", "resubmit", "ignore"].includes(ifExists)) {
    return yield* invalid(model, "ifExists", "must be \"error\", \"resubmit\" or \"ignore\"")
  }
  if (!isPriority(priority)) {
    return yield* invalid(model, "priority", `must be a whole number from -${PRIORITY_LIMIT} to ${PRIORITY_LIMIT}`)
  }
  const problem = concurrencyKey === undefined ? undefined : elementProblem(concurrencyKey)
  if (problem !== undefined) return yield* invalid(model, "concurrencyKey", `cannot be used: ${problem}`)
  return { ifExists, priority: priority + 0, key: concurrencyKey }
})

/** All that an add asks for, checked. */
const checkAll = Effect.fnUntraced(
  function*(model: JobTypeModel, id: Tuple.Element, input: AddOptions | undefined, now: number) {
    const options = yield* optionsOf(model, input)
    yield* checkId(model, id)
    const asked = yield* checkAdd(model, options)
    const dependencies = yield* checkDependencies(model, options)
    return { ...asked, ...dependencies, scheduledAt: yield* scheduleOf(model, options, now) }
  }
)

/** What most adds ask for, who have no options: there is nothing to check. */
const PLAIN: Effect.Success<ReturnType<typeof checkAll>> = {
  ifExists: "error",
  priority: 0,
  key: undefined,
  dies: true,
  parents: [],
  scheduledAt: undefined
}

/** Encodes data for the store, and records its secrets: this process may be newer than every worker. */
const encodeToStore = ({ model, tx }: JobScope, id: Tuple.Element, data: unknown) =>
  Effect.flatMapEager(
    encodeData(model, id, data),
    (bytes) => Effect.mapEager(declareSecrets(tx, model), () => bytes)
  )

const encodeOptional = (jobScope: JobScope, id: Tuple.Element, data: unknown) =>
  data === undefined ? Effect.undefined : encodeToStore(jobScope, id, data)

export const add = (
  model: JobTypeModel,
  id: Tuple.Element,
  data: unknown,
  input?: AddOptions
): Effect.Effect<AddResult, AddError, Transaction> =>
  withJobScope(model, (jobScope, context) => addTo(jobScope, id, data, input, context))

/** The same in a transaction that is at hand, and in the context of its fiber. It begins at once. */
export const addTo = Effect.fnUntracedEager(function*(
  jobScope: JobScope,
  id: Tuple.Element,
  data: unknown,
  input: AddOptions | undefined,
  context: Context.Context<never>
): Effect.fn.Return<AddResult, AddError> {
  const { model } = jobScope
  const now = jobScope.tx.timeMillis
  const { dies, ifExists, key, parents, priority, scheduledAt } =
    input === undefined && elementProblem(id) === undefined
      ? PLAIN
      : yield* checkAll(model, id, input, now)
  const bytes = yield* encodeToStore(jobScope, id, data)
  const row = yield* Places.load(jobScope, id)
  if (row === undefined) {
    const rows = parents.length === 0 ? [] : yield* findParents(jobScope, id, parents)
    const trace = currentTraceContext(context)
    const order = scheduledAt === undefined ? yield* Places.orderNow(jobScope) : undefined
    const added = Lifecycle.newRow({
      data: bytes,
      priority,
      key,
      trace,
      scheduledAt: scheduledAt ?? now,
      addedAt: now,
      order
    })
    if (parents.length === 0) Places.change(jobScope, id, undefined, added)
    else yield* addChild(jobScope, id, added, { parents, rows, dies })
    return "added"
  }
  if (ifExists === "ignore") return "ignored"
  if (ifExists === "error") return yield* new JobExists({ type: model.type, id })
  yield* Lifecycle.askAgain(jobScope, id, row, { scheduledAt, data: bytes })
  return "resubmitted"
})

/**
 * Adds a job that is due at once, of data that lies in the store already: whoever adds it may not know its type. The id must
 * be new.
 */
export const addStored = (
  jobScope: JobScope,
  id: Tuple.Element,
  data: Uint8Array,
  trace: TraceContext | undefined
): Effect.Effect<void> =>
  Effect.map(Places.orderNow(jobScope), (order) => {
    const now = jobScope.tx.timeMillis
    const row = { data, priority: 0, key: undefined, trace, scheduledAt: now, addedAt: now, order }
    Places.change(jobScope, id, undefined, Lifecycle.newRow(row))
  })

const found = (jobScope: JobScope, id: Tuple.Element): Effect.Effect<Row, InvalidId | JobNotFound> =>
  Effect.flatMap(
    Effect.andThen(checkId(jobScope.model, id), Places.load(jobScope, id)),
    (row) => row === undefined ? Effect.fail(new JobNotFound({ type: jobScope.model.type, id })) : Effect.succeed(row)
  )

/** Removes a job, also one whose row is damaged: nobody could get rid of it otherwise. */
export const remove = (
  model: JobTypeModel,
  id: Tuple.Element
): Effect.Effect<void, InvalidId | JobNotFound, Transaction> =>
  withJobScope(model, (jobScope) => removeFrom(jobScope, id))

const removeFrom = Effect.fnUntraced(function*(
  jobScope: JobScope,
  id: Tuple.Element
): Effect.fn.Return<void, InvalidId | JobNotFound> {
  yield* checkId(jobScope.model, id)
  const row = yield* Places.tryLoad(jobScope, id)
  if (row === undefined) return yield* new JobNotFound({ type: jobScope.model.type, id })
  if (row !== "unreadable") return yield* Removal.removeJob(jobScope, id, row)
  const bytes = yield* jobScope.tx.get(jobScope.keys.job(id))
  yield* Removal.removeDamaged(jobScope, id, bytes!)
})

interface ResubmitOptions {
  readonly scheduledAt?: DateTime.DateTime.Input | undefined
  readonly data?: unknown
}

export const resubmit = (
  model: JobTypeModel,
  id: Tuple.Element,
  input?: ResubmitOptions
): Effect.Effect<State, BadInput | JobNotFound | InvalidData | JobTooLarge, Transaction> =>
  withJobScope(model, (jobScope) => resubmitIn(jobScope, id, input))

const resubmitIn = Effect.fnUntraced(function*(
  jobScope: JobScope,
  id: Tuple.Element,
  input: ResubmitOptions | undefined
): Effect.fn.Return<State, BadInput | JobNotFound | InvalidData | JobTooLarge> {
  const { model } = jobScope
  const options = yield* optionsOf(model, input)
  yield* checkId(model, id)
  const scheduledAt = yield* timeOf(model, "scheduledAt", options.scheduledAt)
  const data = yield* encodeOptional(jobScope, id, options.data)
  const row = yield* found(jobScope, id)
  return (yield* Lifecycle.askAgain(jobScope, id, row, { scheduledAt, data })).state
})

/** A waiting job has another priority, another key, or both; succeeds with whether it was waiting. */
export const move = (
  model: JobTypeModel,
  id: Tuple.Element,
  input: Pick<AddOptions, "priority" | "concurrencyKey">
): Effect.Effect<boolean, BadInput | JobNotFound, Transaction> =>
  withJobScope(model, (jobScope) =>
    Effect.gen(function*() {
      const options = yield* optionsOf(model, input)
      const row = yield* found(jobScope, id)
      const { key, priority } = yield* checkAdd(model, {
        priority: options.priority ?? row.priority,
        concurrencyKey: "concurrencyKey" in options ? options.concurrencyKey : row.key
      })
      if (row.state !== "pending") return false
      const isSame = priority === row.priority && sameKey(key, row.key)
      if (!isSame) yield* Lifecycle.moveTo(jobScope, id, row, { priority, key })
      return true
    }))

/** A dead job is pending again, its attempts back to 0. */
export const requeue = (
  model: JobTypeModel,
  id: Tuple.Element
): Effect.Effect<boolean, InvalidId | JobNotFound, Transaction> =>
  withJobScope(model, (jobScope) =>
    Effect.flatMap(found(jobScope, id), (row) =>
      row.state === "dead"
        ? Effect.as(Lifecycle.askAgain(jobScope, id, row, { scheduledAt: undefined, data: undefined }), true)
        : Effect.succeed(false)))

export const getState = (
  model: JobTypeModel,
  id: Tuple.Element
): Effect.Effect<State, InvalidId | JobNotFound, Transaction> =>
  withJobScope(model, (jobScope) => Effect.map(found(jobScope, id), (row) => row.state))

const readDecoded = (jobScope: JobScope, id: Tuple.Element, row: Row): Effect.Effect<any, UnreadableData> =>
  Effect.flatMap(
    readData(jobScope.tx, jobScope.keys, id, row),
    ({ data }) => Effect.fromResult(decodeData(jobScope.model, id, data))
  )

export const getData = (
  model: JobTypeModel,
  id: Tuple.Element
): Effect.Effect<any, InvalidId | JobNotFound | UnreadableData, Transaction> =>
  withJobScope(model, (jobScope) => Effect.flatMap(found(jobScope, id), (row) => readDecoded(jobScope, id, row)))

/** A job as its holder's operation finds it. */
interface Holding {
  readonly jobScope: JobScope
  readonly job: Job<unknown>
  readonly row: Row
  readonly lock: Uint8Array
}

/** Runs a holder's operation: the job must be of this type, and still be held. */
const held = <A, E>(
  model: JobTypeModel,
  job: Job<unknown>,
  use: (holding: Holding) => Effect.Effect<A, E>
): Effect.Effect<A, E | Halt | InvalidOption, Transaction> =>
  withJobScope(model, (jobScope): Effect.Effect<A, E | Halt | InvalidOption> => {
    const lock = lockOf(job)
    // a type can be an array: what counts is what it packs to
    if (lock === undefined || !sameElement(job.type, model.type)) {
      return invalid(model, "job", "must be a job of this type that accept gave, or a handler got")
    }
    return Effect.flatMap(Places.loadHeld(jobScope, job.id, lock), (row) => use({ jobScope, job, row, lock }))
  })

/** The same for an operation that ends the run. */
const ending = <A, E>(
  model: JobTypeModel,
  job: Job<unknown>,
  use: (holding: Holding) => Effect.Effect<A, E>
): Effect.Effect<A, E | Halt | InvalidOption, Transaction> =>
  held(model, job, (holding) =>
    Effect.tap(use(holding), () => {
      settles(holding.jobScope.tx, holding.lock)
      return Effect.void
    }))

type LeaseError = Halt | InvalidOption | InvalidData | JobTooLarge

export const update = (
  model: JobTypeModel,
  job: Job<unknown>,
  data?: unknown
): Effect.Effect<Job<any>, LeaseError, Transaction> =>
  held(model, job, (holding) =>
    data !== undefined ? renewWith(holding, data) : Effect.map(
      Lifecycle.renew(holding.jobScope, job.id, holding.row, undefined),
      (after) => makeJob(model.type, job.id, holding.lock, after, job.data)
    ))

export const updateProgress = (
  model: JobTypeModel,
  job: Job<unknown>,
  change: (data: any) => unknown
): Effect.Effect<Job<any>, LeaseError | UnreadableData, Transaction> =>
  held(model, job, (holding) => changeData(holding, change))

const changeData = Effect.fnUntraced(function*(
  holding: Holding,
  change: (data: any) => unknown
): Effect.fn.Return<Job<any>, LeaseError | UnreadableData> {
  const { job, jobScope, row } = holding
  const { model } = jobScope
  if (typeof change !== "function") return yield* invalid(model, "change", "must be a function")
  return yield* renewWith(holding, change(yield* readDecoded(jobScope, job.id, row)))
})

/** Renews a lease with new data. The returned job has the data as a reader of the store gets it. */
const renewWith = Effect.fnUntraced(function*(
  { job, lock, jobScope, row }: Holding,
  data: unknown
): Effect.fn.Return<Job<any>, LeaseError> {
  const { model } = jobScope
  const bytes = yield* encodeToStore(jobScope, job.id, data)
  const stored = yield* Effect.fromResult(
    Result.mapError(
      decodeData(model, job.id, bytes),
      ({ field, id, problem, type }) => new InvalidData({ type, id, field, problem })
    )
  )
  return makeJob(model.type, job.id, lock, yield* Lifecycle.renew(jobScope, job.id, row, bytes), stored)
})

export const finish = (
  model: JobTypeModel,
  job: Job<unknown>,
  data?: unknown
): Effect.Effect<void, LeaseError, Transaction> =>
  ending(model, job, ({ jobScope, row }) =>
    Effect.flatMap(
      encodeOptional(jobScope, job.id, data),
      (bytes) =>
        Effect.andThen(
          Lifecycle.complete(jobScope, job.id, row, bytes),
          countOnCommit(jobScope.tx, model.type, "finished", 1)
        )
    ))

export const resubmitJob = (
  model: JobTypeModel,
  job: Job<unknown>,
  input?: { readonly scheduledAt?: DateTime.DateTime.Input | undefined }
): Effect.Effect<Job<any>, Halt | InvalidOption, Transaction> =>
  held(model, job, (holding) => resubmitHeld(holding, input))

const resubmitHeld = Effect.fnUntraced(function*(
  { job, lock, jobScope, row }: Holding,
  input: Pick<ResubmitOptions, "scheduledAt"> | undefined
): Effect.fn.Return<Job<any>, InvalidOption> {
  const { model } = jobScope
  const options = yield* optionsOf(model, input)
  const scheduledAt = yield* timeOf(model, "scheduledAt", options.scheduledAt)
  const renewed = yield* Lifecycle.renew(jobScope, job.id, row, undefined)
  const after = yield* Lifecycle.askAgain(jobScope, job.id, renewed, { scheduledAt, data: undefined })
  return makeJob(model.type, job.id, lock, after, job.data)
})

export const isResubmitted = (
  model: JobTypeModel,
  job: Job<unknown>
): Effect.Effect<boolean, InvalidOption, Transaction> =>
  Effect.catchIf(
    held(model, job, ({ row }) => Effect.succeed(row.resubmit !== undefined)),
    (error): error is Halt => error._tag === "Halt",
    () => Effect.succeed(false)
  )

export const fail = (
  model: JobTypeModel,
  job: Job<unknown>,
  error: unknown
): Effect.Effect<State, Halt | InvalidOption, Transaction> =>
  ending(model, job, ({ jobScope, row }) =>
    Effect.flatMap(
      retryDelay(model, row.attempts, jobScope.tx.timeMillis, error),
      (delay) =>
        Lifecycle.failRun(jobScope, job.id, row, {
          error: formatThrown(error),
          nextAt: delay === undefined ? undefined : jobScope.tx.timeMillis + delay
        })
    ))

export const release = (
  model: JobTypeModel,
  job: Job<unknown>
): Effect.Effect<void, Halt | InvalidOption, Transaction> =>
  ending(model, job, ({ jobScope, row }) => Lifecycle.handBack(jobScope, job.id, row))
