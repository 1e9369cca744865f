/** Tests that a conflict over the end of one job does not make a busy worker repeat the ends of all others. */
import { assert, it } from "@effect/vitest"
import { Clock, Effect, Fiber, Layer, Logger, Random, Schema, Stream } from "effect"
import { Admin, Backend, DgenServer, Jobs, Tenant } from "effect-dgen"
import { run, type World } from "../../../src/testing/Simulation.ts"
import { interceptCommits } from "../../support/commits.ts"
import { countFinished } from "../../support/jobEnds.ts"
import { LimitedStore } from "./limitedStore.ts"

const SEED = 1
const CALLERS = 32

const tenant = Tenant.layer(["ends"])

const Work = Jobs.make("work", { data: Schema.Int })

class Customer extends DgenServer.Service<Customer>()("Customer", {
  hosted: true,
  state: Schema.Int,
  messages: {
    Order: DgenServer.call({ transactional: true }),
    Ended: DgenServer.cast({ payload: Jobs.Ended(Schema.Int) })
  },
  actions: { Mail: DgenServer.durable({ payload: Schema.Int, leaseTimeout: "2 seconds" }) }
}) {}

const customer = Customer.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Order: (_, orders) => DgenServer.reply(undefined, orders + 1, [Customer.action("Mail", orders)]),
    Ended: (_, orders) => DgenServer.noReply(orders)
  }
})

const order = (tuid: number) => Tenant.transact(customer.callTx("Order", { tuid: [tuid] }))

const mailWorker = (onMail: (tuid: unknown, order: number) => void) =>
  Layer.provide(
    Customer.layerDurable(),
    Customer.layerActions({ Mail: (order, { tuid }) => Effect.sync(() => onMail(tuid[0], order)) })
  )

const jobWorker = (onRun: () => void) => Work.layerWorker(() => Effect.sync(onRun), { concurrency: 64 })

const simulate = <A>(program: (world: World) => Effect.Effect<A, unknown, Tenant.Tenant>, faults = {}, seed = SEED) =>
  run({ seed, faults: { latencyMillis: 10, ...faults } }, (world) => Effect.provide(program(world), tenant)).pipe(
    Effect.map(({ value }) => value),
    Effect.provide(Logger.layer([]))
  )

interface Load {
  readonly worker: (onRun: () => void) => Layer.Layer<never, unknown, Tenant.Tenant>
  /** Adds the job with this number for a random owner. */
  readonly add: (number: number, owner: number) => Effect.Effect<unknown, unknown, Tenant.Tenant>
  readonly owners: number
  readonly processes: number
}

/** Keeps up to 250 jobs unfinished. Returns how often the end of a job was attempted, and the jobs per millisecond. */
const measure = ({ add, owners, processes, worker }: Load, seed = SEED) =>
  simulate(
    Effect.fnUntraced(function*(world) {
      let [added, ran, attempted, committed] = [0, 0, 0, 0]
      const counting = (backend: Backend.Backend["Service"]) =>
        interceptCommits(backend, (request, commit) => {
          const count = countFinished(request)
          attempted += count
          return Effect.tap(commit, Effect.sync(() => committed += count))
        })
      const next = Effect.flatMap(Random.nextIntBetween(1, owners), (owner) => add(added++, owner))
      const caller = Effect.forever(Effect.suspend(() => added - ran < 250 ? next : Effect.sleep(10)))
      const process = Effect.replicateEffect(caller, CALLERS / processes, { concurrency: "unbounded" }).pipe(
        Effect.provide(Layer.provideMerge(worker(() => void ran++), tenant)),
        Effect.updateService(Backend.Backend, counting)
      )
      const startMillis = yield* Clock.currentTimeMillis
      for (let index = 0; index < processes; index++) yield* world.spawn(`process ${index}`, process)
      yield* Effect.repeat(Effect.sleep(10), { until: () => committed >= 1_000 })
      return { attempts: attempted / committed, rate: committed / ((yield* Clock.currentTimeMillis) - startMillis) }
    }),
    {},
    seed
  )

const actions = { worker: mailWorker, add: (_: number, owner: number) => order(owner) }

it.live.each([1, 2])(
  `the durable actions of busy servers are rarely ended twice, and keep most of their rate, in %d processes (seed ${SEED})`,
  (processes) =>
    Effect.gen(function*() {
      const idle = yield* measure({ ...actions, owners: 1_000_000, processes })
      const busy = yield* measure({ ...actions, owners: 2_000, processes })
      // The ends of jobs are also repeated when two workers conflict over a claim.
      assert.isBelow(busy.attempts, processes === 1 ? 1.3 : 1.5)
      // The share is 0.8 on average, and varies with the random numbers.
      assert.isAbove(busy.rate, 0.7 * idle.rate)
    })
)

