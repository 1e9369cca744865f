/**
 * Effect's `KeyValueStore`. Keys and values are in separate ranges (`layout.ts`), so listing the keys reads no values.
 * The first byte of a stored value is its format.
 */
import * as Effect from "effect/Effect"
import * as Base64 from "effect/encoding/Base64"
import * as KeyValueStore from "effect/persistence/KeyValueStore"
import * as Result from "effect/Result"
import type { BackendError } from "../../../BackendError.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { readAllPages } from "../../base/encoding/page.ts"
import { isIntact } from "../../store/table/table.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt.ts"
import { runTransaction } from "../../store/transaction/retryLoop.ts"
import {
  decodeText,
  digestOf,
  formatName,
  HEAD_LENGTH,
  headOf,
  headRange,
  Keys,
  unescapeHead,
  validateSize,
  Values
} from "./layout.ts"
import { makeUpdater } from "./updater.ts"

/** Maximum number of keys that one transaction lists or removes one by one. */
const PAGE_KEYS = 500

const BINARY = 0
const UTF8 = 1
/** The format of a string with a lone surrogate, which UTF-8 cannot represent. */
const UTF16 = 2

type Value = string | Uint8Array

/** The reason why an operation failed: an error of the store, or the description of a problem with the value. */
type Problem = BackendError | string

/** A stored value with its format. It is empty if the value is damaged, and `undefined` if there is none. */
type Stored = Uint8Array | undefined

const encode = (key: string, value: Value): Result.Result<Uint8Array, string> => {
  const format = typeof value !== "string" ? BINARY : value.isWellFormed() ? UTF8 : UTF16
  const bytes = typeof value === "string" ? Buffer.from(value, format === UTF8 ? "utf8" : "utf16le") : value
  const problem = validateSize(bytes.length + 2 * Math.max(0, key.length - HEAD_LENGTH))
  return problem === undefined ? Result.succeed(Bytes.concat(Uint8Array.of(format), bytes)) : Result.fail(problem)
}

const decode = (stored: Uint8Array): Result.Result<Value, string> => {
  const [format] = stored
  if (format === BINARY) return Result.succeed(new Uint8Array(stored.subarray(1)))
  return format === UTF8 || format === UTF16
    ? Result.succeed(decodeText(stored.subarray(1), format === UTF8 ? "utf8" : "utf16le"))
    : Result.fail("the stored value is damaged. Set or remove the key")
}

const asString = (value: Value): string => typeof value === "string" ? value : Base64.encode(value)

const asBytes = (value: Value): Uint8Array => typeof value === "string" ? new TextEncoder().encode(value) : value

const storeKey = (key: string) => [headOf(key), key.length > HEAD_LENGTH ? digestOf(key) : null] as const

const read = (tx: Attempt, key: string): Effect.Effect<Stored> =>
  Effect.map(Values.in(tx.prefix, []).read(tx, storeKey(key)), (row) => row && (row.value ?? new Uint8Array(0)))

/** Writes without reading, so that concurrent writers do not conflict. */
const write = (tx: Attempt, key: string, stored: Stored): void => {
  const [keys, values, id] = [Keys.in(tx.prefix, []), Values.in(tx.prefix, []), storeKey(key)]
  values.clear(tx, id)
  if (stored === undefined) return keys.clear(tx, id)
  keys.set(tx, id, key.slice(HEAD_LENGTH))
  values.set(tx, id, stored)
}

/** Runs one transaction per page of the keys with a prefix, and returns the results of `use`. */
const mapPages = <A>(tenant: TenantRuntime, prefix: string, use: (keys: ReadonlyArray<string>, tx: Attempt) => A) =>
  readAllPages((cursor) => {
    const range = headRange(tenant.prefix, Keys, prefix)
    return runTransaction(
      tenant,
      (tx) =>
        Effect.map(Keys.in(tx.prefix, []).page(tx, { ...range, cursor, limit: PAGE_KEYS }), (page) => {
          const keys = page.items.filter(isIntact).map(({ key: [head], value }) => unescapeHead(head) + value)
          return { items: [use(keys.filter((key) => key.startsWith(prefix)), tx)], cursor: page.cursor }
        })
    )
  })

