/** The number of queries that an operation sends to PostgreSQL, counted in the `pg` client. */
import { assert, describe, it } from "@effect/vitest"
import { Deferred, Effect, Layer, Schema } from "effect"
import { Admin, DgenServer, Jobs, PostgresBackend, Tenant } from "effect-dgen"
import { Client } from "pg"
import { afterAll } from "vitest"
import { Account, at, balances, makeBank } from "../../server/extensions/transactional/bank.ts"
import { freezeTime } from "../../support/frozenTime.ts"
import { COMMIT_QUERY, freshSchema, server } from "./support.ts"

const sent = { all: 0, reads: 0, commits: 0 }

const { query } = Client.prototype
const counted = function(this: Client, ...args: ReadonlyArray<unknown>): unknown {
  const [first] = args
  const text = typeof first === "string" ? first : (first as { readonly text: string }).text
  sent.all++
  if (text.includes(".read(")) sent.reads++
  if (COMMIT_QUERY.test(text)) sent.commits++
  return Reflect.apply(query, this, args)
}
Client.prototype.query = counted as typeof query
afterAll(() => {
  Client.prototype.query = query
})

class Counter extends DgenServer.Service<Counter>()("PostgresRoundTrips", {
  state: Schema.Struct({ count: Schema.Int }),
  messages: { Add: DgenServer.call({ payload: Schema.Int, success: Schema.Int }) }
}) {}

const counting = Counter.behaviour({
  init: Effect.succeed({ count: 0 }),
  handlers: { Add: (by, { count }) => DgenServer.reply(count + by, { count: count + by }) }
})

const CALLS = 640
const CALLERS = 64

const tenant = () =>
  Layer.provide(Tenant.layer(["round trips"]), PostgresBackend.layer({ url: server.url, schema: freshSchema() }))

const measureCalls = (count: number, concurrency: number) =>
  Effect.gen(function*() {
    yield* freezeTime
    const counter = yield* Counter.start(counting, { tuid: ["counter"] })
    const add = counter.call("Add", 1, { timeout: "60 seconds" })
    // Warm up, so that one-time initialization is done and the consumer is idle.
    yield* Effect.forEach([1, 2, 3], () => add, { concurrency: 3 })
    sent.reads = 0
    sent.commits = 0
    const replies = yield* Effect.forEach(Array.from({ length: count }), () => add, { concurrency })
    return { replies: replies.sort((a, b) => a - b), reads: sent.reads, commits: sent.commits }
  }).pipe(
    Effect.scoped,
    Effect.provide(tenant())
  )

const expectedReplies = (count: number) => Array.from({ length: count }, (_, index) => index + 4)

describe("round trips to PostgreSQL", () => {
  it.live.each([1, 200])(
    "calls to %d servers that all callTx one server take at most half a query each",
    (servers) =>
      Effect.gen(function*() {
        yield* freezeTime
        const { add, host, scripts } = makeBank()
        scripts.pay = add("common", 1)
        yield* host()
        const call = (index: number) =>
          Effect.flatMap(Account.client(at(index % servers)), (it) => it.call("Run", "pay", { timeout: "60 seconds" }))
        const run = Effect.forEach([...Array(CALLS).keys()], call, { concurrency: 2 * CALLERS })
        yield* run
        sent.all = 0
        yield* run
        assert.isAtMost(sent.all / CALLS, 0.5)
        assert.deepStrictEqual(yield* balances("common"), [100 + 2 * CALLS])
      }).pipe(Effect.scoped, Effect.provide(tenant()))
  )

  it.live("after a warm-up, each sequential call takes one round trip, which is its commit", () =>
    Effect.gen(function*() {
      const { replies, commits, reads } = yield* measureCalls(50, 1)
      assert.deepStrictEqual(replies, expectedReplies(50))
      assert.strictEqual(commits, 50)
      // The consumer may poll for timers in the meantime.
      assert.isAtMost(reads, 20)
    }))

  it.live("after a warm-up, a history adds no round trip to a sequential call", () =>
    Effect.gen(function*() {
      yield* freezeTime
      const messages = { Add: DgenServer.call({ payload: Schema.Int }) }
      const Recorded = DgenServer.Service<unknown>()("Recorded", { state: Schema.Int, history: 5, messages })
      const handle = yield* Recorded.start(
        Recorded.behaviour({
          init: Effect.succeed(0),
          handlers: { Add: (by, sum) => DgenServer.reply(undefined, sum + by) }
        }),
        { tuid: ["Recorded"] }
      )
      for (const amount of expectedReplies(20)) yield* handle.call("Add", amount)
      Object.assign(sent, { all: 0, reads: 0, commits: 0 })
      for (const amount of expectedReplies(50)) yield* handle.call("Add", amount)
      assert.strictEqual(sent.commits, 50)
      assert.isAtMost(sent.reads, 10)
      const { items } = yield* Tenant.transact(Admin.servers.history("Recorded", ["Recorded"]))
      assert.deepStrictEqual(items.map(({ payload }) => payload._tag === "Shown" && payload.value), [
        53,
        52,
        51,
        50,
        49
      ])
    }).pipe(Effect.scoped, Effect.provide(tenant())))

  it.live("adding a job takes one read and one commit", () =>
    Effect.gen(function*() {
      yield* freezeTime
      const Work = Jobs.make("work", { data: Schema.Int })
      yield* Tenant.transact(Work.add(0, 0))
      sent.reads = 0
      sent.commits = 0
      for (const id of expectedReplies(100)) yield* Tenant.transact(Work.add(id, id))
      assert.strictEqual(sent.commits, 100)
      // The tenant's background fibers read too.
      assert.isAtMost(sent.reads, 110)
    }).pipe(Effect.provide(tenant())))

  it.live("claiming and listing 50 jobs whose data is outside their rows takes a few reads", () =>
    Effect.gen(function*() {
      yield* freezeTime
      const Mails = Jobs.make("mails", { data: Schema.String })
      const text = "a".repeat(2_000)
      yield* Tenant.transact(Effect.forEach(Array(50).keys(), (id) => Mails.add(id, text)))
      sent.reads = 0
      assert.lengthOf((yield* Tenant.transact(Mails.list({ limit: 50 }))).items, 50)
      // Every other bound on the reads in this file would also hold if no query were recognized as a read.
      assert.isAbove(sent.reads, 0)
      assert.isBelow(sent.reads, 10)
      const claimed = yield* Deferred.make<readonly [jobs: number, reads: number]>()
      yield* Layer.build(Mails.layerBatchWorker(
        (jobs) => Effect.andThen(Deferred.succeed(claimed, [jobs.length, sent.reads]), Effect.never),
        { maxJobs: 50, shutdownGrace: 0 }
      ))
      const [jobs, reads] = yield* Deferred.await(claimed)
      assert.strictEqual(jobs, 50)
      assert.isBelow(reads, 35)
    }).pipe(Effect.scoped, Effect.provide(tenant())))

  it.live("concurrent calls share their round trips to PostgreSQL", () =>
    Effect.gen(function*() {
      const { replies, commits, reads } = yield* measureCalls(CALLS, CALLERS)
      assert.deepStrictEqual(replies, expectedReplies(CALLS))
      assert.isAtMost(commits, CALLS / 8)
      assert.isAtMost(reads, CALLS / 8)
    }))
})
