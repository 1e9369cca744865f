/**
 * A directory layer for stores that have no native one. It maps each path to a short key prefix, and never reuses a
 * prefix. The path table and the directory contents use different first bytes.
 *
 * ```
 * 0xFE "path" <name> ...   the prefix of a path
 * 0xFE "next"              the number of prefixes allocated
 * 0x15..0x1C <n>           the contents of directory n
 * ```
 *
 * 1. Opening is idempotent, so a commit with an unknown result is retried. The retry of a removal that was already
 *    applied finds nothing, so `remove` returns true if any attempt found the directory.
 */
import * as Effect from "effect/Effect"
import type { Directory, DriverTransaction, KeyRange, Mutation } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"

const ROOT = Uint8Array.of(0xfe)
const COUNTER_KEY = Tuple.pack(["next"], ROOT)

/**
 * Maximum number of retries. Directories are opened rarely, so more failures than this indicate a problem other than
 * conflicts.
 */
const MAX_RETRIES = 100

/**
 * Delay in milliseconds before a retry when the store is unavailable. `MAX_RETRIES` such delays total ten seconds.
 */
const UNAVAILABLE_RETRY_DELAY_MILLIS = 100

const pathKey = (path: ReadonlyArray<string>): Uint8Array => Tuple.pack(["path", ...path], ROOT)

interface PreparedCommit<A> {
  readonly value: A
  readonly mutations: ReadonlyArray<Mutation>
  readonly reads: ReadonlyArray<KeyRange>
}

const writeRange = (mutation: Mutation): KeyRange =>
  mutation.op === "clearRange" ? { begin: mutation.begin, end: mutation.end } : Bytes.singleKeyRange(mutation.key)

/** Runs `prepare` and commits the mutations that it returns in one driver transaction, with retries. */
export const runDriverTransaction = <A>(
  begin: Effect.Effect<DriverTransaction, BackendError>,
  prepare: (driver: DriverTransaction) => Effect.Effect<PreparedCommit<A>, BackendError>
): Effect.Effect<A, BackendError> =>
  Effect.retry(
    Effect.tapError(
      Effect.acquireUseRelease(
        begin,
        (driver) =>
          Effect.flatMap(prepare(driver), ({ mutations, reads, value }) =>
            Effect.as(
              driver.commit(
                { mutations, readConflicts: reads, writeConflicts: mutations.map(writeRange), watches: [] },
                () => {}
              ),
              value
            )),
        (driver) => Effect.sync(() => driver.close())
      ),
      (error) => error.reason._tag === "Unavailable" ? Effect.sleep(UNAVAILABLE_RETRY_DELAY_MILLIS) : Effect.void
    ),
    { times: MAX_RETRIES, while: (error) => error.isRetryable || error.isMaybeCommitted }
  )

/** Lists the direct children of a path. Uses one read per child, regardless of the number of deeper descendants. */
const listChildren = Effect.fnUntraced(function*(
  driver: DriverTransaction,
  path: ReadonlyArray<string>
): Effect.fn.Return<ReadonlyArray<string>, BackendError> {
  const key = pathKey(path)
  const { begin, end } = Tuple.range([], key)
  const names: Array<string> = []
  for (let cursor = begin;;) {
    const [row] = yield* driver.getRange(cursor, end, { limit: 1, reverse: false })
    const name = row && Tuple.unpack(row.key, key.length)[0]
    if (typeof name !== "string") return names
    names.push(name)
    cursor = Ranges.endOf(pathKey([...path, name]))
  }
})

/** Creates the `Directory` service for a store. */
export const make = (begin: Effect.Effect<DriverTransaction, BackendError>): Directory => ({
  open: (path) =>
    runDriverTransaction(begin, (driver) =>
      Effect.gen(function*() {
        const key = pathKey(path)
        const existing = yield* driver.get(key)
        if (existing !== undefined) return { value: existing, mutations: [], reads: [] }
        const counter = yield* driver.get(COUNTER_KEY)
        const number = counter === undefined ? 1 : (Tuple.unpack(counter)[0] as number) + 1
        const prefix = Tuple.pack([number])
        return {
          value: prefix,
          mutations: [
            { op: "set", key, value: prefix },
            { op: "set", key: COUNTER_KEY, value: prefix }
          ],
          reads: [Bytes.singleKeyRange(key), Bytes.singleKeyRange(COUNTER_KEY)]
        }
      })),
  exists: (path) =>
    runDriverTransaction(
      begin,
      (driver) =>
        Effect.map(
          driver.get(pathKey(path)),
          (existing) => ({ value: existing !== undefined, mutations: [], reads: [] })
        )
    ),
  list: (path) =>
    runDriverTransaction(
      begin,
      (driver) => Effect.map(listChildren(driver, path), (value) => ({ value, mutations: [], reads: [] }))
    ),
  remove: (path) =>
    Effect.suspend(() => {
      let found = false
      return runDriverTransaction(begin, (driver) =>
        Effect.gen(function*() {
          const key = pathKey(path)
          const descendants = Tuple.range([], key)
          const pathPrefix = yield* driver.get(key)
          const rows = yield* driver.getRange(descendants.begin, descendants.end, { limit: Infinity, reverse: false })
          const prefixes = [...(pathPrefix === undefined ? [] : [pathPrefix]), ...rows.map((row) => row.value)]
          const mutations: Array<Mutation> = prefixes.map((prefix) => ({
            op: "clearRange",
            begin: prefix,
            end: Ranges.endOfRawPrefix(prefix)
          }))
          if (prefixes.length > 0) {
            mutations.push({ op: "clear", key }, { op: "clearRange", begin: descendants.begin, end: descendants.end })
          }
          found ||= prefixes.length > 0
          return { value: found, mutations, reads: [Bytes.singleKeyRange(key), descendants] }
        }))
    })
})
