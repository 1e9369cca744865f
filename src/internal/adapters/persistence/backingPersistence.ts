/** Effect's `BackingPersistence`. Each store id has its own entries (`entries.ts`), whose contents are JSON. */
import * as Arr from "effect/Array"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import { type BackingPersistenceStore, PersistenceError } from "effect/persistence/Persistence"
import { formatThrownMessage } from "../../base/diagnostics/formatError.ts"
import { tryOr } from "../../base/diagnostics/formatValue.ts"
import { splitIntoBatches } from "../../base/encoding/batches.ts"
import { allReads } from "../../base/runtime/eager.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt.ts"
import { runTransaction } from "../../store/transaction/retryLoop.ts"
import { type EntryId, MAX_BATCH_ENTRIES, readEntry, readEntryStart, writeEntry } from "./entries.ts"
import { decodeText, digestOf, Entries, type Entry, formatName, nameToElement, validateSize } from "./layout.ts"

/** The limits of the entries that one transaction writes. */
const BATCH_LIMITS = { maxItems: MAX_BATCH_ENTRIES, maxBytes: 2_000_000 }

interface Write {
  readonly id: EntryId
  /** It is `undefined` for a removal. */
  readonly contents: Uint8Array | undefined
  readonly ttlMillis: number
}

const applyWrites = (tx: Attempt, writes: ReadonlyArray<Write>): Effect.Effect<void> =>
  Effect.map(
    allReads(writes.map(({ id }) => readEntryStart(tx, id, true))),
    (before) =>
      writes.forEach(({ contents, id, ttlMillis }, index) =>
        writeEntry(tx, id, before[index], contents && { contents, expiresAt: tx.timeMillis + ttlMillis })
      )
  )

const unlessExpired = <E extends Entry>(tx: Attempt, entry: E | undefined): E | undefined =>
  entry !== undefined && entry.expiresAt > tx.timeMillis ? entry : undefined

/** A damaged entry counts as missing, so the cache computes it again. */
const parse = (entry: Entry | undefined): object | undefined =>
  entry && tryOr(() => JSON.parse(decodeText(entry.contents, "utf8")), undefined)

export const makeBackingStore = (tenant: TenantRuntime, storeId: string): BackingPersistenceStore => {
  const store = ["cache", nameToElement(storeId)]
  const idOf = (key: string): EntryId => [store, digestOf(key)]
  const failure = (operation: string, problem: string, cause?: unknown) =>
    new PersistenceError({
      message: `Persistence store ${formatName(storeId)}: ${operation} failed: ${problem}`,
      cause
    })
  const run = <A>(operation: string, body: (tx: Attempt) => Effect.Effect<A>) =>
    Effect.mapError(runTransaction(tenant, body), (error) => failure(operation, error.message, error))

  const get = (key: string) =>
    Effect.map(run("reading", (tx) => Effect.map(readEntry(tx, idOf(key)), (entry) => unlessExpired(tx, entry))), parse)

  const getBatch = Effect.fnUntraced(function*(keys: ReadonlyArray<string>) {
    const starts = yield* run("reading", (tx) =>
      Effect.map(
        allReads(keys.map((key) => readEntryStart(tx, idOf(key), true))),
        (entries) => entries.map((entry) => unlessExpired(tx, entry))
      ))
    // Each large entry is read in a transaction of its own.
    return yield* Effect.forEach(
      starts,
      (start, index) => start?.isComplete === false ? get(keys[index]!) : Effect.succeed(parse(start))
    )
  })

  const setMany: BackingPersistenceStore["setMany"] = Effect.fnUntraced(function*(entries) {
    const writes = new Map<string, Write>()
    for (const [key, value, ttl] of entries) {
      const contents = yield* Effect.try({
        try: () => Buffer.from(JSON.stringify(value)),
        catch: (cause) => failure(`encoding the value of ${formatName(key)}`, formatThrownMessage(cause), cause)
      })
      const problem = validateSize(contents.length)
      if (problem !== undefined) return yield* failure(`writing the value of ${formatName(key)}`, problem)
      const ttlMillis = ttl === undefined ? Infinity : Duration.toMillis(ttl)
      writes.set(key, { id: idOf(key), contents: ttlMillis > 0 ? contents : undefined, ttlMillis })
    }
    const batches = splitIntoBatches(writes.values(), ({ contents }) => contents?.length ?? 0, BATCH_LIMITS)
    for (const batch of batches) yield* run("writing", (tx) => applyWrites(tx, batch))
  })

  return {
    get,
    getMany: (keys) =>
      Effect.map(
        Effect.forEach(Arr.chunksOf(keys, MAX_BATCH_ENTRIES), getBatch),
        (batches) => batches.flat() as Arr.NonEmptyArray<object | undefined>
      ),
    set: (key, value, ttl) => setMany([[key, value, ttl]]),
    setMany,
    remove: (key) => run("removing", (tx) => applyWrites(tx, [{ id: idOf(key), contents: undefined, ttlMillis: 0 }])),
    // The rows of the expiry index remain until they are due.
    clear: run("clearing", (tx) => Effect.sync(() => Entries.in(tx.prefix, []).clear(tx, [store])))
  }
}
