/**
 * The durable actions of a server: rows, one behind the other, of which the first is a job.
 *
 * ```
 * <library> "a" <name> "head" (<tuid>)               which job is the server's first action: its tag and its id
 *                      "next" (<tuid>)                the number of the server's next row; there is one while there is a front
 *                      "row" (<tuid>) <n> <i> <of>    what waits behind it, in pieces: id, tag, the job's data, the trace
 *                      "rows"                         the counter of rows
 *                      "tag" <tag>                    the tags of which there were jobs
 * ```
 *
 * 1. Of each server at most one action is a job: the one that its front names. So they run one after the other, in the order
 *    of their numbers, which is that of the commits that asked for them.
 * 2. The transaction in which that job ends (finished, dead or removed) makes a job of the first row, or takes front and
 *    number away. It reads up to that row: who writes rows behind it does not conflict.
 * 3. Who asks for actions reads the number for conflict. None is there: the first becomes a job at once.
 * 4. They lie beside their server, and not under it: its end by its own will, or by a kill, leaves them.
 * 5. A row that cannot be read becomes a job of the tag "", which no action has: nobody takes that, and it is dead in the end
 *    (`janitor.ts`). What waits behind it goes on then.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { packValue, unpackZeroCopy } from "../../encoding/codec.ts"
import * as Counters from "../../encoding/counters.ts"
import { genericModel, type JobScope, getJobKeys } from "../../jobs/definition/model.ts"
import { addEncoded } from "../../jobs/operations/operations.ts"
import { encodeTraceContext, decodeTraceContext, type TraceContext } from "../../telemetry/traceContext.ts"
import { libraryPrefix } from "../../tenant/layout.ts"
import { isCount, CHUNK_BYTES } from "../../tenant/limits.ts"
import type { Attempt } from "../../transaction/attempt.ts"

/** The tag of rows that cannot be read. */
export const DAMAGED_TAG = ""

const JOB_TYPE_PREFIX = "effect-dgen/durable"

/** The type of the jobs that the actions of a tag are. */
export const actionJobType = (name: string, tag: string): Tuple.Element => [JOB_TYPE_PREFIX, name, tag]

/** Whose action a job of a type is; `undefined` for a type that is none of ours. */
export const parseActionJobType = (type: Tuple.Element): { readonly name: string; readonly tag: string } | undefined => {
  if (!Array.isArray(type) || type.length !== 3 || type[0] !== JOB_TYPE_PREFIX) return undefined
  const [, name, tag] = type as Array<unknown>
  return typeof name === "string" && typeof tag === "string" ? { name, tag } : undefined
}

/** What is kept of an action; `data` is its job's. */
export interface OutboxEntry {
  readonly id: string
  readonly tag: string
  readonly data: Uint8Array
  readonly trace: TraceContext | undefined
}

/** The keys of a definition's durable actions. */
export class OutboxKeys {
  readonly prefix: Uint8Array
  readonly heads: Uint8Array
  readonly rows: Uint8Array
  readonly count: Uint8Array
  readonly tags: Uint8Array

  constructor(tenantPrefix: Uint8Array, name: string) {
    this.prefix = Tuple.pack(["a", name], libraryPrefix(tenantPrefix))
    this.heads = Tuple.pack(["head"], this.prefix)
    this.rows = Tuple.pack(["row"], this.prefix)
    this.count = Tuple.pack(["rows"], this.prefix)
    this.tags = Tuple.pack(["tag"], this.prefix)
  }

  head(tuid: Tuple.Tuple): Uint8Array {
    return Tuple.pack([tuid], this.heads)
  }

  next(tuid: Tuple.Tuple): Uint8Array {
    return Tuple.pack(["next", tuid], this.prefix)
  }

  serverRows(tuid: Tuple.Tuple): Uint8Array {
    return Tuple.pack([tuid], this.rows)
  }
}

const FORMAT = 1

const EMPTY = new Uint8Array(0)

const encode = ({ data, id, tag, trace }: OutboxEntry): Uint8Array =>
  packValue([FORMAT, id, tag, data, trace === undefined ? null : encodeTraceContext(trace)])

/** `undefined` for a damaged row. */
const decode = (bytes: Uint8Array): OutboxEntry | undefined => {
  const fields = Result.getOrUndefined(unpackZeroCopy(bytes))
  if (!Array.isArray(fields) || fields.length !== 5 || fields[0] !== FORMAT) return undefined
  const [, id, tag, data, trace] = fields as Array<unknown>
  const isEntry = typeof id === "string" && id !== "" && typeof tag === "string" && data instanceof Uint8Array
  return isEntry ? { id, tag, data, trace: decodeTraceContext(trace) } : undefined
}

