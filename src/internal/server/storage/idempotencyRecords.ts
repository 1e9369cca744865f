/**
 * The keys of a server's messages: what makes a message that is sent again take effect once.
 *
 * ```
 * <server> "key" <key>             what became of the message with this key
 *          "keyRest" <key> <i>     the rest of an answer that is longer than a piece
 *          "keyEnd" <millis> <key> when a row is kept no longer
 *          "keyOpen" <key>         messages that were handled and are not answered yet, or are under the lock
 *          "keys"                  how many rows count
 * ```
 *
 * 1. A row is *open* while its message is being handled: it names the message. It is *done* from the commit that settles it
 *    on, with the answer, until its time. It is *free* when its message ended without being handled: as good as none, but
 *    those who waited find the error there.
 * 2. Whoever handles a message with a key reads its row for conflict, so of two one is handled. A row holds no versionstamp.
 * 3. Only the message that opened a row settles it, once: a late answer to an earlier message with the key changes nothing.
 * 4. A change of a row is the bell of those who wait with it; nobody counts them.
 * 5. Rows go in bounded passes, in the order of their ends. Of a hosted server the index wakes it for that.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { packValue, unpackValue } from "../../encoding/codec.ts"
import * as Counters from "../../encoding/counters.ts"
import { allReads } from "../../runtime/eager.ts"
import { isCount, isTime, CHUNK_BYTES } from "../../tenant/limits.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { signalKey } from "../../transaction/watch.ts"
import type { ServerKeys } from "./layout.ts"
import { moveWake, readWake } from "./readyIndex.ts"

const FORMAT = 1
const OPEN = 0
const DONE = 1
const FREE = 2

/** For so long whoever waited finds the error of a message that was not handled: longer than a process stands still. */
const FREE_MILLIS = 10 * 60_000

/** Rows that one pass takes away: few enough that timers and sockets get their turn. */
const PASS_ROWS = 100

/** Open keys of one server that ends: as many as calls that are left open. */
const OPEN_LIMIT = 20_000

/** What the store has of a key (1). */
export type Row =
  | {
    readonly _tag: "Open"
    readonly digest: Uint8Array
    readonly message: string
    /** Whether it was left open by a commit: then it stands among the open ones. */
    readonly isLeft: boolean
  }
  | {
    readonly _tag: "Done" | "Free"
    readonly digest: Uint8Array
    readonly tag: string
    readonly endMillis: number
    /** The bytes of the answer, without its rest; `undefined` of a cast. */
    readonly answer: Uint8Array | undefined
    /** How many more pieces it has. */
    readonly rest: number
    /** The message that it was opened for. */
    readonly message: string
  }

export const rowKey = (keys: ServerKeys, key: string): Uint8Array => Tuple.pack([key], keys.keyed.rows)

const restKey = (keys: ServerKeys, key: string, index: number): Uint8Array => Tuple.pack([key, index], keys.keyed.rests)

const endKey = (keys: ServerKeys, endMillis: number, key: string): Uint8Array =>
  Tuple.pack([endMillis, key], keys.keyed.ends)

const openKey = (keys: ServerKeys, key: string): Uint8Array => Tuple.pack([key], keys.keyed.open)

/** What the bytes of a row say; what cannot be read says that there is none. */
export const decode = (bytes: Uint8Array | undefined): Row | undefined => {
  const data = bytes === undefined ? undefined : Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data) || data[0] !== FORMAT || !(data[2] instanceof Uint8Array)) return undefined
  const [, kind, digest, ...of] = data as [unknown, unknown, Uint8Array, ...Array<unknown>]
  if (kind === OPEN) {
    return typeof of[0] === "string" ? { _tag: "Open", digest, message: of[0], isLeft: of[1] === true } : undefined
  }
  if (kind !== DONE && kind !== FREE) return undefined
  const [endMillis, tag, answer, rest, message] = of
  if (!isTime(endMillis) || typeof tag !== "string" || !isCount(rest) || typeof message !== "string") return undefined
  return {
    _tag: kind === DONE ? "Done" : "Free",
    digest,
    endMillis,
    tag,
    answer: answer instanceof Uint8Array ? answer : undefined,
    rest,
    message
  }
}

/** The row of a key, read for conflict (2). */
export const read = (tx: Attempt, keys: ServerKeys, key: string): Effect.Effect<Row | undefined> =>
  Effect.map(tx.get(rowKey(keys, key)), decode)

