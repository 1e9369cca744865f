/** Tests the flow control of workflows. */
import { assert } from "@effect/vitest"
import { Clock, Effect, Exit, Latch, Layer, Redacted, Schedule, Schema } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import type { StartOptions } from "../../src/internal/workflows/definition/publicTypes.ts"
import { outlastingStore, virtualOnly } from "../support/suiteTime.ts"
import { until, untilTrue } from "../support/until.ts"
import { atOnce, within } from "../support/within.ts"
import { awaitGate, detailOf, Flow, makeGauge, startFlow, untilStatus } from "./observe.ts"
import {
  type Body,
  countRows,
  defectOf,
  define,
  openGate,
  startProcess,
  step,
  UNCACHED,
  workflowSuite
} from "./support.ts"

const SHORT = { leaseTimeout: outlastingStore(400), shutdownGrace: "100 millis" } as const
const ONCE_AN_HOUR = { limit: 1, window: "1 hour" } as const

/** The numbers 0 to 99 have the key 0, 100 to 199 the key 1, and so on. */
const byHundred = ({ n }: { readonly n: number }) => Math.floor(n / 100)
const ONE_PER_KEY = { concurrencyKey: byHundred, maxRunningPerConcurrencyKey: 1 }

const range = (from: number, to: number) => Array.from({ length: to - from }, (_, index) => from + index)

const limited = (limits: DgenWorkflow.Limits<{ readonly n: number }>) => Flow.annotate(DgenWorkflow.Limits, limits)

const serve = (flow: typeof Flow, body: (n: number) => Body, options?: DgenWorkflow.LayerOptions) =>
  startProcess(flow.toLayer(({ n }) => body(n)), options)

/** Starts each execution in a commit of its own, which fixes their order. */
const enqueue = (flow: typeof Flow, numbers: ReadonlyArray<number>, options?: StartOptions) =>
  Effect.forEach(
    numbers,
    (n) => Effect.map(Tenant.transact(DgenWorkflow.startTx(flow, { n }, options)), ({ executionId }) => executionId)
  )

const executeAll = (flow: typeof Flow, numbers: ReadonlyArray<number>) =>
  Effect.forEach(numbers, (n) => flow.execute({ n }), { concurrency: "unbounded" })

const interrupt = (n: number) => Effect.flatMap(Flow.executionId({ n }), (id) => Flow.interrupt(id))

/** An activity that fails once, and is retried after `delay`. */
const flaky = (work: Effect.Effect<void>, delay: number): Body =>
  Activity.make({
    name: "flaky",
    success: Schema.String,
    error: Schema.String,
    execute: Effect.flatMap(
      Activity.CurrentAttempt,
      (attempt) => Effect.andThen(work, attempt < 2 ? Effect.fail("down") : Effect.succeed("done"))
    )
  }).pipe(Activity.retry({ schedule: Schedule.spaced(delay) }))

/**
 * Execution 0 is suspended and 1 holds the only slot, while the others queue up with the highest priority. Then 0 is woken and
 * the last one is interrupted.
 */
const overtakeBacklog = Effect.fnUntraced(function*(flow: typeof Flow, options?: DgenWorkflow.LayerOptions) {
  const [log, release] = [[] as Array<string>, Latch.makeUnsafe()]
  const body = (n: number): Body =>
    Effect.onInterrupt(
      Effect.andThen(n === 0 ? awaitGate : Effect.void, step(log, `${n}`, release.await)),
      () => Effect.sync(() => log.push(`${n} interrupted`))
    )
  yield* serve(flow, body, options)
  yield* Effect.all([enqueue(flow, [0], { priority: -100 }), untilStatus("suspended", 0)])
  yield* Effect.all([enqueue(flow, [1]), untilTrue(() => log.length > 0)])
  yield* enqueue(flow, range(2, 30), { priority: 100 })
  yield* Effect.all([openGate(flow, 0), interrupt(29), release.open, executeAll(flow, range(0, 29))])
  assert.deepStrictEqual(log, ["1", "29 interrupted", "2", "0", ...range(3, 29).map(String)])
})

