/**
 * Gives a transaction access to a server's agenda: its timers and its alarms (the times at which it next needs
 * attention). A packed agenda is one row. In a split one, each timer has rows of its own.
 *
 * Reading an agenda causes no conflict. Opening it adds the read conflict that a change needs: on the row if it is
 * packed, and otherwise on the fence, a key that is written only when the agenda is packed or deleted. The writers of
 * different timers then do not conflict. Opening also lets the transaction reserve a place among the server's writers,
 * so that a busy server does not starve it. A caller-managed transaction can use neither the fence nor a reservation.
 */
import * as Effect from "effect/Effect"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { logWarning } from "../../../base/telemetry/logging.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { Agenda, type AgendaKeys, fenceKey } from "./agenda.ts"
import { splitIfOvertaken } from "./overtaken.ts"
import { DAMAGED } from "./row.ts"

/** The agenda that the attempt has loaded last. Several loads of one agenda agree, because no change is kept in it. */
const LOADED = Symbol.for("effect-dgen/server/agenda")

/** Reads an agenda without a read conflict. The steps of a turn share one load. The caller must not change it. */
export const readAgenda = (tx: Attempt, keys: AgendaKeys): Effect.Effect<Agenda> => {
  const loaded = tx.getLocal<Agenda>(LOADED)
  // In an attempt that has failed, the read ends the body.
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
  if (!tx.isLookAhead) keys.wasSplit = row.isSplit
  if (row === DAMAGED) {
    agenda.split()
    const warning = `${keys.ref.name}: a server's agenda could not be decoded. Any timers in its row were deleted`
    return Effect.as(logWarning(warning), agenda)
  }
  // A caller-managed transaction is validated by comparing values, and the fence has none.
  if (row.isSplit && !tx.isCallerManaged) tx.addReadConflict(Bytes.singleKeyRange(fenceKey(keys)))
  else agenda.addReadConflict()
  if (tx.isCallerManaged && !row.isSplit && agenda.stored !== undefined) splitIfOvertaken(agenda)
  return Effect.succeed(agenda)
}

/**
 * Like `open`, for a change of one timer. The timer's row in `TimerIds`, if it exists, serves a caller-managed
 * transaction as the fence, because packing and deleting the agenda clear it. The transaction then does not depend on
 * the row, which changes with the alarm.
 */
export const openForTimer = (agenda: Agenda, id: string): Effect.Effect<Agenda> =>
  agenda.tx.isCallerManaged && agenda.isSplit && agenda.row !== DAMAGED
    ? Effect.flatMap(agenda.findTimer(id), (record) => record === undefined ? open(agenda) : Effect.succeed(agenda))
    : open(agenda)

/** Ensures that a server's expiry alarm is due no later than `dueMillis`. */
export const ensureExpiryDueBy = (tx: Attempt, keys: AgendaKeys, dueMillis: number): Effect.Effect<void> =>
  dueMillis === Infinity
    ? Effect.void
    : Effect.map(openAgenda(tx, keys), (agenda) => agenda.ensureExpiryDueBy(dueMillis))

/** Deletes what remains of a split agenda if its server has no state, and so may never run again. */
export const clearUnusedAgenda = Effect.fnUntraced(function*(tx: Attempt, keys: AgendaKeys) {
  if ((yield* tx.get(keys.header, "snapshot")) !== undefined) return
  const agenda = yield* readAgenda(tx, keys)
  if (!agenda.isSplit) return
  yield* open(agenda)
  yield* agenda.packIfUnused()
})
