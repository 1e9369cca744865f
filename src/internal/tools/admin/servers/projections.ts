/**
 * Admin operations on projections: an operator sees their lag and errors, and retries, resets or removes one, or skips
 * the event that blocks it. They use only the stored rows, so they work in any process.
 *
 * Three positions in the order of events matter here. The projection began after `origin` and has consumed up to
 * `position`, and retention has deleted up to `trimmed`. `readIsolated` returns the event that has failed in a batch of
 * its own, and is therefore known to be the cause.
 *
 * A *projection* passes the events of all servers of a definition to a handler, in commit order, for example to fill a
 * read model. It can also receive *deletions*, which say that a server was killed. Only the process with its *lease*
 * runs it.
 */
import * as Arr from "effect/Array"
import * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../../Transaction.ts"
import * as Tuple from "../../../../Tuple.ts"
import { formatArgument } from "../../../base/diagnostics/formatValue.ts"
import type { OperationRefused } from "../../../base/diagnostics/operationRefused.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import * as Cursor from "../../../base/encoding/cursor.ts"
import type { Page } from "../../../base/encoding/page.ts"
import type { UnstableShape } from "../../../base/platform/unstableShape.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { formatProjection } from "../../../server/extensions/projections/cursor.ts"
import { readBacklog, readIsolated } from "../../../server/extensions/projections/log.ts"
import { encodeCursor, positionOfId } from "../../../server/features/events/entry.ts"
import { EventSpace, eventsPrefix } from "../../../server/features/events/layout.ts"
import { readOrderedEvents } from "../../../server/features/events/log.ts"
import {
  INITIAL_ROW,
  isProjectionName,
  PROJECTION_NAME_RULE,
  ProjectionKeys,
  type ProjectionRow as StoredRow,
  Projections,
  readTrimmedPosition
} from "../../../server/features/events/projectionRows.ts"
import { isPausedIn } from "../../../store/tenant/workGate.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { summarizeError } from "../display/errorSummary.ts"
import { formatDuration } from "../display/format.ts"
import { publish, wordingOf } from "../display/publish.ts"
import { formatAddress, formatJson, printElement, toTuidRow, type Tuid } from "../display/tupleSyntax.ts"
import { toOptionalDateTime } from "../display/values.ts"
import { flag, join, run, say, type Text } from "../display/wording.ts"
import { type Count, MAX_COUNT, toCount } from "../operation/counts.ts"
import { type InvalidOption, NameNotFound } from "../operation/errors.ts"
import * as Input from "../operation/input.ts"
import type * as Pagination from "../operation/listOptions.ts"
import { readManifest, requireDefinition, suggestNames } from "../operation/nameLookup.ts"
import * as Operation from "../operation/operation.ts"
import { operationRefused } from "../operation/refusals.ts"
import { type ProcessRef, readRegistry } from "../shared/liveness.ts"
import { toEventValue } from "./events.ts"

/** Maximum number of definitions that one page searches for projections. */
const MAX_DEFINITIONS = 100

/**
 * The status of a projection.
 *
 * @stability unstable
 */
