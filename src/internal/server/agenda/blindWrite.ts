/**
 * Lets a caller-managed transaction set a timer without a read conflict on the agenda's row, because the library can neither
 * retry it nor make it wait for its turn. A new timer depends on nothing in the row, so the transaction requests a split in
 * its own commit, and writes the timer into rows of its own.
 */
import * as Bytes from "../../base/encoding/bytes.ts"
import { markReady } from "../../queue/readyIndex.ts"
import { alarmKey } from "../storage/alarmIndex.ts"
import type { Agenda } from "./agenda.ts"
import { DAMAGED } from "./row.ts"

/** Each request conflicts with the transaction that carries it out, so their number must be limited. */
const MAX_PENDING_REQUESTS = 8

/** A request is as long as the longest row, so a transaction that already has this many bytes makes none. */
const MAX_SIZE_FOR_REQUESTS = 100_000

const shouldAvoidConflict = (agenda: Agenda): boolean => {
  if (!agenda.tx.isCallerManaged) return false
  const isFirstAlarm = agenda.keys.isHosted && agenda.stored === undefined
  return !agenda.isSplitAndSettled && !isFirstAlarm
}

const canAddRequest = ({ isSplitComplete, keys, row, tx }: Agenda): boolean => {
  const pendingCount = isSplitComplete ? row.rechecks : row.splits
  if (pendingCount >= MAX_PENDING_REQUESTS || tx.size > MAX_SIZE_FOR_REQUESTS) return false
  return row !== DAMAGED && !tx.hasSet(keys.agenda)
}

/**
 * Requests a split for a new timer, and ensures that a hosted server wakes up by `dueMillis`. Returns `false`, and writes
 * nothing, if the caller must open the agenda instead.
 */
export const tryPrepareBlindly = (agenda: Agenda, dueMillis: number): boolean => {
  if (!shouldAvoidConflict(agenda) || !canAddRequest(agenda)) return false
  const { keys, row, tx } = agenda
  // A pending recheck is about to rewrite the alarm's entry.
  const alarmMillis = row.rechecks === 0 ? row.indexedMillis : undefined
  const isAlarmEarlyEnough = alarmMillis !== undefined && alarmMillis <= dueMillis
  if (!keys.isHosted) {
    agenda.addRequests({ splits: 1 })
  } else if (isAlarmEarlyEnough) {
    tx.addReadConflict(Bytes.singleKeyRange(alarmKey(keys.ref, alarmMillis)))
    agenda.addRequests({ splits: 1 })
  } else {
    // Moving the alarm needs a read conflict on the row, so the server is woken to move it.
    markReady(tx, keys.ref)
    agenda.addRequests({ splits: 1, rechecks: 1 })
  }
  return true
}
