/** Tests that executions whose commits share a transaction stay as independent as if each committed alone. */
import { assert, it } from "@effect/vitest"
import { Array, Clock, Effect, Exit, Fiber, Latch, Layer, Logger, Metric, Option, Schema, type Scope } from "effect"
import { Backend, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, DurableDeferred, Workflow, type WorkflowEngine } from "effect/workflow"
import { type Faults, run, type World } from "../../../src/testing/Simulation.ts"
import { type CommitHook, failWith, interceptCommits, keyOfWrite } from "../../support/commits.ts"
import { assertConsistent } from "../../support/races.ts"
import { untilTrue } from "../../support/until.ts"

const NUMBERS = Array.range(1, 48)
const ALL = { concurrency: "unbounded" } as const

const options = {
  payload: { n: Schema.Int },
  success: Schema.Int,
  idempotencyKey: ({ n }: { readonly n: number }) => String(n)
}
const Order = Workflow.make("Order", options)
const Approval = DurableDeferred.make("approval")

type Services = WorkflowEngine.WorkflowEngine | Tenant.Tenant

const engine = Layer.provideMerge(DgenWorkflow.layer({ leaseTimeout: "1 minute" }), Tenant.layer(["joint"]))

/** A text in the key of a row that each kind of commit writes. */
const ROWS = { start: "payload", mark: "turn", step: "charge", suspension: "waits", result: "result" } as const

/** Returns the ids of the executions of which a commit sets a row. */
const executionsIn = ({ mutations }: Backend.CommitRequest, row: keyof typeof ROWS): ReadonlyArray<string> => {
  const keys = mutations.filter(({ op }) => op === "set").map((write) =>
    Buffer.from(keyOfWrite(write)).toString("latin1")
  )
  return Array.dedupe(keys.filter((key) => key.includes(ROWS[row])).flatMap((key) => key.match(/[0-9a-f]{32}/) ?? []))
}

/** Records the activities that each order runs. */
const makeOrders = (
  beforeCharge: Effect.Effect<unknown, never, Services | WorkflowEngine.WorkflowInstance> = Effect.void
) => {
  const log = new Map<number, string>()
  const step = (n: number, name: string) =>
    Activity.make({ name, execute: Effect.sync(() => void log.set(n, `${log.get(n) ?? ""}${name} `)) })
  const layer = Order.toLayer(({ n }) =>
    Effect.as(Effect.all([step(n, "reserve"), beforeCharge, step(n, "charge")]), n)
  )
  const assertRanOnce = (numbers: ReadonlyArray<number> = NUMBERS) =>
    assert.deepStrictEqual(numbers.filter((n) => log.get(n) !== "reserve charge "), [])
  return { assertRanOnce, layer, log }
}

const execute = (n: number) => Order.execute({ n })

const approve = (n: number) =>
  Effect.flatMap(
    DurableDeferred.tokenFromPayload(Approval, { workflow: Order, payload: { n } }),
    (token) => DurableDeferred.succeed(Approval, { token, value: undefined })
  )

const withHook = (hook: CommitHook) =>
  Effect.updateService(Backend.Backend, (backend) => interceptCommits(backend, hook))

/** Runs a process with a worker. It starts executions eagerly once that worker has found its queue empty. */
const withWorker = <A, E, E2>(
  workflows: Layer.Layer<never, E2, Services>,
  program: Effect.Effect<A, E, Services | Scope.Scope>
) =>
  Effect.provide(
    Effect.scoped(Effect.delay(Effect.tap(program, assertConsistent), "1 second")),
    Layer.provideMerge(workflows, engine)
  )

/** Runs the program in a simulated process, because only those have the faults and the latency. */
const simulate = (
  program: (world: World) => Effect.Effect<unknown, unknown, Backend.Backend | Scope.Scope>,
  faults: Faults = {},
  seed = 1
) =>
  run(
    { seed, faults: { latencyMillis: 2, ...faults } },
    (world) => Effect.flatMap(world.spawn("main", program(world)), ({ exit }) => Effect.flatten(exit))
  ).pipe(Effect.provide(Logger.layer([])))

