/**
 * Implements `Admin.durableActions`: counting and listing durable actions with snapshot reads, and requeuing or
 * removing dead ones.
 */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import type { BackendError } from "../../../BackendError.ts"
import type { Tenant } from "../../../Tenant.ts"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import { formatValue } from "../../diagnostics/formatValue.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { unpackValue } from "../../encoding/codec.ts"
import * as Counters from "../../encoding/counters.ts"
import { validateFilterOptions } from "../../encoding/filterOptions.ts"
import type { Page } from "../../encoding/page.ts"
import { type State, STATES } from "../../jobs/definition/layout.ts"
import { getJobKeys, type JobScope } from "../../jobs/definition/model.ts"
import * as Bulk from "../../jobs/operations/bulk.ts"
import * as Listing from "../../jobs/operations/list.ts"
import { tryLoad } from "../../jobs/storage/indexes.ts"
import { removeJob } from "../../jobs/storage/removal.ts"
import { decodeRow, readData, type StoredJobRow } from "../../jobs/storage/row.ts"
import { CurrentTenant } from "../../tenant/service.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import * as Chunks from "../../transaction/chunks.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { InvalidOption, InvalidPayload } from "../definition/errors.ts"
import { type Definition, DefinitionKey } from "../definition/model.ts"
import { invalidOption, parseOptions } from "../definition/parse.ts"
import { formatTuid } from "../storage/layout.ts"
import { type DurableActionData, getActionJobModel, getActionJobModels } from "./jobs.ts"
import { appendToOutbox, decodeActionTuid, decodeOutboxRow, OutboxKeys } from "./storage.ts"

/** Maximum number of stored tags that are read per definition. It is far above any realistic number. */
const MAX_TAGS = 10_000

/**
 * Maximum number of outbox chunks that are read per page. A page can hold all chunks of the largest action, and can
 * still be read in one transaction.
 */
const MAX_CHUNKS_PER_PAGE = 100

/**
 * The state of a durable action:
 *
 * - `pending`: it waits for its next attempt, or for earlier actions of its server.
 * - `running`: its handler is running.
 * - `finished`: its handler succeeded. Finished actions are retained for one hour.
 * - `dead`: it will not be retried. Dead actions stay until they are requeued or removed.
 *
 * @since 0.1.0
 * @category models
 */
export type DurableState = State

/**
 * The number of durable actions in each state, over all servers of a definition.
 *
 * @since 0.1.0
 * @category models
 */
export type DurableCounts = Listing.Counts

/**
 * A durable action, as returned by `Admin.durableActions.list`.
 *
 * @since 0.1.0
 * @category models
 */
export interface DurableAction<out Tag extends string, out Payload> {
  readonly id: string
  /** The server that requested the action. Empty if the stored action is too damaged to identify it. */
  readonly tuid: Tuple.Tuple
  readonly tag: Tag
  /** The payload decoded with the action's schema, or the decoding error. `Redacted` parts stay wrapped. */
  readonly payload: Result.Result<Payload, InvalidPayload>
  readonly state: DurableState
  readonly attempts: number
  /** The error of the last attempt, or an empty string if it did not fail. */
  readonly error: string
  /** When the action is or was due. `undefined` while it waits for earlier actions of its server. */
  readonly scheduledAt: DateTime.Utc | undefined
  /** When the action finished or became dead. */
  readonly endedAt: DateTime.Utc | undefined
}

/**
 * Options of `Admin.durableActions.list`.
 *
 * @since 0.1.0
 * @category models
 */
export type DurableListOptions = Listing.ListOptions

type Action = DurableAction<string, unknown>

/** Returns the definition of a service class that was created with `DgenServer.Service`. */
const resolveDefinition = (service: unknown): Effect.Effect<Definition, InvalidOption> =>
  Predicate.hasProperty(service, DefinitionKey)
    ? Effect.succeed(service[DefinitionKey] as Definition)
    : Effect.fail(
      new InvalidOption({ option: "definition", problem: "must be a class created with DgenServer.Service" })
    )

/** Reads the tags that have ever had a job, including tags that this version of the application does not declare. */
export const readStoredTags = (tx: Attempt, name: string): Effect.Effect<ReadonlyArray<string>> => {
  const { tags } = new OutboxKeys(tx.prefix, name)
  const { begin, end } = Tuple.range([], tags)
  return Effect.map(
    tx.getRange(begin, end, { limit: MAX_TAGS, snapshot: true }),
    (rows) =>
      rows.flatMap(({ key }) => {
        const [tag] = Result.getOrElse(Tuple.unpackResult(key, tags.length), () => [])
        return typeof tag === "string" ? [tag] : []
      })
  )
}

