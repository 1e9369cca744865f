/**
 * What belongs to one server, looked at in one snapshot: whether its parts fit each other. The rules are those of the rooms
 * that write them: `queue/chunks.ts`, `server/storage/header.ts`, `server/storage/idempotencyRecords.ts`, `server/timers/storage.ts`.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { formatThrownMessage } from "../../../diagnostics/formatError.ts"
import * as Bytes from "../../../encoding/bytes.ts"
import * as Counters from "../../../encoding/counters.ts"
import * as Chunks from "../../../queue/chunks.ts"
import * as DeadLetters from "../../../queue/deadLetters.ts"
import * as Envelopes from "../../../queue/envelope.ts"
import * as Queue from "../../../queue/queue.ts"
import * as Header from "../../../server/storage/header.ts"
import type { Address } from "../../../server/storage/layout.ts"
import { decodeAlarm } from "../../../server/storage/alarmIndex.ts"
import { parseRows, toJson } from "../../../state/read.ts"
import type { Attempt } from "../../../transaction/attempt.ts"
import { serverKeysFor, readManifest } from "../serverList.ts"
import { formatAddress } from "../tupleSyntax.ts"
import { type Finding, Findings } from "./finding.ts"
import { checkKeyed } from "./idempotency.ts"
import { byKind, type Row, rowsOf } from "./rows.ts"
import type { Checked, Message } from "./serverSnapshot.ts"
import { checkTimers } from "./timers.ts"

/** What a server's keys begin with. */
const KINDS: ReadonlySet<unknown> = new Set([
  "header",
  "state",
  "item",
  "push",
  "pop",
  "wait",
  "lock",
  "dead",
  "deadCount",
  "idem",
  "idemChunk",
  "idemExpiry",
  "idemOpen",
  "idemCount",
  "timer",
  "timerId",
  "timerCount",
  "alarm"
])

/** Checks a server in the transaction at hand. */
export const checkServer = Effect.fnUntraced(function*(
  tx: Attempt,
  address: Address
): Effect.fn.Return<ReadonlyArray<Finding>> {
  const findings = new Findings("server", formatAddress(address.name, address.tuid))
  const keys = serverKeysFor(tx, address)
  const rows = yield* rowsOf(tx, keys.prefix)
  if (rows === undefined) {
    findings.add("skipped", "it has too many rows to be looked at in one transaction")
    return findings.all
  }
  const kinds = byKind(rows)
  const of = (kind: string) => kinds.get(kind) ?? []
  for (const [kind, some] of kinds) {
    if (!KINDS.has(kind)) findings.add("unknown", `${some.length} rows with keys that no server has`)
  }
  const head = headOf(of("header")[0], findings)
  const messages = [
    ...checkPieces(of("item"), keys.items, "message", findings, (whole) => Queue.stripHeader(whole.bytes)),
    ...checkPieces(of("dead"), keys.dead, "dead letter", findings, (whole) => DeadLetters.decode(whole.bytes)?.message),
    ...checkLock(of("lock"), head, findings)
  ]
  const checked: Checked = { keys, of, findings, head, messages }
  checkCounters(checked)
  checkState(checked)
  checkWaiting(checked)
  checkKeyed(checked)
  checkTimers(checked)
  yield* checkPlaces(tx, checked)
  return findings.all
})

const headOf = (row: Row | undefined, findings: Findings): Header.ServerHeader | undefined => {
  if (row === undefined) return undefined
  const head = Header.decode(row.value)
  if (Result.isFailure(head)) findings.add("unreadable", head.failure)
  return Result.getOrUndefined(head)
}

/** Byte strings in pieces: each whole, and a message. */
const checkPieces = (
  rows: ReadonlyArray<Row>,
  prefix: Uint8Array,
  what: string,
  findings: Findings,
  messageOf: (whole: Chunks.ChunkedValue) => Uint8Array | undefined
): ReadonlyArray<Message> =>
  Chunks.assemble(prefix, rows, Infinity, true).flatMap((whole) => {
    const name = Chunks.formatId(prefix, whole)
    const problem = Chunks.findProblem(prefix, whole)
    if (problem !== undefined) {
      findings.add("chunks", `${what} ${name}: ${problem}`)
      return []
    }
    const bytes = messageOf(whole)
    const envelope = bytes === undefined ? Result.fail("its row cannot be read") : Envelopes.decode(bytes)
    if (Result.isSuccess(envelope)) return [{ id: envelope.success.id ?? name, envelope: envelope.success }]
    findings.add("unreadable", `${what} ${name}: ${envelope.failure}`)
    return []
  })

