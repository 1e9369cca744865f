/**
 * The stored rows of a definition's projections. A projection consumes the events of all servers in commit order, and
 * stores its position so that it can resume after a restart. Each process can have a _runner_ for it, and only the
 * runner with the lease is active. Two other operations depend on these rows:
 *
 * - Retention, which deletes (trims) old events, must keep those that a projection has not consumed. Suppose that it
 *   reads that every projection is past event 100, and an operator resets one to the start before it commits. Retention
 *   must then conflict, or it would delete events that the projection still needs (2).
 * - A kill of a server must tell each projection with `onDelete` (a _receiver_), or that projection would keep the
 *   server's data. It therefore writes a _deletion_, which the receiver consumes in order with the events (4).
 *
 * 1. A projection is registered while it has a row.
 * 2. A position decreases only in a transaction that changes the key `ProjectionVersion`. Retention has a read conflict
 *    on that key and not on the rows, so it conflicts with a registration or a reset, but not with the progress of a
 *    projection.
 * 3. A removed projection keeps its _signal_, the key that its runners watch. A running process can therefore tell a
 *    removal, which it must respect, from a registration that the store has lost.
 * 4. Each projection that receives deletions has its own record of each one. The transaction that moves the position
 *    past a record clears it, so all records follow the position, and no tuid is kept after its delivery. A kill has a
 *    read conflict on the receivers, so it neither misses one that registers nor writes for one that is removed.
 */
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { keyAfter, singleKeyRange } from "../../../base/encoding/singleKey.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { packStampedTuple } from "../../../base/encoding/tuple/writer.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { isPathName } from "../../../store/keys/layout.ts"
import * as Key from "../../../store/table/key.ts"
import * as Table from "../../../store/table/table.ts"
import * as Value from "../../../store/table/value.ts"
import type { Attempt, ReadMode } from "../../../store/transaction/attempt/attempt.ts"
import { notifySubscribers } from "../../../store/watches/keyWatcher.ts"
import { encodeRows } from "./entry.ts"
import {
  type DefinitionEventKeys,
  type EventLogKeys,
  EventSpace,
  getEventKeys,
  type Position,
  POSITION_BYTES,
  positionKey
} from "./layout.ts"
import { changeWatchKey } from "./log.ts"

const PositionOrEmpty = Schema.Uint8Array.check(
  Schema.makeFilter(({ length }) => length === 0 || length === POSITION_BYTES)
)

const ProjectionRow = Schema.Struct({
  /** The position of the last consumed event or deletion. It is empty before the first one. */
  position: PositionOrEmpty,
  /** The position after which the projection began. It is empty if the projection began at the very first event. */
  origin: PositionOrEmpty,
  /** The runner that may advance the position, and the time that it has to show another runner that it is alive. */
  lease: Schema.NullOr(
    Schema.Struct({ owner: Schema.String, timeoutMillis: Schema.Finite.check(Schema.isGreaterThan(0)) })
  ),
  /** The latest of the `attempts` failures at this position. */
  failure: Schema.NullOr(
    Schema.Struct({
      message: Schema.String,
      timeMillis: Value.Time,
      attempts: Schema.Int,
      /**
       * The position of the event or deletion that has failed in a batch of one, and so is known to be the cause. It is
       * the next one after `position`. It is empty if the failed batch had several.
       */
      isolated: PositionOrEmpty,
      /** Whether the retry schedule of the runner has ended. */
      hasStopped: Schema.Boolean,
      /** Counts the retries that operators have requested. A runner's delay ends when it changes. */
      retries: Schema.Int
    })
  )
})

export type ProjectionRow = typeof ProjectionRow.Type

export const NO_POSITION: Position = new Uint8Array()

export const INITIAL_ROW: ProjectionRow = { position: NO_POSITION, origin: NO_POSITION, lease: null, failure: null }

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

export const DeletionReceivers = Table.make(EventSpace, ["projection", "receiver"], {
  key: [projection],
  value: Value.empty,
  about: "The projections that receive the deletions of servers."
})

export const Deletions = Table.make(EventSpace, ["projection", "deletion"], {
  key: [projection, Key.versionstamp],
  value: Value.bytes,
  about: "The deletions that a projection has not consumed, in the form of the order index's rows."
})

/** Returns the position of the last event that retention has deleted. Without `"snapshot"`, the next trim conflicts. */
export const readTrimmedPosition = (
  tx: Attempt,
  keys: DefinitionEventKeys,
  mode: ReadMode = "conflict"
): Effect.Effect<Position> =>
  Effect.map(
    tx.get(keys.trimWatch, mode),
    (position) => position?.length === POSITION_BYTES ? position : NO_POSITION
  )

export const decodeSignal = (bytes: Uint8Array | undefined): Signal => SIGNALS[bytes?.[0] ?? 0] ?? "change"

/** The content of a probe of `runUntilIdle`: when it was written, and the projection's position at that time. */
export const TimedProbe = Value.fields({ millis: Schema.Finite, position: PositionOrEmpty })

/** The keys of one projection, and the writes to them. */
export class ProjectionKeys {
  readonly name: string
  readonly events: DefinitionEventKeys
  readonly row: Uint8Array
  readonly signal: Uint8Array
  readonly deletions: Uint8Array

  constructor(tenant: Uint8Array, definition: string, name: string) {
    this.name = name
    this.events = getEventKeys(tenant, definition)
    this.row = Projections.of(this.events).pack([name])
    this.signal = ProjectionSignals.of(this.events).pack([name])
    this.deletions = Deletions.of(this.events).pack([name])
  }

