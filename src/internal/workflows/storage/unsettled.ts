/**
 * Keeps the list of _unsettled_ executions: those that may have left something in effect which the engine will not undo,
 * such as a charge. A log line would be lost or overlooked, so such an execution has a record until an operator clears it.
 *
 * The record has what the engine has found at the execution's end. What `give-up` and `terminate` have left is in the
 * history's entry `UNSETTLED`, which also forbids a retry. The record does not, because a retry can complete the work.
 *
 * 1. An execution is unsettled exactly while it has a row in `OwedRecords`, even a damaged one.
 * 2. `UnsettledIndex` is only a hint. An older release removes an execution with its record, and leaves the index entry.
 * 3. Whoever writes a record sets `mayOwe` in the state row, so that other executions end and expire without reading it.
 */
import * as Effect from "effect/Effect"
import { allReads } from "../../base/runtime/eager.ts"
import type { Attempt, ReadMode } from "../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../store/transaction/chunks.ts"
import { fitToKey } from "../definition/fitToKey.ts"
import * as Layout from "./layout.ts"

/** Maximum number of items in a record, so that it fits the commit of the execution's result. The log has the others. */
const MAX_ITEMS = 1_000

const recordsOf = (tx: Attempt, { id, workflow }: Layout.Address) =>
  Layout.OwedRecords.in(tx.prefix, [workflow, fitToKey(id) as string])

const indexKeyOf = ({ id, workflow }: Layout.Address): readonly [string, string] => [workflow, fitToKey(id) as string]

/** Identifies an item among those of its execution. */
export const toItemKey = ({ id, kind, name }: Layout.OwedItem): string => JSON.stringify([kind, name, id ?? ""])

export const hasRecord = (tx: Attempt, address: Layout.Address, mode?: ReadMode): Effect.Effect<boolean> =>
  recordsOf(tx, address).has(tx, [], mode)

/** Like `hasRecord`, for a caller that has the state row. */
export const isUnsettled = (
  tx: Attempt,
  address: Layout.Address,
  state: Layout.State | undefined
): Effect.Effect<boolean> => state?.mayOwe === true ? hasRecord(tx, address) : Effect.succeed(false)

/** A damaged record has no items. */
export const readRecord = (
  tx: Attempt,
  address: Layout.Address,
  mode?: ReadMode
): Effect.Effect<Layout.OwedRecord | undefined> =>
  Effect.map(recordsOf(tx, address).read(tx, [], mode), (row) => row && (row.value ?? { at: 0, items: [], omitted: 0 }))

/** Lists an execution as unsettled, or replaces its record. The caller sets `mayOwe`. */
export const writeRecord = (tx: Attempt, address: Layout.Address, { at, items, omitted }: Layout.OwedRecord): void => {
  const records = recordsOf(tx, address)
  records.clear(tx, [])
  records.set(tx, [], {
    at,
    items: items.slice(0, MAX_ITEMS),
    omitted: Math.max(omitted, items.length - MAX_ITEMS)
  })
  Layout.UnsettledIndex.in(tx.prefix, []).set(tx, indexKeyOf(address), null)
}

export const clearIndexEntry = (tx: Attempt, address: Layout.Address): void =>
  Layout.UnsettledIndex.in(tx.prefix, []).clear(tx, indexKeyOf(address))

/** Deletes the entries without a record from one page of the index. */
export const dropStaleEntries = Effect.fnUntraced(function*(tx: Attempt, cursor: string | undefined, limit: number) {
  const page = yield* Effect.orDie(Layout.UnsettledIndex.in(tx.prefix, []).page(tx, { cursor, limit }))
  const addresses = page.items.flatMap(({ key }) => key ? [{ workflow: key[0], id: key[1] }] : [])
  const exists = yield* allReads(addresses.map((address) => hasRecord(tx, address)))
  const stale = addresses.filter((_, index) => !exists[index])
  for (const address of stale) clearIndexEntry(tx, address)
  return { cursor: page.cursor, hasDropped: stale.length > 0 }
})

export const clearRecord = (tx: Attempt, address: Layout.Address): void => {
  recordsOf(tx, address).clear(tx, [])
  clearIndexEntry(tx, address)
}

/** Reads the entry `UNSETTLED`. A damaged one counts as missing. */
export const readDecisions = (
  tx: Attempt,
  address: Layout.Address,
  mode?: ReadMode
): Effect.Effect<Layout.Unsettled | undefined> =>
  Effect.map(
    Chunks.read(tx, Layout.keyOf(tx, address, "history", Layout.UNSETTLED), mode),
    (stored) => stored && Layout.decodeEntry(stored)?.value as Layout.Unsettled | undefined
  )

export const writeDecisions = (tx: Attempt, address: Layout.Address, value: Layout.Unsettled): void => {
  const key = Layout.keyOf(tx, address, "history", Layout.UNSETTLED)
  Chunks.clear(tx, key)
  Layout.writeEntry(tx, key, { at: tx.timeMillis, value })
}

/**
 * Replaces the items of an execution's record. The execution stays listed if it has items, or if an operator has given
 * something up or terminated it, and has not settled that. Returns whether it is listed.
 */
export const updateRecord = Effect.fnUntraced(function*(
  tx: Attempt,
  address: Layout.Address,
  update: (items: ReadonlyArray<Layout.OwedItem>) => ReadonlyArray<Layout.OwedItem>
) {
  const record = yield* readRecord(tx, address)
  const decisions = yield* readDecisions(tx, address)
  const items = update(record?.items ?? [])
  const omitted = record?.omitted ?? 0
  const isListed = items.length + omitted > 0 || (decisions !== undefined && decisions.settledAt === undefined)
  if (isListed) writeRecord(tx, address, { at: tx.timeMillis, items, omitted })
  else if (record !== undefined) clearRecord(tx, address)
  return isListed
})

/** The default of a request's `settleTime`: how long it can need to reach its provider. */
export const DEFAULT_SETTLE_MILLIS = 300_000

const settleTimesOf = (tx: Attempt, { id, workflow }: Layout.Address) =>
  Layout.SettleTimes.in(tx.prefix, [workflow, fitToKey(id) as string])

/** Stores a request's `settleTime` for the tools, which do not have the code. */
export const writeSettleTime = (tx: Attempt, address: Layout.Address, request: string, millis: number): void =>
  settleTimesOf(tx, address).set(tx, [fitToKey(request) as string], millis)

/** An older release has stored no `settleTime`, so its requests count as having the default. */
export const readSettleTime = (tx: Attempt, address: Layout.Address, request: string): Effect.Effect<number> =>
  Effect.map(
    settleTimesOf(tx, address).get(tx, [fitToKey(request) as string], "snapshot"),
    (millis) => millis ?? DEFAULT_SETTLE_MILLIS
  )

const CUT_OFF_PREFIX = "cutOff/"

/** Returns where the history has work that was cut off, until that work has succeeded (`run/cutOffs.ts`). */
export const cutOffOf = (item: Layout.OwedItem): Layout.Path => ["value", `${CUT_OFF_PREFIX}${toItemKey(item)}`]

/** Whether an event key is that of such an entry. */
export const isCutOff = (key: string): boolean => key.startsWith(`["value","${CUT_OFF_PREFIX}`)
