/**
 * The stored state of a definition's projections.
 *
 * 1. A projection is registered while it has a row.
 * 2. A position decreases only in a transaction that changes the version. Retention depends on the version and not on
 *    the rows, so it conflicts with a registration or a reset, but not with the progress of a projection.
 * 3. A removed projection keeps its signal. A running process can therefore tell a removal, which it must respect, from
 *    a registration that the store has lost (rule R28).
 */
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Key from "../../table/key.ts"
import * as Table from "../../table/table.ts"
import * as Value from "../../table/value.ts"
import { notifySubscribers } from "../../tenant/keyWatcher.ts"
import { isPathName } from "../../tenant/layout.ts"
import { isTime } from "../../tenant/limits.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { type DefinitionEventKeys, EventSpace, getEventKeys, POSITION_BYTES } from "./eventLayout.ts"
import { changeWatchKey } from "./eventLog.ts"

const ProjectionRow = Schema.Struct({
  /** The position of the last consumed event in the definition's log. It is empty before the first event. */
  position: Schema.Uint8Array.check(Schema.makeFilter(({ length }) => length === 0 || length === POSITION_BYTES)),
  /** The runner that may advance the position, and the time that it has to answer a probe. */
  lease: Schema.NullOr(
    Schema.Struct({ owner: Schema.String, timeoutMillis: Schema.Finite.check(Schema.isGreaterThan(0)) })
  ),
  /** The latest of the `attempts` failures at this position. */
  failure: Schema.NullOr(
    Schema.Struct({ message: Schema.String, timeMillis: Schema.declare(isTime), attempts: Schema.Int })
  )
})

export type ProjectionRow = typeof ProjectionRow.Type

const INITIAL_ROW: ProjectionRow = { position: new Uint8Array(), lease: null, failure: null }

/** The reasons for a signal. `probe` asks the owner of the lease to show that it is alive, with another signal. */
const SIGNALS = ["change", "probe", "removal"] as const

export type Signal = (typeof SIGNALS)[number]

const MAX_NAME_LENGTH = 200

export const PROJECTION_NAME_RULE = `a well-formed string of 1 to ${MAX_NAME_LENGTH} characters`

export const isProjectionName = (name: unknown): boolean => isPathName(name) && name.length <= MAX_NAME_LENGTH

const projection = Key.kind<string>(isProjectionName)("projection")

export const Projections = Table.make(EventSpace, ["projection", "row"], {
  key: [projection],
  value: Value.schema(ProjectionRow),
  about: "The position, the lease and the last error of a projection."
})

export const ProjectionSignals = Table.make(EventSpace, ["projection", "signal"], {
  key: [projection],
  value: Value.bytes,
  about: "The watch key of a projection's runners. It also holds a probe, or records a removal."
})

export const ProjectionVersion = Table.make(EventSpace, ["projection", "version"], {
  key: [],
  value: Value.bytes,
  about: "Changes when a projection is registered or reset. Retention has a read conflict on it."
})

export const decodeSignal = (bytes: Uint8Array | undefined): Signal => SIGNALS[bytes?.[0] ?? 0] ?? "change"

/** The keys of one projection, and the writes to them. */
export class ProjectionKeys {
  readonly name: string
  readonly events: DefinitionEventKeys
  readonly row: Uint8Array
  readonly signal: Uint8Array

  constructor(tenant: Uint8Array, definition: string, name: string) {
    this.name = name
    this.events = getEventKeys(tenant, definition)
    this.row = Projections.of(this.events).pack([name])
    this.signal = ProjectionSignals.of(this.events).pack([name])
  }

  read(tx: Attempt, snapshot = false): Effect.Effect<Table.Row<unknown, ProjectionRow> | undefined> {
    return Projections.of(this.events).read(tx, [this.name], snapshot)
  }

  write(tx: Attempt, row: ProjectionRow): void {
    Projections.of(this.events).set(tx, [this.name], row)
  }

  /** Stores a later position, and wakes retention, which may be waiting for it. */
  advance(tx: Attempt, position: Uint8Array, lease: ProjectionRow["lease"]): void {
    this.write(tx, { position, lease, failure: null })
    changeWatchKey(tx, this.events.progressWatch)
  }

  /** Wakes the processes that run the projection. */
  notify(tx: Attempt, signal: Signal): void {
    tx.set(this.signal, Bytes.concat(Uint8Array.of(SIGNALS.indexOf(signal)), tx.attemptId))
    notifySubscribers(tx, this.signal)
  }

  /** Registers or resets the projection: it starts at the oldest retained event, and no runner has its lease. */
  initialize(tx: Attempt): void {
    this.write(tx, INITIAL_ROW)
    ProjectionVersion.of(this.events).set(tx, [], tx.attemptId)
    this.notify(tx, "change")
  }

  remove(tx: Attempt): void {
    tx.clear(this.row)
    this.notify(tx, "removal")
    changeWatchKey(tx, this.events.progressWatch)
  }
}

/**
 * Returns the position up to which every registered projection has consumed the log, or `undefined` if there is no
 * projection. The position is empty, and so precedes every event, if a projection has consumed nothing or its row is
 * damaged. The transaction conflicts with any commit that lowers the result (invariant 2).
 */
export const lowestProjectionPosition = (
  tx: Attempt,
  keys: DefinitionEventKeys
): Effect.Effect<Uint8Array | undefined> => {
  tx.addReadConflict(Bytes.singleKeyRange(ProjectionVersion.prefixOf(keys)))
  return Effect.map(
    Projections.of(keys).range(tx, { snapshot: true }),
    (rows) => rows.map(({ value = INITIAL_ROW }) => value.position).sort(Tuple.compareBytes)[0]
  )
}

/** The stored message of a failure whose error may quote an event of a deleted server. */
export const ERASED_MESSAGE = "the error was erased, because it may quote an event of a killed or purged server"

/** Erases the messages of the stored failures. The transaction conflicts only with projections that have one. */
export const eraseProjectionErrors = (tx: Attempt, definition: string): Effect.Effect<void> => {
  const projections = Projections.in(tx.prefix, [definition])
  return Effect.map(projections.range(tx, { snapshot: true }), (rows) => {
    for (const { key, rawKey, value } of rows.filter(Table.isIntact)) {
      if (value.failure === null) continue
      tx.addReadConflict(Bytes.singleKeyRange(rawKey))
      projections.set(tx, key, { ...value, failure: { ...value.failure, message: ERASED_MESSAGE } })
    }
  })
}
