/** Tests the cache of suspended runs, and what steps, replays and wake-ups cost (rule W12). */
// A process has a limited number of metric labels, which earlier files may have used up.
import "../support/resetModules.ts"

import { assert } from "@effect/vitest"
import { Array, Effect, Exit, Latch, Layer, Metric, Schema, Tracer } from "effect"
import { Admin, Backend, DgenPersistence, DgenWorkflow, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { DurableQueue, Workflow } from "effect/workflow"
import { setFlagsFromString } from "node:v8"
import { runInNewContext } from "node:vm"
import { captureLogs } from "../server/support.ts"
import { hasRemoteWatches } from "../support/suiteTime.ts"
import { byTier } from "../support/tier.ts"
import { until, untilTrue } from "../support/until.ts"
import { within } from "../support/within.ts"
import {
  aroundCommits,
  awaitGate,
  awaitSignal,
  Child,
  concurrently,
  finish,
  Flow,
  inOrder,
  note,
  replayAtGate,
  signal,
  start,
  startFlow,
  storedSleep,
  undoable,
  untilStatus,
  untilWaiting,
  withAndWithoutCache
} from "./observe.ts"
import { type Body, increment, openGate, readCounter, startProcess, step, workflowSuite } from "./support.ts"

setFlagsFromString("--expose-gc")
const collectGarbage: () => void = runInNewContext("gc")

/** A loop whose rounds each run a step and then wait for a signal. */
const rounds = (count: number, round: (name: string) => Body) =>
  inOrder(...Array.makeBy(count, (n) => inOrder(round(`step ${n}`), awaitSignal(`${n}`))))

const playRounds = (from: number, to: number) =>
  Effect.forEach(Array.range(from, to - 1), (n) => Effect.andThen(untilWaiting(`${n}`), signal(`${n}`)))

workflowSuite("cached runs", (test) => {
  for (const [maxCachedRuns, runs] of [[1, 1], [0, 6]]) {
    test(
      `with maxCachedRuns ${maxCachedRuns}, five suspensions take ${runs} of the function's runs`,
      Effect.gen(function*() {
        const { counts } = yield* startFlow(rounds(5, (name) => step([], name)), { maxCachedRuns })
        yield* Effect.all([start(), playRounds(0, 5), Flow.execute({ n: 1 })])
        assert.strictEqual(counts.runs, runs)
      })
    )
  }

  test.nightly(
    "a process keeps no more than maxCachedRuns suspended runs in memory, and all executions finish",
    Effect.gen(function*() {
      const numbers = Array.range(1, 60)
      const scopes: Array<WeakRef<object>> = []
      const body = (n: number) =>
        Effect.flatMap(Workflow.scope, (scope) => {
          scopes.push(new WeakRef(scope))
          return n % 2 === 0 ? awaitGate : Effect.race(awaitGate, storedSleep("nap", "30 days"))
        })
      yield* startFlow(body, { maxCachedRuns: 10 })
      for (const n of numbers) yield* Effect.andThen(start(n), untilWaiting("gate", n))
      const countAlive = Effect.sync(() => (collectGarbage(), scopes.filter((weak) => weak.deref()).length))
      // A loop of the worker can still refer to its last job.
      assert.isAtLeast(yield* until(countAlive, (alive) => alive <= 12), 10)
      for (const n of numbers.toReversed()) assert.strictEqual(yield* finish(n), "open")
      assert.lengthOf(scopes, 60 + 50)
      yield* until(countAlive, (alive) => alive <= 2)
    })
  )

  test(
    "a cached run holds no lease, and is not continued after another process has run its execution",
    Effect.gen(function*() {
      const log: Array<string> = []
      const race = Effect.race(inOrder(awaitSignal("a"), step(log, "won")), awaitSignal("b"))
      const body = Effect.tap(race, awaitGate)
      const first = yield* startFlow(body, { leaseTimeout: "1 hour" })
      yield* Effect.andThen(start(), untilWaiting("a"))
      first.store.isDown = true
      const second = yield* startFlow(body)
      yield* Effect.all([signal("a"), untilWaiting("gate"), second.stop, signal("b")])
      first.store.isDown = false
      assert.deepStrictEqual([yield* finish(), log, first.counts.runs], ["won", ["won"], 2])
    })
  )

  test(
    "a cached run is not continued for a new execution with the id of a removed one",
    Effect.gen(function*() {
      const log: Array<string> = []
      const body = inOrder(undoable(log, "hotel"), awaitGate)
      const first = yield* startFlow(body)
      const id = yield* Effect.tap(start(), untilWaiting("gate"))
      first.store.isDown = true
      yield* Tenant.transact(Admin.workflows.remove("Flow", id, { force: true }))
      // The new execution reaches the same point in another process, with as many runs and events as the removed one.
      const second = yield* startFlow(body)
      yield* Effect.all([start(), untilWaiting("gate"), second.stop])
      first.store.isDown = false
      assert.deepStrictEqual([yield* finish(), log, first.counts.runs], ["open", ["hotel", "hotel"], 2])
    })
  )

  test(
    "a run commits nothing once its execution has been taken from it, although no heartbeat has told it so",
    Effect.gen(function*() {
      const log: Array<string> = []
      const proceed = Latch.makeUnsafe()
      const pay = DgenWorkflow.activityTx({ name: "pay", execute: Effect.asVoid(increment("payments")) })
      const body = Effect.andThen(step(log, "slow", proceed.await), Effect.as(pay, "paid"))
      const first = yield* startFlow(Effect.ensuring(body, note(log, "ended")), { leaseTimeout: "1 hour" })
      const id = yield* Effect.tap(start(), untilTrue(() => log.length > 0))
      first.store.isDown = true
      yield* Tenant.transact(Admin.workflows.remove("Flow", id, { force: true }))
      yield* Effect.all([startFlow(awaitGate), start(), untilWaiting("gate")])
      first.store.isDown = false
      yield* Effect.andThen(proceed.open, untilTrue(() => log.includes("ended")))
      assert.strictEqual(yield* Tenant.transact(readCounter("payments")), 0)
    })
  )

  test(
    "a loop that retries after any cause does not spin when its run is dropped",
    Effect.gen(function*() {
      const log: Array<string> = []
      const listener = Effect.forever(Effect.catchCause(awaitSignal("never"), () => note(log, "caught")))
      const guarded = Effect.ensuring(
        awaitGate,
        Effect.exit(step(log, "step")).pipe(Effect.andThen(note(log, "ended")))
      )
      const { stop } = yield* startFlow(Effect.andThen(Effect.forkDetach(listener), guarded))
      yield* Effect.all([start(), untilWaiting("gate"), stop, Effect.sleep(100)])
      assert.includeMembers(log, ["caught", "ended"])
      assert.isBelow(log.length, 200)
    })
  )

  for (const cause of ["an eviction", "a shutdown"]) {
    test(
      `${cause} runs the finalizers of a cached run, but starts no step and compensates nothing`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const attempts = [
          step(log, "step"),
          storedSleep("nap", 1),
          Effect.as(Effect.sleep(1), ""),
          Child.execute({ n: 1 }),
          Effect.as(openGate(Child, 1), "")
        ]
        const exits: Array<boolean> = []
        const cleanup = Effect.forEach(
          attempts,
          (attempt: Body) => Effect.map(Effect.exit(attempt), (exit) => exits.push(Exit.hasInterrupts(exit)))
        )
        const body = inOrder(
          undoable(log, "hotel"),
          Effect.acquireRelease(Effect.succeed(""), () => note(log, "released")),
          Effect.onError(
            Effect.uninterruptible(awaitGate),
            () => Effect.asVoid(Effect.andThen(cleanup, note(log, "finalized")))
          )
        )
        const { stop } = yield* startFlow((n) => n === 1 ? body : awaitGate, { maxCachedRuns: 1 })
        yield* Effect.all([start(), untilWaiting("gate"), Effect.sleep(100)])
        assert.deepStrictEqual(log, ["hotel"])
        yield* within(500, Effect.andThen(cause === "a shutdown" ? stop : start(2), untilTrue(() => log.length === 3)))
        assert.deepStrictEqual([log, exits], [["hotel", "finalized", "released"], attempts.map(() => true)])
        const { items } = yield* Tenant.transact(Admin.workflows.list())
        assert.notInclude(items.map(({ workflow }) => workflow), "Child")
        yield* startFlow(body)
        assert.deepStrictEqual([yield* finish(), log.slice(3)], ["open", ["released"]])
      })
    )
  }
})

