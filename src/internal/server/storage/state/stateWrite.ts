/**
 * Writes a server's state and header, and decides the form of the state (`docs/decisions/0076-two-rows.md`).
 *
 * The header is the row with the state's version and the lock, which every message reads. Keeping a small state in it
 * saves the reads and writes of many keys. A large state has rows of its own, so that a change writes only its part.
 *
 * 1. A state is either packed into the header, and then has no rows, or split into rows. Only the header says which.
 * 2. A header with a packed state is smaller than `MAX_HEADER_BYTES`. A write that would make it larger splits the
 *    state, also if it only adds a lock. That keeps the state's version, because a cached state is valid for both forms.
 * 3. A split state is never packed again, so a size near the limit does not rewrite the state with every message.
 */
import * as Effect from "effect/Effect"
import type { StateError } from "../../../../StateCodec.ts"
import type { Transaction } from "../../../../Transaction.ts"
import { tryOr } from "../../../base/diagnostics/safeInspection.ts"
import { hash } from "../../../queue/readyIndex.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { recordChange } from "../../../store/watches/keyWatcher.ts"
import { signalKey } from "../../../store/watches/watch.ts"
import type { Definition } from "../../definition/model/model.ts"
import * as StateCodec from "../../state/codec.ts"
import { NO_ROWS, unpackState } from "../../state/packedState.ts"
import type { ServerKeys } from "../layout/layout.ts"
import type { ClientTarget } from "../layout/target.ts"
import * as Header from "../rows/header.ts"
import { mayPack, OutdatedState, type ServerRecord } from "./state.ts"
import { checkGrowth, writeMigrated } from "./stateSize.ts"

/** The limit includes the key. PostgreSQL compresses a row of about 2,000 bytes, or moves its value to another table. */
const MAX_HEADER_BYTES = 1_800

/**
 * Packing shrinks a state, because its keys share prefixes. It is not tried for a state of more than this many times
 * the room in the header.
 */
const MAX_COMPRESSION = 3

export const hasStateRows = ({ header, stored }: ServerRecord): boolean =>
  stored !== undefined && header.packedState === undefined

/**
 * Writes `state` in place of the previous one. The caller must then write a header with the result's `packedState`,
 * which is `undefined` if the state is split into rows.
 *
 * `stored` is the previous state as the store has it, so that only the changes are written. It is `undefined` for a new
 * server, and an `OutdatedState` if the store still has an earlier schema version.
 */
export const writeState = (
  { definition, keys }: { readonly definition: Definition; readonly keys: ServerKeys },
  tx: Attempt,
  { header, state: migrated, stored }: ServerRecord,
  state: unknown
): Effect.Effect<StateCodec.Written<unknown>, StateError, Transaction> => {
  const codec = StateCodec.make(definition.state)
  // A new server starts with an empty packed state.
  const packedState = stored === undefined ? NO_ROWS : header.packedState
  const maxPackedSize = mayPack(definition) ? MAX_COMPRESSION * (MAX_HEADER_BYTES - keys.header.length) : 0
  if (stored instanceof OutdatedState) {
    // A migration replaces the whole state, which stays packed if it was and is still small.
    const preview = packedState === undefined ? undefined : codec.preview(keys.state, undefined, state)
    if (preview !== undefined && preview.size <= maxPackedSize) {
      return codec.writePacked(tx, keys.state, undefined, state, { packedState: NO_ROWS, maxSize: maxPackedSize })
    }
    const versions = [header.stateVersion, Header.latestStateVersion(definition)] as const
    return Effect.map(writeMigrated(codec, keys.state, { ...stored, migrated, state }, versions), asSplit)
  }
  const checkSize = (size: number) => checkGrowth(size, stored?.size ?? 0)
  return packedState === undefined
    ? Effect.mapEager(codec.writeIn(tx, keys.state, stored, state, checkSize), asSplit)
    : codec.writePacked(tx, keys.state, stored, state, { packedState, maxSize: maxPackedSize, checkSize })
}

const asSplit = (stored: StateCodec.Stored<unknown>) => ({ stored, packedState: undefined })

/**
 * Writes a header, and splits its packed state if that does not fit. A later write in the same transaction must
 * therefore derive from the returned header, or read it again.
 */
export const writeHeader = (tx: Attempt, keys: ServerKeys, next: Header.ServerHeader): Header.ServerHeader => {
  // The incarnation tells a server from an earlier one with the same tuid. It is set with the first header.
  const header = next.incarnation === undefined ? { ...next, incarnation: hash(tx.attemptId) } : next
  const { packedState } = header
  const bytes = Header.encode(header)
  if (packedState !== undefined && keys.header.length + bytes.length >= MAX_HEADER_BYTES) {
    // A damaged state stays as it is, for its next reader to report.
    const rows = tryOr(() => unpackState(packedState, keys.state), undefined)
    if (rows !== undefined) {
      for (const { key, value } of rows) tx.set(key, value)
      return writeHeader(tx, keys, { ...header, packedState: undefined })
    }
  }
  tx.contendFor(keys, "write")
  tx.set(keys.header, bytes)
  recordChange(tx, keys.header)
  return header
}

/** Writes a header that the transaction replaces before it commits. The state keeps its form, on which that write relies. */
export const writeInterimHeader = (tx: Attempt, keys: ServerKeys, header: Header.ServerHeader): void =>
  tx.set(keys.header, Header.encode(header))

/** Notifies the server's consumers, callers and subscribers that it was deleted. */
export const notifyDeleted = ({ keys, tenant }: Pick<ClientTarget, "keys" | "tenant">, tx: Attempt): void => {
  for (const key of [keys.header, keys.push]) signalKey(tenant, tx, key)
  recordChange(tx, keys.header)
}
