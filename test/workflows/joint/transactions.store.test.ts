/** Tests that executions whose commits share a transaction stay as independent as if each committed alone. */
import { assert, describe } from "@effect/vitest"
import { Array, Clock, Effect, Exit, Fiber, Latch, Logger, Metric, Option, Schema } from "effect"
import { Backend, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, DurableDeferred, Workflow } from "effect/workflow"
import { failWith } from "../../support/commits.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { virtualOnly } from "../../support/suiteTime.ts"
import { untilTrue } from "../../support/until.ts"
import {
  ALL,
  Approval,
  countLeaves,
  engine,
  execute,
  executeAndApprove,
  executionsIn,
  makeJointTests,
  makeOrders,
  NUMBERS,
  options,
  Order,
  withHook,
  withSlots,
  withWorker
} from "./orders.ts"

/** Loses every watch, so that a process learns of another's commit only when it reads. */
const withoutWatches = Effect.updateService(Backend.Backend, (backend) => ({
  ...backend,
  begin: Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
    ...driver,
    commit: (request, onPreCommit) => driver.commit({ ...request, watches: [] }, onPreCommit)
  }))
}))

storeSuite((name, backend) => describe(`joint transactions on ${name}`, () => {
  const test = makeJointTests(backend)
  const timed = virtualOnly(test.slow)

  test.slow(
    "queued executions share the commits of their starts, marks, steps, suspensions and results",
    Effect.fnUntraced(function*() {
      const orders = makeOrders(DurableDeferred.await(Approval))
      const largest = { start: 0, mark: 0, step: 0, suspension: 0, result: 0 }
      const counting = withHook((request, commit) => {
        const count = (row: keyof typeof largest) => executionsIn(request, row).length
        const isOnlyMark = request.mutations.length === count("mark") + 1
        for (const row of ["start", "step", "suspension", "result", ...isOnlyMark ? ["mark"] as const : []] as const) {
          largest[row] = Math.max(largest[row], count(row))
        }
        return commit
      })
      yield* Effect.forkScoped(counting(Effect.delay(withWorker(orders.layer, Effect.never), "2 seconds")))
      yield* counting(Effect.provide(executeAndApprove, engine))
      orders.assertRanOnce()
      for (const [row, count] of Object.entries(largest)) assert.isAbove(count, 1, row)
    })
  )

  test("each activity runs once although responses to joint commits are lost", () => {
    const orders = makeOrders(DurableDeferred.await(Approval))
    let jointCount = 0
    // Of three joint commits, one is lost on its way to the store, and the response to another is lost.
    const losing = withHook((request, commit) => {
      if (executionsIn(request, "mark").length < 2 || ++jointCount % 3 === 0) return commit
      return jointCount % 3 === 1 ? Effect.andThen(commit, failWith("CommitUnknown")) : failWith("CommitUnknown")
    })
    return Effect.map(losing(withWorker(orders.layer, executeAndApprove)), () => {
      orders.assertRanOnce()
      assert.isAbove(jointCount, 1)
    })
  })

  test("a parent is woken by children that end while it suspends in their worker", () => countLeaves(3))

  for (const row of ["start", "step", "suspension", "result"] as const) {
    test.slow(`a ${row} that is repeated alone, after its joint commit was applied, takes effect once`, () => {
      const orders = makeOrders(DurableDeferred.await(Approval))
      let repeatedCount = 0
      const failingAfterwards = withHook((request, commit) => {
        if (executionsIn(request, row).length < 2) return commit
        repeatedCount++
        return Effect.andThen(commit, failWith("DiskFull"))
      })
      return Effect.map(failingAfterwards(withWorker(orders.layer, executeAndApprove)), () => {
        orders.assertRanOnce()
        assert.isAbove(repeatedCount, 0)
      })
    })
  }

  for (const row of ["start", "step", "result"] as const) {
    timed(
      `a ${row} that the store always refuses keeps no other member from committing`,
      Effect.fnUntraced(function*() {
        const orders = makeOrders()
        let poisoned: string | undefined
        const refusing = withHook((request, commit) => {
          const ids = executionsIn(request, row)
          if (ids.length > 1) poisoned ??= ids[1]
          return ids.includes(poisoned!) ? failWith("InvalidArgument") : commit
        })
        const program = Effect.gen(function*() {
          const exits = yield* Effect.forEach(
            NUMBERS,
            (n) => Effect.exit(Effect.timeout(execute(n), "900 millis")),
            ALL
          )
          const [failed, ...others] = NUMBERS.filter((_, index) => Exit.isFailure(exits[index]!))
          assert.deepStrictEqual([yield* Order.executionId({ n: failed! }), ...others], [poisoned])
          orders.assertRanOnce(NUMBERS.filter((n) => n !== failed))
        })
        yield* refusing(withWorker(orders.layer, program))
      })
    )
  }

  test(
    "a member that has lost its lease unnoticed stores no step, and the others store theirs",
    Effect.fnUntraced(function*() {
      const gate = yield* Latch.make()
      const orders = makeOrders(Activity.make({ name: "pack", execute: gate.await }))
      const stored: Array<string> = []
      const recording = withHook((request, commit) =>
        Effect.tap(commit, Effect.sync(() => stored.push(...executionsIn(request, "step"))))
      )
      const fenced = yield* Order.executionId({ n: 20 })
      const fence = Tenant.transact(DgenWorkflow.interruptTx(Order, fenced, { unsafe: true })).pipe(
        Effect.provide(engine),
        Effect.provideService(Backend.Backend, yield* Backend.Backend)
      )
      const program = Effect.gen(function*() {
        const callers = yield* Effect.forkChild(Effect.forEach(NUMBERS, (n) => Effect.exit(execute(n)), ALL))
        yield* untilTrue(() => orders.log.size === NUMBERS.length)
        yield* Effect.delay(fence, "500 millis")
        yield* gate.open
        const exits = yield* Fiber.join(callers)
        assert.deepStrictEqual(NUMBERS.filter((_, index) => Exit.isFailure(exits[index]!)), [20])
      })
      yield* withoutWatches(recording(withWorker(orders.layer, program)))
      orders.assertRanOnce(NUMBERS.filter((n) => n !== 20))
      assert.strictEqual(orders.log.get(20), "reserve ")
      assert.notInclude(stored, fenced)
    })
  )

  test.slow(
    "simultaneous starts of one execution run it once",
    Effect.fnUntraced(function*() {
      const orders = makeOrders()
      const thrice = NUMBERS.flatMap((n) => [n, n, n])
      assert.deepStrictEqual(yield* withWorker(orders.layer, Effect.forEach(thrice, execute, ALL)), thrice)
      orders.assertRanOnce()
    })
  )

  test.slow(
    "each start counts in the metrics of its own caller, and warns in that caller's log",
    Effect.fnUntraced(function*() {
      const Note = Workflow.make("Note", { ...options, payload: { n: Schema.Int, text: Schema.String } })
      const observe = Effect.fnUntraced(function*(n: number, text: string) {
        const warnings: Array<string> = []
        const metrics = yield* Effect.andThen(Note.execute({ n, text }, { discard: true }), Metric.snapshot).pipe(
          Effect.provideService(Metric.MetricRegistry, new Map()),
          Effect.provide(Logger.layer([Logger.make(({ message }) => warnings.push(String(message)))]))
        )
        const started = metrics.find(({ id }) => id === "effect_dgen_workflows_started_total")
        return { started: started?.type === "Counter" ? Number(started.state.count) : 0, warnings: warnings.length }
      })
      const program = Effect.andThen(
        Effect.forEach(NUMBERS.filter((n) => n % 2 === 0), (n) => observe(n, "first"), ALL),
        Effect.forEach(NUMBERS, (n) => observe(n, n === 20 ? "other" : "first"), ALL)
      )
      assert.deepStrictEqual(
        yield* withWorker(Note.toLayer(({ n }) => Effect.succeed(n)), program),
        Array.map(NUMBERS, (n) => ({ started: n % 2, warnings: n === 20 ? 1 : 0 }))
      )
    })
  )

  timed(
    "a stalled store gets about as many starts as it would get transactions, and the rest wait",
    Effect.fnUntraced(function*() {
      const released = yield* Latch.make()
      let sentCount = 0
      const stalling = withHook((request, commit) => {
        const { length } = executionsIn(request, "start")
        sentCount += length
        return length > 0 ? released.whenOpen(commit) : commit
      })
      const program = Effect.gen(function*() {
        const starts = Effect.forEach(Array.range(1, 400), (n) => Order.execute({ n }, { discard: true }), ALL)
        const callers = yield* Effect.forkChild(starts)
        yield* Effect.sleep("1 second")
        // There are 128 slots, and the last joint transaction can exceed them.
        assert.closeTo(sentCount, 128 + 16, 16)
        yield* Effect.andThen(released.open, Fiber.join(callers))
      })
      yield* withSlots(stalling(Effect.provide(program, engine)))
    })
  )

  for (const holdMillis of [10, 2_000]) {
    timed(
      `a caller that leaves during a joint commit of ${holdMillis} ms delays no other, and then sees its start`,
      Effect.fnUntraced(function*() {
        const orders = makeOrders()
        let held: ReadonlyArray<string> | undefined
        const holding = withHook((request, commit) => {
          const ids = executionsIn(request, "start")
          if (held !== undefined || ids.length < 2) return commit
          held = ids
          return Effect.delay(commit, holdMillis)
        })
        const program = Effect.gen(function*() {
          const ids = yield* Effect.forEach(NUMBERS, (n) => Order.executionId({ n }))
          const startMillis = yield* Clock.currentTimeMillis
          const callers = yield* Effect.forEach(NUMBERS, (n) => Effect.forkChild(execute(n)))
          yield* Effect.repeat(Effect.sleep(1), { until: () => held !== undefined })
          const [leaver] = callers.splice(ids.indexOf(held![0]!), 1)
          yield* Fiber.interrupt(leaver!)
          // Without the execution, this would store nothing.
          yield* Order.interrupt(held![0]!)
          yield* Fiber.joinAll(callers)
          assert.isBelow((yield* Clock.currentTimeMillis) - startMillis, holdMillis + 5_000)
          const outcome = Option.getOrThrow(yield* Effect.delay(Order.poll(held![0]!), "5 seconds"))
          assert.isTrue(outcome._tag === "Complete" && Exit.hasInterrupts(outcome.exit))
        })
        yield* Effect.forkScoped(Effect.delay(withWorker(orders.layer, Effect.never), holdMillis + 1_000))
        yield* holding(Effect.provide(program, engine))
      })
    )
  }

  test.slow(
    "a caller that leaves before its joint transaction commits starts nothing",
    Effect.fnUntraced(function*() {
      const orders = makeOrders()
      const started: Array<string> = []
      let [isSlow, readCount] = [false, 0]
      const slowReads = Effect.updateService(Backend.Backend, (backend) => ({
        ...backend,
        begin: Effect.map(backend.begin, (driver) => ({
          ...driver,
          get: (key: Uint8Array) => isSlow ? (readCount++, Effect.delay(driver.get(key), "1 second")) : driver.get(key)
        }))
      }))
      const recording = withHook((request, commit) => (started.push(...executionsIn(request, "start")), commit))
      const program = Effect.gen(function*() {
        isSlow = true
        const callers = yield* Effect.forEach(NUMBERS, (n) => Effect.forkChild(execute(n)))
        yield* untilTrue(() => readCount >= 2 * NUMBERS.length)
        isSlow = false
        yield* Fiber.interruptAll(callers.splice(19, 1))
        yield* Fiber.joinAll(callers)
      })
      yield* recording(slowReads(withWorker(orders.layer, program)))
      assert.notInclude(started, yield* Order.executionId({ n: 20 }))
      orders.assertRanOnce(NUMBERS.filter((n) => n !== 20))
    })
  )
}))
