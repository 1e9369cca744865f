/** Tests that a job which keeps losing its lease comes to an end, and that progress and harmless jobs are spared. */
import { assert, describe } from "@effect/vitest"
import { Array, Effect, Latch, Layer, Schedule, Schema } from "effect"
import { Backend, DgenPersistence, DgenServer, Jobs, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import type { Process, World } from "../../src/testing/Simulation.ts"
import { interceptCommits } from "../support/commits.ts"
import { tenant, test } from "../system/simulation/counters.ts"

const { transact } = Tenant

const withSlowCommits = Effect.updateService(
  Backend.Backend,
  (backend) => interceptCommits(backend, (_, commit) => Effect.delay(commit, 10))
)

/** A process that a handler can crash, and that its supervisor then restarts. */
class Machine {
  crashes = 0
  #process: Process | undefined
  readonly #crashed = Latch.makeUnsafe()

  readonly crash: Effect.Effect<never> = Effect.andThen(this.#crashed.open, Effect.never)

  /** Runs the layer for `minutes`. Its commits take time, so that workers with quick handlers prefetch jobs. */
  run(world: World, layer: Layer.Layer<never, unknown, Backend.Backend>, minutes: number): Effect.Effect<void> {
    const restart = Effect.gen({ self: this }, function*() {
      yield* this.#crashed.close
      this.#process = yield* world.spawn("worker", withSlowCommits(Layer.launch(Layer.fresh(layer))))
      yield* this.#crashed.await
      this.crashes++
      yield* this.#process.kill
    })
    return Effect.andThen(Effect.timeoutOption(Effect.forever(restart), minutes * 60_000), () => this.#process!.kill)
  }
}

const options = { data: Schema.Int, leaseTimeout: "3 seconds" } as const
const inTenant = Layer.provide(tenant)
const addAll = (type: Jobs.JobType<number>, ids: ReadonlyArray<number>) =>
  transact(type.addAll(ids.map((id) => ({ id, data: 0 }))))
const listJobs = (type: Jobs.JobType<number>, state?: Jobs.JobState) =>
  Effect.map(transact(type.list({ state })), ({ items }) => items)

describe("maxLostRuns", () => {
  for (const [maxLostRuns, runs] of [[undefined, 5], [1, 1], [2, 2], [8, 8]] as const) {
    test(`a job that crashes its process is dead after ${runs} runs (maxLostRuns ${maxLostRuns})`, (world) =>
      Effect.gen(function*() {
        const [Work, machine] = [Jobs.make("work", { ...options, maxLostRuns }), new Machine()]
        yield* addAll(Work, [1])
        yield* machine.run(world, inTenant(Work.layerWorker(() => machine.crash)), 1)
        const [job] = yield* listJobs(Work)
        assert.deepStrictEqual([job!.state, job!.attempts, machine.crashes], ["dead", runs, runs])
        assert.match(job!.error, /maxLostRuns.*crash its process.*block the event loop.*leaseTimeout/)
      }))
  }

  test("a job without a limit, a durable action and a persisted queue's element outlast any crashes", (world) =>
    Effect.gen(function*() {
      const Work = Jobs.make("work", { ...options, maxLostRuns: Infinity })
      class Orders extends DgenServer.Service<Orders>()("Orders", {
        hosted: true,
        state: Schema.Null,
        messages: { Place: DgenServer.cast() },
        actions: { Confirm: DgenServer.durable({ leaseTimeout: options.leaseTimeout }) }
      }) {}
      const host = Orders.layerHost(Orders.behaviour({
        init: Effect.succeed(null),
        handlers: { Place: () => DgenServer.noReply(null, [Orders.action("Confirm")]) }
      }))
      const queues = Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)
      const queue = PersistedQueue.make({ name: "work", schema: Schema.Int, maxAttempts: 100 })
      const take = (handler: Effect.Effect<void>) =>
        Effect.flatMap(queue, (queue) => queue.take(() => handler)).pipe(Effect.forkScoped, Layer.effectDiscard)
      yield* addAll(Work, [1])
      yield* (yield* Orders.client({ tuid: [1] })).cast("Place")
      yield* Effect.provide(Effect.flatMap(queue, (queue) => queue.offer(1)), queues)
      for (
        const makeLayer of [
          (handler: Effect.Effect<void>) => Work.layerWorker(() => handler),
          (handler: Effect.Effect<void>) => Layer.provide(host, Orders.layerActions({ Confirm: () => handler })),
          (handler: Effect.Effect<void>) => Layer.provide(take(handler), queues)
        ] as ReadonlyArray<(handler: Effect.Effect<void>) => Layer.Layer<never, unknown, Tenant.Tenant>>
      ) {
        const machine = new Machine()
        let runs = 0
        yield* machine.run(
          world,
          inTenant(makeLayer(Effect.suspend(() => ++runs < 8 ? machine.crash : Effect.void))),
          7
        )
        assert.strictEqual(runs, 8)
      }
    }))

  test("the limit must be a positive integer", () =>
    Effect.sync(() => {
      for (const maxLostRuns of [0, 1.5, NaN]) {
        assert.throws(() => Jobs.make("work", { ...options, maxLostRuns }), /Jobs.make\("work"\): maxLostRuns/)
      }
    }))
})

describe("progress", () => {
  const variants = {
    "by default": {},
    "with maxLostRuns 1": { maxLostRuns: 1 },
    "without retries": { retry: Schedule.recurs(0) }
  }
  for (const [name, variant] of Object.entries(variants)) {
    test(`an import that is killed ten times, with progress in between, survives (${name})`, (world) =>
      Effect.gen(function*() {
        const [Imports, machine] = [Jobs.make("imports", { ...options, ...variant }), new Machine()]
        yield* addAll(Imports, [1])
        const worker = Imports.layerWorker(({ data }, { update }) =>
          data < 10 ? Effect.andThen(update(data + 1), machine.crash) : Effect.void
        )
        yield* machine.run(world, inTenant(worker), 2)
        assert.deepStrictEqual([yield* transact(Imports.getState(1)), machine.crashes], ["finished", 10])
      }))
  }

  test("progress begins the count again", (world) =>
    Effect.gen(function*() {
      const [Imports, machine] = [Jobs.make("imports", options), new Machine()]
      yield* addAll(Imports, [1])
      const worker = Imports.layerWorker(({ attempt }, { update }) =>
        Effect.andThen(attempt === 5 ? update(1) : Effect.void, machine.crash)
      )
      yield* machine.run(world, inTenant(worker), 2)
      assert.deepStrictEqual([yield* transact(Imports.getState(1)), machine.crashes], ["dead", 9])
    }))

  test("a job that reports the same steps in every attempt makes no progress", (world) =>
    Effect.gen(function*() {
      const [Work, machine] = [Jobs.make("work", options), new Machine()]
      yield* addAll(Work, [1])
      const worker = Work.layerWorker((_, { update }) =>
        Effect.all([update(10), update(20), machine.crash], { discard: true })
      )
      yield* machine.run(world, inTenant(worker), 1)
      assert.deepStrictEqual([yield* transact(Work.getState(1)), machine.crashes], ["dead", 5])
    }))
})

describe("the jobs beside a job that crashes its process", () => {
  const POISON = 30
  type Handle = (job: Jobs.Job<number>) => Effect.Effect<void>
  const workers: Record<
    string,
    (Work: Jobs.JobType<number>, crash: Handle) => Layer.Layer<never, unknown, Tenant.Tenant>
  > = {
    "ran": (Work, crash) =>
      Work.layerWorker((job) => Effect.andThen(crash(job), Effect.sleep("1 second")), { concurrency: 60 }),
    "were prefetched": (Work, crash) => Work.layerWorker(crash),
    "were in its batch": (Work, crash) =>
      Work.layerBatchWorker((jobs) => Effect.forEach(jobs, crash, { discard: true }))
  }
  for (const [name, makeWorker] of Object.entries(workers)) {
    for (const maxLostRuns of [2, 3, 5]) {
      test(`only the guilty job is dead, and those that ${name} finish (maxLostRuns ${maxLostRuns})`, (world) =>
        Effect.gen(function*() {
          const [Work, machine] = [Jobs.make("work", { ...options, maxLostRuns }), new Machine()]
          yield* addAll(Work, Array.range(1, 60))
          const worker = makeWorker(Work, ({ id }) => id === POISON ? machine.crash : Effect.void)
          yield* machine.run(world, inTenant(worker), 3)
          assert.deepStrictEqual((yield* listJobs(Work, "dead")).map(({ id }) => id), [POISON])
          assert.deepStrictEqual([(yield* transact(Work.counts)).finished, machine.crashes], [59, maxLostRuns])
          const next = (yield* listJobs(Work)).find(({ id }) => id === POISON + 1)
          assert.isAbove(next!.attempts, 1, "the next job has lost a lease too")
        }))
    }
  }

  const [Parses, Mails] = [Jobs.make("parses", options), Jobs.make("mails", options)]
  /** Adds a job of each type, and lets them lose four leases together. */
  const loseFourLeases = Effect.fnUntraced(function*(...types: ReadonlyArray<Jobs.JobType<number>>) {
    for (const type of types) yield* addAll(type, [1])
    const loseLease = Effect.andThen(Effect.forEach(types, (type) => type.accept()), Effect.sleep("6 seconds"))
    yield* Effect.replicateEffect(loseLease, 4)
  })
  const MailWorker = Mails.layerWorker(() => Effect.sleep("2 seconds"))
  const later = <E, R>(layer: Layer.Layer<never, E, R>) => Layer.unwrap(Effect.as(Effect.sleep(500), layer))

  test("a new job of a type that has lost leases does not start beside the last run of another type's job", (world) =>
    Effect.gen(function*() {
      const machine = new Machine()
      yield* Effect.andThen(loseFourLeases(Parses, Mails), addAll(Parses, [2]))
      yield* machine.run(world, inTenant(Layer.merge(MailWorker, later(Parses.layerWorker(() => machine.crash)))), 2)
      assert.strictEqual(yield* transact(Mails.getState(1)), "finished")
      assert.deepInclude(yield* transact(Parses.counts), { dead: 2 })
    }))

  test("the last runs of two tenants of one process do not overlap", (world) =>
    Effect.gen(function*() {
      const machine = new Machine()
      const customer = (id: string) => Effect.provide(Tenant.layer(["customers", id]))
      yield* Effect.all([customer("a")(loseFourLeases(Mails)), customer("b")(loseFourLeases(Parses))])
      const worker = (id: string) => id === "a" ? MailWorker : later(Parses.layerWorker(() => machine.crash))
      yield* machine.run(world, Layer.effectDiscard(Tenant.makeMap(["customers"], worker)), 1)
      assert.strictEqual(yield* customer("a")(transact(Mails.getState(1))), "finished")
      assert.strictEqual(yield* customer("b")(transact(Parses.getState(1))), "dead")
    }))
})