workflowSuite("costs", (test) => {
  withAndWithoutCache(
    test,
    "each round of a loop makes its spans, log lines and metrics once",
    (options) =>
      Effect.gen(function*() {
        const [count, logs, spans] = [byTier({ quick: 15, full: 50 }), captureLogs(), [] as Array<string>]
        const tracer = Tracer.make({ span: (options) => (spans.push(options.name), new Tracer.NativeSpan(options)) })
        const counter = Metric.counter("rounds")
        const round = (name: string) =>
          Effect.withSpan(
            Effect.tap(step([], name), Effect.andThen(Effect.log("a round"), Metric.update(counter, 1))),
            "round"
          )
        yield* startFlow(rounds(count, round), options).pipe(Effect.provide(logs.layer), Effect.withTracer(tracer))
        yield* Effect.all([start(), playRounds(0, count), Flow.execute({ n: 1 })])
        const steps = (yield* Metric.snapshot).find(({ id }) => id === "effect_dgen_workflows_steps_total")
        assert.deepStrictEqual(
          {
            stepSpans: spans.filter((name) => name.startsWith("step ")).length,
            ownSpans: spans.filter((name) => name === "round").length,
            lines: logs.count("a round"),
            steps: (steps!.state as { readonly count: number }).count,
            ownMetric: (yield* Metric.value(counter)).count
          },
          { stepSpans: count, ownSpans: count, lines: count, steps: count, ownMetric: count }
        )
      }).pipe(Effect.provideServiceEffect(Metric.MetricRegistry, Effect.sync(() => new Map())))
  )

  const STEPS: Record<string, (name: string) => Body> = {
    "an activity": (name) => step([], name),
    "an activity with a timeout": (name) => Effect.orDie(Effect.timeout(step([], name), "1 minute")),
    "an activityTx": (name) =>
      Effect.as(DgenWorkflow.activityTx({ name, execute: Effect.asVoid(increment(name)) }), ""),
    "an activityTx with a timeout": (name) => Effect.orDie(Effect.timeout(STEPS["an activityTx"]!(name), "1 minute"))
  }
  for (const [name, makeStep] of Object.entries(STEPS)) {
    test(
      `${name} takes one commit`,
      Effect.gen(function*() {
        const { counts } = yield* startFlow(inOrder(...Array.makeBy(40, (n) => makeStep(`${n}`))))
        const before = counts.commits
        yield* Flow.execute({ n: 1 })
        // The rest is for the claim, the result and the worker's background loops, which run more often on the live clock.
        assert.isAtMost(counts.commits - before, 40 + (hasRemoteWatches() ? 16 : 8))
      })
    )
  }

  test(
    "concurrent activities share commits",
    Effect.gen(function*() {
      const { counts } = yield* startFlow(concurrently(...Array.makeBy(100, (n) => step([], `${n}`))))
      const before = counts.commits
      yield* Flow.execute({ n: 1 })
      assert.isAtMost(counts.commits - before, 15)
    })
  )

  test.slow(
    "a replay makes no transaction for recorded steps, timers, signals, polls and children",
    Effect.gen(function*() {
      yield* startProcess(Child.toLayer(() => Effect.succeed("done")))
      const round = (n: number) =>
        Effect.all([step([], `${n}`), Effect.sleep(1), openGate(Child, n), Child.execute({ n }), Child.poll("unknown")])
      const { store } = yield* replayAtGate(Effect.andThen(Effect.forEach(Array.range(1, 30), round), awaitGate))
      const before = store.transactions
      yield* finish()
      assert.isBelow(store.transactions - before, 25)
    })
  )

  test.slow(
    "a wake-up reads and writes as many rows with 300 waits as with 10",
    Effect.gen(function*() {
      const log: Array<string> = []
      const branch = (n: number) => inOrder(awaitSignal(`${n}`), step(log, `step ${n}`))
      const { counts } = yield* startFlow((waits) => concurrently(...Array.makeBy(waits, branch)))
      const measure = Effect.fnUntraced(function*(waits: number) {
        yield* Effect.andThen(start(waits), untilStatus("suspended", waits))
        const before = counts.rows
        for (const n of Array.range(0, 7)) {
          const steps = log.length
          yield* Effect.all([
            signal(`${n}`, waits),
            untilTrue(() => log.length > steps),
            untilStatus("suspended", waits)
          ])
        }
        return counts.rows - before
      })
      const few = yield* measure(10)
      assert.isBelow(yield* measure(300), 1.5 * few)
    })
  )

  withAndWithoutCache(
    test,
    "the commits and offers of DurableQueue elements grow linearly",
    (options) =>
      Effect.gen(function*() {
        const count = options.maxCachedRuns === 0
          ? 30
          : byTier({ quick: 60, full: 400 })
        const Tasks = DurableQueue.make({
          name: "tasks",
          payload: { n: Schema.Int },
          idempotencyKey: ({ n }) => `${n}`
        })
        const Queues = Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)
        const [handled, spans] = [[] as Array<number>, [] as Array<string>]
        const tracer = Tracer.make({ span: (options) => (spans.push(options.name), new Tracer.NativeSpan(options)) })
        const all = Effect.forEach(Array.range(1, count), (n) => DurableQueue.process(Tasks, { n }), {
          concurrency: "unbounded"
        })
        let commits = 0
        yield* startProcess(Layer.provide(Flow.toLayer(() => Effect.as(all, "done")), Queues), options).pipe(
          Effect.provideServiceEffect(Backend.Backend, aroundCommits((commit) => (commits++, commit))),
          Effect.withTracer(tracer)
        )
        yield* Effect.andThen(start(), untilStatus("suspended"))
        const handle = ({ n }: { readonly n: number }) => Effect.delay(Effect.sync(() => void handled.push(n)), 20)
        yield* startProcess(Layer.provide(DurableQueue.worker(Tasks, handle), Queues))
        yield* Flow.execute({ n: 1 })
        assert.sameMembers(handled, Array.range(1, count))
        // Effect makes this span around each offer.
        assert.lengthOf(spans.filter((name) => name === "DurableQueue/tasks/process"), count)
        // An element takes up to five commits if neither its offer nor its wake-up shares any with another element.
        assert.isBelow(commits, 6 * count)
      })
  )
})
