/**
 * The part of `Admin.tenants.check` that compares the rows of one server with each other. It reads them in a single
 * snapshot, so that a running server does not look damaged. The invariants are defined by the modules that write the
 * rows: `queue/queue.ts`, `server/storage/rows/header.ts`, `server/storage/idempotency/records.ts` and
 * `server/storage/agenda/timerRows.ts`.
 *
 * A server's *header* row has its lock and, if it is small, its state. Its *agenda* row has its timers, unless they
 * have moved to rows of their own, and its *alarm*, the time at which it must be woken. A *ready marker* tells the
 * hosts that it has work now.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { KeyValue } from "../../../../Backend.ts"
import * as Tuple from "../../../../Tuple.ts"
import { formatThrownMessage } from "../../../base/diagnostics/formatError.ts"
import { inSubtree } from "../../../base/encoding/tuple/ranges.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import * as Envelopes from "../../../queue/envelope.ts"
import { formatStamp } from "../../../queue/ids.ts"
import { DeadLetterCount, DeadLetterRows, Dequeued, Enqueued, QueueItems } from "../../../queue/layout.ts"
import * as Queue from "../../../queue/queue.ts"
import { ServerList } from "../../../queue/readyIndex.ts"
import { ServerSpace } from "../../../queue/spaces.ts"
import { History } from "../../../server/features/history/storage.ts"
import { parseRows, rowSize, toJson } from "../../../server/state/read.ts"
import { Agendas, alarmOf, DAMAGED, EMPTY } from "../../../server/storage/agenda/row.ts"
import { Timers } from "../../../server/storage/agenda/timerRows.ts"
import { type Address, Headers, LockedMessages } from "../../../server/storage/layout/layout.ts"
import { alarmKey, EXPIRY_ALARM, expiryKey } from "../../../server/storage/rows/alarmIndex.ts"
import * as Header from "../../../server/storage/rows/header.ts"
import { loadResumably } from "../../../server/storage/state/state.ts"
import * as Key from "../../../store/table/key.ts"
import * as Table from "../../../store/table/table.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { formatAddress } from "../display/tupleSyntax.ts"
import { readManifest } from "../operation/nameLookup.ts"
import { serverKeysFor } from "../servers/list.ts"
import { type CheckPage, type Finding, Findings } from "./finding.ts"
import { checkIdempotencyRecords } from "./idempotency.ts"
import { checkServerIndexes } from "./indexes.ts"
import { checkOpenCalls } from "./openCalls.ts"
import { MAX_BYTES, MAX_ROWS, readAllRows, sizeOfRows } from "./rows.ts"
import { hasKey } from "./rule.ts"
import type { ServerSnapshot } from "./serverSnapshot.ts"
import { checkTimers } from "./timers.ts"

/**
 * Checks the servers that lie wholly within one page of rows. They run concurrently, so their other reads share round
 * trips. Returns `undefined` if the page ends within its first server.
 */
export const checkServerPage = Effect.fnUntraced(function*(
  tx: Attempt,
  from: Uint8Array | undefined,
  maxRows: number
): Effect.fn.Return<CheckPage | undefined> {
  const limit = tx.pageSize(maxRows)
  const space = Tuple.pack(ServerSpace.elements([]), tx.prefix)
  const { begin, end } = Tuple.range([], space)
  const stored = yield* tx.getRange(from ?? begin, end, { limit, snapshot: true })
  const servers: Array<{ readonly address: Address; readonly prefix: Uint8Array; readonly rows: Array<KeyValue> }> = []
  for (const row of stored) {
    const last = servers.at(-1)
    if (last !== undefined && inSubtree(row.key, last.prefix)) {
      last.rows.push(row)
      continue
    }
    const found = Key.unpack(ServerSpace.columns, row.key, space.length)
    // The check of the tables reports a key that belongs to no server.
    if (found === undefined) continue
    const [name, tuid] = found.elements as readonly [string, Tuple.Tuple]
    servers.push({ address: { name, tuid }, prefix: row.key.subarray(0, found.offset), rows: [row] })
  }
  const isFull = stored.length === limit
  const next = isFull ? servers.pop()?.prefix : undefined
  if (isFull && servers.length === 0) return undefined
  const findings = yield* allReads(servers.map(({ address, rows }) => checkServer(tx, address, rows)))
  return { findings: findings.flat(), checked: { servers: servers.length }, bytes: sizeOfRows(stored), next }
})

