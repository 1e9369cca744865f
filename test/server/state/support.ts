/** Helpers that store a state in its own tenant and record the mutations of every commit. */
import { assert } from "@effect/vitest"
import { Context, Effect, Layer } from "effect"
import { Backend, MemoryBackend, Tenant, type Transaction, Tuple } from "effect-dgen"
import { make, type Stored } from "../../../src/internal/server/state/codec.ts"
import * as PersistentMap from "../../../src/internal/server/state/persistentMap.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"

/** The mutations sent to the store since the last `takeMutations`. */
export class Recorder extends Context.Service<Recorder, {
  readonly mutations: Array<Backend.Mutation>
}>()("test/Recorder") {}

/** A memory backend that records the mutations of each commit. */
const recording: Layer.Layer<Backend.Backend | Recorder> = Layer.effectContext(Effect.gen(function*() {
  const backend = yield* Backend.Backend
  const mutations: Array<Backend.Mutation> = []
  const begin = Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
    ...driver,
    readVersion: driver.readVersion,
    get: (key) => driver.get(key),
    getRange: (begin, end, options) => driver.getRange(begin, end, options),
    close: () => driver.close(),
    commit: (request, accepted) => {
      mutations.push(...request.mutations)
      return driver.commit(request, accepted)
    }
  }))
  return Context.make(Backend.Backend, Backend.Backend.of({ ...backend, begin })).pipe(
    Context.add(Recorder, Recorder.of({ mutations }))
  )
})).pipe(Layer.provide(MemoryBackend.layer))

/** A tenant on the recording backend. */
export const testLayer: Layer.Layer<Tenant.Tenant | Recorder> = Tenant.layer(["state"]).pipe(
  Layer.provideMerge(recording),
  Layer.orDie
)

export const getStatePrefix = (state: { readonly prefix: Uint8Array }): Uint8Array => Tuple.pack(["test"], state.prefix)

/** Runs a transaction and passes it the key prefix of the state. */
export const transactOnState = <A, E>(body: (prefix: Uint8Array) => Effect.Effect<A, E, Transaction.Transaction>) =>
  Tenant.transact(Effect.flatMap(CurrentAttempt, (tx) => body(getStatePrefix(tx))))

/** Returns the recorded mutations and resets the recording. */
export const takeMutations = Effect.map(Recorder, ({ mutations }) => mutations.splice(0))

/** All rows of the state. */
export const rows = Tenant.transact(Effect.flatMap(CurrentAttempt, (tx) => {
  const prefix = getStatePrefix(tx)
  const { begin, end } = Tuple.range([], prefix)
  return Effect.map(
    tx.getRange(begin, end),
    (found) => found.map(({ key, value }) => ({ key: Tuple.unpack(key, prefix.length), value }))
  )
}))

export type StateSchema<A> = Parameters<typeof make<A, any>>[0]

/** Returns the codec of a schema, with functions that read and write in the current transaction. */
export const makeCodec = <A>(schema: StateSchema<A>) => {
  const codec = make(schema)
  return {
    ...codec,
    read: Effect.fnUntraced(function*(prefix: Uint8Array) {
      const { begin, end } = Tuple.range([], prefix)
      const decoded = yield* codec.fromRows(prefix, yield* (yield* CurrentAttempt).getRange(begin, end))
      if (decoded === undefined) return undefined
      const { json: _, ...stored } = decoded
      return stored as Stored<A>
    }),
    write: (prefix: Uint8Array, previous: Stored<A> | undefined, value: A) =>
      Effect.flatMap(CurrentAttempt, (tx) => codec.writeIn(tx, prefix, previous, value))
  }
}

/** Creates a state whose writes are diffed against a cached copy, as in a server. */
export const makeTestState = <A>(schema: StateSchema<A>) => {
  const codec = makeCodec(schema)
  let stored: Stored<A> | undefined
  const read = transactOnState((prefix) => codec.read(prefix))
  const write = (value: A) =>
    Effect.map(transactOnState((prefix) => codec.write(prefix, stored, value)), (next) => {
      stored = next
      return next.value
    })
  return {
    read,
    write,
    /** Writes the value in a transaction that then fails. */
    writeAndAbort: (value: A) =>
      Effect.flip(
        transactOnState((prefix) =>
          Effect.andThen(Effect.orDie(codec.write(prefix, stored, value)), Effect.fail("lost"))
        )
      ),
    /** Reloads the cache from the store. */
    load: Effect.map(read, (found) => {
      stored = found
      return found!.value
    }),
    get value() {
      return stored!.value
    },
    get size() {
      return stored!.size
    },
    /** Writes the value and returns the mutations, each as its operation and its key relative to the state. */
    writeAndRecord: (value: A) =>
      Effect.gen(function*() {
        yield* takeMutations
        yield* write(value)
        return (yield* takeMutations).map(formatMutation)
      }),
    /** Asserts that a cold read returns the cached value, with the same key order. */
    check: Effect.gen(function*() {
      const cold = yield* read
      assert.deepStrictEqual(cold!.value, stored!.value)
      assert.strictEqual(keyOrder(cold!.value), keyOrder(stored!.value))
      assert.strictEqual(stored!.size, cold!.size)
      return cold!.value
    }),
    /** Asserts that a cold read returns the same stored shape as the cache. */
    checkShape: Effect.map(read, (cold) => assert.deepStrictEqual(normalizeShape(cold), normalizeShape(stored)))
  }
}

/** Converts a stored shape to a comparable value, without the fields that are only optimisations. */
const normalizeShape = (part: unknown): unknown => {
  if (typeof part !== "object" || part === null) return part
  if ("root" in part) {
    const entries: Array<[string, unknown]> = []
    PersistentMap.forEach((part as PersistentMap.PersistentMap<unknown>).root, (value, id) => entries.push([id, value]))
    return normalizeShape(new Map(entries.sort(([a], [b]) => a < b ? -1 : 1)))
  }
  if (part instanceof Map) return Array.from(part, normalizeShape)
  return Object.fromEntries(
    Object.entries(part).filter(([name]) => name !== "keys" && name !== "lastOrderKey").map((
      [name, inner]
    ) => [name, name === "value" || name === "unknownData" ? inner : normalizeShape(inner)])
  )
}

const formatMutation = (mutation: Backend.Mutation): string => {
  const key = "key" in mutation ? mutation.key : mutation.begin
  const text = Buffer.from(key).toString("latin1")
  const from = text.indexOf(PACKED_PREFIX)
  return `${mutation.op} ${JSON.stringify(text.slice(from + PACKED_PREFIX.length))}`
}
const PACKED_PREFIX = Buffer.from(Tuple.pack(["test"])).toString("latin1")

/** Serializes a value with its key order, which is visible to handlers that iterate over an object. */
const keyOrder = (value: unknown): string =>
  JSON.stringify(value, (_, part) => typeof part === "bigint" ? `${part}n` : part)
