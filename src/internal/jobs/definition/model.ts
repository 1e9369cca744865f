/**
 * What the jobs of one type are to the runtime: the definition with its options checked, and its keys in a tenant.
 */
import * as Cause from "effect/Cause"
import type * as Context from "effect/Context"
import * as DateTime from "effect/DateTime"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Schedule from "effect/Schedule"
import * as Schema from "effect/Schema"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { type Codec, codecOf, packData, unpackValue } from "../../encoding/codec.ts"
import { maskOf } from "../../encoding/redaction.ts"
import type { Mask } from "../../encoding/redactionMask.ts"
import { millisOfDuration } from "../../encoding/timeInput.ts"
import { isResolved } from "../../runtime/eager.ts"
import { logError } from "../../telemetry/logging.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { withAttempt } from "../../transaction/service.ts"
import { InvalidData, InvalidId, InvalidOption, JobTooLarge, render, UndecodableData } from "./errors.ts"
import { JobKeys } from "./layout.ts"

/** The longest data: with that of the next run beside it, it still leaves room in a transaction. */
export const DATA_LIMIT_BYTES = 4_000_000

/** The longest packed id, and the longest key: both lie in one key of the store, with the type and two numbers. */
export const ID_LIMIT_BYTES = 4_000

/** The longest packed type, for the same reason. */
export const MAX_TYPE_BYTES = 1_500

/** The shortest activity timeout: heartbeats are commits, and there are three of them in a timeout. */
export const MIN_LEASE_TIMEOUT_MILLIS = 100

/** So many priorities on both sides of 0: a worker may have to look at each one that is in use. */
export const MAX_PRIORITY = 100

/** A schedule is followed for so many steps; a later attempt waits as long as this one. */
const MAX_REPLAY_STEPS = 1_000

/** So many runs in a window of time. */
export interface Rate {
  readonly limit: number
  readonly windowMillis: number
}

/** The most runs that a rate can allow in its window: each is written down with its time. */
export const MAX_RUNS_PER_WINDOW = 1_000

/** A window is no longer than this: longer ones are schedules. */
const MAX_RATE_WINDOW_MILLIS = 366 * 86_400_000

export interface JobTypeModel {
  readonly type: Tuple.Element
  readonly schema: Schema.Constraint
  readonly codec: Codec
  /** What of the data is redacted. */
  readonly mask: () => Mask
  readonly leaseTimeoutMillis: number
  readonly retry: Schedule.Schedule<unknown, unknown>
  readonly maxAttempts: number
  /** How long a finished and a dead job stay; `Infinity` until they are removed. */
  readonly retentionMillis: number
  readonly deadRetentionMillis: number
  /** Nobody has said how long: a process that does not use the type need not stay awake for it. */
  readonly hasExplicitRetention: boolean
  /** How long a job with data that this version cannot read waits for one that can. */
  readonly undecodableGraceMillis: number
  readonly maxRunning: number
  readonly maxRunningPerConcurrencyKey: number
  /** A due job counts as one priority higher each time it has waited for so long; `Infinity` for never. */
  readonly agingMillis: number
  readonly rateLimit: Rate | undefined
  readonly rateLimitPerConcurrencyKey: Rate | undefined
  /**
   * What follows, in the same transaction, when a job has finished, died, or is removed before it did either: `data` is what
   * is stored of it.
   */
  readonly onEnded: ((jobScope: JobScope, id: Tuple.Element, data: Uint8Array) => Effect.Effect<void>) | undefined
}

export interface JobTypeOptions {
  readonly data: Schema.Codec<any, any, never, never>
  readonly leaseTimeout?: Duration.Input | undefined
  readonly retry?: Schedule.Schedule<unknown, unknown> | undefined
  readonly maxAttempts?: number | undefined
  readonly retention?: Retention | undefined
  readonly undecodableGrace?: Duration.Input | undefined
  readonly maxRunning?: number | undefined
  readonly maxRunningPerConcurrencyKey?: number | undefined
  readonly aging?: Duration.Input | undefined
  readonly rateLimit?: RateInput | undefined
  readonly rateLimitPerConcurrencyKey?: RateInput | undefined
}