/** Checks one server. Reads its rows, unless the caller has all of them. */
export const checkServer = Effect.fnUntraced(function*(
  tx: Attempt,
  address: Address,
  rows?: ReadonlyArray<KeyValue>
): Effect.fn.Return<ReadonlyArray<Finding>> {
  const findings = new Findings("server", formatAddress(address.name, address.tuid))
  const keys = serverKeysFor(tx, address)
  const read = rows ? { rows, hasSkipped: false } : yield* readAllRows(tx, keys.prefix, Tuple.range([], keys.state))
  if (read === undefined) {
    const limits = `${MAX_ROWS.toLocaleString("en")} rows or ${MAX_BYTES / 1_000_000} MB`
    findings.add("skipped", `not checked, because it has more than ${limits}. Every check skips a server of this size`)
    return findings.all
  }
  const storedUnder = (prefix: Uint8Array) => read.rows.filter(({ key }) => inSubtree(key, prefix))
  const rowsOf: ServerSnapshot["rowsOf"] = (table) => table.of(keys).decode(storedUnder(table.prefixOf(keys)))
  const header = rowsOf(Headers)[0]?.value
  const items = rowsOf(QueueItems)
  const deadLetters = rowsOf(DeadLetterRows)
  const queued = items.flatMap(({ value }) => (value && Envelopes.tryDecode(Queue.stripHeader(value))) ?? [])
  const messages = [
    ...queued,
    ...deadLetters.filter(Table.isIntact).flatMap(({ key: [stamp], value }) => {
      const envelope = Envelopes.decode(value.message)
      if (Result.isFailure(envelope)) {
        findings.add("unreadable", `dead letter ${formatStamp(stamp)}: ${envelope.failure}`)
      }
      return Result.getOrUndefined(envelope) ?? []
    }),
    ...rowsOf(LockedMessages).flatMap(({ value }) => value ?? [])
  ]
  const agenda = rowsOf(Agendas).map(({ value }) => value ?? DAMAGED)[0] ?? EMPTY
  const snapshot: ServerSnapshot = { agenda, keys, rowsOf, findings, header, messages, queued }
  const enqueued = rowsOf(Enqueued)[0]?.value ?? 0
  const dequeued = rowsOf(Dequeued)[0]?.value ?? 0
  findings.compareCount("messages", enqueued - dequeued, items.length)
  findings.compareCount("dead letters", rowsOf(DeadLetterCount)[0]?.value, deadLetters.length)
  checkLock(snapshot)
  yield* checkState(tx, snapshot, storedUnder(keys.state), read.hasSkipped)
  if (rowsOf(History).length > 0 && header?.historyLength === undefined) {
    findings.add(
      "orphan",
      "the server has a message history but no record that it keeps one, so the history may never be deleted"
    )
  }
  checkIdempotencyRecords(snapshot)
  checkTimers(snapshot)
  yield* checkOpenCalls(tx, snapshot)
  yield* checkIndexes(tx, snapshot)
  yield* checkServerIndexes(tx, snapshot)
  return findings.all
})

/**
 * Checks that the message that holds the lock is stored under the header's lock token, and that no message is stored
 * under another token.
 */
const checkLock = ({ findings, header, keys, rowsOf }: ServerSnapshot): void => {
  // `attempts` is `undefined` if the lock's message has bypassed the queue. Such a message is not stored.
  const key = header?.lock?.attempts === undefined ? undefined : keys.lockedMessageKey(header.lock.token)
  const rows = rowsOf(LockedMessages)
  const current = rows.filter(({ rawKey }) => key !== undefined && inSubtree(rawKey, key))
  if (current.length < rows.length) {
    findings.add("orphan", "a message is stored for a locked handler whose lock is not held, so it will not be handled")
  }
  if (key && current.length === 0) {
    findings.add("missing", "the server is locked, but the message of its locked handler is lost")
  }
}

/** More than the rows of any valid state have. */
const MAX_STATE_ROW_BYTES = 100_000_000

const isTooLarge = (rows: ReadonlyArray<KeyValue>, prefix: Uint8Array): boolean =>
  rows.reduce((sum, { key, value }) => sum + rowSize(prefix, key, value.length), 0) > MAX_STATE_ROW_BYTES