export interface ProjectionRow {
  readonly definition: string
  readonly name: string
  /**
   * The first of these that applies:
   *
   * - `failing`: it has a `lastError`.
   * - `tenant paused`: the tenant is paused.
   * - `not running`: no live process provides its layer.
   * - `process late`: its `process` has missed a heartbeat, and may have crashed.
   * - `behind`: an event has waited for 10 seconds or more. The handler hangs or is slow, or its process has just crashed.
   * - `standby`: no live process has its lease, as after a crash. A live one takes the lease when there are events.
   * - `running`: none of these.
   */
  readonly status: "failing" | "tenant paused" | "not running" | "process late" | "behind" | "standby" | "running"
  /** Why no process may be working on the projection. A `failing` projection can have such an obstacle too. */
  readonly obstacle: "tenant paused" | "not running" | "process late" | undefined
  /** The live process that has the lease. Without one, a process that provides the layer, and a live one if there is any. */
  readonly process: ProcessRef | undefined
  /** Explains the obstacle, or a handler that may hang, and says what to do. */
  readonly explanation: string | undefined
  /** Whether a live process has the lease. */
  readonly isActive: boolean
  /** The events and deletions that the projection has not consumed, including the events of killed servers that await deletion. */
  readonly pending: Count
  /** The time of the oldest pending event. */
  readonly oldestPendingAt: DateTime.Utc | undefined
  /** The age of the oldest pending event in milliseconds, or 0 if there is none. */
  readonly lagMillis: number
  /** Whether it began after the definition's first event, because of retention or of `from: "end"`. */
  readonly isPartial: boolean
  /** Whether retention has deleted events that it has consumed. `reset` then requires `force`. */
  readonly hasExpiredEvents: boolean
  /** The error of the latest of `attempts` consecutive failures. Progress clears it. */
  readonly lastError: {
    readonly message: string
    readonly at: DateTime.Utc
    readonly attempts: number
    /** Whether the retry schedule has ended in the process that failed last. */
    readonly hasStopped: boolean
    /** The event or deletion that fails, once it has failed alone. Everything before it has been delivered. */
    readonly event: { readonly tuid: Tuid; readonly cursor: string; readonly isDeletion: boolean } | undefined
  } | undefined
}

/**
 * The options of `Admin.projections.list`. `limit` is from 1 to 100 and defaults to 100.
 *
 * @stability unstable
 */
export interface ProjectionListOptions extends Pagination.ListOptions {
  /** Lists only the projections of this definition. */
  readonly definition?: string | undefined
}

type ProjectionOperation<A, E = never, Rest extends ReadonlyArray<unknown> = []> = (
  definition: string,
  name: string,
  ...rest: Rest
) => Effect.Effect<A, E | InvalidOption | NameNotFound, Transaction>

/** The type of `Admin.projections`. */
export interface ProjectionAdmin {
  /**
   * Returns a page of projections, ordered by definition and then by name. One page searches at most 100 definitions,
   * so it can be empty and still have a `cursor`.
   */
  readonly list: (
    options?: ProjectionListOptions
  ) => Effect.Effect<Page<UnstableShape<ProjectionRow>>, InvalidOption | NameNotFound, Transaction>
  /** Returns the lag and the last error of a projection. */
  readonly get: ProjectionOperation<UnstableShape<ProjectionRow>>
  /**
   * Restarts a projection at the oldest retained event. A batch in progress is interrupted and cannot store its cursor.
   * Delete what the projection has derived in the same transaction. Fails with `OperationRefused` if retention has deleted
   * events that the projection has consumed, unless `force` is set.
   */
  readonly reset: ProjectionOperation<void, OperationRefused, [options?: { readonly force?: boolean | undefined }]>
  /**
   * Ends the delay of a failing projection in every process, and restarts its retry schedule even if that has ended.
   * Returns `false` if the projection is not failing. No attempt follows while the projection has an `obstacle`.
   */
  readonly retry: ProjectionOperation<boolean>
  /**
   * Moves a projection past the event or deletion that fails, whose cursor is `lastError.event.cursor`. The event stays in
   * its log. Fails with `OperationRefused` for any other cursor, so repeating the call skips nothing else.
   */
  readonly skip: ProjectionOperation<void, OperationRefused, [cursor: string]>
  /**
   * Deletes a projection's cursor and its unconsumed deletions, so that retention no longer waits for it. Running processes stop delivering its
   * events. It is registered again, as a new projection, when any process builds its layer.
   */
  readonly remove: ProjectionOperation<void>
}

const DAMAGE = { message: "the cursor is damaged. Reset or remove the projection", attempts: 0, hasStopped: true }

const BEHIND_MILLIS = 10_000

type Facts = Omit<ProjectionRow, "status" | "explanation">

const toStatus = ({ isActive, lagMillis, lastError, obstacle }: Facts): ProjectionRow["status"] => {
  if (lastError !== undefined) return "failing"
  if (obstacle !== undefined) return obstacle
  if (lagMillis >= BEHIND_MILLIS) return "behind"
  return isActive ? "running" : "standby"
}