/** The whole answer of a row. */
export const answerOf = (
  tx: Attempt,
  keys: ServerKeys,
  key: string,
  row: Extract<Row, { readonly _tag: "Done" | "Free" }>
): Effect.Effect<Uint8Array | undefined> => {
  if (row.answer === undefined || row.rest === 0) return Effect.succeed(row.answer)
  const { begin, end } = Tuple.range([key], keys.keyed.rests)
  return Effect.map(
    tx.getRange(begin, end),
    (rows) => Bytes.concatAll([row.answer!, ...rows.map(({ value }) => value)])
  )
}

const write = (tx: Attempt, keys: ServerKeys, key: string, data: ReadonlyArray<unknown>): void => {
  const place = rowKey(keys, key)
  tx.set(place, packValue([FORMAT, ...data]))
  signalKey(tx.keyspace, tx, place)
}

/** Opens a key for a message; `before` is the row that it had, whose time was over, or that was free. */
export const open = (
  tx: Attempt,
  keys: ServerKeys,
  key: string,
  message: string,
  digest: Uint8Array,
  before: Row | undefined
): void => {
  if (before !== undefined && before._tag !== "Open") forget(tx, keys, key, before)
  if (before?._tag !== "Done") tx.add(keys.keyed.count, Counters.PLUS_ONE)
  tx.set(rowKey(keys, key), packValue([FORMAT, OPEN, digest, message]))
}

/** Takes away what belongs to a row that had an end. */
const forget = (
  tx: Attempt,
  keys: ServerKeys,
  key: string,
  { endMillis, rest }: Extract<Row, { readonly _tag: "Done" | "Free" }>
): void => {
  tx.clear(endKey(keys, endMillis, key))
  for (let index = 0; index < rest; index++) tx.clear(restKey(keys, key, index))
}

/** Leaves a key open at the end of its message's handling: somebody settles it later, or frees it. */
export const leaveOpen = (
  tx: Attempt,
  keys: ServerKeys,
  key: string,
  message: string
): Effect.Effect<void> =>
  Effect.map(read(tx, keys, key), (row) => {
    if (row?._tag !== "Open" || row.message !== message || row.isLeft) return
    tx.set(rowKey(keys, key), packValue([FORMAT, OPEN, row.digest, message, true]))
    tx.set(openKey(keys, key), new Uint8Array(0))
  })

/** What a key's message came to. */
export interface End {
  readonly key: string
  /** The message's id. */
  readonly message: string
  readonly tag: string
  /** `undefined` of a cast. */
  readonly answer: Uint8Array | undefined
}

/** Settles the key of a message that was handled (3). Succeeds with when its row ends, if it was this message's to settle. */
export const settle = (
  tx: Attempt,
  { idempotencyRetentionMillis }: { readonly idempotencyRetentionMillis: number },
  keys: ServerKeys,
  end: End
): Effect.Effect<number | undefined> => finish(tx, keys, end, DONE, idempotencyRetentionMillis)

/** Frees the key of a message that ended without being handled; `end.answer` is the error for those who wait. */
export const free = (tx: Attempt, keys: ServerKeys, end: End): Effect.Effect<void> =>
  Effect.asVoid(finish(tx, keys, end, FREE, FREE_MILLIS))

const finish = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: ServerKeys,
  { answer, key, message, tag }: End,
  kind: number,
  keptMillis: number
): Effect.fn.Return<number | undefined> {
  const row = yield* read(tx, keys, key)
  if (row?._tag !== "Open" || row.message !== message) return undefined
  const endMillis = Math.ceil(tx.timeMillis + keptMillis)
  const bytes = answer ?? new Uint8Array(0)
  const rest = Math.max(0, Math.ceil(bytes.length / CHUNK_BYTES) - 1)
  const first = answer === undefined ? null : Bytes.part(bytes, 0, CHUNK_BYTES)
  write(tx, keys, key, [kind, row.digest, endMillis, tag, first, rest, message])
  for (let i = 0; i < rest; i++) {
    tx.set(restKey(keys, key, i), Bytes.part(bytes, (i + 1) * CHUNK_BYTES, (i + 2) * CHUNK_BYTES))
  }
  if (row.isLeft) tx.clear(openKey(keys, key))
  tx.set(endKey(keys, endMillis, key), new Uint8Array(0))
  if (kind === FREE) tx.add(keys.keyed.count, Counters.MINUS_ONE)
  if (keys.isHosted) yield* wakeBy(tx, keys, endMillis)
  return endMillis
})