/** Returns the size of a state, or why it cannot be decoded. */
const measureState = (rows: ReadonlyArray<KeyValue>, prefix: Uint8Array): Result.Result<number, string> =>
  isTooLarge(rows, prefix) ? Result.fail(`its rows have more than ${MAX_STATE_ROW_BYTES} bytes`) : Result.try({
    try: () => {
      const stored = parseRows(rows, prefix)
      toJson(stored, [])
      return stored.size
    },
    catch: (thrown) => (thrown as { readonly problem?: string }).problem ?? formatThrownMessage(thrown)
  })

/**
 * Checks that the state can be decoded, and has the size that the header records. `isPartial` says that `rows` lacks
 * part of a large state. `loadResumably` then reads it, and keeps its progress when the transaction is retried.
 */
const checkState = Effect.fnUntraced(
  function*(tx: Attempt, snapshot: ServerSnapshot, rows: ReadonlyArray<KeyValue>, isPartial: boolean) {
    const { findings, header, keys, rowsOf } = snapshot
    const hasHeader = rowsOf(Headers).length > 0
    if (!hasHeader && rows.length > 0) {
      findings.add(
        "orphan",
        "parts of a state are stored, but the server's main record is missing, so the state may be lost"
      )
    }
    if (header === undefined) return
    const isPacked = header.packedState !== undefined
    if (isPacked && rows.length > 0) {
      findings.add("orphan", "the server has a state and also parts of another state, which are not read")
    }
    if (!isPacked && rows.length === 0) return findings.add("missing", "the server exists, but its state is lost")
    const read = !isPacked && !isPartial ? measureState(rows, keys.state) : yield* loadResumably(tx, keys, header, {
      identity: [measureState],
      decode: (all) => Effect.succeed(measureState(all, keys.state)),
      isEnough: (some) => isTooLarge(some, keys.state)
    })
    if (Result.isFailure(read)) findings.add("unreadable", `the state cannot be decoded: ${read.failure}`)
    else if (read.success !== header.stateSize) {
      findings.add("counter", `the state is recorded as ${header.stateSize} bytes, but has ${read.success}`)
    }
  }
)

/** Checks the rows by which a server is found: its entry in the server list, its ready marker and its alarm entry. */
const checkIndexes = Effect.fnUntraced(function*(
  tx: Attempt,
  { agenda, findings, header, keys, rowsOf }: ServerSnapshot
): Effect.fn.Return<void> {
  const { indexes, name, tuid } = keys.ref
  const millis = alarmOf(agenda)
  const { expiryMillis } = agenda
  const [isListed, manifest, hasReadyMarker, isAlarmIndexed, isExpiryIndexed] = yield* allReads([
    ServerList.of(indexes).has(tx, [tuid], "snapshot"),
    readManifest(tx, name),
    hasKey(tx, keys.ref.readyKey),
    millis === undefined ? Effect.succeed(true) : hasKey(tx, alarmKey(keys.ref, millis)),
    expiryMillis === undefined ? Effect.succeed(true) : hasKey(tx, expiryKey(keys.ref, expiryMillis, EXPIRY_ALARM))
  ])
  if (!isExpiryIndexed) {
    findings.add("missing", "the server's next clean-up is not scheduled, so its expired data may stay in the store")
  }
  if (rowsOf(Headers).length > 0 && !isListed) {
    findings.add("missing", "the server is missing from its definition's list of servers, so listings omit it")
  }
  if (manifest?.hosted !== true) return
  const hasLockedMessage = header !== undefined && Header.countLockedMessages(header) > 0
  const hasMessages = rowsOf(QueueItems).length > 0 || hasLockedMessage
  if (hasMessages && !hasReadyMarker) {
    findings.add(
      "missing",
      "the server has messages but no ready marker (the entry by which hosts find them), " +
        "so they wait until a host restores it"
    )
  }
  if (hasReadyMarker) return
  // The earliest timer is in the agenda or in `Timers`, whose keys begin with the due time.
  const due = Math.min(agenda.timers[0]?.due ?? Infinity, rowsOf(Timers)[0]?.key?.[0] ?? Infinity)
  const hasTimers = due < Infinity
  const isAlarmInTime = millis !== undefined && millis <= due
  if (hasTimers && !isAlarmInTime) {
    findings.add(
      "missing",
      "the server is not scheduled to wake for its earliest timer, so that timer may fire late or never"
    )
  } else if (!isAlarmIndexed) {
    findings.add(
      "missing",
      "the server's next wake-up is missing from the list that hosts read, " +
        "so its timers or retries may run late or never"
    )
  }
})