/** Executes the orders, and approves them once they are suspended. */
const executeAndApprove = Effect.gen(function*() {
  const callers = yield* Effect.forkChild(Effect.forEach(NUMBERS, execute, ALL))
  yield* Effect.delay(Effect.forEach(NUMBERS, approve, ALL), "10 seconds")
  assert.deepStrictEqual(yield* Fiber.join(callers), NUMBERS)
})

it.live("queued executions share the commits of their starts, marks, steps, suspensions and results", () =>
  simulate(Effect.fnUntraced(function*(world) {
    const orders = makeOrders(DurableDeferred.await(Approval))
    const largest = { start: 0, mark: 0, step: 0, suspension: 0, result: 0 }
    const counting = withHook((request, commit) => {
      const count = (row: keyof typeof ROWS) => executionsIn(request, row).length
      const isOnlyMark = request.mutations.length === count("mark") + 1
      for (const row of ["start", "step", "suspension", "result", ...isOnlyMark ? ["mark"] as const : []] as const) {
        largest[row] = Math.max(largest[row], count(row))
      }
      return commit
    })
    yield* world.spawn("worker", counting(Effect.delay(withWorker(orders.layer, Effect.never), "2 seconds")))
    yield* counting(Effect.provide(executeAndApprove, engine))
    orders.assertRanOnce()
    for (const [row, count] of Object.entries(largest)) assert.isAbove(count, 1, row)
  })))

it.live.each([1, 2, 3])(
  "each activity runs once although responses to joint commits are lost (seed %d)",
  (seed) =>
    simulate(
      () => {
        const orders = makeOrders(DurableDeferred.await(Approval))
        let lostCount = 0
        const counting = withHook((request, commit) =>
          Effect.tapError(commit, ({ isMaybeCommitted }) =>
            Effect.sync(() => {
              if (isMaybeCommitted && executionsIn(request, "mark").length > 1) lostCount++
            }))
        )
        return Effect.map(counting(withWorker(orders.layer, executeAndApprove)), () => {
          orders.assertRanOnce()
          assert.isAbove(lostCount, 0)
        })
      },
      { commitUnknown: 0.4, conflict: 0.05 },
      seed
    )
)

for (const row of ["start", "step", "suspension", "result"] as const) {
  it.live(`a ${row} that is repeated alone, after its joint commit was applied, takes effect once`, () =>
    simulate(() => {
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
    }))
}

for (const row of ["start", "step", "result"] as const) {
  it.live(`a ${row} that the store always refuses keeps no other member from committing`, () =>
    simulate(Effect.fnUntraced(function*() {
      const orders = makeOrders()
      let poisoned: string | undefined
      const refusing = withHook((request, commit) => {
        const ids = executionsIn(request, row)
        if (ids.length > 1) poisoned ??= ids[1]
        return ids.includes(poisoned!) ? failWith("InvalidArgument") : commit
      })
      const program = Effect.gen(function*() {
        const exits = yield* Effect.forEach(NUMBERS, (n) => Effect.exit(Effect.timeout(execute(n), "900 millis")), ALL)
        const [failed, ...others] = NUMBERS.filter((_, index) => Exit.isFailure(exits[index]!))
        assert.deepStrictEqual([yield* Order.executionId({ n: failed! }), ...others], [poisoned])
        orders.assertRanOnce(NUMBERS.filter((n) => n !== failed))
      })
      yield* refusing(withWorker(orders.layer, program))
    })))
}

it.live("a member that has lost its lease unnoticed stores no step, and the others store theirs", () =>
  simulate(
    Effect.fnUntraced(function*(world) {
      const gate = yield* Latch.make()
      const orders = makeOrders(Activity.make({ name: "pack", execute: gate.await }))
      const stored: Array<string> = []
      const recording = withHook((request, commit) =>
        Effect.tap(commit, Effect.sync(() => stored.push(...executionsIn(request, "step"))))
      )
      const fenced = yield* Order.executionId({ n: 20 })
      const fence = Tenant.transact(DgenWorkflow.interruptTx(Order, fenced, { unsafe: true }))
      const program = Effect.gen(function*() {
        const callers = yield* Effect.forkChild(Effect.forEach(NUMBERS, (n) => Effect.exit(execute(n)), ALL))
        const operator = yield* Effect.delay(world.spawn("operator", Effect.provide(fence, engine)), "500 millis")
        yield* Effect.andThen(operator.exit, gate.open)
        const exits = yield* Fiber.join(callers)
        assert.deepStrictEqual(NUMBERS.filter((_, index) => Exit.isFailure(exits[index]!)), [20])
      })
      yield* recording(withWorker(orders.layer, program))
      orders.assertRanOnce(NUMBERS.filter((n) => n !== 20))
      assert.strictEqual(orders.log.get(20), "reserve ")
      assert.notInclude(stored, fenced)
    }),
    { lostWatch: 1 }
  ))