const explain = ({ isActive, lagMillis, lastError, obstacle, process }: Facts): Text | undefined => {
  const name = process === undefined ? "Its process" : `The process ${process.name}`
  switch (obstacle) {
    case "tenant paused":
      return say`The tenant is paused, so no event is delivered until you ${run("tenants.resume")}.`
    case "not running":
      return `${process === undefined ? "No" : `${name} is not alive, and no other`} process runs the projection. ` +
        "No event is delivered or retried until you start a process that provides its layer."
    case "process late":
      return `${name} has missed a heartbeat, and may have crashed. If so, no event is delivered or retried until ` +
        "another process provides the projection's layer."
  }
  // A failure releases the lease, so a failing projection has one only during an attempt.
  if (!isActive || lagMillis < BEHIND_MILLIS) return undefined
  const work = lastError === undefined
    ? `has not finished an event that is ${formatDuration(lagMillis)} old`
    : "is trying the failed event again"
  return `${name} ${work}. If the pending events do not fall, its handler hangs or is too slow, or the process has ` +
    "just crashed. Read its logs. Restart it to end a handler that hangs, and limit the handler with Effect.timeout."
}

/** Describes a projection. `stored` is `undefined` if its row is damaged. */
const toRow = Effect.fnUntraced(
  function*(tx: Attempt, keys: ProjectionKeys, stored: StoredRow | undefined): Effect.fn.Return<ProjectionRow> {
    const { failure, lease, origin, position } = stored ??
      { ...INITIAL_ROW, failure: { ...DAMAGE, timeMillis: tx.timeMillis } }
    const [{ count, oldestMillis }, trimmed, event, registry, isTenantPaused] = yield* allReads([
      readBacklog(tx, keys, position, MAX_COUNT + 1),
      readTrimmedPosition(tx, keys.events, "snapshot"),
      readIsolated(tx, keys, stored),
      readRegistry(tx),
      isPausedIn(tx)
    ])
    // The lease of a crashed process remains until another process takes over.
    const role = ["projection", keys.events.name, keys.name] as const
    const owner = lease === null ? undefined : registry.findOwner(lease.owner, Infinity, role)
    const process = owner?.isAlive ? owner : registry.findHealthiest(role)
    const processObstacle = registry.lacks(role) ? "not running" : process?.isLate && "process late"
    const row: Facts = {
      definition: keys.events.name,
      name: keys.name,
      obstacle: isTenantPaused ? "tenant paused" : processObstacle,
      process,
      // If only a part of the registry was read, an owner that is not in it may be alive.
      isActive: lease !== null && (owner?.isAlive ?? registry.next !== undefined),
      pending: toCount(count),
      oldestPendingAt: toOptionalDateTime(oldestMillis),
      lagMillis: oldestMillis === undefined ? 0 : Math.max(0, tx.timeMillis - oldestMillis),
      isPartial: origin.length > 0,
      hasExpiredEvents: Tuple.compareBytes(trimmed, origin) > 0,
      lastError: failure === null ? undefined : {
        message: failure.message,
        at: DateTime.makeUnsafe(failure.timeMillis),
        attempts: failure.attempts,
        hasStopped: failure.hasStopped,
        event: event && { tuid: toTuidRow(event.log.tuid), cursor: encodeCursor(event), isDeletion: event.isDeletion }
      }
    }
    return publish({ ...row, status: toStatus(row), explanation: explain(row) })
  }
)

const readPage = Effect.fnUntraced(function*(
  { definition: only, limit, ...options }: ProjectionListOptions & { readonly limit: number }
): Effect.fn.Return<Page<ProjectionRow>, InvalidOption | NameNotFound, Transaction> {
  const tx = yield* CurrentAttempt
  if (only !== undefined) yield* requireDefinition(tx, only)
  const prefix = eventsPrefix(tx.prefix)
  const range = Tuple.range(only === undefined ? [] : [only], prefix)
  const { begin: from } = Cursor.narrow(range, prefix, options.cursor)
  const definitions = yield* EventSpace.children(tx, [], {
    range: { ...range, begin: from },
    limit: MAX_DEFINITIONS,
    readsAhead: true
  })
  const readRows = ([definition]: readonly [string]) => {
    const projections = Projections.in(tx.prefix, [definition])
    const begin = Tuple.compareBytes(from, projections.prefix) > 0 ? from : undefined
    const rows = projections.range(tx, { begin, limit: limit + 1, snapshot: true })
    return Effect.map(rows, Arr.map((row) => ({ ...row, definition })))
  }
  const rows = (yield* allReads(definitions.items.flatMap(({ key }) => key ? [readRows(key)] : []))).flat()
  // A row's `key` is `[projection name]`.
  const items = yield* allReads(
    rows.slice(0, limit).flatMap(({ definition, key, value }) =>
      key ? [toRow(tx, new ProjectionKeys(tx.prefix, definition, key[0]), value)] : []
    )
  )
  return { items, cursor: rows.length > limit ? Cursor.encode(rows[limit]!.rawKey, prefix) : definitions.cursor }
})