interface RateInput {
  readonly limit: number
  readonly window: Duration.Input
}

/** `undefined` for what is no rate. */
const parseRate = (input: RateInput | undefined): Rate | undefined => {
  if (typeof input !== "object" || input === null) return undefined
  const windowMillis = Math.ceil(parseDurationMillis(input.window) ?? 0)
  const isRate = Number.isInteger(input.limit) && input.limit >= 1 && input.limit <= MAX_RUNS_PER_WINDOW &&
    windowMillis >= 1 && windowMillis <= MAX_RATE_WINDOW_MILLIS
  return isRate ? { limit: input.limit, windowMillis } : undefined
}

/** A holder may be silent for so long unless its type says otherwise. */
const DEFAULT_LEASE_TIMEOUT = "30 seconds"

/** As for messages of servers: longer than a deploy takes to reach every process. */
const UNDECODABLE_GRACE_DEFAULT = "10 minutes"

/** How long jobs stay that have ended, for both kinds or for each. */
export type Retention = Duration.Input | {
  readonly finished?: Duration.Input | undefined
  readonly dead?: Duration.Input | undefined
}

/** Long enough to look at what was done; nothing grows for ever. */
const DEFAULT_FINISHED_RETENTION = "7 days"

/** What died waits for somebody who decides, and people go on holiday. */
const DEFAULT_DEAD_RETENTION = "90 days"

interface RetentionByState {
  readonly finished: Duration.Input
  readonly dead: Duration.Input
}

/** What is not by state is a duration, which can be an object, too: that of finished jobs. */
const resolveRetention = (retention: Retention | undefined): RetentionByState => {
  const isByState = typeof retention === "object" && retention !== null &&
    ("finished" in retention || "dead" in retention)
  const { dead = DEFAULT_DEAD_RETENTION, finished = DEFAULT_FINISHED_RETENTION } = isByState
    ? retention
    : { finished: retention as Duration.Input | undefined }
  return { dead, finished }
}

/** A failed job runs again soon at first, and every five minutes in the end. */
export const defaultRetry: Schedule.Schedule<unknown, unknown> = Schedule.min([
  Schedule.exponential("1 second"),
  Schedule.spaced("5 minutes")
])

/** A duration in milliseconds, `undefined` for what is none. */
export const parseDurationMillis = (input: unknown): number | undefined => {
  const millis = millisOfDuration(input)
  return millis >= 0 ? millis : undefined
}

/** Whether a value is a whole number from 1, or `Infinity`. */
export const isCount = (value: unknown): value is number =>
  value === Infinity || (Number.isSafeInteger(value) && (value as number) >= 1)

/** Whether a value is a priority. */
export const isPriority = (value: unknown): value is number =>
  Number.isInteger(value) && Math.abs(value as number) <= MAX_PRIORITY

interface Prioritized {
  readonly priority: number
  readonly scheduledAt: number
}

/**
 * Which of two due jobs is taken first, as a sort has it. With aging a job that is due for one step of it longer is as
 * urgent as one of the next higher priority: as both age alike, their order does not change while they wait.
 */
export const compareClaimOrder = ({ agingMillis }: JobTypeModel) => (a: Prioritized, b: Prioritized): number =>
  agingMillis === Infinity || a.priority === b.priority
    ? b.priority - a.priority || a.scheduledAt - b.scheduledAt
    : (a.scheduledAt - a.priority * agingMillis) - (b.scheduledAt - b.priority * agingMillis) || b.priority - a.priority

/** What is wrong with an activity timeout, if something is. */
export const validateLeaseTimeout = (millis: number | undefined): string | undefined =>
  millis === undefined || !Number.isFinite(millis) || millis < MIN_LEASE_TIMEOUT_MILLIS
    ? `must be a finite duration of at least ${MIN_LEASE_TIMEOUT_MILLIS} ms`
    : undefined

