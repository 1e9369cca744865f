/** Tests the key-value store, the caches and the rate limiter, mainly by comparing them with Effect's in-memory stores. */
import { assert, describe } from "@effect/vitest"
import { type Array as Arr, Clock, Context, Duration, Effect, Exit, Layer, Stream } from "effect"
import { Admin, BackendError, DgenPersistence, Tenant } from "effect-dgen"
import { KeyValueStore, Persistence, RateLimiter } from "effect/persistence"
import { Persistence as PersistenceSpace } from "../../../src/internal/adapters/persistence/layout.ts"
import { SeededRandom } from "../../../src/internal/backend/memory/simulation/random.ts"
import * as Ranges from "../../../src/internal/base/encoding/tuple/ranges.ts"
import { withAttempt } from "../../../src/internal/store/transaction/service.ts"
import { harness, pass } from "../../jobs/support.ts"
import { inTenant, interceptedTenant, otherTenantLayer, overwrite } from "../../server/support.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { virtualOnly } from "../../support/suiteTime.ts"
import { byTier } from "../../support/tier.ts"

const START = 1_700_000_000_000
const UNBOUNDED = { concurrency: "unbounded" } as const
const STEPS = byTier({ quick: 300, full: 500 })

const build = <I, S, R>(key: Context.Key<I, S>, layer: Layer.Layer<I, never, R>) =>
  Effect.map(Layer.build(Layer.fresh(layer)), (context) => Context.get(context, key))

const openValues = build(KeyValueStore.KeyValueStore, DgenPersistence.layerKeyValueStore)
const openBacking = build(Persistence.BackingPersistence, DgenPersistence.layerBackingPersistence)
const openRates = build(RateLimiter.RateLimiterStore, DgenPersistence.layerRateLimiter)

const inOtherProcess = <A, R>(effect: Effect.Effect<A, never, R>) =>
  Effect.flatMap(otherTenantLayer, (other) => inTenant(other)(effect))

const storedRows = Tenant.transact(withAttempt((tx) => {
  const { begin, end } = Ranges.subtree(PersistenceSpace.prefix(tx.prefix, []))
  return tx.getRange(begin, end)
}))

const findings = Effect.map(Stream.runCollect(Admin.tenants.check()), (all) => all.map(({ kind }) => kind))

const LONG = "k".repeat(256)
const SHORT_KEYS = ["", "a", "a\0", "a\0b", "ab", "%", "%25;", "😀", "\ud83d", "\ud83e", "\uffff", "\ufeffa"]
const LONG_KEYS = [LONG, `${LONG}a`, `${LONG}ab`, `${LONG}\ud83d`, `${LONG.slice(1)}😀`, "k".repeat(60_000)]
const KEYS = [...SHORT_KEYS, ...LONG_KEYS]
const VALUES = [
  "",
  "text",
  "\ufeffé😀",
  "\udc00",
  "Zm9v",
  "x".repeat(200_000),
  new Uint8Array(0),
  Uint8Array.of(0, 255)
]

const picker = (random: SeededRandom) => <A>(items: ReadonlyArray<A>): A => items[random.between(0, items.length - 1)]!

/** Runs an operation on both stores and compares the results. */
const compare = Effect.fnUntraced(function*<S, A, E>(
  [actual, expected]: readonly [S, S],
  step: number,
  operation: (store: S) => Effect.Effect<A, E>
) {
  const result = yield* operation(actual)
  assert.deepStrictEqual(result, yield* operation(expected), `step ${step}: ${operation}`)
  return result
})

const range = (length: number) => Array.from({ length }, (_, index) => index) as Arr.NonEmptyArray<number>

