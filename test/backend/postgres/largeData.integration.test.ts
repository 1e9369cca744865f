/** How often a large payload is written to the WAL (rule G5). */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Queue, Schedule, Schema } from "effect"
import { DgenPersistence, DgenServer, DgenWorkflow, Jobs, PostgresBackend, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { PersistedQueue } from "effect/persistence"
import { Activity, Workflow } from "effect/workflow"
import { Client } from "pg"
import { afterAll } from "vitest"
import { makeRandom } from "../../support/seed.ts"
import { COST_SETTINGS, measureCosts } from "./statementCosts.ts"
import { startServer } from "./throwawayServer.ts"

const random = makeRandom()

// The costs depend on settings and on the oldest transaction of the whole server, so this file has its own.
const server = await startServer([...COST_SETTINGS, "fsync=off"])
afterAll(() => server.stop())

let schemas = 0

const tenant = () =>
  Layer.provide(Tenant.layer(["large"]), PostgresBackend.layer({ url: server.url, schema: `store_${++schemas}` }))

const BYTES = 50_000

/** Returns a text that PostgreSQL cannot compress. */
const randomText = (length: number) => Buffer.from(random.bytes(length)).toString("base64").slice(0, length)

const Mail = Jobs.make("mail", { data: Schema.String, retry: Schedule.spaced(0) })
const Flow = Workflow.make("Flow", {
  payload: { n: Schema.Int, text: Schema.String },
  idempotencyKey: ({ n }) => `${n}`
})

class Sender extends DgenServer.Service<Sender>()("Sender", {
  hosted: true,
  state: Schema.Null,
  messages: { Note: DgenServer.cast({ payload: Schema.String }), Send: DgenServer.call({ payload: Schema.String }) },
  actions: { Deliver: DgenServer.durable({ payload: Schema.String, retry: Schedule.spaced(0) }) }
}) {}

const sender = Sender.behaviour({
  init: Effect.succeed(null),
  handlers: {
    Note: () => DgenServer.noReply(null),
    Send: (text) => DgenServer.reply(undefined, null, [Sender.action("Deliver", text)])
  }
})

/** Returns operations that take a payload to its end. Where a retry is possible, the first attempt fails. */
const startOperations = Effect.gen(function*() {
  const delivered = yield* Queue.unbounded<void>()
  let attempts = 0
  const failOnce = Effect.suspend(() => attempts++ % 2 === 0 ? Effect.fail("first") : Queue.offer(delivered, undefined))
  const steps = Effect.forEach(["a", "b"], (name) => Activity.make({ name, execute: Effect.void }), { discard: true })
  const context = yield* Layer.build(Layer.mergeAll(
    Mail.layerWorker(() => Effect.asVoid(failOnce)),
    Layer.provide(Sender.layerHost(sender), Sender.layerActions({ Deliver: () => Effect.asVoid(failOnce) })),
    Layer.provideMerge(Flow.toLayer(() => steps), DgenWorkflow.layer()),
    Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)
  ))
  const queue = yield* Effect.provideContext(PersistedQueue.make({ name: "mails", schema: Schema.String }), context)
  const client = yield* Effect.provideContext(Sender.client({ tuid: [1] }), context)
  const pg = new Client({ connectionString: server.url })
  yield* Effect.acquireRelease(Effect.promise(() => pg.connect()), () => Effect.promise(() => pg.end()))
  const idle = DgenTest.awaitIdle({ timeout: "1 minute" })
  const finished = Effect.andThen(Queue.take(delivered), idle)
  const operations: Record<string, (n: number, text: string) => Effect.Effect<unknown, unknown, Tenant.Tenant>> = {
    "a job": (n, text) => Effect.andThen(Tenant.transact(Mail.add(n, text)), finished),
    "a job from a caller-managed transaction": (n, text) =>
      Effect.all([
        Effect.promise(() => pg.query("BEGIN")),
        PostgresBackend.transactWith(pg, Mail.add(n, text)),
        Effect.promise(() => pg.query("COMMIT")),
        finished
      ]),
    "a durable action": (_, text) => Effect.andThen(client.call("Send", text), finished),
    "a persisted queue's element": (_, text) => Effect.andThen(queue.offer(text), queue.take(() => Effect.void)),
    "a workflow": (n, text) => Effect.provideContext(Flow.execute({ n, text }), context),
    "a queued message": (_, text) => Effect.andThen(client.cast("Note", text), idle)
  }
  return operations
})

describe("large payloads on PostgreSQL", () => {
  it.live("a payload of 50 kB is written to the WAL once", () =>
    Effect.gen(function*() {
      let next = 0
      for (const [name, operation] of Object.entries(yield* startOperations)) {
        const walBytes = (length: number) =>
          Effect.map(
            measureCosts(
              server,
              Effect.replicateEffect(Effect.suspend(() => operation(next++, randomText(length))), 5)
            ),
            ({ all }) => all.walBytes / 5
          )
        const [small, large] = [yield* walBytes(10), yield* walBytes(BYTES)]
        assert.isAbove(large, BYTES, name)
        assert.isBelow(large - small, 1.6 * BYTES, name)
      }
    }).pipe(Effect.scoped, Effect.provide(tenant())))
})