/** The message of a lock is stored under the token that the head names, and nothing else is. */
const checkLock = (
  rows: ReadonlyArray<Row>,
  head: Header.ServerHeader | undefined,
  findings: Findings
): ReadonlyArray<Message> => {
  const byToken = new Map<string, Array<Row>>()
  for (const row of rows) {
    const token = row.elements?.[1]
    const text = token instanceof Uint8Array ? Bytes.toLatin1(token) : ""
    byToken.set(text, [...byToken.get(text) ?? [], row])
  }
  // one that came past the queue leaves no message
  const lock = head?.lock?.attempts === undefined ? undefined : head.lock
  const held = lock && Bytes.toLatin1(lock.token)
  if (held !== undefined && !byToken.has(held)) {
    findings.add("missing", "the message of its lock is not there: it is lost")
  }
  return Array.from(byToken, ([token, pieces]): ReadonlyArray<Message> => {
    if (token !== held) findings.add("orphan", "a message of a lock that nobody holds")
    if (!pieces.every(({ elements }, at) => elements?.[2] === at)) {
      findings.add("chunks", "the message of a lock: not all of its pieces are there")
      return []
    }
    const envelope = Envelopes.decode(Bytes.concatAll(pieces.map(({ value }) => value)))
    if (Result.isFailure(envelope)) {
      findings.add("unreadable", `the message of a lock: ${envelope.failure}`)
      return []
    }
    return [{ id: envelope.success.id ?? "", envelope: envelope.success }]
  }).flat()
}

const checkCounters = ({ findings, keys, of }: Checked): void => {
  const counter = (kind: string): bigint => {
    const [row] = of(kind)
    if (row !== undefined && row.value.length !== 8) findings.add("counter", `the counter "${kind}" is none`)
    return Counters.decodeBigInt(row?.value)
  }
  const is = (what: string, said: bigint, found: number) => {
    if (said !== BigInt(found)) findings.add("counter", `its counter says ${said} ${what}, and there are ${found}`)
  }
  const wholes = (rows: ReadonlyArray<Row>, prefix: Uint8Array) => Chunks.assemble(prefix, rows, Infinity, true).length
  is("messages", counter("push") - counter("pop"), wholes(of("item"), keys.items))
  is("dead letters", counter("deadCount"), wholes(of("dead"), keys.dead))
}

const checkState = ({ findings, head, keys, of }: Checked): void => {
  const rows = of("state")
  const hasHead = of("header").length > 0
  if (!hasHead && rows.length > 0) findings.add("orphan", "rows of a state without a head")
  if (head === undefined) return
  if (rows.length === 0) return findings.add("missing", "its state is not there")
  const read = Result.try({
    try: () => toJson(parseRows(rows, keys.state), []),
    catch: (thrown) => (thrown as { readonly problem?: string }).problem ?? formatThrownMessage(thrown)
  })
  if (Result.isFailure(read)) findings.add("unreadable", `its state: ${read.failure}`)
}

/** Keys of calls that wait name the layer that waits. */
const checkWaiting = ({ findings, of }: Checked): void => {
  const isCall = ({ elements }: Row) =>
    elements?.length === 4 && typeof elements[1] === "number" && elements[2] instanceof Uint8Array &&
    typeof elements[3] === "number"
  const others = of("wait").filter((row) => !isCall(row)).length
  if (others > 0) findings.add("unknown", `${others} rows among the calls that wait that are none`)
}

/** Its places in the indexes of its definition. */
const checkPlaces = Effect.fnUntraced(function*(
  tx: Attempt,
  { findings, head, keys, of }: Checked
): Effect.fn.Return<void> {
  const { indexes, name, tuid } = keys.ref
  const has = (key: Uint8Array) => Effect.map(tx.get(key, true), (value) => value !== undefined)
  if (of("header").length > 0 && !(yield* has(keys.ref.listKey))) {
    findings.add("missing", "it does not stand in the list of its definition")
  }
  if ((yield* readManifest(tx, name))?.hosted !== true) return
  const hasEntry = yield* has(keys.ref.readyKey)
  const isWaiting = of("item").length > 0 || (head !== undefined && Header.countLockedMessages(head) > 0)
  if (isWaiting && !hasEntry) findings.add("missing", "it has messages, and no entry that leads a host to it")
  const [wake] = of("alarm")
  const millis = decodeAlarm(wake?.value)
  if (wake !== undefined && millis === undefined) findings.add("unreadable", "the time of its wake-up")
  if (hasEntry) return
  const due = of("timer")[0]?.elements?.[1]
  if (typeof due === "number" && (millis === undefined || millis > due)) {
    findings.add("missing", "it has timers, and nothing that wakes it for the first one")
  } else if (millis !== undefined && !(yield* has(indexes.alarmKey(millis, tuid)))) {
    findings.add("missing", "its wake-up does not stand in the index of its definition")
  }
})
