/**
 * Gives a transaction access to a server's _agenda_: its timers, and its _alarms_, which are the times at which the server
 * next needs attention. An agenda has one of two forms:
 *
 * - A _packed_ agenda is one row, so a call reads and writes few keys.
 * - In a _split_ agenda, that row keeps only the alarms, and each timer has rows of its own. Transactions that change
 *   different timers then do not conflict.
 *
 * To _read_ an agenda causes no conflict. To _open_ it adds the read conflict that a change needs. For a packed agenda, that
 * conflict is on its row. For a split agenda it is on the _fence_, a key without a value that is cleared whenever the
 * agenda is packed or deleted. Without that conflict, a transaction could write a timer's own rows just after the agenda
 * was packed, and no reader would look for that timer.
 *
 * Opening also counts the transaction among the server's writers. If it keeps conflicting with them, it can then reserve a
 * turn, so that a busy server does not starve it.
 *
 * A _caller-managed_ transaction is one that the application commits itself, in its own SQL transaction. It cannot wait
 * for a turn. It also cannot use the fence, because its reads are validated by comparing values.
 */
import * as Effect from "effect/Effect"
import { formatTuid } from "../../../base/diagnostics/formatTuid.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { logWarning } from "../../../base/telemetry/logging.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { Agenda, type AgendaKeys, fenceKey } from "./agenda.ts"
import { splitIfOvertaken } from "./overtaken.ts"
import { DAMAGED } from "./row.ts"

/**
 * The slot in which an attempt of a transaction keeps the agenda that it has loaded last. Loading an agenda again is safe,
 * because its changes are in the attempt's buffer of writes, and not in the `Agenda` object.
 */
const LOADED = Symbol.for("effect-dgen/server/agenda")

/** Reads an agenda without a read conflict, so the caller must not change it. Consecutive reads share one load. */
export const readAgenda = (tx: Attempt, keys: AgendaKeys): Effect.Effect<Agenda> => {
  const loaded = tx.getLocal<Agenda>(LOADED)
  // If the attempt has already failed, the read below must run, because it is what ends the transaction's body.
  if (loaded?.keys === keys && !tx.isAborted()) return Effect.succeed(loaded)
  return Effect.mapEager(tx.getCommitted(keys.agenda), (stored) => {
    const agenda = new Agenda(tx, keys, stored)
    tx.setLocal(LOADED, agenda)
    return agenda
  })
}

/** Reads an agenda in order to change it, or to depend on it. */
export const openAgenda = (tx: Attempt, keys: AgendaKeys): Effect.Effect<Agenda> =>
  Effect.flatMapEager(readAgenda(tx, keys), open)

/** Like `openAgenda`, for an agenda that has been read. */
const open = (agenda: Agenda): Effect.Effect<Agenda> => {
  const { keys, row, tx } = agenda
  tx.contendFor(keys, "write")
  // A look-ahead is a trial run without real reads, in which every agenda seems to be missing.
  if (!tx.isLookAhead) keys.wasSplit = row.isSplit
  if (row === DAMAGED) {
    agenda.split()
    const warning = `${keys.ref.name} ${formatTuid(keys.ref.tuid)}: the stored row with the server's timers could ` +
      "not be decoded. Any timers in that row were deleted, and will not fire. Set them again, and run " +
      "`effect-dgen tenants check` to find other damage"
    return Effect.as(logWarning(warning), agenda)
  }
  // A caller-managed transaction is validated by comparing values, and the fence has none.
  if (row.isSplit && !tx.isCallerManaged) tx.addReadConflict(Bytes.singleKeyRange(fenceKey(keys)))
  else agenda.addReadConflict()
  // A busy server would change the packed row before each of the application's commits, so the agenda is then split.
  if (tx.isCallerManaged && !row.isSplit && agenda.stored !== undefined) splitIfOvertaken(agenda)
  return Effect.succeed(agenda)
}

/**
 * Like `open`, for a change of one timer. If that timer exists in a split agenda, a caller-managed transaction uses the
 * timer's own row in place of the fence, because packing and deleting the agenda clear that row too. The transaction then
 * does not depend on the agenda's row, which changes whenever an alarm does.
 */
export const openForTimer = (agenda: Agenda, id: string): Effect.Effect<Agenda> =>
  agenda.tx.isCallerManaged && agenda.isSplit && agenda.row !== DAMAGED
    ? Effect.flatMap(agenda.findTimer(id), (record) => record === undefined ? open(agenda) : Effect.succeed(agenda))
    : open(agenda)

/** Ensures that the alarm at which a server removes its expired data is due no later than `dueMillis`. */
export const ensureExpiryDueBy = (tx: Attempt, keys: AgendaKeys, dueMillis: number): Effect.Effect<void> =>
  dueMillis === Infinity
    ? Effect.void
    : Effect.map(openAgenda(tx, keys), (agenda) => agenda.ensureExpiryDueBy(dueMillis))

/** Deletes what remains of a split agenda if its server has no state, and so may never run again. */
export const clearUnusedAgenda = Effect.fnUntraced(function*(tx: Attempt, keys: AgendaKeys) {
  // The header is the row that every server with a state has.
  if ((yield* tx.get(keys.header, "snapshot")) !== undefined) return
  const agenda = yield* readAgenda(tx, keys)
  if (!agenda.isSplit) return
  yield* open(agenda)
  yield* agenda.packIfUnused()
})