it.live.each([1, 2, 3])(
  "a parent is woken by children that end while it suspends in their worker (seed %d)",
  (seed) => {
    const Tree = Workflow.make("Tree", options)
    const sumOfChildren = (n: number) =>
      Effect.map(Effect.forEach([1, 2, 3], (i) => Tree.execute({ n: 3 * n + i }), ALL), ([a, b, c]) => a! + b! + c!)
    const trees = Tree.toLayer(({ n }) => n < 40 ? sumOfChildren(n) : Effect.succeed(1))
    const leaves = Effect.timeout(Tree.execute({ n: 0 }), "10 seconds")
    return simulate(() => withWorker(trees, Effect.map(leaves, (count) => assert.strictEqual(count, 81))), {}, seed)
  }
)

it.live("a result that wakes a parent notifies other processes at once, whatever shares its commit", () =>
  Effect.gen(function*() {
    const seen: Array<{ readonly isJoint: boolean; readonly isAwaited: boolean | undefined }> = []
    const program = Effect.fnUntraced(function*() {
      const gate = yield* Latch.make()
      const orders = makeOrders(Activity.make({ name: "pack", execute: gate.await }))
      const Parent = Workflow.make("Parent", options)
      const child = yield* Order.executionId({ n: 20 })
      let last: typeof seen[number] | undefined
      const recording = withHook((request, commit) => {
        const ids = executionsIn(request, "result")
        if (ids.includes(child)) last = { isJoint: ids.length > 1, isAwaited: request.isAwaited }
        return commit
      })
      const all = Effect.forEach(
        NUMBERS,
        (n) => Effect.delay(n === 20 ? Parent.execute({ n }) : execute(n), n * 10),
        ALL
      )
      const workflows = Layer.merge(orders.layer, Parent.toLayer(({ n }) => execute(n)))
      yield* recording(withWorker(workflows, Effect.all([all, Effect.delay(gate.open, "800 millis")], ALL)))
      seen.push(last!)
    })
    // The random latencies decide whether the child's result shares its commit.
    for (let seed = 1; seed <= 20 && !seen.some(({ isJoint }) => isJoint); seed++) yield* simulate(program, {}, seed)
    assert.deepStrictEqual(seen.at(-1), { isJoint: true, isAwaited: true })
  }))

it.live("simultaneous starts of one execution run it once", () =>
  simulate(Effect.fnUntraced(function*() {
    const orders = makeOrders()
    const thrice = NUMBERS.flatMap((n) => [n, n, n])
    assert.deepStrictEqual(yield* withWorker(orders.layer, Effect.forEach(thrice, execute, ALL)), thrice)
    orders.assertRanOnce()
  })))

it.live("each start counts in the metrics of its own caller, and warns in that caller's log", () =>
  simulate(Effect.fnUntraced(function*() {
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
  })))

it.live("a stalled store gets about as many starts as it would get transactions, and the rest wait", () =>
  simulate(Effect.fnUntraced(function*() {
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
    yield* stalling(Effect.provide(program, engine))
  })))

for (const holdMillis of [10, 2_000]) {
  it.live(`a caller that leaves during a joint commit of ${holdMillis} ms delays no other, and then sees its start`, () =>
    simulate(Effect.fnUntraced(function*(world) {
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
      yield* world.spawn("worker", Effect.delay(withWorker(orders.layer, Effect.never), holdMillis + 1_000))
      yield* holding(Effect.provide(program, engine))
    })))
}

it.live("a caller that leaves before its joint transaction commits starts nothing", () =>
  simulate(Effect.fnUntraced(function*() {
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
  })))