it.live(`a worker reads the outboxes of the actions that end in the same round trip as their jobs (seed ${SEED})`, () =>
  simulate(
    Effect.fnUntraced(function*(world) {
      const store = Object.assign(new LimitedStore(Infinity), { roundTripMillis: 10 })
      const roundTrips: Array<number> = []
      const timing = (backend: Backend.Backend["Service"]) => ({
        ...backend,
        begin: Effect.flatMap(
          Clock.currentTimeMillis,
          (beginMillis) =>
            interceptCommits(backend, (request, commit) =>
              Effect.flatMap(Clock.currentTimeMillis, (millis) => {
                if (countFinished(request) > 0) roundTrips.push((millis - beginMillis) / store.roundTripMillis)
                return commit
              })).begin
        )
      })
      yield* Effect.forEach(Array(20).keys(), order)
      const worker = Effect.provide(Layer.launch(mailWorker(() => {})), tenant)
      yield* world.spawn("worker", store.provide(Effect.updateService(worker, Backend.Backend, timing)))
      yield* Effect.repeat(Effect.sleep(10), { until: () => roundTrips.length > 0 })
      assert.strictEqual(Math.round(roundTrips[0]!), 1)
    }),
    { latencyMillis: 0 }
  ))

const attemptsWithDependents = (seed: number) => {
  const latest = new Map<number, number>()
  const add = Effect.fnUntraced(function*(id: number, owner: number) {
    const parent = latest.get(owner)
    yield* Tenant.transact(Work.add(id, id, parent === undefined ? {} : { dependsOn: { job: Work, id: parent } }))
    latest.set(owner, id)
  })
  return Effect.map(measure({ worker: jobWorker, add, owners: 1_000, processes: 1 }, seed), ({ attempts }) => attempts)
}

// One run gives between 1.1 and 1.45, depending on its seed. A worker that never splits its batches gives 1.8.
it.live("jobs that get a dependent while they run are rarely ended twice, on average over three seeds", () =>
  Effect.map(
    Effect.forEach([1, 2, 3], attemptsWithDependents),
    (attempts) => assert.isBelow(attempts.reduce((sum, each) => sum + each) / attempts.length, 1.5)
  ))

it.live(`the continuations of jobs never make their ends conflict, although their servers are busy (seed ${SEED})`, () =>
  Effect.gen(function*() {
    const add = (id: number, owner: number) =>
      Tenant.transact(Work.add(id, id, { onEnd: Customer.continuation("Ended", { tuid: [owner] }) }))
    const host = Layer.provide(Customer.layerHost(customer), Customer.layerActions({ Mail: () => Effect.void }))
    const worker = (onRun: () => void) => Layer.merge(host, jobWorker(onRun))
    const { attempts } = yield* measure({ worker, add, owners: 20, processes: 1 })
    assert.strictEqual(attempts, 1)
  }))

it.live(`the durable actions of busy servers all run in order, despite crashes and lost commits (seed ${SEED})`, () =>
  simulate(
    Effect.fnUntraced(function*(world) {
      const OWNERS = 150
      const mailed = new Map<unknown, Array<number>>()
      const worker = Effect.provide(
        Layer.launch(mailWorker((tuid, order) => mailed.set(tuid, [...mailed.get(tuid) ?? [], order]))),
        tenant
      )
      yield* world.spawn("lasting worker", worker)
      const crashes = yield* Effect.forkChild(
        Effect.forEach(
          [1, 2, 3, 4],
          (number) => Effect.flatMap(world.spawn(`worker ${number}`, worker), ({ kill }) => Effect.delay(kill, 150))
        )
      )
      const caller = Effect.flatMap(Random.nextIntBetween(1, OWNERS), (owner) => Effect.ignore(order(owner)))
      yield* Effect.replicateEffect(caller, 600, { concurrency: CALLERS })
      yield* Fiber.join(crashes)
      yield* Effect.repeat(Effect.delay(Tenant.transact(Admin.durableActions.counts(Customer)), "1 second"), {
        until: ({ pending, running }) => pending + running === 0
      })
      for (let owner = 1; owner <= OWNERS; owner++) {
        const orders = yield* Effect.flatMap(Customer.client({ tuid: [owner] }), ({ state }) => state)
        // An action can run again after a crash, but only before the next one starts.
        const runs = (mailed.get(owner) ?? []).filter((order, index, all) => order !== all[index - 1])
        assert.deepStrictEqual(runs, [...Array(orders ?? 0).keys()])
      }
      assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
    }),
    { commitUnknown: 0.02, conflict: 0.1 }
  ))