storeSuite((name, backend) => {
  const { live, timed } = harness(backend)
  const virtual = virtualOnly(live)

  describe(`KeyValueStore on ${name}`, () => {
    live(
      "the key-value store returns what Effect's in-memory store returns, for any string as a key",
      Effect.gen(function*() {
        const stores = [
          yield* openValues,
          yield* build(KeyValueStore.KeyValueStore, KeyValueStore.layerMemory)
        ] as const
        const pick = picker(new SeededRandom(1))
        for (let step = 0; step < STEPS; step++) {
          const [key, value] = [pick(KEYS), pick(VALUES)]
          const set = (store: KeyValueStore.KeyValueStore) => Effect.asVoid(store.set(key, value))
          yield* compare(
            stores,
            step,
            pick<(store: KeyValueStore.KeyValueStore) => Effect.Effect<unknown, KeyValueStore.KeyValueStoreError>>([
              set,
              set,
              set,
              set,
              (store) => Effect.all([store.get(key), store.has(key), store.getUint8Array(key)]),
              (store) => store.modify(key, (text) => `${text.slice(0, 9)}!`),
              (store) => store.modifyUint8Array(key, (bytes) => bytes.slice(1, 9)),
              (store) => Effect.andThen(store.remove(key), store.size),
              (store) => Effect.andThen(store.clearPrefix(key), store.isEmpty),
              (store) => Effect.map(store.keys, (keys) => keys.toSorted())
            ])
          )
        }
        assert.deepStrictEqual(yield* findings, [])
        yield* stores[0].clear
        assert.deepStrictEqual(yield* storedRows, [])
      })
    )

    live(
      "concurrent calls of modify in two processes lose no update, and one that throws affects no other",
      Effect.gen(function*() {
        const stores = [yield* openValues, yield* inOtherProcess(openValues)] as const
        yield* stores[0].set("count", "0")
        const exits = yield* Effect.forEach(
          range(301),
          (index) =>
            Effect.exit(stores[index % 2]!.modify("count", (count) => {
              if (index === 7) throw new Error("a defect")
              return String(Number(count) + 1)
            })),
          { concurrency: "unbounded" }
        )
        assert.isTrue(Exit.hasDies(exits[7]!))
        assert.strictEqual(new Set(exits.filter(Exit.isSuccess).map(({ value }) => value)).size, 300)
        assert.strictEqual(yield* stores[1].get("count"), "300")
      })
    )

    timed(
      "slow functions of concurrent calls of modify do not share a transaction",
      START,
      Effect.clockWith(Effect.fnUntraced(function*(clock) {
        let [spentMillis, committedMillis, longestMillis] = [0, 0, 0]
        const after = () =>
          Effect.sync(() => {
            longestMillis = Math.max(longestMillis, spentMillis - committedMillis)
            committedMillis = spentMillis
          })
        const store = yield* inTenant(yield* interceptedTenant({ before: () => Effect.yieldNow, after }))(openValues)
        yield* store.set("text", "")
        const slowClock: typeof clock = Object.create(clock, {
          monotonicTimeNanosUnsafe: { value: () => clock.monotonicTimeNanosUnsafe() + BigInt(spentMillis * 1e6) }
        })
        const append = (index: number) => store.modify("text", (text) => (spentMillis += 300, `${text}${index},`))
        yield* Effect.provideService(Effect.forEach(range(30), append, UNBOUNDED), Clock.Clock, slowClock)
        assert.strictEqual(yield* store.get("text"), `${range(30)},`)
        assert.isBelow(longestMillis, 1_000)
      }))
    )

    virtual(
      "during an outage, every operation fails with the error of its interface, however many wait for one key",
      Effect.gen(function*() {
        let isDown = false
        const down = new BackendError.BackendError({ reason: new BackendError.Unavailable({ message: "down" }) })
        const failing = yield* interceptedTenant({ before: () => isDown ? Effect.fail(down) : Effect.void })
        const [store, backing, rates] = yield* inTenant(failing)(Effect.all([openValues, openBacking, openRates]))
        const append = store.modify("text", (text) => `${text}x`)
        yield* store.set("text", "")
        isDown = true
        const operations: ReadonlyArray<Effect.Effect<unknown, { readonly _tag: string }>> = [
          (yield* backing.make("users")).set("ada", {}, undefined),
          rates.fixedWindow({ key: "api", tokens: 1, limit: 5, refillRate: Duration.hours(1) }),
          ...range(1_000).map(() => append)
        ]
        const errors = yield* Effect.timeout(Effect.forEach(operations, Effect.flip, UNBOUNDED), "90 seconds")
        const tags = new Set(errors.map(({ _tag }) => _tag))
        assert.deepStrictEqual([...tags], ["PersistenceError", "RateLimiterError", "KeyValueStoreError"])
        isDown = false
        assert.strictEqual(yield* append, "x")
      })
    )

    live(
      "keys, size and clearPrefix handle more keys than one transaction lists",
      Effect.gen(function*() {
        const store = yield* openValues
        const keys = range(1_100).map((index) => `${LONG}${index % 2}/${index}`)
        yield* Effect.forEach(keys, (key) => store.set(key, ""), { concurrency: 50 })
        assert.deepStrictEqual((yield* store.keys).toSorted(), keys.toSorted())
        yield* store.clearPrefix(`${LONG}1/`)
        assert.strictEqual(yield* store.size, 550)
      })
    )

    live(
      "a value that is too large or damaged fails with KeyValueStoreError, and the check reports the damage",
      Effect.gen(function*() {
        const store = yield* openValues
        const key = "😀".repeat(128)
        yield* store.set(key, new Uint8Array(8_000_000))
        const tooLarge = "x".repeat(8_000_001)
        assert.include((yield* Effect.flip(store.set(key, tooLarge))).message, "the limit is 8000000")
        assert.strictEqual((yield* Effect.flip(store.modify(key, () => tooLarge))).method, "modify")
        assert.strictEqual((yield* store.getUint8Array(key))?.length, 8_000_000)
        yield* store.set(key, "x".repeat(200_000))
        yield* overwrite([{ op: "clear", key: (yield* storedRows).at(-1)!.key }])
        assert.include((yield* Effect.flip(store.get(key))).message, "damaged")
        assert.deepStrictEqual(yield* findings, ["chunks"])
      })
    )
  })

  describe(`BackingPersistence on ${name}`, () => {
    timed(
      "a cache returns what Effect's in-memory store returns while its entries expire",
      START,
      Effect.gen(function*() {
        const backings = [
          yield* openBacking,
          yield* build(Persistence.BackingPersistence, Persistence.layerBackingMemory)
        ]
        const pick = picker(new SeededRandom(2))
        const [storeIds, keys] = [["a", "a\0", "\ud83d"], ["", "\ud83d", "\ud83e", KEYS.at(-1)!]]
        const entry = () =>
          [
            pick(keys),
            { text: pick(VALUES.slice(0, 6)) },
            pick([undefined, ...[0, 0.5, 1_000, 90_000, Infinity].map((millis) => Duration.millis(millis))])
          ] as const
        for (let step = 0; step < STEPS; step++) {
          const storeId = pick(storeIds)
          const stores = [yield* backings[0]!.make(storeId), yield* backings[1]!.make(storeId)] as const
          const [first, second] = [entry(), entry()]
          yield* compare(
            stores,
            step,
            pick<(store: Persistence.BackingPersistenceStore) => Effect.Effect<unknown, Persistence.PersistenceError>>([
              (store) => Effect.asVoid(store.set(...first)),
              (store) => store.setMany([first, second]),
              (store) => store.get(first[0]),
              (store) => store.getMany([first[0], ...keys]),
              (store) => Effect.asVoid(step % 4 === 0 ? store.clear : store.remove(first[0]))
            ])
          )
          if (step % 10 === 0) yield* pass(pick([999, 1_000, 60_000]))
        }
        assert.deepStrictEqual(yield* findings, [])
      })
    )

    timed(
      "setMany and getMany handle more than one transaction holds, and another process deletes the expired entries",
      START,
      Effect.gen(function*() {
        yield* inOtherProcess(openBacking)
        const entries = range(700).map((index) =>
          [String(index), { text: "x".repeat(index < 12 ? 1_000_000 : index) }, Duration.seconds(90)] as const
        )
        yield* Effect.scoped(Effect.gen(function*() {
          const store = yield* (yield* openBacking).make("large")
          yield* store.setMany(entries as Arr.NonEmptyArray<typeof entries[number]>)
          const values = yield* store.getMany(entries.map(([key]) => key) as Arr.NonEmptyArray<string>)
          assert.deepStrictEqual([...values], entries.map(([, value]) => value))
          yield* store.set("20", { isKept: true }, undefined)
        }))
        yield* pass("150 seconds")
        assert.strictEqual((yield* storedRows).length, 1)
      })
    )

    timed(
      "an entry that is written again after clear outlives the expiry of the cleared entry",
      START,
      Effect.gen(function*() {
        const store = yield* (yield* openBacking).make("users")
        yield* store.set("ada", { version: 1 }, Duration.seconds(1))
        yield* store.clear
        yield* store.set("ada", { version: 2 }, Duration.hours(1))
        yield* pass("2 minutes")
        assert.deepStrictEqual(yield* store.get("ada"), { version: 2 })
        assert.strictEqual((yield* storedRows).length, 2)
      })
    )

    live(
      "setMany writes nothing if one of its values cannot be encoded",
      Effect.gen(function*() {
        const store = yield* (yield* openBacking).make("users")
        const error = yield* Effect.flip(store.setMany([["a", {}, undefined], ["b", { id: 1n }, undefined]]))
        assert.include(error.message, `"b"`)
        assert.deepStrictEqual(yield* storedRows, [])
      })
    )
  })

  describe(`RateLimiterStore on ${name}`, () => {
    type Rates = RateLimiter.RateLimiterStore["Service"]
    const openBoth = Effect.all([openRates, build(RateLimiter.RateLimiterStore, RateLimiter.layerStoreMemory)])

    timed(
      "windows and buckets return what Effect's in-memory store returns, and idle keys are deleted",
      START,
      Effect.gen(function*() {
        const stores = yield* openBoth
        const pick = picker(new SeededRandom(3))
        for (let step = 0; step < STEPS; step++) {
          const options = {
            key: pick(["\ud83d", "\ud83e"]),
            tokens: pick([0, 0.1, 0.5, 1, 1, 2, 7]),
            limit: pick([5, 5, 2.5]),
            refillRate: Duration.millis(pick([1_000 / 3, 200])),
            allowOverflow: pick([true, false, false])
          }
          yield* compare(
            stores,
            step,
            pick([
              (store: Rates) =>
                store.fixedWindow({ ...options, limit: options.allowOverflow ? undefined : options.limit }),
              (store: Rates) => store.tokenBucket(options)
            ])
          )
          if (step % 4 === 0) yield* pass(pick([1, 200, 333, 1_000, 3_000]))
        }
        yield* pass("5 minutes")
        assert.deepStrictEqual(yield* storedRows, [])
      })
    )

    timed(
      "adaptive limits return what Effect's in-memory store returns, in every phase",
      START,
      Effect.gen(function*() {
        const stores = yield* openBoth
        const pick = picker(new SeededRandom(4))
        const phases = new Set<string>()
        for (let step = 0; step < STEPS; step++) {
          const request = {
            key: "api",
            tokens: pick([0.5, 1, 3]),
            fallbackLimit: 5,
            fallbackWindow: Duration.seconds(1)
          }
          const { epoch, phase } = yield* compare(stores, step, (store) => store.adaptiveConsume(request))
          phases.add(phase)
          const feedback = {
            ...request,
            epoch: epoch - pick([0, 0, 0, 1]),
            status: pick([200, 200, 429]),
            retryAfter: pick([undefined, Duration.zero, Duration.millis(700), Duration.seconds(2)])
          }
          yield* compare(stores, step, (store) => store.adaptiveFeedback(feedback))
          if (step % 3 === 0) yield* pass(step % 60 === 0 ? 61_000 : pick([100, 700, 2_000]))
        }
        assert.strictEqual(phases.size, 4)
      })
    )

    timed(
      "concurrent requests in two processes get exactly the limit, and share commits",
      START,
      Effect.gen(function*() {
        let commits = 0
        const counted = yield* interceptedTenant({ after: () => Effect.sync(() => void commits++) })
        const stores = [yield* openRates, yield* inTenant(counted)(openRates)]
        const request = { key: "api", tokens: 0.5, limit: 150, refillRate: Duration.hours(1), allowOverflow: false }
        const results = yield* Effect.forEach(range(400), (index) => stores[index % 2]!.tokenBucket(request), {
          concurrency: "unbounded"
        })
        assert.strictEqual(results.filter(([remaining]) => remaining >= 0).length, 300)
        // A store that commits synchronously can end each request before the next one starts.
        if (name !== "MemoryBackend") assert.isBelow(commits, 20)
        const error = yield* Effect.flip(stores[0]!.tokenBucket({ ...request, tokens: NaN }))
        assert.strictEqual(error.reason._tag, "RateLimitStoreError")
      })
    )
  })
})