/** Which job a front names; `undefined` for what is no front. */
export const decodeOutboxHead = (bytes: Uint8Array | undefined): { readonly tag: string; readonly id: string } | undefined => {
  const head = bytes && Result.getOrUndefined(unpackZeroCopy(bytes))
  if (!Array.isArray(head) || head.length !== 2) return undefined
  const [tag, id] = head as Array<unknown>
  return typeof tag === "string" && typeof id === "string" ? { tag, id } : undefined
}

/** What is stored of a server's action as a job: whose it is, and its payload as plain data. */
export const encodeActionData = (tuid: Tuple.Tuple, payload: unknown): readonly [tuid: Uint8Array, payload: unknown] => [
  Tuple.pack(tuid),
  payload
]

/** Whose action a job's data is; `undefined` for what is none. */
export const decodeActionTuid = (data: unknown): Tuple.Tuple | undefined =>
  Array.isArray(data) && data.length === 2 && data[0] instanceof Uint8Array
    ? Result.getOrUndefined(Tuple.unpackResult(data[0]))
    : undefined

/** A row as the store has it, with the keys of its pieces. */
interface Row {
  readonly keys: ReadonlyArray<Uint8Array>
  readonly bytes: Uint8Array
}

const write = (tx: Attempt, prefix: Uint8Array, sequence: number, bytes: Uint8Array): void => {
  const chunkCount = Math.max(1, Math.ceil(bytes.length / CHUNK_BYTES))
  for (let i = 0; i < chunkCount; i++) {
    tx.set(Tuple.pack([sequence, i, chunkCount], prefix), bytes.subarray(i * CHUNK_BYTES, (i + 1) * CHUNK_BYTES))
  }
}

/** How many pieces the row has that a key is the first of; 1 for a key that is none of ours. */
const decodeChunkCount = (prefix: Uint8Array, key: Uint8Array): number => {
  const [sequence, index, chunkCount] = Result.getOrElse(Tuple.unpackResult(key, prefix.length), () => [])
  return isCount(sequence) && index === 0 && isCount(chunkCount) ? chunkCount : 1
}

/** The first row of a server. What is not whole counts as it is: bytes that say nothing. */
const readFirstRow = Effect.fnUntraced(
  function*(tx: Attempt, prefix: Uint8Array): Effect.fn.Return<Row | undefined> {
    const { begin, end } = Tuple.range([], prefix)
    const [found] = yield* tx.getRange(begin, end, { limit: 1 })
    if (found === undefined) return undefined
    const chunkCount = decodeChunkCount(prefix, found.key)
    if (chunkCount === 1) return { keys: [found.key], bytes: found.value }
    const [sequence] = Tuple.unpack(found.key, prefix.length)
    const rowRange = Tuple.range([sequence!], prefix)
    const rows = yield* tx.getRange(rowRange.begin, rowRange.end, { limit: chunkCount })
    return { keys: rows.map(({ key }) => key), bytes: Bytes.concatAll(rows.map(({ value }) => value)) }
  }
)

/**
 * The rows of all servers as a list shows them, from the first key on. `isEnd` says that no others follow: what is not whole
 * then never will be, and counts as it is.
 */
export const assembleOutboxRows = (
  keys: OutboxKeys,
  rows: ReadonlyArray<{ readonly key: Uint8Array; readonly value: Uint8Array }>,
  isEnd: boolean
): ReadonlyArray<{ readonly tuid: Tuple.Tuple; readonly entry: OutboxEntry | undefined; readonly lastKey: Uint8Array }> => {
  const entries: Array<{ tuid: Tuple.Tuple; entry: OutboxEntry | undefined; lastKey: Uint8Array }> = []
  for (let start = 0; start < rows.length;) {
    const { key } = rows[start]!
    const [tuid, , index, chunkCount] = Result.getOrElse(Tuple.unpackResult(key, keys.rows.length), () => [])
    const expectedChunks = index === 0 && isCount(chunkCount) ? Math.max(1, chunkCount) : 1
    if (start + expectedChunks > rows.length && !isEnd) break
    const count = Math.min(expectedChunks, rows.length - start)
    const chunks = rows.slice(start, start + count)
    entries.push({
      tuid: Array.isArray(tuid) ? tuid : [],
      entry: decode(Bytes.concatAll(chunks.map(({ value }) => value))),
      lastKey: chunks.at(-1)!.key
    })
    start += count
  }
  return entries
}

