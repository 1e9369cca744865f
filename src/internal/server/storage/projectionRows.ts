/**
 * The stored state of a definition's projections.
 *
 * ```
 * LIBRARY "e" <name> "projection" "row" <projection>      the position, the lease and the last error
 * LIBRARY "e" <name> "projection" "signal" <projection>   the watch key of the processes that run the projection
 * LIBRARY "e" <name> "projection" "version"               changes when a projection is registered or reset
 * ```
 *
 * 1. A projection is registered while it has a row.
 * 2. A position decreases only in a transaction that changes the version. Retention depends on the version and not on
 *    the rows, so it conflicts with a registration or a reset, but not with the progress of a projection.
 * 3. A removed projection keeps its signal. A running process can therefore tell a removal, which it must respect, from
 *    a registration that the store has lost (rule R28).
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { packValue, unpackValue } from "../../encoding/codec.ts"
import { notifySubscribers } from "../../tenant/keyWatcher.ts"
import { isPathName } from "../../tenant/layout.ts"
import { isTime } from "../../tenant/limits.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { type DefinitionEventKeys, getEventKeys, POSITION_BYTES } from "./eventLayout.ts"
import { changeWatchKey } from "./eventLog.ts"

const ProjectionRow = Schema.Struct({
  /** The position of the last consumed event in the definition's log. It is empty before the first event. */
  position: Schema.Uint8Array,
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

const isRow = Schema.is(ProjectionRow)

/** The reasons for a signal. `probe` asks the owner of the lease to show that it is alive, with another signal. */
const SIGNALS = ["change", "probe", "removal"] as const

export type Signal = (typeof SIGNALS)[number]

const MAX_NAME_LENGTH = 200

export const PROJECTION_NAME_RULE = `a well-formed string of 1 to ${MAX_NAME_LENGTH} characters`

export const isProjectionName = (name: unknown): boolean => isPathName(name) && name.length <= MAX_NAME_LENGTH

const projectionsPrefix = (tenant: Uint8Array, definition: string): Uint8Array =>
  Tuple.pack(["projection"], getEventKeys(tenant, definition).prefix)

/** Returns the prefix of the rows of a definition's projections. */
export const projectionRowsPrefix = (tenant: Uint8Array, definition: string): Uint8Array =>
  Tuple.pack(["row"], projectionsPrefix(tenant, definition))

const versionKey = (tenant: Uint8Array, definition: string): Uint8Array =>
  Tuple.pack(["version"], projectionsPrefix(tenant, definition))

/** Returns `undefined` if the row is damaged. */
export const decodeProjectionRow = (bytes: Uint8Array): ProjectionRow | undefined => {
  const row = Result.getOrUndefined(unpackValue(bytes))
  return isRow(row) && [0, POSITION_BYTES].includes(row.position.length) ? row : undefined
}

export const decodeSignal = (bytes: Uint8Array | undefined): Signal => SIGNALS[bytes?.[0] ?? 0] ?? "change"

/** The keys of one projection, and the writes to them. */
export class ProjectionKeys {
  readonly name: string
  readonly events: DefinitionEventKeys
  readonly row: Uint8Array
  readonly signal: Uint8Array
  readonly #version: Uint8Array

  constructor(tenant: Uint8Array, definition: string, name: string) {
    this.name = name
    this.events = getEventKeys(tenant, definition)
    this.row = Tuple.pack([name], projectionRowsPrefix(tenant, definition))
    this.signal = Tuple.pack(["signal", name], projectionsPrefix(tenant, definition))
    this.#version = versionKey(tenant, definition)
  }

  write(tx: Attempt, row: ProjectionRow): void {
    tx.set(this.row, packValue(row))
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
    tx.set(this.#version, tx.attemptId)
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
export const lowestProjectionPosition = (tx: Attempt, definition: string): Effect.Effect<Uint8Array | undefined> => {
  const { begin, end } = Tuple.range([], projectionRowsPrefix(tx.prefix, definition))
  tx.addReadConflict(Bytes.singleKeyRange(versionKey(tx.prefix, definition)))
  return Effect.map(
    tx.getRange(begin, end, { snapshot: true }),
    (rows) => rows.map(({ value }) => (decodeProjectionRow(value) ?? INITIAL_ROW).position).sort(Tuple.compareBytes)[0]
  )
}

/** The stored message of a failure whose error may quote an event of a deleted server. */
export const ERASED_MESSAGE = "the error was erased, because it may quote an event of a killed or purged server"

/** Erases the messages of the stored failures. The transaction conflicts only with projections that have one. */
export const eraseProjectionErrors = (tx: Attempt, definition: string): Effect.Effect<void> => {
  const { begin, end } = Tuple.range([], projectionRowsPrefix(tx.prefix, definition))
  return Effect.map(tx.getRange(begin, end, { snapshot: true }), (rows) => {
    for (const { key, value } of rows) {
      const row = decodeProjectionRow(value)
      if (row === undefined || row.failure === null) continue
      tx.addReadConflict(Bytes.singleKeyRange(key))
      tx.set(key, packValue({ ...row, failure: { ...row.failure, message: ERASED_MESSAGE } }))
    }
  })
}