/** Lets the index wake a hosted server by the end of a row (5). */
const wakeBy = (tx: Attempt, keys: ServerKeys, endMillis: number): Effect.Effect<void> =>
  Effect.map(tx.get(keys.wake), (bytes) => {
    const known = readWake(bytes)
    if (known === undefined || endMillis < known) moveWake(tx, keys, known, endMillis)
  })

/** Frees all keys that are open: of a server that ends, whose messages nobody will answer. */
export const freeOpen = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: ServerKeys,
  answer: Uint8Array
) {
  const { begin, end } = Tuple.range([], keys.keyed.open)
  for (const row of yield* tx.getRange(begin, end, { limit: OPEN_LIMIT })) {
    const key = keyOf(row.key, keys.keyed.open, 0)
    const open = key === undefined ? undefined : yield* read(tx, keys, key)
    if (key === undefined || open?._tag !== "Open") tx.clear(row.key)
    else yield* free(tx, keys, { key, message: open.message, tag: "", answer })
  }
})

const keyOf = (bytes: Uint8Array, prefix: Uint8Array, at: number): string | undefined => {
  const key = Result.getOrUndefined(Tuple.unpackResult(bytes, prefix.length))?.[at]
  return typeof key === "string" ? key : undefined
}

const endOf = (bytes: Uint8Array, prefix: Uint8Array): number | undefined => {
  const end = Result.getOrUndefined(Tuple.unpackResult(bytes, prefix.length))?.[0]
  return isTime(end) ? end : undefined
}

/** When the first row ends; `Infinity` where there is none. */
export const firstEnd = (tx: Attempt, keys: ServerKeys): Effect.Effect<number> => {
  const { begin, end } = Tuple.range([], keys.keyed.ends)
  return Effect.map(
    tx.getRange(begin, end, { limit: 1 }),
    ([row]) => row === undefined ? Infinity : endOf(row.key, keys.keyed.ends) ?? -Infinity
  )
}

/** Sets the wake-up of a server without timers to the expiry of its first record. Succeeds with whether it has one. */
export const wakeAtFirstEnd = (tx: Attempt, keys: ServerKeys): Effect.Effect<boolean> =>
  Effect.map(allReads([tx.get(keys.wake), firstEnd(tx, keys)]), ([bytes, end]) => {
    const known = readWake(bytes)
    const next = end === Infinity ? undefined : Math.max(0, end)
    if (known !== next) moveWake(tx, keys, known, next)
    return next !== undefined
  })

/** What a look at the ends of rows came to. */
export interface Swept {
  readonly done: number
  /** When there will be something to take away. */
  readonly dueMillis: number
}

/** Takes rows away whose time is over, as many as one pass may (5). */
export const sweep = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: ServerKeys
): Effect.fn.Return<Swept> {
  const first = yield* firstEnd(tx, keys)
  if (first > tx.timeMillis) return { done: 0, dueMillis: first }
  const { begin } = Tuple.range([], keys.keyed.ends)
  const until = Tuple.pack([Math.floor(tx.timeMillis) + 1], keys.keyed.ends)
  const due = yield* tx.getRange(begin, until, { limit: PASS_ROWS })
  const named = due.map(({ key }) => keyOf(key, keys.keyed.ends, 1))
  yield* tx.prefetch(() => named.flatMap((key) => key === undefined ? [] : [rowKey(keys, key)]))
  let counted = 0
  for (const [index, { key: place }] of due.entries()) {
    tx.clear(place)
    const key = named[index]
    const row = key === undefined ? undefined : yield* read(tx, keys, key)
    if (key === undefined || row === undefined || row._tag === "Open") continue
    if (row.endMillis !== endOf(place, keys.keyed.ends)) continue
    forget(tx, keys, key, row)
    tx.clear(rowKey(keys, key))
    if (row._tag === "Done") counted++
  }
  if (counted > 0) tx.add(keys.keyed.count, Counters.amountBytes(-counted))
  const dueMillis = yield* firstEnd(tx, keys)
  // the last one leaves nothing; read for conflict, so that nobody's key is forgotten
  if (dueMillis === Infinity && Counters.read(yield* tx.get(keys.keyed.count)) === 0) tx.clear(keys.keyed.count)
  return { done: due.length, dueMillis }
})
