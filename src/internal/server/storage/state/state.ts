/**
 * Reads and migrates a server's state. These functions need no running server, so queries, subscriptions and indexes
 * use them too. The header is the row with the state's version. A small state is packed into that row, and any other is
 * split into rows of its own (`stateWrite.ts`).
 */
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Result from "effect/Result"
import type { KeyValue } from "../../../../Backend.ts"
import { StateError } from "../../../../StateCodec.ts"
import type { Transaction } from "../../../../Transaction.ts"
import * as Tuple from "../../../../Tuple.ts"
import { isInstanceOf } from "../../../base/diagnostics/safeInspection.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { ServerCount, ServerList } from "../../../queue/readyIndex.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import { CHUNK_BYTES } from "../../../store/transaction/operations/chunks.ts"
import { type RangeReader, readResumably } from "../../../store/transaction/reads/resumableRead.ts"
import { migrate } from "../../definition/declarations/versions.ts"
import type { Definition } from "../../definition/model/model.ts"
import * as StateCodec from "../../state/codec.ts"
import { type StateRows, toPackRow } from "../../state/packs.ts"
import { isAnnotated } from "../../state/storagePlan.ts"
import { type AddressedServer, serverIdentity, type ServerKeys } from "../layout/layout.ts"
import * as Header from "../rows/header.ts"
import { ReadHint } from "./readHint.ts"
import { refuseRenamedField, RenamedStateField } from "./renamedState.ts"

/** Adds the server's name and tuid to any `StateError` that `effect` fails with. */
export const withServerIdentity = <A, E, R>(server: AddressedServer, effect: Effect.Effect<A, E, R>) =>
  Effect.mapError(effect, (error): E => {
    if (!isInstanceOf(error, StateError)) return error
    const { field, operation, problem, reason } = error
    return new StateError({ operation, reason, field, problem, ...serverIdentity(server) }) as E
  })

/** Decodes a header, or fails with a `StateError`. */
export const decodeHeader = (bytes: Uint8Array): Effect.Effect<Header.ServerHeader, StateError> =>
  Effect.fromResult(Result.mapError(Header.decode(bytes), (problem) => decodeError("Damaged", problem)))

/** A state that is already encoded into its rows, but not yet written. */
type Draft = StateCodec.Stored<unknown> & StateRows

/** Marks a state that is still stored in an earlier schema version. */
export class OutdatedState {
  /** The encoded result of the migration, if the state is large and was read in order to be changed. */
  readonly draft: Draft | undefined
  /** The stored size before the migration. */
  readonly size: number
  constructor(draft: Draft | undefined, size: number) {
    this.size = size
    this.draft = draft
  }
}

/**
 * A decoded state and its stored form. The next write compares the new state with the stored form to find the changes.
 */
export interface StateReadResult {
  readonly state: unknown
  readonly stored: StateCodec.Stored<unknown> | OutdatedState
  /** The JSON value that is stored, before any migration. */
  readonly json: unknown
}

/** A server as a transaction has loaded or saved it. */
export interface ServerRecord {
  readonly header: Header.ServerHeader
  readonly state: unknown
  /** `undefined` if the state comes from `init` and has not been stored yet. */
  readonly stored: StateCodec.Stored<unknown> | OutdatedState | undefined
}

export const decodeError = (reason: StateError["reason"], problem: string) =>
  new StateError({ operation: "decode", reason, field: "", problem })

/** Returns whether the error of a load quotes nothing that is stored, so that any caller may see it. */
export const isFreeOfData = (error: StateError): boolean =>
  error.reason === "NewerVersion" || error instanceof RenamedStateField

/** Returns whether the small states of a definition are packed into their headers. */
export const mayPack = memoize(({ hosted, state }: Definition): boolean => hosted && !isAnnotated(state))

/**
 * Remembers whether a definition's recently seen states had rows of their own. If so, reading those rows together with
 * the header saves a round trip.
 */
export const stateRowsHint = new ReadHint()

/** Returns whether a state of which this process knows nothing is likely enough to be split to prefetch its rows. */
export const isLikelySplit = (tx: Attempt, definition: Definition): boolean =>
  !mayPack(definition) || stateRowsHint.isLikely(tx, definition)

/** Maximum number of rows that are read before the header shows whether the state is needed, and how large it is. */
const MAX_PREFETCHED_ROWS = 40

/** The range to prefetch for a state that is probably split into rows. */
export const firstStateRows = (keys: ServerKeys) => ({
  ...Tuple.range([], keys.state),
  limit: MAX_PREFETCHED_ROWS,
  reverse: false
})

/** From this size on, a state is loaded over several attempts. Timeouts lower the threshold, down to one chunk. */
const RESUMABLE_BYTES = 500_000

const fitsOneRead = (tx: Attempt, stateSize: number): boolean =>
  stateSize < Math.max(CHUNK_BYTES, tx.pageSize(RESUMABLE_BYTES))

/**
 * Loads a state that may be too large for one transaction attempt. A retry keeps the rows read so far if the header's
 * version is unchanged. That does not apply once the attempt has written the header, because all states that one
 * attempt writes have the same version.
 */
