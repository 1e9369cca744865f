/** Tests that failures and crashes of many jobs slow the other work down, and do not stop it. */
import { assert, describe, it } from "@effect/vitest"
import { Array, Clock, Effect, Layer, Logger, Schedule, Schema, type Scope } from "effect"
import { DgenServer, DgenWorkflow, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { Activity } from "effect/workflow"
import { withVirtualTime } from "../support/virtualTime.ts"
import { awaitGate, Flow } from "../workflows/observe.ts"
import { openGate, step } from "../workflows/support.ts"
import { acceptNow, openLayer } from "./support.ts"

const { transact } = Tenant

const test = (
  title: string,
  body: (logs: Array<string>) => Effect.Effect<void, unknown, Tenant.Tenant | Scope.Scope>
) =>
  it.live(title, () => {
    const logs: Array<string> = []
    const logger = Logger.layer([Logger.make(({ message }) => logs.push(String(message)))])
    const layer = Tenant.layer(["backlogs"]).pipe(Layer.provide(MemoryBackend.layer), Layer.provideMerge(logger))
    return withVirtualTime(Effect.provide(Effect.scoped(body(logs)), layer), "60 minutes")
  })

const addAll = (type: Jobs.JobType<number>, from: number, to: number, options?: Jobs.AddOptions) =>
  transact(Effect.forEach(Array.range(from, to), (n) => type.add(n, n, options)))

describe("the lanes of the queue", () => {
  test(
    "slow retries leave most of the slots to new jobs",
    Effect.fnUntraced(function*() {
      const Work = Jobs.make("work", { data: Schema.Int, retry: Schedule.spaced("1 second") })
      yield* addAll(Work, 1, 100)
      const handle = ({ attempt, data }: Jobs.Job<number>) =>
        data > 100 ? Effect.sleep(100) : Effect.delay(Effect.fail("timeout"), attempt === 1 ? 0 : 30_000)
      yield* openLayer(Work.layerWorker(handle, { concurrency: 4, shutdownGrace: 0 }))
      yield* Effect.all([Effect.sleep("5 seconds"), addAll(Work, 101, 200), Effect.sleep("35 seconds")])
      assert.strictEqual((yield* transact(Work.counts)).finished, 100)
    })
  )

  for (
    const [name, limits, concurrency] of [
      ["worker", {}, 1],
      ["concurrency key", { maxRunningPerConcurrencyKey: 1 }, 5]
    ] as const
  ) {
    test(
      `a retry does not wait behind the backlog of its ${name}`,
      Effect.fnUntraced(function*() {
        const Work = Jobs.make("work", { data: Schema.Int, retry: Schedule.spaced(500), ...limits })
        const started: Array<number> = []
        yield* addAll(Work, 1, 50, { concurrencyKey: "all" })
        yield* openLayer(Work.layerWorker(({ data }) => {
          started.push(data)
          return Effect.delay(data === 1 ? Effect.fail("down") : Effect.void, 1_000)
        }, { concurrency, shutdownGrace: 0 }))
        yield* Effect.sleep(5_500)
        assert.deepStrictEqual(started, [1, 2, 1, 3, 1, 4])
      })
    )
  }

  test(
    "executions that keep timing out hold up neither a start nor a signal",
    Effect.fnUntraced(
      function*() {
        const execute = Effect.delay(Effect.fail("timeout"), "30 seconds")
        const charge = Activity.retry(step([], "charge", execute), { schedule: Schedule.spaced("1 minute") })
        yield* openLayer(Flow.toLayer(({ n }) => n > 0 ? charge : n === 0 ? awaitGate : step([], "quick")))
        yield* Effect.forEach(Array.range(0, 30), (n) => Flow.execute({ n }, { discard: true }))
        yield* Effect.sleep("7 minutes")
        const others = Effect.all([openGate(Flow, 0), Flow.execute({ n: 0 }), Flow.execute({ n: -1 })], {
          concurrency: 3
        })
        yield* Effect.timeout(others, "31 seconds")
      },
      Effect.scoped,
      Effect.provide(DgenWorkflow.layer({ concurrency: 3, shutdownGrace: 0 }))
    )
  )
})

describe("poison-job isolation", () => {
  for (
    const [crashes, maxAttempts, expected] of [
      [1, Infinity, 32],
      [2, Infinity, 16],
      [3, Infinity, 4],
      [4, Infinity, 1],
      [2, 4, 4],
      [2, 3, 1]
    ] as const
  ) {
    test(
      `after ${crashes} crashes with maxAttempts ${maxAttempts}, ${expected} of 32 jobs run at a time beside other types`,
      Effect.fnUntraced(function*(logs) {
        const Work = Jobs.make("work", { data: Schema.Int, maxAttempts })
        const Other = Jobs.make("other", { data: Schema.Int })
        yield* addAll(Work, 1, 32)
        const crash = Effect.andThen(Effect.replicateEffect(acceptNow(Work), 32), Effect.sleep("50 seconds"))
        yield* Effect.replicateEffect(crash, crashes)
        let [running, peak] = [0, 0]
        yield* openLayer(Work.layerWorker(
          Effect.fnUntraced(function*() {
            peak = Math.max(peak, ++running)
            yield* Effect.sleep("2 seconds")
            running--
          }),
          { concurrency: 32 }
        ))
        yield* Effect.all([Effect.sleep(100), openLayer(Other.layerWorker(() => Effect.void)), addAll(Other, 1, 3)])
        yield* Effect.sleep(500)
        assert.strictEqual((yield* transact(Other.counts)).finished, 3)
        yield* Effect.sleep(2_300 * 32 / expected)
        assert.deepStrictEqual([peak, (yield* transact(Work.counts)).finished], [expected, 32])
        const warnings = logs.filter((line) => line.includes("poison-job isolation"))
        assert.lengthOf(warnings, crashes === 1 ? 0 : expected === 1 ? 32 : 1)
        assert.isAtMost(logs.filter((line) => line.includes("the lease expired")).length, 5 + 2 * crashes)
      })
    )
  }

  test(
    "the only attempt of another type runs between two lone suspects, and not beside one",
    Effect.fnUntraced(function*() {
      const Work = Jobs.make("work", { data: Schema.Int, maxAttempts: 2 })
      const Once = Jobs.make("once", { data: Schema.Int, maxAttempts: 1 })
      const log: Array<string> = []
      const handle = Effect.fnUntraced(function*({ data }: Jobs.Job<number>) {
        log.push(`start ${data}`)
        yield* Effect.sleep("2 seconds")
        log.push(`end ${data}`)
      })
      yield* Effect.all([addAll(Work, 1, 2), acceptNow(Work), acceptNow(Work), Effect.sleep("50 seconds")])
      yield* openLayer(Layer.merge(Work.layerWorker(handle, { concurrency: 2 }), Once.layerWorker(handle)))
      yield* Effect.all([Effect.sleep(100), addAll(Once, 3, 3), Effect.sleep("7 seconds")])
      assert.deepStrictEqual(log, ["start 1", "end 1", "start 3", "end 3", "start 2", "end 2"])
    })
  )
})

class Orders extends DgenServer.Service<Orders>()("Orders", {
  hosted: true,
  state: Schema.Int,
  messages: { Place: DgenServer.call({ success: Schema.Int }) },
  actions: { Confirm: DgenServer.durable({ payload: { order: Schema.Int } }) }
}) {}

test(
  "300 durable actions that fail together all reach a provider that then accepts 20 a second",
  Effect.fnUntraced(function*() {
    const recoveryMillis = (yield* Clock.currentTimeMillis) + 60_000
    const arrivals: Array<number> = []
    const send = Effect.flatMap(Clock.currentTimeMillis, (now) => {
      if (now < recoveryMillis || now < (arrivals.at(-20) ?? 0) + 1_000) return Effect.fail("refused")
      arrivals.push(now)
      return Effect.void
    })
    const actions = [Orders.action("Confirm", { order: 1 })]
    const behaviour = Orders.behaviour({
      init: Effect.succeed(0),
      handlers: { Place: () => DgenServer.reply(0, 0, actions) }
    })
    yield* openLayer(Layer.provide(Orders.layerHost(behaviour), Orders.layerActions({ Confirm: () => send })))
    for (const n of Array.range(1, 300)) yield* (yield* Orders.client({ tuid: [n] })).call("Place")
    yield* Effect.sleep("5 minutes")
    assert.lengthOf(arrivals, 300)
  })
)
