/** Tests the figures of the dashboard's overview and the reads that its viewers share, on virtual time. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Layer, Logger, Schema } from "effect"
import { Admin, BackendError, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { TestClock } from "effect/testing"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import * as Samples from "../../../src/internal/tools/dashboard/api/samples.ts"
import type { Overview } from "../../../src/internal/tools/dashboard/queries/overview.ts"
import { idle } from "../../support/idle.ts"
import { takeRaw } from "../../support/rawQueue.ts"
import { until } from "../../support/until.ts"
import { Cart, cartHostLayer, Letters, mountDashboard } from "./support.ts"

class Scanner extends DgenServer.Service<Scanner>()("Scanner", {
  state: Schema.Struct({}),
  messages: { Scan: DgenServer.cast() }
}) {}

const scannerBehaviour = Scanner.behaviour({
  init: Effect.succeed({}),
  handlers: { Scan: (_, state) => DgenServer.noReply(state) }
})

/** Mounts a dashboard whose transactions are counted, and begin with `store.before`. */
const instrumentedOverview = Effect.gen(function*() {
  const tenant = yield* CurrentTenant
  const store = { transactions: 0, before: Effect.void as Effect.Effect<void, BackendError.BackendError> }
  const begin = Effect.suspend(() => {
    store.transactions++
    return Effect.andThen(store.before, tenant.backend.begin)
  })
  const request = yield* Effect.provideService(
    mountDashboard({ path: "/ops", authorize: () => Effect.succeed(true) }),
    CurrentTenant,
    { ...tenant, backend: { ...tenant.backend, begin } }
  )
  const response = request("/ops/api/overview")
  const overview = Effect.flatMap(response, (found) => Effect.promise(() => found.json() as Promise<Overview>))
  return { overview, response, store }
})

const addToCarts = (count: number) =>
  Tenant.transact(Effect.forEach(
    Array.from({ length: count }, (_, n) => n),
    (n) => Cart.castTx("Add", { note: "n" }, { tuid: ["cart", n] }),
    { discard: true }
  ))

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

describe("the dashboard's overview", () => {
  test(
    "the dashboard reads nothing before the first request, and nothing after the last one",
    Effect.gen(function*() {
      const { overview, store } = yield* instrumentedOverview
      yield* advanceSeconds(120)
      assert.strictEqual(store.transactions, 0)
      yield* overview
      const first = store.transactions
      yield* advanceSeconds(120)
      assert.strictEqual(store.transactions, first)
      yield* overview
      assert.isAbove(store.transactions, first)
    })
  )

  test(
    "concurrent overview requests cause no additional transactions, and each says when its figures were read",
    Effect.gen(function*() {
      const { overview, store } = yield* instrumentedOverview
      yield* TestClock.setTime(1_000_000)
      yield* overview
      const first = store.transactions
      yield* advanceSeconds(1)
      for (const found of yield* Effect.replicateEffect(overview, 100, { concurrency: "unbounded" })) {
        assert.deepInclude(found, { now: 1_001_000, definitionsAt: 1_000_000, jobsAt: 1_000_000 })
      }
      assert.strictEqual(store.transactions, first)
    })
  )

  test(
    "the overview reports the number of queued messages and their age",
    Effect.gen(function*() {
      const { overview } = yield* instrumentedOverview
      yield* TestClock.setTime(1_000_000)
      for (const id of [1, 2]) yield* Scanner.start(scannerBehaviour, { tuid: ["scanner", id], consume: false })
      const scan = (id: number) => Tenant.transact(Scanner.castTx("Scan", undefined, { tuid: ["scanner", id] }))
      yield* scan(1)
      yield* scan(1)
      yield* advanceSeconds(10)
      yield* scan(1)
      yield* scan(2)
      assert.deepInclude((yield* overview).definitions[0], {
        name: "Scanner",
        servers: 2,
        isComplete: true,
        waiting: 4,
        oldestAt: 1_000_000,
        dead: 0
      })
      yield* Tenant.transact(Effect.gen(function*() {
        yield* takeRaw(Scanner.queue({ tuid: ["scanner", 1] }), 2)
        yield* Letters.add("x", { text: "t" })
      }))
      yield* Letters.accept()
      const second = yield* Effect.andThen(advanceSeconds(3), overview)
      assert.strictEqual(second.definitions[0]!.waiting, 2)
      assert.deepStrictEqual(second.jobs.map(({ counts, type }) => [type.text, counts.running]), [["\"letters\"", 1]])
    })
  )

  test(
    "the first overview has the totals of all hosted servers, and reads none that is idle",
    Effect.gen(function*() {
      const serverCount = 1_200
      const stats = Tenant.transact(Admin.tenants.stats())
      yield* Effect.scoped(Effect.gen(function*() {
        yield* Layer.build(cartHostLayer)
        yield* addToCarts(serverCount)
        yield* until(
          Effect.andThen(advanceSeconds(1), stats),
          ({ definitions: [row] }) => row!.ready.count === 0
        )
      }))
      yield* addToCarts(3)
      const { overview, store } = yield* instrumentedOverview
      assert.deepInclude((yield* overview).definitions[0], { servers: serverCount, isComplete: true, waiting: 3 })
      assert.isBelow(store.transactions, 10)
      yield* addToCarts(serverCount)
      yield* advanceSeconds(3)
      assert.deepInclude((yield* overview).definitions[0], {
        ready: { count: 1_000, isAtLeast: true },
        isComplete: true,
        waiting: serverCount + 3
      })
    })
  )

  test(
    "the overview is current again two seconds after a stall of the store",
    Effect.gen(function*() {
      const { overview, store } = yield* instrumentedOverview
      yield* Tenant.transact(Letters.add(1, { text: "t" }))
      store.before = Effect.sleep("3 seconds")
      const stalled = yield* Effect.forkChild(overview)
      yield* until(idle, () => store.transactions >= 2)
      store.before = Effect.void
      yield* advanceSeconds(3)
      assert.deepInclude(yield* Fiber.join(stalled), { now: 3_000, jobsAt: 0 })
      yield* Tenant.transact(Letters.add(2, { text: "t" }))
      yield* advanceSeconds(2)
      assert.strictEqual((yield* overview).jobs[0]!.counts.pending, 2)
    })
  )

  test(
    "the overview reports a failed read, and does not reuse it",
    Effect.gen(function*() {
      const { response, store } = yield* instrumentedOverview
      yield* response
      store.before = new BackendError.BackendError({ reason: new BackendError.Corrupt({ message: "damaged" }) })
      yield* advanceSeconds(3)
      assert.isAtLeast((yield* response).status, 500)
      yield* idle
      store.before = Effect.void
      assert.strictEqual((yield* response).status, 200)
    })
  )
})

describe("the dashboard's search for problems", () => {
  test(
    "all viewers share one search for problems, until its result expires or a repair invalidates it",
    Effect.gen(function*() {
      const { invalidate, problems: get } = yield* Samples.make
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
