/** Counts the keys that a call, a job and a workflow execution read and write on PostgreSQL. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { Backend, DgenServer, DgenWorkflow, Jobs, PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { LocalNotifier } from "../../src/internal/backend/shared/localNotifier.ts"
import { EventOrder } from "../../src/internal/server/features/events/layout.ts"
import { Records } from "../../src/internal/server/storage/idempotency/records.ts"
import { Expiries } from "../../src/internal/server/storage/rows/alarmIndex.ts"
import { temporaryDatabase } from "../backend/postgres/sharedServer.ts"
import { harness, openLayer } from "../jobs/support.ts"
import { rowsContaining } from "../server/api/tickets.ts"
import { inTenant, otherTenantLayer } from "../server/support.ts"
import { idle } from "../support/idle.ts"
import { pass, withLocalDigest } from "../support/virtualTime.ts"
import { define, step } from "../workflows/support.ts"

const counts = { reads: 0, writes: 0 }

const counted = (driver: Backend.DriverTransaction): Backend.DriverTransaction => {
  const [get, getRange, commit] = [driver.get.bind(driver), driver.getRange.bind(driver), driver.commit.bind(driver)]
  const methods: Partial<Backend.DriverTransaction> = {
    get: (key) => {
      counts.reads++
      return get(key)
    },
    getRange: (begin, end, options) => {
      counts.reads++
      return getRange(begin, end, options)
    },
    commit: (request, onPreCommit) => {
      counts.writes += request.mutations.length
      return commit(request, onPreCommit)
    }
  }
  return Object.assign(driver, methods)
}

const counting = Layer.effect(
  Backend.Backend,
  Backend.Backend.useSync((backend) => ({ ...backend, begin: Effect.map(backend.begin, counted) }))
)

const { timed } = harness(Layer.provide(counting, PostgresBackend.layer({ url: temporaryDatabase().url })))

/** Returns the medians of some operations, because the first ones also create commit markers and start watches. */
const measure = Effect.fnUntraced(function*<E, R>(operation: (n: number) => Effect.Effect<unknown, E, R>) {
  const samples: Array<typeof counts> = []
  for (let n = 0; n < 9; n++) {
    Object.assign(counts, { reads: 0, writes: 0 })
    yield* operation(n)
    yield* idle
    samples.push({ ...counts })
  }
  const median = (kind: keyof typeof counts) => samples.map((sample) => sample[kind]).sort((a, b) => a - b)[4]!
  return { reads: median("reads"), writes: median("writes") }
})

/** An improvement passes. A count of 0 does not, because it means that the operation has bypassed the counting driver. */
const assertWithin = (measured: typeof counts, limits: typeof counts, subject: string): void => {
  for (const kind of ["reads", "writes"] as const) {
    assert.isAbove(measured[kind], 0, `${subject}: ${kind}`)
    assert.isAtMost(measured[kind], limits[kind], `${subject}: ${kind}`)
  }
}

describe("keys of jobs and workflows on PostgreSQL", () => {
  for (const [concurrency, result] of [[1, undefined], [10, "x".repeat(900)]] as const) {
    timed(
      `a job takes at most 11 reads and 17 writes from its addition to its end, at a concurrency of ${concurrency}`,
      1_000_000,
      Effect.gen(function*() {
        const Mail = Jobs.make("mail", { data: Schema.String })
        yield* openLayer(
          Mail.layerWorker(() => Effect.succeed(result === undefined ? undefined : Jobs.finalData(result)), {
            concurrency
          })
        )
        assertWithin(yield* measure((n) => Tenant.transact(Mail.add(n, "hello"))), { reads: 11, writes: 17 }, "job")
      })
    )
  }

  for (const [steps, reads, writes] of [[0, 10, 21], [3, 16, 27], [10, 30, 41]] as const) {
    const Flow = define("Flow")
    const activities = Array.from({ length: steps }, (_, index) => step([], `step ${index}`))
    const worker = Flow.toLayer(() => Effect.as(Effect.forEach(activities, (each) => each), "x".repeat(20_000)))
    timed(
      `an execution with ${steps} steps takes at most ${reads} reads and ${writes} writes`,
      1_000_000,
      measure((n) => Flow.execute({ n })).pipe(
        Effect.map((measured) => assertWithin(measured, { reads, writes }, "execution")),
        Effect.provide(Layer.provideMerge(worker, DgenWorkflow.layer())),
        withLocalDigest
      )
    )
  }
})

const RETENTION_MILLIS = 5_000

class Cart extends DgenServer.Service<Cart>()("Cart", {
  hosted: true,
  state: Schema.Array(Schema.Struct({ id: Schema.String, cents: Schema.Int })),
  events: Schema.String,
  eventRetention: RETENTION_MILLIS,
  idempotencyRetention: RETENTION_MILLIS,
  messages: { Add: DgenServer.call({ payload: Schema.String }), Abandon: DgenServer.cast() }
}) {}

