/** Admin operations on projections. They use only the stored rows, so they work in any process. */
import * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import { formatValue } from "../../diagnostics/formatValue.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Cursor from "../../encoding/cursor.ts"
import type { Page } from "../../encoding/page.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"
import { readBacklog } from "../../server/projections/log.ts"
import { EventSpace, eventsPrefix, getEventKeys } from "../../server/storage/eventLayout.ts"
import { serversPrefix } from "../../server/storage/layout.ts"
import {
  isProjectionName,
  PROJECTION_NAME_RULE,
  ProjectionKeys,
  type ProjectionRow as StoredRow,
  Projections
} from "../../server/storage/projectionRows.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { type InvalidOption, NameNotFound } from "./errors.ts"
import { firstLine, formatDuration } from "./format.ts"
import * as Input from "./input.ts"
import { definitionsPrefix, requireName, suggestNames } from "./lookup.ts"
import * as Operation from "./operation.ts"
import type * as Pagination from "./pagination.ts"
import { type Count, MAX_COUNT, toCount } from "./stats.ts"
import { formatElement } from "./tupleSyntax.ts"
import { toOptionalDateTime } from "./values.ts"

/** Maximum number of definitions that one page searches for projections. */
const MAX_DEFINITIONS = 100

/**
 * The status of a projection.
 *
 * @since 0.1.0
 * @category models
 */
export interface ProjectionRow {
  readonly definition: string
  readonly name: string
  /** Whether a process has the lease. The lease of a crashed process remains until another process takes over. */
  readonly isActive: boolean
  /** The events that the projection has not consumed, including those of killed servers that await deletion. */
  readonly pending: Count
  /** The time of the oldest pending event. */
  readonly oldestPendingAt: DateTime.Utc | undefined
  /** The age of the oldest pending event in milliseconds, or 0 if there is none. */
  readonly lagMillis: number
  /** The error of the latest of `attempts` consecutive failures. Progress clears it. */
  readonly lastError: { readonly message: string; readonly at: DateTime.Utc; readonly attempts: number } | undefined
}

/**
 * The options of `Admin.projections.list`. `limit` is from 1 to 100 and defaults to 100.
 *
 * @since 0.1.0
 * @category models
 */
export interface ProjectionListOptions extends Pagination.ListOptions {
  /** Lists only the projections of this definition. */
  readonly definition?: string | undefined
}

type ProjectionOperation<A> = (
  definition: string,
  name: string
) => Effect.Effect<A, InvalidOption | NameNotFound, Transaction>

/** The type of `Admin.projections`. */
export interface ProjectionAdmin {
  /**
   * Returns a page of projections, ordered by definition and then by name. One page searches at most 100 definitions,
   * so it can be empty and still have a `cursor`.
   */
  readonly list: (
    options?: ProjectionListOptions
  ) => Effect.Effect<Page<ProjectionRow>, InvalidOption | NameNotFound, Transaction>
  /** Returns the lag and the last error of a projection. */
  readonly get: ProjectionOperation<ProjectionRow>
  /**
   * Restarts a projection at the oldest retained event. A batch in progress is interrupted and cannot store its cursor.
   * Delete what the projection has derived in the same transaction.
   */
  readonly reset: ProjectionOperation<void>
  /**
   * Deletes a projection's cursor, so that retention no longer waits for it. Running processes stop delivering its
   * events. It is registered again, at the oldest retained event, when any process builds its layer.
   */
  readonly remove: ProjectionOperation<void>
}

const toRow = (
  tx: Attempt,
  definition: string,
  name: string,
  stored: StoredRow | undefined
): Effect.Effect<ProjectionRow> => {
  const { failure, lease, position } = stored ?? {
    position: new Uint8Array(),
    lease: null,
    failure: {
      message: "the cursor is damaged. Reset or remove the projection",
      timeMillis: tx.timeMillis,
      attempts: 0
    }
  }
  const backlog = readBacklog(tx, getEventKeys(tx.prefix, definition), position, MAX_COUNT + 1)
  return Effect.map(backlog, ({ count, oldestMillis }) => ({
    definition,
    name,
    isActive: lease !== null,
    pending: toCount(count),
    oldestPendingAt: toOptionalDateTime(oldestMillis),
    lagMillis: Math.max(0, tx.timeMillis - (oldestMillis ?? Infinity)),
    lastError: failure === null
      ? undefined
      : { message: failure.message, at: DateTime.makeUnsafe(failure.timeMillis), attempts: failure.attempts }
  }))
}

/** A process that only runs a projection writes nothing under the prefixes of definitions and servers. */
const requireDefinition = (tx: Attempt, name: string): Effect.Effect<void, NameNotFound> =>
  requireName(tx, "definition", name, eventsPrefix(tx.prefix), definitionsPrefix(tx.prefix), serversPrefix(tx.prefix))