export const loadResumably = <A, E>(
  tx: Attempt,
  keys: ServerKeys,
  { packedState, stateSize = Infinity, version }: Header.ServerHeader,
  reader: RangeReader<A, E>
): Effect.Effect<A, E> => {
  if (packedState !== undefined) return reader.decode([toPackRow(keys.state, Bytes.fromCompact(packedState))])
  const identity = [version, ...reader.identity]
  const isSmall = fitsOneRead(tx, stateSize)
  return readResumably(tx, Tuple.range([], keys.state), { ...reader, identity, isSmall }, !tx.hasSet(keys.header))
}

/**
 * Reads the state of an existing server, and migrates it in memory if it has an earlier schema version. Fails without
 * reading the state if its version is newer than the definition's latest. It also fails if a field of the state seems
 * to be renamed (`renamedState.ts`). It adds no read conflict, because the caller's conflict on the header covers the state.
 *
 * A `purpose` adds to that:
 *
 * - `"write"`: the migrated value of a large state is also encoded, so that a retry need not repeat that work.
 * - `"feed"`, for a subscription: a large state is decoded in slices, between which the event loop runs. Other readers
 *   do not pause, because a commit in the meantime could conflict with them.
 * - `"check"`, for the deployment check: a renamed field is not refused, because that check reports every ignored field.
 */
export const readState = (
  definition: Definition,
  keys: ServerKeys,
  header: Header.ServerHeader,
  purpose?: "write" | "feed" | "check"
): Effect.Effect<StateReadResult, StateError, Transaction> => {
  const { previousVersions, state } = definition
  const { packedState, stateSize = 0, stateVersion } = header
  const latest = Header.latestStateVersion(definition)
  if (stateVersion > latest) {
    const problem = `it has version ${stateVersion}, and this process knows only versions up to ${latest}`
    return Effect.fail(decodeError("NewerVersion", problem))
  }
  const codec = StateCodec.make(previousVersions[stateVersion - 1]?.schema ?? state)
  const mayWrite = purpose === "write"
  const isLarge = stateSize >= CHUNK_BYTES
  const fromRows = purpose === "feed" && isLarge ? codec.fromRowsInSlices : codec.fromRows
  const migrateToLatest = (decoded: ReturnType<typeof fromRows>, toDraft?: (value: unknown) => Draft | undefined) =>
    Effect.flatMapEager(decoded, (read): Effect.Effect<StateReadResult, StateError> => {
      if (read === undefined) return Effect.fail(decodeError("Damaged", "the state is missing"))
      // Callers cache `stored`, which must not keep the JSON in memory.
      const { json, ...stored } = read
      if (stateVersion === latest) return Effect.succeed({ state: stored.value, stored, json })
      const migrated = migrate({ schema: state, previousVersions }, stored.value, stateVersion)
      if (Result.isFailure(migrated)) return Effect.fail(decodeError("MigrationFailed", migrated.failure))
      const draft = toDraft?.(migrated.success)
      const value = draft === undefined ? migrated.success : draft.value
      return Effect.succeed({ state: value, stored: new OutdatedState(draft, stored.size), json })
    })
  const decode = (rows: ReadonlyArray<KeyValue>, toDraft?: (value: unknown) => Draft | undefined) =>
    migrateToLatest(fromRows(keys.state, rows), toDraft)
  const load = (tx: Attempt): Effect.Effect<StateReadResult, StateError> => {
    if (purpose !== "feed") stateRowsHint.record(tx, definition, packedState === undefined ? "needed" : "unneeded")
    if (packedState !== undefined) return migrateToLatest(codec.fromPacked(packedState))
    if (fitsOneRead(tx, stateSize)) {
      const { begin, end } = Tuple.range([], keys.state)
      return Effect.flatMap(tx.getRange(begin, end, { snapshot: true }), (rows) => decode(rows))
    }
    const toDraft = (value: unknown) => mayWrite ? StateCodec.make(state).draft(tx, keys.state, value) : undefined
    // A retry reuses the work of an earlier attempt only if all of these are the same.
    const identity = [state, previousVersions, mayWrite]
    return loadResumably(tx, keys, header, { identity, decode: (rows) => decode(rows, toDraft) })
  }
  if (purpose === "check") return withAttempt(load)
  return withAttempt((tx) =>
    Effect.flatMapEager(
      load(tx),
      (read) => Effect.mapEager(refuseRenamedField(tx, definition, stateVersion, read.json), () => read)
    )
  )
}

export const readHeader = (keys: ServerKeys) =>
  withAttempt((tx) => Effect.flatMap(tx.get(keys.header), (bytes) => bytes ? decodeHeader(bytes) : Effect.undefined))

/** Reads the state of a server, or `undefined` if it has none. */
export const readCurrentState = (definition: Definition, keys: ServerKeys) =>
  Effect.flatMap(
    readHeader(keys),
    (header) => header ? Effect.map(readState(definition, keys, header), (read) => read.state) : Effect.undefined
  )

/** Lists and counts a server. The transaction must have read that the server has no header, and write one. */
export const addToServerList = (tx: Attempt, { ref, tuid }: ServerKeys): void => {
  ServerList.of(ref.indexes).set(tx, [tuid], "stored")
  ServerCount.of(ref.indexes).add(tx, [], 1)
}

/** Reverses `addToServerList`. The transaction must have read that the server has a state, and delete it. */
export const removeFromServerList = (tx: Attempt, { ref, tuid }: ServerKeys): void => {
  ServerList.of(ref.indexes).clear(tx, [tuid])
  ServerCount.of(ref.indexes).add(tx, [], -1)
}
