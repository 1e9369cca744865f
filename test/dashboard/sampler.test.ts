/**
 * Tests the sampler behind the dashboard's overview, on virtual time. It samples only while the overview is being
 * requested.
 */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Logger, Schema } from "effect"
import { BackendError, DgenQueue, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { TestClock } from "effect/testing"
import { CurrentTenant } from "../../src/internal/tenant/service.ts"
import { mayReadAll } from "../../src/internal/tools/admin/operation.ts"
import * as ProblemCache from "../../src/internal/tools/dashboard/problemCache.ts"
import * as Sampler from "../../src/internal/tools/dashboard/sampler.ts"
import { idle } from "../support/idle.ts"
import { Cart, Letters } from "./support.ts"

class Scanner extends DgenServer.Service<Scanner>()("Scanner", {
  state: Schema.Struct({}),
  messages: { Scan: DgenServer.cast() }
}) {}

const scannerBehaviour = Scanner.behaviour({
  init: Effect.succeed({}),
  handlers: { Scan: (_, state) => DgenServer.noReply(state) }
})

/** Creates a sampler whose transactions are counted, and fail while `store.failure` is set. */
const instrumentedSampler = Effect.gen(function*() {
  const tenant = yield* CurrentTenant
  const store = { transactions: 0, failure: undefined as BackendError.BackendError | undefined }
  const begin = Effect.suspend(() => {
    store.transactions++
    return store.failure === undefined ? tenant.backend.begin : Effect.fail(store.failure)
  })
  const sampler = yield* Effect.provideService(Sampler.make, CurrentTenant, {
    ...tenant,
    backend: { ...tenant.backend, begin }
  })
  return { measuring: sampler, store }
})

/** Advances the test clock one second at a time, and runs all pending work after each step. */
const advanceSeconds = (seconds: number) =>
  Effect.forEach(
    Array.from({ length: seconds }),
    () => Effect.andThen(TestClock.adjust("1 second"), idle),
    { discard: true }
  )

const test = (title: string, body: Effect.Effect<void, unknown, any>) =>
  it.effect(title, () =>
    body.pipe(
      Effect.scoped,
      Effect.provide(Tenant.layer(["shop"]).pipe(Layer.provideMerge(MemoryBackend.layer))),
      Effect.provide(Logger.layer([]))
    ) as Effect.Effect<void, unknown>)

describe("the dashboard's sampler", () => {
  test(
    "the sampler reads nothing before the first request, and stops some time after the last request",
    Effect.gen(function*() {
      const { measuring: sampler, store } = yield* instrumentedSampler
      yield* advanceSeconds(120)
      assert.strictEqual(store.transactions, 0)
      yield* sampler.overview(mayReadAll)
      yield* advanceSeconds(40)
      const countWhileActive = store.transactions
      assert.isAbove(countWhileActive, 30)
      yield* advanceSeconds(60)
      const countWhenIdle = store.transactions
      yield* advanceSeconds(600)
      assert.strictEqual(store.transactions, countWhenIdle)
      // The next request restarts sampling and gets a fresh sample.
      yield* sampler.overview(mayReadAll)
      assert.isAbove(store.transactions, countWhenIdle)
    })
  )

  test(
    "concurrent overview requests cause no additional transactions",
    Effect.gen(function*() {
      const { measuring: sampler, store } = yield* instrumentedSampler
      yield* sampler.overview(mayReadAll)
      const first = store.transactions
      yield* Effect.forEach(Array.from({ length: 100 }), () => sampler.overview(mayReadAll), {
        concurrency: "unbounded"
      })
      assert.strictEqual(store.transactions, first)
    })
  )

  test(
    "the overview reports the number of queued messages and their age",
    Effect.gen(function*() {
      const { measuring: sampler } = yield* instrumentedSampler
      yield* TestClock.setTime(1_000_000)
      for (const id of [1, 2]) yield* Scanner.start(scannerBehaviour, { tuid: ["scanner", id], consume: false })
      const scan = (id: number) => Tenant.transact(Scanner.castTx("Scan", undefined, { tuid: ["scanner", id] }))
      yield* scan(1)
      yield* scan(1)
      yield* advanceSeconds(10)
      yield* scan(1)
      yield* scan(2)
      const first = yield* sampler.overview(mayReadAll)
      assert.isTrue(first.isComplete)
      assert.deepInclude(first.definitions[0], {
        name: "Scanner",
        scanned: 2,
        waiting: 4,
        oldestAt: 1_000_000,
        dead: 0
      })
      yield* Tenant.transact(Effect.gen(function*() {
        yield* DgenQueue.consume(Scanner.queue({ tuid: ["scanner", 1] }), 2)
        yield* Letters.add("x", { text: "t" })
      }))
      yield* Letters.accept()
      const second = yield* Effect.andThen(advanceSeconds(3), sampler.overview(mayReadAll))
      assert.strictEqual(second.definitions[0]!.waiting, 2)
      assert.deepStrictEqual(second.jobs.map(({ counts, type }) => [type.text, counts.running]), [["\"letters\"", 1]])
    })
  )

  test(
    "the sampler scans many servers page by page and reports how many it has scanned",
    Effect.gen(function*() {
      const serverCount = 2_500
      yield* TestClock.setTime(1_000_000)
      yield* Tenant.transact(
        Effect.forEach(
          Array.from({ length: serverCount }, (_, n) => n),
          (n) => Cart.castTx("Add", { note: "n" }, { tuid: ["cart", n] }),
          { discard: true }
        )
      )
      const { measuring: sampler } = yield* instrumentedSampler
      const first = yield* sampler.overview(mayReadAll)
      assert.isFalse(first.isComplete)
      assert.isBelow(first.scanned, serverCount)
      const complete = yield* Effect.repeat(Effect.andThen(advanceSeconds(1), sampler.overview(mayReadAll)), {
        until: ({ isComplete }) => isComplete,
        times: 100
      })
      assert.strictEqual(complete.scanned, serverCount)
      assert.strictEqual(complete.definitions[0]!.waiting, serverCount)
    })
  )

  test(
    "the sampler reports a failed sample and then continues sampling",
    Effect.gen(function*() {
      const { measuring: sampler, store } = yield* instrumentedSampler
      yield* sampler.overview(mayReadAll)
      store.failure = new BackendError.BackendError({ reason: new BackendError.Corrupt({ message: "damaged" }) })
      yield* advanceSeconds(3)
      const failure = yield* Effect.flip(sampler.overview(mayReadAll))
      assert.strictEqual(failure._tag, "BackendError")
      store.failure = undefined
      yield* advanceSeconds(3)
      assert.isTrue((yield* sampler.overview(mayReadAll)).isComplete)
    })
  )
})

describe("the dashboard's search for problems", () => {
  test(
    "all viewers share one search for problems, until its result expires or a repair invalidates it",
    Effect.gen(function*() {
      const { get, invalidate } = yield* ProblemCache.make
      const reports = yield* Effect.all([get, get, get], { concurrency: "unbounded" })
      assert.strictEqual(new Set([...reports, yield* get]).size, 1)
      yield* invalidate
      const afterRepair = yield* get
      assert.notStrictEqual(afterRepair, reports[0])
      yield* advanceSeconds(2)
      assert.notStrictEqual(yield* get, afterRepair)
    })
  )
})