const readPage = Effect.fnUntraced(function*(
  { definition: only, limit, ...options }: ProjectionListOptions & { readonly limit: number }
): Effect.fn.Return<Page<ProjectionRow>, InvalidOption | NameNotFound, Transaction> {
  const tx = yield* CurrentAttempt
  if (only !== undefined) yield* requireDefinition(tx, only)
  const prefix = eventsPrefix(tx.prefix)
  const range = Tuple.range(only === undefined ? [] : [only], prefix)
  let from = Cursor.narrow(range, prefix, options.cursor).begin
  const items: Array<ProjectionRow> = []
  for (let scanned = 0; scanned < MAX_DEFINITIONS; scanned++) {
    const [found] = (yield* EventSpace.children(tx, [], { range: { ...range, begin: from }, limit: 1 })).items
    if (found === undefined) return { items, cursor: undefined }
    if (found.key === undefined) {
      from = Bytes.keyAfter(found.rawKey)
      continue
    }
    const projections = Projections.in(tx.prefix, found.key)
    const begin = Tuple.compareBytes(from, projections.prefix) > 0 ? from : undefined
    const rows = yield* projections.range(tx, { begin, limit: limit - items.length + 1, snapshot: true })
    for (const [index, { key, rawKey, value }] of rows.entries()) {
      if (items.length === limit || index === limit) return { items, cursor: Cursor.encode(rawKey, prefix) }
      if (key !== undefined) items.push(yield* toRow(tx, found.key[0], key[0], value))
    }
    from = Ranges.endOf(EventSpace.prefix(tx.prefix, found.key))
  }
  return { items, cursor: Cursor.encode(from, prefix) }
})

const projection = {
  definition: Input.definition,
  name: Input.fromValidator<string>(
    (name) => isProjectionName(name) ? undefined : `must be ${PROJECTION_NAME_RULE}, not ${formatValue(name)}`,
    "text",
    "Name of the projection"
  )
}

type Projection = Input.Decoded<typeof projection>

/** Runs `use` on a registered projection. Its read is a snapshot read, so progress does not conflict with it. */
const onProjection = <A>(use: (tx: Attempt, keys: ProjectionKeys, row: StoredRow | undefined) => Effect.Effect<A>) =>
  Effect.fnUntraced(function*({ definition, name }: Projection) {
    const tx = yield* CurrentAttempt
    const keys = new ProjectionKeys(tx.prefix, definition, name)
    const row = yield* keys.read(tx, true)
    if (row !== undefined) return yield* use(tx, keys, row.value)
    yield* requireDefinition(tx, definition)
    const suggestions = yield* suggestNames(tx, name, Projections.prefixOf(keys.events))
    return yield* new NameNotFound({ kind: "projection", missing: formatElement(name), suggestions })
  })

const onOne = {
  arguments: projection,
  target: ({ definition, name }: Projection) => ({ definition, projection: name })
}

export const projectionOperations = {
  list: Operation.list("projections.list", {
    description: "List projections with their lag and last error",
    options: { definition: Input.optional(Input.definition) },
    limit: { default: 100, max: 100 },
    target: ({ definition }) => ({ definition }),
    run: readPage,
    reveals: ({ definition, name }) => [{ _tag: "Projection", definition, name }],
    columns: (row) => ({
      DEFINITION: row.definition,
      NAME: row.name,
      ACTIVE: row.isActive,
      PENDING: row.pending,
      LAG: row.pending.count === 0 ? "" : formatDuration(row.lagMillis),
      ATTEMPTS: row.lastError?.attempts,
      ERROR: firstLine(row.lastError?.message)
    })
  }),
  get: Operation.query("projections.get", {
    ...onOne,
    description: "Show the lag and the last error of a projection",
    run: onProjection((tx, keys, row) => toRow(tx, keys.events.name, keys.name, row)),
    reveals: Operation.onlyTarget
  }),
  reset: Operation.mutation("projections.reset", {
    ...onOne,
    description: "Restart a projection at the oldest retained event",
    confirm: ({ definition, name }) =>
      `Reset the projection ${name} of ${definition}, and deliver every retained event again?`,
    run: onProjection((tx, keys) => Effect.sync(() => keys.initialize(tx))),
    report: (_, { name }) => `Reset the projection ${name}.`
  }),
  remove: Operation.mutation("projections.remove", {
    ...onOne,
    description: "Stop a projection and delete its cursor",
    confirm: ({ definition, name }) =>
      `Remove the projection ${name} of ${definition}? Its cursor will be lost, and retention will no longer wait for it.`,
    run: onProjection((tx, keys) => Effect.sync(() => keys.remove(tx))),
    report: (_, { name }) => `Removed the projection ${name}.`
  })
}