const clearPrefix = (tenant: TenantRuntime, prefix: string): Effect.Effect<void, BackendError> =>
  prefix.length > HEAD_LENGTH
    ? Effect.asVoid(mapPages(tenant, prefix, (keys, tx) => keys.forEach((key) => write(tx, key, undefined))))
    : runTransaction(tenant, (tx) =>
      Effect.sync(() => {
        for (const table of [Keys, Values]) {
          const { begin, end } = headRange(tx.prefix, table, prefix)
          tx.clearRange(begin, end)
        }
      }))

const operation = <A>(method: string, key: string | undefined, effect: Effect.Effect<A, Problem>) =>
  Effect.mapError(effect, (problem) =>
    new KeyValueStore.KeyValueStoreError({
      method,
      message: `KeyValueStore.${method}${key === undefined ? "" : `(${formatName(key)})`} failed: ${
        typeof problem === "string" ? problem : problem.message
      }`,
      ...key === undefined ? {} : { key },
      ...typeof problem === "string" ? {} : { cause: problem }
    }))

export const makeKeyValueStore = (tenant: TenantRuntime): KeyValueStore.KeyValueStore => {
  const run = <A>(body: (tx: Attempt) => Effect.Effect<A>) => runTransaction(tenant, body)
  const update = makeUpdater<Stored>(tenant, { read, write: (tx, key, _, after) => write(tx, key, after) })
  const put = (key: string, stored: Stored) => run((tx) => Effect.sync(() => write(tx, key, stored)))
  const keys = Keys.in(tenant.prefix, [])
  const get = <A>(key: string, convert: (value: Value) => A): Effect.Effect<A | undefined, Problem> =>
    Effect.flatMap(
      run((tx) => read(tx, key)),
      (stored) => stored === undefined ? Effect.undefined : Effect.fromResult(Result.map(decode(stored), convert))
    )
  const modify = <A extends Value>(key: string, convert: (value: Value) => A, change: (value: A) => A) =>
    Effect.flatten(update(key, (stored): readonly [Effect.Effect<A | undefined, Problem>, Stored] => {
      if (stored === undefined) return [Effect.undefined, stored]
      const changed = Result.map(decode(stored), (value) => change(convert(value)))
      const encoded = Result.flatMap(changed, (value) => encode(key, value))
      return Result.isFailure(encoded)
        ? [Effect.fail(encoded.failure), stored]
        : [Effect.fromResult(changed), encoded.success]
    }))
  return KeyValueStore.make({
    get: (key) => operation("get", key, get(key, asString)),
    getUint8Array: (key) => operation("getUint8Array", key, get(key, asBytes)),
    has: (key) => operation("has", key, run((tx) => keys.has(tx, storeKey(key)))),
    set: (key, value) => {
      const encoded = Effect.suspend(() => Effect.fromResult(encode(key, value)))
      return operation("set", key, Effect.flatMap(encoded, (stored) => put(key, stored)))
    },
    modify: (key, change) => operation("modify", key, modify(key, asString, change)),
    modifyUint8Array: (key, change) => operation("modifyUint8Array", key, modify(key, asBytes, change)),
    remove: (key) => operation("remove", key, put(key, undefined)),
    clear: operation("clear", undefined, clearPrefix(tenant, "")),
    clearPrefix: (prefix) => operation("clearPrefix", prefix, clearPrefix(tenant, prefix)),
    isEmpty: operation("isEmpty", undefined, Effect.map(run((tx) => keys.has(tx, [])), (hasKeys) => !hasKeys)),
    keys: operation("keys", undefined, Effect.map(mapPages(tenant, "", (keys) => keys), (pages) => pages.flat())),
    size: operation(
      "size",
      undefined,
      Effect.map(mapPages(tenant, "", (keys) => keys.length), (counts) => counts.reduce((sum, count) => sum + count))
    )
  })
}