/** Makes a job of an action, and the front of it (1). */
const makeHead = (
  tx: Attempt,
  name: string,
  keys: OutboxKeys,
  tuid: Tuple.Tuple,
  { data, id, tag, trace }: OutboxEntry
): Effect.Effect<void> => {
  const type = actionJobType(name, tag)
  const jobScope: JobScope = { model: genericModel(type), tx, keys: getJobKeys(tx.prefix, type) }
  tx.set(keys.head(tuid), packValue([tag, id]))
  tx.set(Tuple.pack([tag], keys.tags), EMPTY)
  return addEncoded(jobScope, id, data, trace)
}

/** The number of the next row: one that cannot be read is that behind the last row. */
const readNextSequence = (
  tx: Attempt,
  prefix: Uint8Array,
  bytes: Uint8Array
): Effect.Effect<number> => {
  const next = Result.getOrUndefined(unpackZeroCopy(bytes))
  if (isCount(next)) return Effect.succeed(next)
  const { begin, end } = Tuple.range([], prefix)
  return Effect.map(tx.getRange(begin, end, { limit: 1, reverse: true }), ([last]) => {
    const [sequence] = last === undefined ? [] : Result.getOrElse(Tuple.unpackResult(last.key, prefix.length), () => [])
    return isCount(sequence) ? sequence + 1 : 0
  })
}

/** Puts actions behind those of a server that wait, in their order (3). */
export const appendToOutbox = Effect.fnUntraced(function*(
  tx: Attempt,
  name: string,
  tuid: Tuple.Tuple,
  entries: ReadonlyArray<OutboxEntry>
): Effect.fn.Return<void> {
  const keys = new OutboxKeys(tx.prefix, name)
  const rows = keys.serverRows(tuid)
  const bytes = yield* tx.get(keys.next(tuid))
  let next = bytes === undefined ? undefined : yield* readNextSequence(tx, rows, bytes)
  for (const entry of entries) {
    if (next === undefined) {
      yield* makeHead(tx, name, keys, tuid, entry)
      next = 0
    } else {
      write(tx, rows, next++, encode(entry))
      tx.add(keys.count, Counters.PLUS_ONE)
    }
  }
  tx.set(keys.next(tuid), packValue(next))
})

/** Makes a job of a server's first row, or takes away what there is no use for any more (2). */
export const promoteNextAction = Effect.fnUntraced(function*(
  tx: Attempt,
  name: string,
  tuid: Tuple.Tuple
): Effect.fn.Return<void> {
  const keys = new OutboxKeys(tx.prefix, name)
  const prefix = keys.serverRows(tuid)
  const row = yield* readFirstRow(tx, prefix)
  if (row === undefined) {
    tx.clear(keys.head(tuid))
    tx.clear(keys.next(tuid))
    return
  }
  for (const key of row.keys) tx.clear(key)
  tx.add(keys.count, Counters.MINUS_ONE)
  const keyHex = Buffer.from(row.keys[0]!.subarray(keys.prefix.length)).toString("hex")
  const damaged: OutboxEntry = {
    id: `damaged-${Bytes.hash(keyHex).toString(16)}-${tx.transactionId}`,
    tag: DAMAGED_TAG,
    data: packValue(encodeActionData(tuid, row.bytes)),
    trace: undefined
  }
  yield* makeHead(tx, name, keys, tuid, decode(row.bytes) ?? damaged)
})

/** What follows from the end of a job: its server's next action (2). One that is no front any more has nothing to follow. */
export const advanceOutbox =
  (name: string, tag: string) => (jobScope: JobScope, id: Tuple.Element, data: Uint8Array): Effect.Effect<void> => {
    const { tx } = jobScope
    const tuid = decodeActionTuid(Result.getOrUndefined(unpackZeroCopy(data)))
    // whose it was is not known: the keeper finds the front that leads nowhere
    if (tuid === undefined) return Effect.void
    return Effect.flatMap(tx.get(new OutboxKeys(tx.prefix, name).head(tuid)), (bytes) => {
      const head = decodeOutboxHead(bytes)
      return head?.id === id && head.tag === tag ? promoteNextAction(tx, name, tuid) : Effect.void
    })
  }
