/**
 * Checks the outbox invariants of `server/outbox/storage.ts`. Each head refers to a job. The waiting actions are
 * complete rows with sequence numbers below the next one. No action waits in an outbox without a head, where it would
 * never run. Each page uses its own transaction.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../encoding/bytes.ts"
import { unpackZeroCopy } from "../../../encoding/codec.ts"
import * as Counters from "../../../encoding/counters.ts"
import { subtree } from "../../../encoding/tuple/ranges.ts"
import * as Ranges from "../../../encoding/tuple/ranges.ts"
import { unpackOrEmpty } from "../../../encoding/unpackOrEmpty.ts"
import { getJobKeys } from "../../../jobs/definition/model.ts"
import { hasEnded } from "../../../jobs/storage/parents.ts"
import { decodeRow, readData, type StoredJobRow } from "../../../jobs/storage/row.ts"
import {
  actionJobType,
  decodeActionTuid,
  decodeOutboxHead,
  decodeOutboxRow,
  OutboxKeys,
  parseActionJobType
} from "../../../server/outbox/storage.ts"
import { libraryPrefix } from "../../../tenant/layout.ts"
import { isCount } from "../../../tenant/limits.ts"
import type { Attempt } from "../../../transaction/attempt.ts"
import * as Chunks from "../../../transaction/chunks.ts"
import { formatAddress, formatElement } from "../tupleSyntax.ts"
import { type CheckPage, type Finding, Findings } from "./finding.ts"

/** Maximum number of rows counted in one transaction. */
const MAX_COUNTED_ROWS = 100_000

/** The definition whose outboxes are being checked. */
interface OutboxCheckContext {
  readonly tx: Attempt
  readonly name: string
  readonly keys: OutboxKeys
}

const outboxesPrefix = (tx: Attempt): Uint8Array => Tuple.pack(["a"], libraryPrefix(tx.prefix))

/** Checks one page of the outbox rows of all definitions. */
export const checkOutboxes = Effect.fnUntraced(function*(
  tx: Attempt,
  from: Uint8Array | undefined,
  limit: number
): Effect.fn.Return<CheckPage> {
  const prefix = outboxesPrefix(tx)
  const { begin, end } = Tuple.range([], prefix)
  const rows = yield* tx.getRange(from ?? begin, end, { limit, snapshot: true })
  const found = yield* Effect.forEach(
    rows,
    ({ key, value }) => {
      const [name, kind, ...rest] = unpackOrEmpty(key, prefix)
      if (typeof name !== "string") return Effect.succeed([unknownKeyFinding(formatElement(new Uint8Array(key)))])
      return checkRow({ tx, name, keys: new OutboxKeys(tx.prefix, name) }, String(kind), rest, key, value)
    },
    { concurrency: 16 }
  )
  return {
    findings: found.flat(),
    checkedCount: rows.length,
    next: rows.length < limit ? undefined : Bytes.keyAfter(rows.at(-1)!.key)
  }
})

const unknownKeyFinding = (subject: string): Finding => ({
  kind: "unknown",
  scope: "definition",
  subject,
  problem: "unknown key among the outbox keys"
})

const checkRow = (
  context: OutboxCheckContext,
  kind: string,
  [first, ...rest]: Tuple.Tuple,
  key: Uint8Array,
  value: Uint8Array
): Effect.Effect<ReadonlyArray<Finding>> => {
  if (kind === "rows" && first === undefined || kind === "tag" && typeof first === "string") return Effect.succeed([])
  if (!Array.isArray(first)) return Effect.succeed([unknownKeyFinding(context.name)])
  const tuid = first as Tuple.Tuple
  const findings = new Findings("server", formatAddress(context.name, tuid))
  const check = kind === "head" && rest.length === 0
    ? checkHead(context, tuid, value, findings)
    : kind === "next" && rest.length === 0
    ? checkNextSequence(context, tuid, value, findings)
    : kind === "row" && rest.length === 3
    ? checkWaitingAction(context, tuid, key, rest, findings)
    : Effect.sync(() => findings.add("unknown", "unknown key among the outbox keys"))
  return Effect.as(check, findings.all)
}