const projection = [
  ["definition", Input.definition],
  [
    "name",
    Input.fromValidator<string>(
      (name) => isProjectionName(name) ? undefined : `must be ${PROJECTION_NAME_RULE}, not ${formatArgument(name)}`,
      "text",
      "Name of the projection"
    )
  ]
] as const

type Projection = Input.Decoded<Input.ByName<typeof projection>>

/** Returns the keys and the row of a registered projection. The read is a snapshot read, so progress does not conflict with it. */
const findProjection = Effect.fnUntraced(function*({ definition, name }: Projection) {
  const tx = yield* CurrentAttempt
  const keys = new ProjectionKeys(tx.prefix, definition, name)
  const row = yield* keys.read(tx, "snapshot")
  if (row !== undefined) return { tx, keys, row: row.value }
  yield* requireDefinition(tx, definition)
  const suggestions = yield* suggestNames(tx, name, Projections.prefixOf(keys.events))
  return yield* new NameNotFound({ kind: "projection", missing: printElement(name), suggestions })
})

const REFUSALS = {
  eventsExpired: say`was not reset, because retention has deleted events that it has consumed. To rebuild it from the
    remaining events, pass ${flag("projections.reset", "--force", "{ force: true }")}`,
  notFailing: say`is not failing at this event, so nothing was skipped. ${run("projections.get")} to see its failing
    event`
}

const refused = ({ definition, name }: Projection, reason: keyof typeof REFUSALS): OperationRefused => {
  const message = say`${formatProjection(definition, name)} ${REFUSALS[reason]}`
  return operationRefused({ reason, message, definition, projection: name })
}

/** Resets a projection. It requires `force` if retention has deleted events that the projection has consumed. */
const reset = Effect.fnUntraced(function*(input: Projection & { readonly force: boolean }) {
  const { keys, row = INITIAL_ROW, tx } = yield* findProjection(input)
  const trimmed = yield* readTrimmedPosition(tx, keys.events)
  const isLossy = Tuple.compareBytes(trimmed, row.origin) > 0
  if (isLossy && !input.force) return yield* refused(input, "eventsExpired")
  keys.initialize(tx, trimmed)
})

const retry = Effect.fnUntraced(function*(input: Projection) {
  const { keys, tx } = yield* findProjection(input)
  return keys.retry(tx, (yield* keys.read(tx))?.value)
})

/**
 * Moves a projection past its failing event. The row is read again, with a read conflict, so that the skip and a
 * concurrent successful delivery of the event cannot both commit.
 */
const skip = Effect.fnUntraced(function*(input: Projection & { readonly cursor: string }) {
  const { keys, tx } = yield* findProjection(input)
  const row = (yield* keys.read(tx))?.value
  const event = yield* readIsolated(tx, keys, row)
  if (event === undefined || encodeCursor(event) !== input.cursor) return yield* refused(input, "notFailing")
  keys.advance(tx, { ...row!, lease: null }, positionOfId(event.id), event.isDeletion)
  keys.notify(tx, "change")
})

const readRow = (input: Projection) =>
  Effect.flatMap(findProjection(input), ({ keys, row, tx }) => toRow(tx, keys, row))

/** Explains why a failing projection gets no attempt, or not at once. Its operator might otherwise blame the event, and skip it. */
const explainNoAttempt = (input: Projection) =>
  Effect.map(readRow(input), (row) => row.lastError && wordingOf(row, "explanation"))

const MAX_EVENT_CHARS = 2_000

