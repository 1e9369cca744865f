/** Tests that handlers which compute for longer than a lease timeout in total keep their leases. */
import { assert, it } from "@effect/vitest"
import { Array, Clock, Effect, Fiber, Layer, Logger, Metric, Queue, Schema, type Scope } from "effect"
import { DgenWorkflow, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { makeProcess } from "../support/computingProcess.ts"
import { withVirtualTime } from "../support/virtualTime.ts"
import { Flow } from "../workflows/observe.ts"
import { step } from "../workflows/support.ts"
import { openLayer } from "./support.ts"

const NUMBERS = Array.range(1, 50)
const OPTIONS = { concurrency: NUMBERS.length }
const LEASE_MILLIS = 6_000
const Work = Jobs.make("work", { data: Schema.Int, leaseTimeout: LEASE_MILLIS })

const runJobs = <E>(worker: Layer.Layer<never, E, Tenant.Tenant>) =>
  Effect.all([
    Tenant.transact(Effect.forEach(NUMBERS, (n) => Work.add(n, n))),
    openLayer(worker),
    Effect.repeat(Effect.delay(Tenant.transact(Work.counts), 500), {
      until: ({ finished }) => finished === NUMBERS.length
    })
  ])

const KINDS: Record<
  string,
  (work: Effect.Effect<void>) => Effect.Effect<unknown, unknown, Tenant.Tenant | Scope.Scope>
> = {
  jobs: (work) => runJobs(Work.layerWorker(() => work, OPTIONS)),
  batches: (work) => runJobs(Work.layerBatchWorker(() => work, { ...OPTIONS, maxJobs: 1 })),
  activities: (work) =>
    Effect.provide(
      Effect.forEach(NUMBERS, (n) => Flow.execute({ n }), OPTIONS),
      Layer.provideMerge(Flow.toLayer(() => step([], "work", work)), DgenWorkflow.layer({ leaseTimeout: LEASE_MILLIS }))
    )
}

const PLACES: Record<string, (compute: () => void) => Effect.Effect<void>> = {
  "at their start": Effect.sync,
  "after a wait": (compute) => Effect.delay(Effect.sync(compute), 1_000),
  "in a child fiber": (compute) => Effect.flatMap(Effect.forkChild(Effect.sync(compute)), Fiber.join),
  "in a promise": (compute) => Effect.delay(Effect.promise(() => Promise.resolve().then(compute)), 1_900)
}

for (const [kind, run] of Object.entries(KINDS)) {
  for (const [place, makeWork] of Object.entries(PLACES)) {
    it.live(`${kind} that compute ${place} run once`, () =>
      withVirtualTime(Effect.gen(function*() {
        const { clock, compute, stalls } = makeProcess(yield* Clock.Clock)
        yield* run(Effect.andThen(makeWork(compute), Effect.sleep(2_000))).pipe(
          Effect.scoped,
          Effect.provide(Layer.provide(Tenant.layer(["computing"]), MemoryBackend.layer)),
          Effect.provideService(Clock.Clock, clock)
        )
        assert.strictEqual(stalls.totalMillis, 200 * NUMBERS.length)
        // A rescuer in another process knows nothing of a stall, so it must stay short.
        if (place !== "in a promise") assert.isAtMost(stalls.longestMillis, 600)
      })))
  }
}

it.live("jobs that each block a lone worker for longer than a lease timeout run once", () =>
  withVirtualTime(Effect.gen(function*() {
    const { clock, compute } = makeProcess(yield* Clock.Clock)
    const started: Array<number> = []
    const worker = Work.layerWorker(({ data }) => {
      started.push(data)
      for (let millis = 0; millis <= LEASE_MILLIS; millis += 200) compute()
      return Effect.sleep(100)
    })
    yield* runJobs(worker).pipe(
      Effect.scoped,
      Effect.provide(Layer.provide(Tenant.layer(["computing"]), MemoryBackend.layer)),
      Effect.provideService(Clock.Clock, clock),
      Effect.timeoutOption("1 hour")
    )
    assert.deepStrictEqual(started, NUMBERS)
  })))

const STALLS: Record<string, (block: Effect.Effect<void>) => Effect.Effect<void>> = {
  "that is its whole handler": (block) => block,
  "at its handler's start": (block) => Effect.andThen(block, Effect.sleep("1 minute")),
  "at its handler's end": (block) => Effect.delay(block, 4_000)
}

for (const [place, makeHandler] of Object.entries(STALLS)) {
  it.live(`a worker logs a stall ${place} at once, if it lasts for a lease timeout`, () =>
    withVirtualTime(Effect.gen(function*() {
      const { clock, compute } = makeProcess(yield* Clock.Clock)
      const logs: Array<string> = []
      const blocked = yield* Queue.unbounded<void>()
      const worker = Work.layerWorker(({ data: millis }) =>
        makeHandler(Effect.sync(() => {
          for (let spent = 0; spent < millis; spent += 200) compute()
          Queue.offerUnsafe(blocked, undefined)
        })), { concurrency: 2, shutdownGrace: 0 })
      const stall = (millis: number) =>
        Effect.all([Tenant.transact(Work.add(millis, millis)), Queue.take(blocked), Effect.sleep(10)])
      const countLogsAfter = <E, R>(effect: Effect.Effect<unknown, E, R>) => Effect.map(effect, () => logs.length)
      const counts = yield* Effect.all([
        countLogsAfter(Effect.all([openLayer(worker), stall(3_000), Effect.sleep("70 seconds")])),
        // Nothing is at stake while the worker has no jobs.
        countLogsAfter(Effect.andThen(Effect.replicateEffect(Effect.sync(compute), 50), Effect.sleep(10))),
        countLogsAfter(stall(40_000))
      ]).pipe(
        Effect.scoped,
        Effect.provide(Layer.provide(Tenant.layer(["computing"]), MemoryBackend.layer)),
        Effect.provide(
          Logger.layer([Logger.make(({ message }) => /event loop/.test(String(message)) && logs.push(String(message)))])
        ),
        Effect.provideService(Clock.Clock, clock)
      )
      assert.deepStrictEqual(counts, [0, 0, 1])
      assert.match(logs[0]!, /"work".* 4[0-2]\d{3} ms.*leaseTimeout is 6000 ms.*thread/)
    })))
}

it.live("the delay gauge includes the handlers that wait for the CPU", () =>
  withVirtualTime(Effect.gen(function*() {
    const { clock, compute } = makeProcess(yield* Clock.Clock)
    const delays: Array<number> = []
    const work = Effect.map(Metric.snapshot, (all) => {
      delays.push((all.find(({ id }) => id === "effect_dgen_delay_millis")!.state as Metric.GaugeState<number>).value)
      compute()
    })
    yield* KINDS.jobs!(Effect.delay(work, 1_000)).pipe(
      Effect.scoped,
      Effect.provide(Layer.provide(Tenant.layer(["computing"]), MemoryBackend.layer)),
      Effect.provideService(Clock.Clock, clock),
      Effect.provideService(Metric.MetricRegistry, new Map())
    )
    assert.isAbove(Math.max(...delays), 5_000)
  })))