const loadJob = (
  { tx }: OutboxCheckContext,
  name: string,
  tag: string,
  id: string
): Effect.Effect<StoredJobRow | "unreadable" | undefined> =>
  Effect.map(
    tx.get(getJobKeys(tx.prefix, actionJobType(name, tag)).job(id), true),
    (bytes) => bytes === undefined ? undefined : decodeRow(bytes) ?? "unreadable"
  )

const checkHead = Effect.fnUntraced(function*(
  context: OutboxCheckContext,
  tuid: Tuple.Tuple,
  value: Uint8Array,
  findings: Findings
): Effect.fn.Return<void> {
  const { keys, name, tx } = context
  const head = decodeOutboxHead(value)
  if (head === undefined) return findings.add("unreadable", "the outbox head cannot be decoded")
  const [job, sequence, tag] = yield* Effect.all([
    loadJob(context, name, head.tag, head.id),
    tx.get(keys.next(tuid), true),
    tx.get(Tuple.pack([head.tag], keys.tags), true)
  ], { concurrency: "unbounded" })
  const action = `durable action ${JSON.stringify(head.tag)}`
  if (job === undefined) findings.add("missing", `${action} has no job, so the outbox is blocked`)
  else if (job !== "unreadable") {
    if (hasEnded(job.state)) {
      findings.add("orphan", `${action} has ended but is still the head, so the outbox is blocked`)
    }
    const data = yield* readData(tx, getJobKeys(tx.prefix, actionJobType(name, head.tag)), head.id, job)
    const owner = decodeActionTuid(Result.getOrUndefined(unpackZeroCopy(data.data)))
    if (owner === undefined || !isSameTuid(owner, tuid)) {
      findings.add("orphan", `${action} does not belong to this server`)
    }
  }
  if (sequence === undefined) {
    findings.add("missing", `${action} is the head of an outbox without a next sequence number`)
  }
  if (tag === undefined) findings.add("missing", `${action} is missing from the definition's stored tags`)
})

const isSameTuid = (a: Tuple.Tuple, b: Tuple.Tuple): boolean => Tuple.equalsBytes(Tuple.pack(a), Tuple.pack(b))

const decodeSequence = (value: Uint8Array | undefined): number | undefined => {
  const sequence = value && Result.getOrUndefined(unpackZeroCopy(value))
  return isCount(sequence) ? sequence : undefined
}

const checkNextSequence = Effect.fnUntraced(function*(
  { keys, tx }: OutboxCheckContext,
  tuid: Tuple.Tuple,
  value: Uint8Array,
  findings: Findings
): Effect.fn.Return<void> {
  if (decodeSequence(value) === undefined) {
    findings.add("unreadable", "the outbox's next sequence number cannot be decoded")
  }
  if ((yield* tx.get(keys.head(tuid), true)) === undefined) {
    findings.add("orphan", "the outbox has a next sequence number but no head, so no action will run")
  }
})

/** Checks a durable action that waits behind the outbox head, when the scan is at the first of its chunks. */
const checkWaitingAction = Effect.fnUntraced(function*(
  { keys, tx }: OutboxCheckContext,
  tuid: Tuple.Tuple,
  key: Uint8Array,
  [sequence]: Tuple.Tuple,
  findings: Findings
): Effect.fn.Return<void> {
  if (!isCount(sequence)) return findings.add("unknown", "unknown key among the outbox keys")
  const action = `durable action ${sequence}`
  const range = subtree(Tuple.pack([sequence], keys.serverRows(tuid)))
  const [first] = yield* tx.getRange(range.begin, range.end, { limit: 1, snapshot: true })
  if (!Tuple.equalsBytes(first!.key, key)) return
  const [row, head, next] = yield* Effect.all([
    Chunks.read(tx, range.begin, true),
    tx.get(keys.head(tuid), true),
    tx.get(keys.next(tuid), true)
  ], { concurrency: "unbounded" })
  if (row!.problem !== undefined) findings.add("chunks", `${action}: ${row!.problem}`)
  else {
    const { entry } = decodeOutboxRow(keys, row!)
    const owner = entry && decodeActionTuid(Result.getOrUndefined(unpackZeroCopy(entry.data)))
    if (entry === undefined) findings.add("unreadable", `${action} cannot be decoded`)
    else if (owner === undefined || !isSameTuid(owner, tuid)) {
      findings.add("orphan", `${action} does not belong to this server`)
    }
  }
  if (head === undefined) findings.add("orphan", `${action} waits in an outbox without a head and will not run`)
  const nextSequence = decodeSequence(next)
  if (nextSequence !== undefined && sequence >= nextSequence) {
    findings.add("counter", `${action} is not below the next sequence number, ${nextSequence}`)
  }
})