export const makeJobScope = (tx: Attempt, definition: Definition, tag: string): JobScope => {
  const model = getActionJobModel(definition, tag)
  return { model, tx, keys: getJobKeys(tx.prefix, model.type) }
}

/**
 * Returns the job scope of every stored or declared tag, sorted by tag so that cursors work across application
 * versions.
 */
const readJobScopes = (
  tx: Attempt,
  definition: Definition
): Effect.Effect<ReadonlyArray<readonly [string, JobScope]>> =>
  Effect.map(
    readStoredTags(tx, definition.name),
    (stored) =>
      [...new Set([...stored, ...getActionJobModels(definition).keys()])].toSorted().map((tag) => [
        tag,
        makeJobScope(tx, definition, tag)
      ])
  )

export const counts = (service: unknown): Effect.Effect<DurableCounts, InvalidOption, Transaction> =>
  Effect.gen(function*() {
    const definition = yield* resolveDefinition(service)
    const tx = yield* CurrentAttempt
    const jobScopes = yield* readJobScopes(tx, definition)
    const waiting = Counters.decode(yield* tx.get(new OutboxKeys(tx.prefix, definition.name).count, true))
    const sums = { pending: waiting, running: 0, finished: 0, dead: 0 }
    const countsByTag = yield* Effect.forEach(jobScopes, ([, { model }]) => Listing.counts(model), {
      concurrency: "unbounded"
    })
    for (const tagCounts of countsByTag) {
      for (const state of STATES) sums[state] += tagCounts[state]
    }
    return sums
  })

/**
 * The start of a page. A listing has two parts: the actions that are jobs, ordered by tag, and then the waiting outbox
 * rows. `after` is the position of the last listed entry, or `null` for the start of the tag or of the rows.
 */
type Cursor = readonly [part: "jobs", tag: string, after: string | null] | readonly [part: "rows", after: string | null]

const START: Cursor = ["jobs", "", null]

const encodeCursor = (cursor: Cursor): string => Buffer.from(JSON.stringify(cursor)).toString("base64url")

const isPosition = (text: unknown): boolean => text === null || Listing.isHex(text)

/** Returns `undefined` for a malformed cursor. */
const decodeCursor = (text: unknown): Cursor | undefined => {
  if (typeof text !== "string") return undefined
  const parsed = Result.try((): unknown => JSON.parse(Buffer.from(text, "base64url").toString()))
  const cursor = Result.getOrUndefined(parsed)
  if (!Array.isArray(cursor)) return undefined
  const [part, ...rest] = cursor as Array<unknown>
  const isCursor = part === "jobs"
    ? rest.length === 2 && typeof rest[0] === "string" && isPosition(rest[1])
    : part === "rows" && rest.length === 1 && isPosition(rest[0])
  return isCursor ? cursor as unknown as Cursor : undefined
}

/** Extracts the payload from an action's decoded data, and maps a decoding failure to `InvalidPayload`. */
const toPayloadResult = (
  definition: Definition,
  tag: string,
  data: Result.Result<DurableActionData, { readonly field: string; readonly problem: string }>,
  tuid: Tuple.Tuple
): Action["payload"] =>
  Result.mapBoth(data, {
    onSuccess: ({ payload }) => payload,
    onFailure: ({ field, problem }) =>
      new InvalidPayload({ server: definition.name, tuid: formatTuid(tuid), tag, field, problem })
  })

/** Reads the tuid of an action's server without decoding the payload. Returns an empty tuple if the job is damaged. */
const readJobTuid = ({ keys, tx }: JobScope, id: Tuple.Element): Effect.Effect<Tuple.Tuple> =>
  Effect.flatMap(tx.get(keys.job(id), true), (bytes) => {
    const row = bytes && decodeRow(bytes)
    if (row === undefined) return Effect.succeed([])
    return Effect.map(
      readData(tx, keys, id, row),
      ({ data }) => decodeActionTuid(Result.getOrUndefined(unpackValue(data))) ?? []
    )
  })