workflowSuite("limits", (test) => {
  for (const [delay, options] of [[200, {}], [2_000, {}], [2_000, UNCACHED]] as const) {
    const when = `after a backoff of ${delay} ms${"maxCachedRuns" in options ? " and a replay" : ""}`
    test.slow(
      `no more activities than the concurrency of a process run ${when}`,
      Effect.gen(function*() {
        const gauge = makeGauge(5)
        const { run } = yield* serve(Flow, () => flaky(gauge.work, delay), { ...options, concurrency: 5 })
        yield* run(executeAll(Flow, range(0, 30)))
        assert.strictEqual(gauge.peak, 5)
      })
    )

    test.slow(
      `maxRunning holds across the processes that execute a workflow, also ${when}`,
      Effect.gen(function*() {
        const [gauge, flow] = [makeGauge(3), limited({ maxRunning: 3 })]
        const processes = yield* Effect.replicateEffect(serve(flow, () => flaky(gauge.work, delay), options), 2)
        yield* Effect.forEach(processes, ({ run }, i) => run(executeAll(flow, range(10 * i, 10 * i + 10))), {
          concurrency: "unbounded"
        })
        assert.strictEqual(gauge.peak, 3)
      })
    )
  }

  test.slow(
    "woken and interrupted executions alternate with the backlog of a process",
    overtakeBacklog(Flow, { concurrency: 1 })
  )
  test(
    "woken and interrupted executions alternate with the backlog of maxRunning",
    overtakeBacklog(limited({ maxRunning: 1 }))
  )
  test.slow(
    "woken and interrupted executions alternate with the backlog of their key",
    overtakeBacklog(limited(ONE_PER_KEY))
  )

  test(
    "an execution that sleeps holds no slot, and its timer goes before an older backlog",
    Effect.gen(function*() {
      const [log, flow] = [[] as Array<string>, limited({ maxRunning: 1 })]
      yield* enqueue(flow, range(0, 4))
      yield* serve(
        flow,
        (n) => Effect.andThen(Effect.sleep(n === 0 ? 900 : 0), step(log, `${n}`, Effect.sleep(n === 1 ? 3_000 : 0)))
      )
      yield* executeAll(flow, range(0, 4))
      assert.deepStrictEqual(log, ["1", "0", "2", "3"])
    })
  )

  for (const [name, limits] of [["maxRunning", { maxRunning: 1 }], ["the limit of its key", ONE_PER_KEY]] as const) {
    test(
      `an execution that polls with short sleeps leaves its place under ${name} to the others`,
      Effect.gen(function*() {
        const [log, flow] = [[] as Array<string>, limited(limits)]
        const poll = Effect.repeat(Effect.sleep(200), { times: 9 })
        const body = (n: number) =>
          n === 0
            ? Effect.andThen(step(log, "polls", Effect.sleep(100)), Effect.andThen(poll, step(log, "0")))
            : step(log, "1")
        yield* Effect.all([serve(flow, body), enqueue(flow, [0]), untilTrue(() => log.length > 0)])
        yield* executeAll(flow, [0, 1])
        assert.deepStrictEqual(log, ["polls", "1", "0"])
      })
    )
  }

  test(
    "executions start in the order of the priority that startTx or the annotation gives them",
    Effect.gen(function*() {
      const [log, flow] = [[] as Array<string>, limited({ maxRunning: 1, priority: ({ n }) => n })]
      yield* Effect.all([enqueue(flow, [-1, 5]), flow.execute({ n: 7 }, { discard: true })])
      yield* Effect.all([enqueue(flow, [9], { priority: 0 }), enqueue(limited({ priority: 6 }), [1])])
      yield* serve(flow, (n) => step(log, `${n}`))
      yield* executeAll(flow, [-1, 1, 5, 7, 9])
      assert.deepStrictEqual(log, ["7", "1", "5", "9", "-1"])
    })
  )

  test.slow(
    "each concurrency key has its own limit across processes",
    Effect.gen(function*() {
      const [all, ...gauges] = [makeGauge(4), makeGauge(2), makeGauge(2)]
      const flow = limited({ concurrencyKey: byHundred, maxRunningPerConcurrencyKey: 2 })
      const work = (n: number) =>
        Effect.all([all.work, gauges[byHundred({ n })]!.work], { concurrency: 2, discard: true })
      yield* Effect.replicateEffect(serve(flow, (n) => flaky(work(n), 100)), 2)
      yield* executeAll(flow, range(0, 8).flatMap((n) => [n, 100 + n]))
      assert.deepStrictEqual([all.peak, ...gauges.map(({ peak }) => peak)], [4, 2, 2])
    })
  )

  test.slow(
    "the backlog of one key neither blocks another key nor adds to the rows that it reads",
    Effect.gen(function*() {
      const flow = limited({ concurrencyKey: ({ n }) => n > 0, maxRunningPerConcurrencyKey: 1 })
      const { store } = yield* serve(flow, (n) => step([], "work", n > 0 ? Effect.never : Effect.void), {
        shutdownGrace: 0
      })
      const rowsBehind = Effect.fnUntraced(function*(from: number, to: number) {
        yield* Tenant.transact(Effect.forEach(range(from, to), (n) => DgenWorkflow.startTx(flow, { n })))
        yield* flow.execute({ n: -from })
        const before = store.rangeRows
        yield* flow.execute({ n: -to + 1 })
        return store.rangeRows - before
      })
      const few = yield* rowsBehind(1, 10)
      assert.isAtMost(yield* rowsBehind(10, 500), few + 30)
    })
  )

  for (const [name, limits] of [["workflow", { maxRunning: 1 }], ["key", ONE_PER_KEY]] as const) {
    test.slow(
      `a parent and its children finish although their ${name} has one slot`,
      Effect.gen(function*() {
        const [gauge, flow] = [makeGauge(), limited(limits)]
        const inActivity = (n: number) => step([], "call", flow.execute({ n }))
        yield* serve(flow, (n) =>
          Effect.andThen(
            n >= 8 ? Effect.void : Effect.all([flow.execute({ n: 2 * n }), inActivity(2 * n + 1)], { concurrency: 2 }),
            step([], "work", gauge.work)
          ))
        assert.deepStrictEqual([yield* flow.execute({ n: 1 }), gauge.peak], ["work", 1])
      })
    )

    test(
      `an interrupt reaches the children that wait for the slot of their ${name}`,
      Effect.gen(function*() {
        const [log, release, flow] = [[] as Array<string>, Latch.makeUnsafe(), limited(limits)]
        const fanOut = Effect.as(executeAll(flow, range(0, 12)), "")
        const Parent = define("Parent")
        yield* Effect.all([serve(flow, (n) => step(log, `${n}`, release.await)), serve(Parent, () => fanOut)])
        const id = yield* Parent.execute({ n: 1 }, { discard: true })
        yield* Effect.all([untilTrue(() => log.length > 0), Effect.sleep(200), Parent.interrupt(id)])
        yield* Effect.forEach(range(0, 12).filter((n) => `${n}` !== log[0]), (n) => untilStatus("interrupted", n))
        yield* Effect.all([release.open, untilStatus("interrupted", 1, Parent)])
        assert.lengthOf(log, 1)
      })
    )

    test(
      `the slot of a ${name} is free again when the lease of a lost process expires, and that execution goes first`,
      Effect.gen(function*() {
        const [log, flow] = [[] as Array<string>, limited(limits)]
        const lost = yield* serve(flow, () => step(log, "lost", Effect.never), SHORT)
        yield* Effect.all([enqueue(flow, [0]), untilTrue(() => log.length > 0), enqueue(flow, [1], { priority: 100 })])
        lost.store.isDown = true
        yield* serve(flow, (n) => step(log, `${n}`), SHORT)
        yield* executeAll(flow, [0, 1])
        assert.deepStrictEqual(log, ["lost", "0", "1"])
      })
    )

    test(
      `removing a running execution frees the slot of its ${name} at once`,
      Effect.gen(function*() {
        const [log, flow] = [[] as Array<string>, limited(limits)]
        const lost = yield* serve(flow, () => step(log, "lost", Effect.never), { shutdownGrace: 0 })
        const [id] = yield* enqueue(flow, [0, 1])
        yield* untilTrue(() => log.length > 0)
        lost.store.isDown = true
        yield* Effect.all([serve(flow, () => step(log, "next")), Effect.sleep(100)])
        yield* Tenant.transact(Admin.workflows.remove("Flow", id!, { force: true }))
        assert.strictEqual(yield* atOnce(flow.execute({ n: 1 })), "next")
        lost.store.isDown = false
      })
    )
  }

  virtualOnly(test)(
    "the rate limit spaces the starts of all processes, and wake-ups do not use it up",
    Effect.gen(function*() {
      const [times, flow] = [[] as Array<number>, limited({ rateLimit: { limit: 2, window: "1 second" } })]
      const begin = step([], "begin", Effect.map(Clock.currentTimeMillis, (now) => times.push(now)))
      yield* Effect.replicateEffect(serve(flow, () => Effect.andThen(begin, flaky(Effect.void, 300))), 2)
      yield* within(3_900, executeAll(flow, range(0, 8)))
      for (const index of range(2, 8)) assert.isAbove(times[index]! - times[index - 2]!, 800)
    })
  )

  for (
    const limits of [
      { rateLimit: ONCE_AN_HOUR },
      { concurrencyKey: byHundred, rateLimitPerConcurrencyKey: ONCE_AN_HOUR }
    ]
  ) {
    test(
      `a rescue, a signal, a timer and an interrupt do not wait for ${Object.keys(limits).at(-1)}, and a start does`,
      Effect.gen(function*() {
        const [log, flow] = [[] as Array<string>, limited(limits)]
        const lost = yield* serve(flow, () => step(log, "lost", Effect.never), SHORT)
        yield* Effect.all([enqueue(flow, [0, 1, 2]), untilTrue(() => log.length > 0)])
        lost.store.isDown = true
        yield* serve(flow, (n) => Effect.tap(step(log, `${n}`), Effect.andThen(awaitGate, Effect.sleep(1_500))), SHORT)
        yield* within(10_000, Effect.all([untilStatus("suspended", 0), openGate(flow, 0), flow.execute({ n: 0 })]))
        yield* Effect.all([openGate(flow, 1), Effect.flatMap(flow.executionId({ n: 1 }), (id) => flow.resume(id))])
        yield* within(10_000, Effect.all([interrupt(2), untilStatus("interrupted", 2)]))
        assert.deepStrictEqual(log, ["lost", "0"])
      })
    )
  }

  test(
    "a delay holds an execution back until its end, an interrupt or a resume, but not until a signal",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* startFlow((n) => step(log, `${n}`))
      const before = yield* Clock.currentTimeMillis
      const [resumed] = yield* enqueue(Flow, [1, 2], { delay: "1 day" })
      yield* Effect.all([enqueue(Flow, [0], { delay: "2 seconds" }), openGate(Flow, 0), Flow.execute({ n: 0 })])
      assert.isAtLeast((yield* Clock.currentTimeMillis) - before, 2_000)
      yield* within(5_000, Effect.all([Flow.resume(resumed!), Flow.execute({ n: 1 })]))
      yield* within(5_000, Effect.all([interrupt(2), untilStatus("interrupted", 2)]))
      assert.deepStrictEqual(log, ["0", "1"])
    })
  )

  test(
    "a new maxRunning counts the runs of an earlier version, and learns of their end",
    Effect.gen(function*() {
      const [log, release] = [[] as Array<string>, Latch.makeUnsafe()]
      const old = yield* serve(Flow, () => step(log, "old", release.await), { shutdownGrace: "1 minute" })
      yield* Effect.all([enqueue(Flow, [0]), untilTrue(() => log.length > 0)])
      yield* Effect.forkChild(old.stop, { startImmediately: true })
      yield* Effect.all([
        serve(limited({ maxRunning: 1 }), () => step(log, "new")),
        enqueue(Flow, [1]),
        Effect.sleep(500)
      ])
      assert.deepStrictEqual(log, ["old"])
      yield* release.open
      assert.strictEqual(yield* within(5_000, Flow.execute({ n: 1 })), "new")
    })
  )

  test(
    "a new concurrency key applies to the executions that were started without it",
    Effect.gen(function*() {
      const gauge = makeGauge()
      const body = (n: number) => Effect.andThen(n < 3 ? awaitGate : Effect.void, step([], "work", gauge.work))
      const old = yield* serve(Flow, body)
      yield* Effect.forEach(range(0, 3), (n) => Effect.andThen(enqueue(Flow, [n]), untilStatus("suspended", n)))
      yield* Effect.all([old.stop, enqueue(Flow, range(3, 8)), Effect.forEach(range(0, 3), (n) => openGate(Flow, n))])
      yield* serve(limited(ONE_PER_KEY), body)
      yield* executeAll(Flow, range(0, 8))
      assert.strictEqual(gauge.peak, 1)
    })
  )

  for (
    const [change, next, peak] of [
      ["raised", limited({ ...ONE_PER_KEY, maxRunningPerConcurrencyKey: 4 }), 4],
      ["removed", Flow, 8]
    ] as const
  ) {
    test(
      `the backlog of a key uses a limit that a deployment has ${change}`,
      Effect.gen(function*() {
        const [log, flow] = [[] as Array<string>, limited(ONE_PER_KEY)]
        const old = yield* serve(flow, (n) => step([], `${n}`, n < 100 ? Effect.never : Effect.void), SHORT)
        yield* Effect.all([enqueue(flow, range(0, 8)), flow.execute({ n: 100 }), old.stop])
        yield* serve(next, (n) => step(log, `${n}`, Effect.never), SHORT)
        yield* Effect.all([untilTrue(() => log.length >= peak), Effect.sleep(200)])
        assert.sameMembers(log, range(0, peak).map(String))
      })
    )
  }

  test(
    "a redacted, very long or ill-formed concurrency key limits its executions, and tools do not show a redacted one",
    Effect.gen(function*() {
      const gauge = makeGauge()
      const Secret = Workflow.make("Secret", {
        payload: { n: Schema.Int, email: Schema.Redacted(Schema.String) },
        idempotencyKey: ({ n }) => String(n)
      }).annotate(DgenWorkflow.Limits, {
        concurrencyKey: ({ email }: { readonly email: Redacted.Redacted }) => Redacted.value(email),
        maxRunningPerConcurrencyKey: 1
      })
      const payloads = range(0, 3).map((n) => ({ n, email: Redacted.make("ada@example.com") }))
      const [id] = yield* Effect.forEach(payloads, (payload) => Secret.execute(payload, { discard: true }))
      const job = yield* Tenant.transact(Admin.jobs.get(["effect-dgen/workflow", "Secret"], id!))
      assert.match(JSON.stringify(job), /#[0-9a-f]{64}/)
      assert.notInclude(JSON.stringify(job), "ada@")
      yield* startProcess(Secret.toLayer(() => Activity.make({ name: "work", execute: gauge.work })))
      yield* Effect.forEach(payloads, (payload) => Secret.execute(payload))
      const keys = ["x".repeat(200_000), ["x".repeat(9_000), 1], "\ud800", Redacted.make("a")]
      const flow = limited({ ...ONE_PER_KEY, concurrencyKey: (payload) => keys[byHundred(payload)] })
      yield* serve(flow, () => step([], "work", gauge.work))
      for (const key of keys.keys()) yield* executeAll(flow, range(100 * key, 100 * key + 3))
      assert.strictEqual(gauge.peak, 1)
    })
  )

  test(
    "an invalid limit, key, priority or delay is a defect that names it, and starts nothing",
    Effect.gen(function*() {
      const fail = () => assert.fail("no such customer")
      for (
        const [limits, message] of [
          [{ maxRunning: 0 }, /"maxRunning" of the workflow "Flow" must be a positive integer/],
          [{ rateLimit: { limit: 0, window: "1 second" } }, /"rateLimit"/],
          [{ concurrency: 5 }, /"concurrency" .* is not a known option/],
          [{ maxRunningPerConcurrencyKey: 1 }, /"concurrencyKey" .* is required/],
          [{ concurrencyKey: "customer" }, /"concurrencyKey" .* must be a function/],
          [{ priority: 101 }, /"priority"/]
        ] as const
      ) {
        const flow = limited(limits as never)
        assert.match(yield* defectOf(Layer.build(flow.toLayer(() => Effect.succeed("")))), message)
        assert.match(yield* defectOf(flow.execute({ n: 1 })), message)
        assert.match(yield* defectOf(enqueue(flow, [1])), message)
      }
      for (
        const [limits, options, message] of [
          [{ concurrencyKey: fail }, {}, /"concurrencyKey" .*no such customer/],
          [{ concurrencyKey: () => ({}) }, {}, /"concurrencyKey"/],
          [{ priority: fail }, {}, /"priority" .*no such customer/],
          [{ priority: () => 0.5 }, {}, /"priority"/],
          [{}, { delay: -1 }, /"delay"/],
          [{}, { delay: Infinity }, /"delay"/],
          [{}, { priority: 101 }, /"priority"/],
          [{}, { dealy: 1 }, /"dealy"/]
        ] as const
      ) assert.match(yield* defectOf(enqueue(limited(limits as never), [1], options as never)), message)
      assert.strictEqual(yield* countRows, 0)
    })
  )

  test(
    "a key function that throws for an execution that exists does not hold it back",
    Effect.gen(function*() {
      yield* enqueue(Flow, [1])
      yield* serve(limited({ ...ONE_PER_KEY, concurrencyKey: () => assert.fail("no key") }), () => step([], "done"))
      assert.deepStrictEqual(yield* Effect.exit(Flow.execute({ n: 1 })), Exit.succeed("done"))
    })
  )

  test(
    "a backlog behind maxRunning is no problem of an execution, and a later timer does not hide its age",
    Effect.gen(function*() {
      const flow = limited({ maxRunning: 1 })
      const body = (n: number) => Effect.andThen(Effect.sleep(n === 0 ? "1 day" : 0), step([], "work", Effect.never))
      yield* Effect.all([
        serve(flow, body, { shutdownGrace: 0 }),
        enqueue(flow, [0, 1]),
        enqueue(flow, [2], { delay: 100 })
      ])
      yield* Effect.sleep("11 seconds")
      const { problem, queued } = yield* detailOf(2)
      assert.deepStrictEqual([problem, queued?.kind], [undefined, "slot"])
      const [type] = (yield* Tenant.transact(Admin.workflows.types())).items
      assert.isBelow(type!.oldestDueAt!.epochMilliseconds, yield* Clock.currentTimeMillis)
    })
  )

  test(
    "the tools say whether an execution waits for its delay, a slot or the rate limit of its key",
    Effect.gen(function*() {
      const flow = limited({ ...ONE_PER_KEY, rateLimitPerConcurrencyKey: ONCE_AN_HOUR })
      yield* Effect.all([enqueue(flow, [0, 1, 100, 101]), enqueue(flow, [200], { delay: "1 day" })])
      assert.strictEqual((yield* detailOf(0)).queued?.kind, "slot")
      yield* serve(flow, (n) => step([], "work", n === 0 ? Effect.never : Effect.void), { shutdownGrace: 0 })
      yield* until(detailOf(101), ({ queued }) => queued?.kind === "rateLimit")
      yield* Effect.sleep("11 seconds")
      const details = yield* Effect.forEach([0, 1, 100, 101, 200], (n) => detailOf(n))
      assert.deepStrictEqual(details.map(({ queued }) => queued?.kind), [
        undefined,
        "slot",
        undefined,
        "rateLimit",
        "delay"
      ])
      assert.deepStrictEqual(details.flatMap(({ problem }) => problem ?? []), [])
      assert.include(details[1]!.queued!.message, "concurrency key 0")
    })
  )
})
