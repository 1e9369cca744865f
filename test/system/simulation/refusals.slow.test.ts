/** Tests that a store that refuses writes uses up no attempt of a message, a job or a durable action. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Logger, Schema, type Scope } from "effect"
import { Backend, BackendError, DgenServer, Jobs, Tenant, Transaction } from "effect-dgen"
import { run } from "../../../src/testing/Simulation.ts"
import { commitWith, interceptCommits } from "../../support/commits.ts"

const REASONS = [BackendError.InvalidArgument, BackendError.ReadOnly, BackendError.DiskFull, BackendError.Unavailable]

/** Makes the store refuse the writes that contain `text` for the given time. */
type Refuse = (millis: number, text?: string) => Effect.Effect<void>

/** Defines a test that runs once for each reason with which a store can refuse a write. */
const test = (
  title: string,
  program: (refuse: Refuse) => Effect.Effect<void, unknown, Tenant.Tenant | Scope.Scope>
) =>
  it.live(
    title,
    () =>
      Effect.forEach(REASONS, (Reason, seed) =>
        run({ seed }, () =>
          Effect.flatMap(Backend.Backend, (backend) => {
            let isRefused: ((request: Backend.CommitRequest) => boolean) | undefined
            const { begin } = interceptCommits(backend, (request, commit) =>
              isRefused?.(request)
                ? Effect.fail(new BackendError.BackendError({ reason: new Reason({ message: "refused" }) }))
                : commit)
            const refuse: Refuse = (millis, text = "") =>
              Effect.suspend(() => {
                isRefused = commitWith(text)
                return Effect.map(Effect.sleep(millis), () => isRefused = undefined)
              })
            return Effect.scoped(program(refuse)).pipe(
              Effect.provide(Tenant.layer(["refusals"])),
              Effect.provideService(Backend.Backend, { ...backend, begin })
            )
          }))).pipe(Effect.provide(Logger.layer([])))
  )

const write = Transaction.set(["written"], Uint8Array.of(1))

/** Longer than the time for which a transaction is retried. */
const OUTAGE_MILLIS = 45_000

class Counter extends DgenServer.Service<Counter>()("Counter", {
  state: Schema.Int,
  messages: { Add: DgenServer.cast(), Lock: DgenServer.cast({ locks: true }), Act: DgenServer.cast() },
  actions: { Write: DgenServer.durable({ maxAttempts: 1, leaseTimeout: "2 seconds" }) }
}) {}

const behaviour = Counter.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (_, count) => Effect.as(write, DgenServer.noReply(count + 1)),
    Lock: (_, count) => DgenServer.lock(count),
    Act: (_, count) => DgenServer.noReply(count, [Counter.action("Write")])
  }
})

/** Starts a consumer whose locked handler and durable action run `work`. */
const start = (work: Effect.Effect<unknown, unknown, Tenant.Tenant> = Effect.void) =>
  Effect.flatMap(Tenant.Tenant, (tenant) => {
    const run = Effect.orDie(Effect.provideService(work, Tenant.Tenant, tenant))
    return Effect.provide(Counter.start(behaviour, { tuid: [1], deadLetterThreshold: 1, lockTimeout: "40 seconds" }), [
      Counter.layerLocked({ Lock: (_, count) => Effect.as(run, DgenServer.noReply(count + 1)) }),
      Counter.layerActions({ Write: () => Effect.asVoid(run) })
    ])
  })

describe("a store that refuses writes", () => {
  test("a refused write does not count as a delivery attempt", (refuse) =>
    Effect.gen(function*() {
      const server = yield* start()
      yield* Effect.all([refuse(OUTAGE_MILLIS, "written"), server.cast("Add")], { concurrency: 2 })
      assert.strictEqual(yield* Effect.delay(server.state, "1 minute"), 1)
    }))

  test("a locked handler whose write or release is refused does not use up a delivery attempt", (refuse) =>
    Effect.gen(function*() {
      const server = yield* start(Effect.delay(Tenant.transact(write), "1 second"))
      yield* server.cast("Lock")
      yield* Effect.delay(refuse(2 * OUTAGE_MILLIS), "500 millis")
      assert.strictEqual(yield* Effect.delay(server.state, "1 minute"), 1)
    }))

  test("a durable action whose write is refused does not use up an attempt", (refuse) =>
    Effect.gen(function*() {
      const server = yield* start(Effect.delay(Tenant.transact(write), "1 second"))
      yield* server.cast("Act")
      yield* Effect.delay(refuse(OUTAGE_MILLIS), "500 millis")
      assert.isDefined(yield* Effect.delay(Tenant.transact(Transaction.get(["written"])), "1 minute"))
    }))

  test("a job whose completion or heartbeats are refused does not use up an attempt", (refuse) =>
    Effect.gen(function*() {
      const Work = Jobs.make("work", { data: Schema.Int, maxAttempts: 1, leaseTimeout: "2 seconds" })
      const runs: Array<unknown> = []
      yield* Layer.build(
        Work.layerWorker(({ data, id }) => Effect.andThen(Effect.sync(() => runs.push(id)), Effect.sleep(data)), {
          concurrency: 2
        })
      )
      yield* Tenant.transact(Effect.andThen(Work.add("ends", 1_000), Work.add("keeps running", 10_000)))
      yield* Effect.delay(refuse(OUTAGE_MILLIS), "500 millis")
      assert.include(yield* Effect.delay(Tenant.transact(Work.counts), "1 minute"), { finished: 2, dead: 0 })
      assert.deepStrictEqual(runs.toSorted(), ["ends", "keeps running", "keeps running"])
    }))
})