/** Reads a page of the actions of one tag that are jobs: outbox heads and actions that have ended. */
const listActionJobs = Effect.fnUntraced(function*(
  definition: Definition,
  tag: string,
  jobScope: JobScope,
  { limit, state }: Listing.ListOptions,
  after: string | null
) {
  const options = { state, limit, cursor: after ?? undefined }
  const { items, cursor } = yield* Effect.orDie(Listing.list(jobScope.model, options))
  const actions: Array<Action> = []
  for (const { attempts, data, endedAt, error, id, scheduledAt, state } of items) {
    const tuid = Result.isSuccess(data) ? (data.success as DurableActionData).tuid : yield* readJobTuid(jobScope, id)
    actions.push({
      id: String(id),
      tuid,
      tag,
      payload: toPayloadResult(definition, tag, data, tuid),
      state,
      attempts,
      error,
      scheduledAt,
      endedAt
    })
  }
  return { actions, next: cursor }
})

/** Reads a page of the actions that wait behind the heads of their outboxes. */
const listWaitingActions = Effect.fnUntraced(function*(
  tx: Attempt,
  definition: Definition,
  limit: number,
  after: string | null
) {
  const keys = new OutboxKeys(tx.prefix, definition.name)
  const { begin, end } = Tuple.range([], keys.rows)
  const from = after === null ? begin : Bytes.keyAfter(Bytes.concat(keys.rows, Buffer.from(after, "hex")))
  const rows = yield* tx.getRange(from, end, { limit: MAX_CHUNKS_PER_PAGE, snapshot: true })
  const isLast = rows.length < MAX_CHUNKS_PER_PAGE
  const values = Chunks.assemble(rows, isLast, limit)
  const actions = values.map((value): Action => {
    const { entry, tuid } = decodeOutboxRow(keys, value)
    const tag = entry?.tag ?? ""
    const unreadable = Result.fail({ field: "", problem: "the outbox row cannot be decoded" })
    const data = entry === undefined ? unreadable : Result.flatMap(
      Result.mapError(unpackValue(entry.data), (problem) => ({ field: "", problem })),
      getActionJobModel(definition, tag).codec.decode
    )
    return {
      id: entry?.id ?? "",
      tuid,
      tag,
      payload: toPayloadResult(definition, tag, data as Result.Result<DurableActionData, never>, tuid),
      state: "pending",
      attempts: 0,
      error: "",
      scheduledAt: undefined,
      endedAt: undefined
    }
  })
  const last = values.at(-1)?.keys.at(-1)
  const isEnd = last === undefined || isLast && last === rows.at(-1)!.key
  return { actions, next: isEnd ? undefined : Buffer.from(last.subarray(keys.rows.length)).toString("hex") }
})

export const list = Effect.fnUntraced(function*(
  service: unknown,
  options: DurableListOptions = {}
): Effect.fn.Return<Page<Action>, InvalidOption, Transaction> {
  const definition = yield* resolveDefinition(service)
  const { limit, state } = yield* parseOptions(definition.name, Listing.LIST_RULES, options)
  const cursor = options.cursor === undefined ? START : decodeCursor(options.cursor)
  if (cursor === undefined) {
    return yield* invalidOption(definition.name, "cursor", "must be the cursor of a previous page")
  }
  const tx = yield* CurrentAttempt
  const actions: Array<Action> = []

  const page = (next: Cursor | undefined) => ({ items: actions, cursor: next && encodeCursor(next) })
  if (cursor[0] === "jobs") {
    const [, firstTag, jobCursor] = cursor
    for (const [tag, jobScope] of yield* readJobScopes(tx, definition)) {
      if (tag < firstTag) continue
      if (actions.length >= limit) return page(["jobs", tag, null])
      const rest = { limit: limit - actions.length, state }
      const part = yield* listActionJobs(definition, tag, jobScope, rest, tag === firstTag ? jobCursor : null)
      actions.push(...part.actions)
      if (part.next !== undefined) return page(["jobs", tag, part.next])
    }
  }
  if (state !== undefined && state !== "pending") return page(undefined)
  if (actions.length >= limit) return page(["rows", null])
  const after = cursor[0] === "rows" ? cursor[1] : null
  const part = yield* listWaitingActions(tx, definition, limit - actions.length, after)
  actions.push(...part.actions)
  return page(part.next === undefined ? undefined : ["rows", part.next])
})