/** Checks that a durable action's job is the head of its server's outbox, unless the job has ended. */
export const checkJobIsOutboxHead = Effect.fnUntraced(function*(
  tx: Attempt,
  type: Tuple.Element,
  id: Tuple.Element,
  row: StoredJobRow,
  findings: Findings
): Effect.fn.Return<void> {
  const owner = parseActionJobType(type)
  if (owner === undefined || hasEnded(row.state)) return
  const { data } = yield* readData(tx, getJobKeys(tx.prefix, type), id, row)
  const tuid = decodeActionTuid(Result.getOrUndefined(unpackZeroCopy(data)))
  if (tuid === undefined) {
    return findings.add("unreadable", `job ${formatElement(id)} is a durable action, but does not identify its server`)
  }
  const head = decodeOutboxHead(yield* tx.get(new OutboxKeys(tx.prefix, owner.name).head(tuid), true))
  if (head?.id !== id || head.tag !== owner.tag) {
    findings.add(
      "orphan",
      `job ${formatElement(id)} is a durable action of ${formatElement(tuid)}, but not the outbox head`
    )
  }
})

/** Returns a step of the consistency check that runs `check` on the next definition that has outbox keys. */
export const atNextOutbox = (
  check: (tx: Attempt, name: string) => Effect.Effect<ReadonlyArray<Finding>>
) =>
  Effect.fnUntraced(
    function*(tx: Attempt, from: Uint8Array | undefined): Effect.fn.Return<CheckPage> {
      const prefix = outboxesPrefix(tx)
      const { begin, end } = Tuple.range([], prefix)
      const [row] = yield* tx.getRange(from ?? begin, end, { limit: 1, snapshot: true })
      if (row === undefined) return { findings: [], checkedCount: 0, next: undefined }
      const [name] = unpackOrEmpty(row.key, prefix)
      // `checkOutboxes` has already reported keys without a definition name.
      if (typeof name !== "string") return { findings: [], checkedCount: 0, next: Bytes.keyAfter(row.key) }
      return { findings: yield* check(tx, name), checkedCount: 0, next: Ranges.endOf(Tuple.pack([name], prefix)) }
    }
  )

/** Checks a definition's counter of waiting durable actions. */
export const checkOutboxCounter = Effect.fnUntraced(
  function*(tx: Attempt, name: string): Effect.fn.Return<ReadonlyArray<Finding>> {
    const keys = new OutboxKeys(tx.prefix, name)
    const findings = new Findings("definition", name)
    const { begin, end } = Tuple.range([], keys.rows)
    const [counterBytes, rows] = yield* Effect.all([
      tx.get(keys.count, true),
      tx.getRange(begin, end, { limit: MAX_COUNTED_ROWS, snapshot: true })
    ], { concurrency: "unbounded" })
    if (rows.length === MAX_COUNTED_ROWS) {
      findings.add("skipped", "too many waiting durable actions to count in one transaction")
    } else {
      const [storedCount, actualCount] = [Counters.decode(counterBytes), Chunks.assemble(rows, true).length]
      if (storedCount !== actualCount) {
        findings.add("counter", `the counter shows ${storedCount} waiting durable actions, but found ${actualCount}`)
      }
    }
    return findings.all
  }
)