const validateType = (type: Tuple.Element): string | undefined => {
  const packed = Tuple.packResult([type])
  if (Result.isFailure(packed)) return `must be a tuple element: ${packed.failure.message}`
  return packed.success.length > MAX_TYPE_BYTES
    ? `is too long: packed it has ${packed.success.length} bytes, and at most ${MAX_TYPE_BYTES} fit`
    : undefined
}

/** Returns the first invalid option of a definition, or `undefined` if the definition is valid. */
export const validateDefinition = (
  type: Tuple.Element,
  options: JobTypeOptions
): { readonly option: string; readonly problem: string } | undefined => {
  const problem = (option: string, requirement: string | undefined) =>
    requirement === undefined ? undefined : { option, problem: requirement }
  const checkCount = (option: "maxAttempts" | "maxRunning" | "maxRunningPerConcurrencyKey") =>
    problem(option, isCount(options[option] ?? 1) ? undefined : "must be a whole number of at least 1, or Infinity")
  const checkRate = (option: "rateLimit" | "rateLimitPerConcurrencyKey") =>
    problem(
      option,
      options[option] === undefined || parseRate(options[option]) !== undefined
        ? undefined
        : `must be { limit, window }: a whole number from 1 to ${MAX_RUNS_PER_WINDOW}, and a duration of 1 ms to a year`
    )
  return problem("type", validateType(type)) ??
    problem("data", Schema.isSchema(options.data) ? undefined : "must be a schema") ??
    problem("leaseTimeout", validateLeaseTimeout(parseDurationMillis(options.leaseTimeout ?? DEFAULT_LEASE_TIMEOUT))) ??
    problem(
      "retention",
      Object.values(resolveRetention(options.retention)).some((duration) => parseDurationMillis(duration) === undefined)
        ? "must be a duration, or { finished, dead } with a duration each"
        : undefined
    ) ??
    problem(
      "undecodableGrace",
      parseDurationMillis(options.undecodableGrace ?? 0) === undefined ? "must be a duration" : undefined
    ) ??
    problem(
      "retry",
      Schedule.isSchedule(options.retry ?? defaultRetry) ? undefined : "must be a Schedule"
    ) ??
    problem(
      "aging",
      (parseDurationMillis(options.aging ?? Infinity) ?? 0) >= 1 ? undefined : "must be a duration of at least 1 ms"
    ) ??
    checkRate("rateLimit") ?? checkRate("rateLimitPerConcurrencyKey") ?? checkCount("maxAttempts") ?? checkCount("maxRunning") ??
    checkCount("maxRunningPerConcurrencyKey")
}

const models = new WeakMap<object, JobTypeModel>()

/** Remembers whose model it is. */
export const registerModel = <D extends object>(definition: D, model: JobTypeModel): D => {
  models.set(definition, model)
  return definition
}

/** The model of what `Jobs.make` gave; `undefined` for what it did not give. */
export const getModel = (definition: unknown): JobTypeModel | undefined =>
  typeof definition === "object" && definition !== null ? models.get(definition) : undefined

/** Builds the model of a definition. Throws a `TypeError` if the definition is invalid. */
export const make = (type: Tuple.Element, input: JobTypeOptions): JobTypeModel => {
  const options: JobTypeOptions = typeof input === "object" && input !== null ? input : { data: undefined as any }
  const invalid = validateDefinition(type, options)
  if (invalid !== undefined) {
    const name = invalid.option === "type" ? "Jobs.make" : `Jobs.make(${render(type)})`
    throw new TypeError(`${name}: ${invalid.option} ${invalid.problem}`)
  }
  const schema = options.data
  return {
    type,
    schema,
    codec: codecOf(schema),
    mask: () => maskOf(schema),
    leaseTimeoutMillis: parseDurationMillis(options.leaseTimeout ?? DEFAULT_LEASE_TIMEOUT) ?? 0,
    retry: options.retry ?? defaultRetry,
    maxAttempts: options.maxAttempts ?? Infinity,
    retentionMillis: parseDurationMillis(resolveRetention(options.retention).finished) ?? Infinity,
    deadRetentionMillis: parseDurationMillis(resolveRetention(options.retention).dead) ?? Infinity,
    hasExplicitRetention: options.retention !== undefined,
    undecodableGraceMillis: parseDurationMillis(options.undecodableGrace ?? UNDECODABLE_GRACE_DEFAULT) ?? 0,
    maxRunning: options.maxRunning ?? Infinity,
    maxRunningPerConcurrencyKey: options.maxRunningPerConcurrencyKey ?? Infinity,
    agingMillis: options.aging === undefined ? Infinity : parseDurationMillis(options.aging) ?? Infinity,
    rateLimit: parseRate(options.rateLimit),
    rateLimitPerConcurrencyKey: parseRate(options.rateLimitPerConcurrencyKey),
    onEnded: undefined
  }
}