/** Shows the event that a skip would leave out, without its redacted parts. */
const describeFailingEvent = Effect.fnUntraced(function*(input: Projection & { readonly cursor: string }) {
  const { keys, row, tx } = yield* findProjection(input)
  const failing = yield* readIsolated(tx, keys, row)
  // The skip itself refuses another cursor.
  if (failing === undefined || encodeCursor(failing) !== input.cursor) return undefined
  const server = formatAddress(input.definition, failing.log.tuid)
  if (failing.isDeletion) return `This skips the deletion of ${server}, so the data that was derived from it stays.`
  const [{ events }, manifest] = yield* allReads([
    readOrderedEvents(tx, keys.events, row!.position, 1),
    readManifest(tx, input.definition)
  ])
  const stored = events.find((event) => encodeCursor(event) === input.cursor)
  const value = stored && toEventValue(stored, manifest, { values: false })
  return value?._tag === "Shown"
    ? `This skips an event of ${server}: ${sanitizeText(formatJson(value.value), MAX_EVENT_CHARS)}.`
    : `This skips an event of ${server}, which is ${value?._tag === "Hidden" ? "hidden" : "unreadable"}.`
})

const nameOf = ({ definition, name }: Projection): string => `projection ${name} of ${definition}`

export const projectionOperations = {
  list: Operation.list("projections.list", {
    description: "List projections with their lag and last error",
    options: { definition: Input.optional(Input.definition) },
    limit: { default: 100, max: 100 },
    run: readPage,
    columns: (row) => ({
      DEFINITION: row.definition,
      NAME: row.name,
      RUNNING: row.isActive,
      PENDING: row.pending,
      LAG: row.pending.count === 0 ? "" : formatDuration(row.lagMillis),
      STATUS: row.lastError && row.obstacle ? `failing, ${row.obstacle}` : row.status,
      PROCESS: row.process?.name,
      "FAILED ATTEMPTS": row.lastError?.attempts,
      SERVER: row.lastError?.event?.tuid,
      EVENT: row.lastError?.event?.cursor,
      ERROR: row.lastError && summarizeError(row.lastError.message)
    })
  }),
  get: Operation.query("projections.get", {
    arguments: projection,
    description: "Show the lag and the last error of a projection",
    run: readRow
  }),
  reset: Operation.mutation("projections.reset", {
    arguments: projection,
    description: "Restart a projection at the oldest retained event",
    options: { force: Input.flag("Reset it even if retention has deleted events that it has consumed") },
    confirm: ({ definition, force, name }) =>
      `The data that it has derived so far is not deleted.${force ? " Expired events are not delivered again." : ""} ` +
      `Reset the projection ${name} of ${definition}, and deliver every retained event again?`,
    run: reset,
    report: (_, input) => `Reset the ${nameOf(input)}.`
  }),
  retry: Operation.mutation("projections.retry", {
    arguments: projection,
    description: "Retry a failing projection now",
    run: retry,
    report: (wasFailing, input) =>
      wasFailing ? `Requested a retry of the ${nameOf(input)}.` : `The ${nameOf(input)} is not failing.`,
    remark: explainNoAttempt
  }),
  skip: Operation.mutation("projections.skip", {
    arguments: [...projection, ["cursor", Input.text("Cursor of the failing event, as shown by `projections list`")]],
    description: "Skip the event that a projection fails to handle",
    warn: Effect.fnUntraced(function*(input) {
      const event = yield* describeFailingEvent(input)
      return event && String(join([event, yield* explainNoAttempt(input)]))
    }),
    confirm: ({ cursor, definition, name }) =>
      `Skip the event ${cursor}? The projection ${name} of ${definition} will not receive it.`,
    run: skip,
    report: (_, input) => `The ${nameOf(input)} has skipped one event.`
  }),
  remove: Operation.mutation("projections.remove", {
    arguments: projection,
    description: "Stop a projection and delete its cursor",
    confirm: ({ definition, name }) =>
      `Remove the projection ${name} of ${definition}? Its cursor will be lost, and retention will no longer wait for it.`,
    run: (input) => Effect.map(findProjection(input), ({ keys, tx }) => keys.remove(tx)),
    report: (_, input) => `Removed the ${nameOf(input)}.`
  })
}
