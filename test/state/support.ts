/** A state in a tenant of its own, with every key that its commits write. */
import { assert } from "@effect/vitest"
import { Context, Effect, Layer } from "effect"
import { Backend, MemoryBackend, StateCodec, Tenant, Transaction, Tuple } from "effect-dgen"
import { CurrentAttempt } from "../../src/internal/transaction/service.ts"

/** What the commits since the last `take` asked the store to do. */
export class Recorder extends Context.Service<Recorder, {
  readonly mutations: Array<Backend.Mutation>
}>()("test/Recorder") {}

/** A memory backend that keeps what is committed. */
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

/** Where a test's state lies. */
export const testLayer: Layer.Layer<Tenant.Tenant | Recorder> = Tenant.layer(["state"]).pipe(
  Layer.provideMerge(recording),
  Layer.orDie
)

export const getStatePrefix = (state: { readonly prefix: Uint8Array }): Uint8Array => Tuple.pack(["test"], state.prefix)

/** One transaction on the state's prefix. */
export const transactOnState = <A, E>(body: (prefix: Uint8Array) => Effect.Effect<A, E, Transaction.Transaction>) =>
  Tenant.transact(Effect.flatMap(CurrentAttempt, (tx) => body(getStatePrefix(tx))))

/** What the transactions since the last call wrote and cleared. */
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

export type StateSchema<A> = Parameters<typeof StateCodec.make<A, any>>[0]

/** A state that is written over itself, as a server does: from its cache. */
export const makeTestState = <A>(schema: StateSchema<A>) => {
  const codec = StateCodec.make(schema)
  let stored: StateCodec.Stored<A> | undefined
  const read = transactOnState((prefix) => codec.read(prefix))
  const write = (value: A) =>
    Effect.map(transactOnState((prefix) => codec.write(prefix, stored, value)), (next) => {
      stored = next
      return next.value
    })
  return {
    read,
    write,
    /** Writes in a transaction that fails. */
    writeAndAbort: (value: A) =>
      Effect.flip(
        transactOnState((prefix) => Effect.andThen(Effect.orDie(codec.write(prefix, stored, value)), Effect.fail("lost")))
      ),
    /** What the store has becomes the cache. */
    load: Effect.map(read, (found) => {
      stored = found
      return found!.value
    }),
    get value() {
      return stored!.value
    },
    /** Writes, and gives the mutations that took, as `[operation, key below the state]`. */
    writeAndRecord: (value: A) =>
      Effect.gen(function*() {
        yield* takeMutations
        yield* write(value)
        return (yield* takeMutations).map(formatMutation)
      }),
    /** A cold read gives what the cache has: the value, and the order of its keys. */
    check: Effect.gen(function*() {
      const cold = yield* read
      assert.deepStrictEqual(cold!.value, stored!.value)
      assert.strictEqual(keyOrder(cold!.value), keyOrder(stored!.value))
      return cold!.value
    }),
    /** A cold read knows of the store what the cache knows. */
    checkShape: Effect.map(read, (cold) => assert.deepStrictEqual(normalizeShape(cold), normalizeShape(stored)))
  }
}

/** What forms say of the store, without what they keep to be quick. */
const normalizeShape = (part: unknown): unknown => {
  if (typeof part !== "object" || part === null) return part
  if ("root" in part) {
    const leaves = [part.root].flat(10) as Array<Map<string, unknown> | undefined>
    return normalizeShape(new Map(leaves.flatMap((leaf) => [...leaf ?? []]).sort(([a], [b]) => a < b ? -1 : 1)))
  }
  if (part instanceof Map) return Array.from(part, normalizeShape)
  return Object.fromEntries(
    Object.entries(part).filter(([name]) => name !== "keys" && name !== "last").map((
      [name, inner]
    ) => [name, name === "value" || name === "unknown" ? inner : normalizeShape(inner)])
  )
}

const formatMutation = (mutation: Backend.Mutation): string => {
  const key = "key" in mutation ? mutation.key : mutation.begin
  const text = Buffer.from(key).toString("latin1")
  const from = text.indexOf(PREFIX_MARKER)
  return `${mutation.op} ${JSON.stringify(text.slice(from + PREFIX_MARKER.length))}`
}
const PREFIX_MARKER = Buffer.from(Tuple.pack(["test"])).toString("latin1")

/** The order of keys in objects counts too: it is what a handler sees that walks over them. */
const keyOrder = (value: unknown): string =>
  JSON.stringify(value, (_, part) => typeof part === "bigint" ? `${part}n` : part)