let genericTemplate: JobTypeModel | undefined

/** The model of a type to those who have no definition of it: they know its jobs, and neither their data nor its options. */
export const genericModel = (type: Tuple.Element): JobTypeModel => ({
  ...genericTemplate ??= make("", { data: Schema.Unknown }),
  type
})

/** The options of an operation: an object, or none. */
export const requireOptions = <O extends object>(
  model: JobTypeModel,
  options: O | undefined
): Effect.Effect<O, InvalidOption> =>
  options === undefined || (typeof options === "object" && options !== null)
    ? Effect.succeed(options ?? {} as O)
    : Effect.fail(new InvalidOption({ type: model.type, option: "options", problem: "must be an object" }))

/** How long a caller is ready to wait, in milliseconds. */
export const parseWaitTimeout = (
  model: JobTypeModel,
  timeout: Duration.Input | undefined
): Effect.Effect<number, InvalidOption> => {
  const millis = timeout === undefined ? Infinity : parseDurationMillis(timeout)
  return millis === undefined
    ? Effect.fail(new InvalidOption({ type: model.type, option: "timeout", problem: "must be a duration" }))
    : Effect.succeed(millis)
}

/**
 * A string that two elements share when they are one key. Most are strings or whole numbers, and need not be packed: the
 * letter in front is none that a packed element begins with.
 */
export const elementToMapKey = (element: Tuple.Element): string => {
  if (typeof element === "string") return `s${element}`
  const isNumber = typeof element === "number" || typeof element === "bigint"
  return isNumber && Number.isSafeInteger(Number(element)) && !Object.is(element, -0)
    ? `n${element}`
    : Bytes.toText(Tuple.pack([element]))
}

/** Types of a tenant whose keys are remembered: a program can have any number, and use each once. */
const MAX_CACHED_TYPES = 200

/** A tenant's prefix, and a type: the keys are computed once. */
const keysCache = new WeakMap<Uint8Array, Map<string, JobKeys>>()

export const getJobKeys = (tenantPrefix: Uint8Array, type: Tuple.Element): JobKeys => {
  let byType = keysCache.get(tenantPrefix)
  if (byType === undefined) {
    byType = new Map()
    keysCache.set(tenantPrefix, byType)
  }
  const mapKey = elementToMapKey(type)
  let keys = byType.get(mapKey)
  if (keys === undefined) {
    if (byType.size >= MAX_CACHED_TYPES) byType.clear()
    keys = new JobKeys(tenantPrefix, type)
    byType.set(mapKey, keys)
  }
  return keys
}

/** Where an operation works. */
export interface JobScope {
  readonly model: JobTypeModel
  readonly tx: Attempt
  readonly keys: JobKeys
}

/** Runs an operation in the surrounding transaction; a write that was refused ends the try. */
export const withJobScope = <A, E>(
  model: JobTypeModel,
  use: (jobScope: JobScope, context: Context.Context<never>) => Effect.Effect<A, E>
): Effect.Effect<A, E, Transaction> =>
  withAttempt((tx, context): Effect.Effect<A, E> => {
    const jobScope = { model, tx, keys: getJobKeys(tx.prefix, model.type) }
    const effect = use(jobScope, context)
    if (isResolved(effect) && tx.failure === undefined) return effect
    return Effect.flatMap(
      effect,
      (value) => tx.failure === undefined ? Effect.succeed(value) : Effect.die(tx.failure)
    )
  })