  read(tx: Attempt, mode: ReadMode = "conflict"): Effect.Effect<Table.Row<unknown, ProjectionRow> | undefined> {
    return Projections.of(this.events).read(tx, [this.name], mode)
  }

  write(tx: Attempt, row: ProjectionRow): void {
    Projections.of(this.events).set(tx, [this.name], row)
  }

  /**
   * Stores a later position, and wakes retention, which may be waiting for it. With `passesDeletions`, it also clears
   * the deletions up to that position (4).
   */
  advance(tx: Attempt, row: ProjectionRow, position: Position, passesDeletions: boolean): void {
    this.write(tx, { ...row, position, failure: null })
    if (passesDeletions) tx.clearRange(this.deletions, keyAfter(positionKey(this.deletions, position)))
    changeWatchKey(tx, this.events.progressWatch)
  }

  /** Ends the delays of a failing projection's runners. Returns `false`, and writes nothing, if it is not failing. */
  retry(tx: Attempt, row: ProjectionRow | undefined): boolean {
    if (!row?.failure) return false
    this.write(tx, { ...row, failure: { ...row.failure, hasStopped: false, retries: row.failure.retries + 1 } })
    this.notify(tx, "change")
    return true
  }

  /** Wakes the processes that run the projection. */
  notify(tx: Attempt, signal: Signal, content = tx.attemptId): void {
    tx.set(this.signal, Bytes.concat(Uint8Array.of(SIGNALS.indexOf(signal)), content))
    notifySubscribers(tx, this.signal)
  }

  /** Registers or resets the projection: it starts after `origin`, and no runner has its lease. Its deletions remain. */
  initialize(tx: Attempt, origin: Position): void {
    this.write(tx, { ...INITIAL_ROW, position: origin, origin })
    ProjectionVersion.of(this.events).set(tx, [], tx.attemptId)
    this.notify(tx, "change")
  }

  remove(tx: Attempt): void {
    tx.clear(this.row)
    DeletionReceivers.of(this.events).clear(tx, [this.name])
    tx.clearRange(this.deletions, Ranges.endOf(this.deletions))
    this.notify(tx, "removal")
    changeWatchKey(tx, this.events.progressWatch)
  }
}

/**
 * Returns the position up to which every registered projection has consumed the log, or `undefined` if there is no
 * projection. The position is empty, and so precedes every event, if a projection has consumed nothing or its row is
 * damaged. The transaction conflicts with any commit that lowers the result.
 */
export const lowestProjectionPosition = (
  tx: Attempt,
  keys: DefinitionEventKeys
): Effect.Effect<Uint8Array | undefined> => {
  tx.addReadConflict(singleKeyRange(ProjectionVersion.prefixOf(keys)))
  return Effect.map(
    Projections.of(keys).range(tx, { snapshot: true }),
    (rows) => rows.map(({ value = INITIAL_ROW }) => value.position).sort(Tuple.compareBytes)[0]
  )
}

/** Returns the names of the projections that receive deletions. */
export const readReceivers = (tx: Attempt, keys: DefinitionEventKeys): Effect.Effect<ReadonlyArray<string>> =>
  Effect.mapEager(DeletionReceivers.of(keys).range(tx), (rows) => rows.flatMap(({ key }) => key ?? []))

/** Returns the names of the projections without `onDelete`. With a `position`, only those that have not reached it. */
export const readNonReceivers = (tx: Attempt, keys: DefinitionEventKeys, position?: Position) =>
  Effect.mapEager(
    allReads([Projections.of(keys).range(tx, { snapshot: true }), readReceivers(tx, keys)]),
    ([rows, receivers]) =>
      rows.filter(({ value = INITIAL_ROW }) => !position || Tuple.compareBytes(value.position, position) < 0)
        .flatMap(({ key }) => key ?? []).filter((name) => !receivers.includes(name))
  )

/** Records the deletion of a server for each receiver, at a position that follows the server's events. */
export const appendDeletion = (tx: Attempt, log: EventLogKeys, receivers: ReadonlyArray<string>): void => {
  const stamp = Tuple.Versionstamp.incomplete(tx.nextUserVersion() & 0xffff)
  const { order } = encodeRows(tx, log, { version: 1, contents: new Uint8Array() })
  for (const name of receivers) {
    const { bytes, position } = packStampedTuple([name, stamp], Deletions.prefixOf(log.shared))
    tx.setVersionstampedKey(bytes, position, order)
  }
  changeWatchKey(tx, log.shared.appendWatch)
}

/** The stored message of a failure whose error may quote an event of a deleted server. */
export const ERASED_MESSAGE = "the error was erased, because it may quote an event of a killed or purged server"

/**
 * Erases the messages of the stored failures, and retries those projections, because the failing event may be gone and a
 * deletion may be waiting behind it. The transaction conflicts only with projections that have a failure.
 */
export const eraseProjectionErrors = (tx: Attempt, definition: string): Effect.Effect<void> =>
  Effect.map(Projections.in(tx.prefix, [definition]).range(tx, { snapshot: true }), (rows) => {
    for (const { key: [name], rawKey, value } of rows.filter(Table.isIntact)) {
      if (value.failure === null) continue
      tx.addReadConflict(singleKeyRange(rawKey))
      const failure = { ...value.failure, message: ERASED_MESSAGE }
      new ProjectionKeys(tx.prefix, definition, name).retry(tx, { ...value, failure })
    }
  })