const cart = Cart.behaviour({
  init: Effect.succeed(Array.from({ length: 10 }, (_, n) => ({ id: `${n}`, cents: 100 }))),
  handlers: {
    Add: Effect.fnUntraced(function*(id, items) {
      yield* Cart.castLaterSelfTx("Abandon", { delay: "1 hour", id: "abandon" })
      yield* Cart.emitSelfTx(id)
      return DgenServer.reply(undefined, [...items.slice(1), { id, cents: 100 }])
    }),
    Abandon: () => DgenServer.noReply([])
  }
})

describe("keys of calls on PostgreSQL", () => {
  const measureCalls = (id: string) =>
    measure((n) =>
      Effect.flatMap(Cart.client({ tuid: [n] }), (client) => client.call("Add", id, { idempotencyKey: id }))
    )

  timed(
    "a call to a small server with an idempotency key, a timer and an event stays within the keys of its route",
    1_000_000,
    Effect.gen(function*() {
      yield* openLayer(Cart.layerHost(cart))
      // Another process has its own notifier. A shared one would wake each waiter a second time whenever PostgreSQL's
      // notification overtakes the response to its commit.
      const otherBackend = { ...yield* Backend.Backend, notifier: new LocalNotifier() }
      const elsewhere = inTenant(yield* Effect.provideService(otherTenantLayer, Backend.Backend, otherBackend))
      const routes = [
        // A new server also adds itself to the list, to the count and to the alarm index.
        ["new", yield* measureCalls("a"), 7, 13],
        ["cached", yield* measureCalls("b"), 5, 9],
        ["queued", yield* elsewhere(measureCalls("c")), 9, 23],
        ["not cached", yield* elsewhere(Effect.provide(measureCalls("d"), Cart.layerInline(cart))), 7, 9]
      ] as const
      for (const [route, measured, reads, writes] of routes) assertWithin(measured, { reads, writes }, route)
    })
  )

  timed(
    "a steady cart takes at most 10 reads and 15 writes, with the removal of its idempotency key and its event",
    1_000_000,
    Effect.gen(function*() {
      const CARTS = 200
      const ROUNDS = 3
      yield* openLayer(Cart.layerHost(cart))
      const add = (id: string) => (n: number) =>
        Effect.flatMap(Cart.client({ tuid: [n] }), (client) => client.call("Add", id, { idempotencyKey: id }))
      // A round ends with the removal of what it has added, so that no removal serves two calls to one cart.
      const round = (id: string) =>
        Effect.andThen(
          Effect.forEach(Array(CARTS).keys(), add(id), { concurrency: 16 }),
          Effect.andThen(pass(RETENTION_MILLIS), pass(2_000))
        )
      yield* round("first")
      Object.assign(counts, { reads: 0, writes: 0 })
      for (let n = 0; n < ROUNDS; n++) yield* round(`${n}`)
      const measured = { reads: counts.reads / (CARTS * ROUNDS), writes: counts.writes / (CARTS * ROUNDS) }
      assertWithin(measured, { reads: 10, writes: 15 }, "steady cart")
      for (const { name } of [Records, Expiries, EventOrder]) {
        assert.isEmpty(yield* rowsContaining(`\x02${name[0]}\0`), name.join())
      }
    })
  )

  timed(
    "a call that sets a timer takes at most 14 reads and 20 writes, with the firing and the handling of that timer",
    1_000_000,
    Effect.gen(function*() {
      yield* openLayer(Cart.layerHost(Cart.behaviour({
        init: Effect.succeed([]),
        handlers: {
          Add: (id) =>
            Effect.as(Cart.castLaterSelfTx("Abandon", { delay: 10 }), DgenServer.reply(undefined, [{ id, cents: 1 }])),
          Abandon: () => DgenServer.noReply([])
        }
      })))
      const client = yield* Cart.client({ tuid: ["timer"] })
      const measured = yield* measure(() => Effect.andThen(client.call("Add", "a"), pass(10)))
      assert.deepStrictEqual(yield* client.state, [])
      assertWithin(measured, { reads: 14, writes: 20 }, "timer")
    })
  )

  timed(
    "the reads of an inline call do not grow with the calls that wait, if their batches end early",
    1_000_000,
    Effect.gen(function*() {
      const calls = 100
      // A batch ends at a megabyte, which four of these calls write.
      const writeMuch = Effect.forEach([1, 2, 3], (key) => Transaction.set([key], new Uint8Array(90_000)))
      yield* openLayer(Cart.layerHost(Cart.behaviour({
        init: Effect.succeed([]),
        handlers: {
          Add: (_, items) => Effect.as(writeMuch, DgenServer.reply(undefined, items)),
          Abandon: () => DgenServer.noReply([])
        }
      })))
      const client = yield* Cart.client({ tuid: ["busy"] })
      const add = (n: number) => client.call("Add", "", { idempotencyKey: `${n}` })
      yield* add(-1)
      yield* idle
      counts.reads = 0
      yield* Effect.forEach(Array(calls).keys(), add, { concurrency: "unbounded" })
      // Five is what a lone call reads.
      assert.isAbove(counts.reads, calls)
      assert.isAtMost(counts.reads, 5 * calls)
    })
  )
})