/** Refuses an id that cannot be a key. */
export const checkId = (model: JobTypeModel, id: Tuple.Element): Effect.Effect<void, InvalidId> => {
  const problem = validateElement(id)
  return problem === undefined ? Effect.void : Effect.fail(new InvalidId({ type: model.type, problem }))
}

/** Why an element cannot be part of a job's keys, if it cannot. */
export const validateElement = (element: Tuple.Element): string | undefined => {
  if (Number.isSafeInteger(element)) return undefined
  const packed = Tuple.packResult([element])
  if (Result.isFailure(packed)) return packed.failure.message
  return packed.success.length > ID_LIMIT_BYTES
    ? `packed it has ${packed.success.length} bytes, and at most ${ID_LIMIT_BYTES} fit`
    : undefined
}

/** Data as it is stored. */
export const encodeData = (
  model: JobTypeModel,
  id: Tuple.Element,
  data: unknown
): Effect.Effect<Uint8Array, InvalidData | JobTooLarge> => {
  const encoded = model.codec.encode(data)
  if (Result.isFailure(encoded)) {
    return Effect.fail(new InvalidData({ type: model.type, id, ...encoded.failure }))
  }
  const packed = packData(encoded.success)
  if (Result.isFailure(packed)) return Effect.fail(new InvalidData({ type: model.type, id, ...packed.failure }))
  const bytes = packed.success
  return bytes.length <= DATA_LIMIT_BYTES ? Effect.succeed(bytes) : Effect.fail(
    new JobTooLarge({ type: model.type, id, bytes: bytes.length, limitBytes: DATA_LIMIT_BYTES })
  )
}

/** Data as its schema has it. */
export const decodeData = (
  model: JobTypeModel,
  id: Tuple.Element,
  bytes: Uint8Array
): Result.Result<any, UndecodableData> =>
  Result.mapError(
    Result.flatMap(
      Result.mapError(unpackValue(bytes), (problem) => ({ field: "", problem })),
      model.codec.decode
    ),
    (problem) => new UndecodableData({ type: model.type, id, ...problem })
  )

/** No time is later than this: who waits until then waits for ever. */
export const MAX_TIME_MILLIS = 8.64e15

/** Converts a stored time to a `DateTime`. The time is clamped, because a damaged row can hold any number. */
export const toDateTime = (millis: number): DateTime.Utc =>
  DateTime.makeUnsafe(Math.max(-MAX_TIME_MILLIS, Math.min(millis, MAX_TIME_MILLIS)) || 0)

/** Follows a schedule for so many steps. */
const replaySchedule = Effect.fnUntraced(function*(
  schedule: Schedule.Schedule<unknown, unknown>,
  attempts: number,
  nowMillis: number,
  failure: unknown
) {
  const step = yield* Schedule.toStep(schedule)
  let delay = 0
  let now = nowMillis
  for (let i = 0; i < Math.min(attempts, MAX_REPLAY_STEPS); i++) {
    delay = Duration.toMillis((yield* step(now, failure))[1])
    now += delay
  }
  return nowMillis + delay <= MAX_TIME_MILLIS ? Math.ceil(delay) : undefined
})

/**
 * How long a job waits after so many attempts, or `undefined` when its schedule has ended: also by a mistake of its
 * author, or by a wait beyond all times. Only the count is stored, so the schedule is followed from its start: any
 * process comes to the same answer.
 */
export const retryDelay = (
  model: JobTypeModel,
  attempts: number,
  nowMillis: number,
  failure: unknown
): Effect.Effect<number | undefined> => {
  if (attempts >= model.maxAttempts) return Effect.undefined
  // a schedule that has ended says so as a failure
  return Effect.catchCause(replaySchedule(model.retry, attempts, nowMillis, failure), (cause) =>
    Cause.hasDies(cause)
      ? Effect.as(
        logError(
          `jobs of type ${render(model.type)}: the schedule "retry" died, so this run was the last`,
          cause
        ),
        undefined
      )
      : Effect.undefined)
}