/** Runs `use` on the dead action with this id. Returns `false` if there is no such action. */
const withDeadAction = Effect.fnUntraced(function*(
  service: unknown,
  id: string,
  use: (jobScope: JobScope, name: string, tag: string, id: string, row: StoredJobRow) => Effect.Effect<boolean>
): Effect.fn.Return<boolean, InvalidOption, Transaction> {
  const definition = yield* resolveDefinition(service)
  if (typeof id !== "string" || id === "" || id.length > MAX_ID_CHARS || !id.isWellFormed()) {
    return yield* invalidOption(definition.name, "id", `must be the id of a durable action, not ${formatValue(id)}`)
  }
  const tx = yield* CurrentAttempt
  for (const [tag, jobScope] of yield* readJobScopes(tx, definition)) {
    const row = yield* tryLoad(jobScope, id)
    if (row === undefined || row === "unreadable" || row.state !== "dead") continue
    return yield* use(jobScope, definition.name, tag, id, row)
  }
  return false
})

export const requeue = (service: unknown, id: string): Effect.Effect<boolean, InvalidOption, Transaction> =>
  withDeadAction(service, id, requeueAction)

export const remove = (service: unknown, id: string): Effect.Effect<boolean, InvalidOption, Transaction> =>
  withDeadAction(service, id, (jobScope, _name, _tag, _id, row) => Effect.as(removeJob(jobScope, id, row), true))

/**
 * Moves an action that has ended to the end of its server's outbox. Returns `false` if the action's data is too damaged
 * to identify the server.
 */
export const requeueAction = Effect.fnUntraced(
  function*(jobScope: JobScope, name: string, tag: string, id: string, row: StoredJobRow) {
    const { keys, tx } = jobScope
    const { data } = yield* readData(tx, keys, id, row)
    const tuid = decodeActionTuid(Result.getOrUndefined(unpackValue(data)))
    if (tuid === undefined) return false
    yield* removeJob(jobScope, id, row)
    yield* appendToOutbox(tx, name, tuid, [{ id, tag, data, trace: row.trace, onEnd: row.onEnd }])
    return true
  }
)

/** Maximum accepted length of an action id in characters. Generated ids are shorter. */
const MAX_ID_CHARS = 200

/** Removes up to `limit` dead actions in one transaction, the oldest of each tag first, and returns their number. */
const removeDeadBatch = Effect.fnUntraced(function*(definition: Definition, limit: number) {
  const tx = yield* CurrentAttempt
  let count = 0
  for (const [, { model }] of yield* readJobScopes(tx, definition)) {
    if (count < limit) count += yield* Effect.orDie(Listing.removeOldestDead(model, { limit: limit - count }))
  }
  return count
})

export const removeAll = Effect.fnUntraced(function*(
  service: unknown,
  options: unknown = {}
): Effect.fn.Return<number, InvalidOption | BackendError, Tenant> {
  const definition = yield* resolveDefinition(service)
  const invalid = validateFilterOptions(options, ["limit"])
  if (invalid !== undefined) return yield* invalidOption(definition.name, invalid.option, invalid.problem)
  const { limit = Number.MAX_SAFE_INTEGER } = options as { readonly limit?: number }
  if (!Number.isInteger(limit) || limit < 1) {
    return yield* invalidOption(definition.name, "limit", `must be a positive integer, not ${formatValue(limit)}`)
  }
  const tenant = yield* CurrentTenant
  let total = 0
  while (total < limit) {
    const count = yield* transact(tenant, removeDeadBatch(definition, Math.min(limit - total, Listing.PAGE_LIMIT)))
    if (count === 0) break
    total += count
  }
  return total
})

/** Requeues the dead actions of a definition, one tag after another, and returns their number. */
export const requeueAll = Effect.fnUntraced(function*(
  service: unknown
): Effect.fn.Return<number, InvalidOption | BackendError, Tenant> {
  const definition = yield* resolveDefinition(service)
  const tenant = yield* CurrentTenant
  const tags = yield* transact(tenant, Effect.flatMap(CurrentAttempt, (tx) => readStoredTags(tx, definition.name)))
  let total = 0
  for (const tag of tags) {
    total += yield* Bulk.requeueAll(
      getActionJobModel(definition, tag),
      {},
      (jobScope, id, row) => requeueAction(jobScope, definition.name, tag, String(id), row)
    )
  }
  return total
})
