/** Tests executions whose code does not fit their history, and executions that lose their processes (rule W13). */
import { assert } from "@effect/vitest"
import { Array, Effect, Fiber, Latch, Option, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, Tenant, Tuple } from "effect-dgen"
import { Activity, DurableDeferred, Workflow } from "effect/workflow"
import { registryPrefix } from "../../src/internal/store/keys/layout.ts"
import { Records, Roles } from "../../src/internal/store/keys/processTables.ts"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { accountOptions, at, makeBank } from "../server/extensions/transactional/bank.ts"
import { captureLogs } from "../server/support.ts"
import { virtualOnly } from "../support/suiteTime.ts"
import { untilTrue } from "../support/until.ts"
import { within } from "../support/within.ts"
import {
  awaitGate,
  awaitSignal,
  concurrently,
  detailOf,
  finish,
  Flow,
  inOrder,
  replayAtGate,
  signal,
  start,
  startFlow,
  storedSleep,
  undoable,
  untilStatus,
  untilWaiting
} from "./observe.ts"
import { type Body, openGate, startProcess, step, workflowSuite } from "./support.ts"

const Receipt = Schema.Struct({ id: Schema.String })
const NewReceipt = Schema.Struct({ id: Schema.String, currency: Schema.String })
type Receipts = typeof Receipt | typeof NewReceipt

const RECEIPT = { id: "r", currency: "EUR" }

const Shipment = (success: Receipts) => Workflow.make("charge", { payload: {}, success, idempotencyKey: () => "" })

/** Each of these records a receipt under the name "charge". */
const RECORDED: Record<string, (schema: Receipts) => Effect.Effect<unknown, never, Effect.Services<Body>>> = {
  "an activity's result": (success) => Activity.make({ name: "charge", success, execute: Effect.succeed(RECEIPT) }),
  "an activity's error": (error) =>
    Effect.ignore(Activity.make({ name: "charge", error, execute: Effect.fail(RECEIPT) })),
  "an activityTx's result": (success) =>
    DgenWorkflow.activityTx({ name: "charge", success, execute: Effect.succeed(RECEIPT) }),
  "a deferred": (success) => {
    const deferred = DurableDeferred.make("charge", { success })
    const complete = Effect.flatMap(
      DurableDeferred.token(deferred),
      (token) => DurableDeferred.succeed(deferred, { token, value: RECEIPT })
    )
    return Effect.andThen(complete, DurableDeferred.await(deferred))
  },
  "a child's result": (success) => Shipment(success).execute({})
}

const order = (log: Array<string>, charge: Effect.Effect<unknown, never, Effect.Services<Body>>) =>
  // A function that handles every failure must not see the mismatch either.
  inOrder(undoable(log, "reserve"), Effect.catchCause(Effect.as(charge, ""), () => step(log, "caught")), awaitGate)

const assertStopped = Effect.fnUntraced(function*(word: string) {
  const { id, problem } = yield* untilStatus("stopped")
  assert.include(problem?.message, word)
  assert.notStrictEqual(Option.getOrUndefined(yield* Flow.poll(id))?._tag, "Complete")
  const { items } = yield* Admin.tenants.problems()
  assert.include(items.map(({ _tag }) => _tag), "stoppedExecution")
})

workflowSuite("code that does not fit", (test) => {
  for (const [name, record] of Object.entries(RECORDED)) {
    test.slow(
      `an execution stops without compensation if ${name} no longer decodes, and a rollback continues it`,
      Effect.gen(function*() {
        const [log, logs] = [[] as Array<string>, captureLogs()]
        yield* startProcess(Shipment(Receipt).toLayer(() => Effect.succeed(RECEIPT)))
        const [old, next] = [order(log, record(Receipt)), order(log, record(NewReceipt))]
        const deployed = yield* Effect.provide(replayAtGate(old, Effect.void, next), logs.layer)
        const caller = yield* Effect.forkChild(finish())
        yield* assertStopped("charge")
        yield* untilTrue(() => /^(Warn|Error) .*charge/m.test(logs.lines.join("\n")))
        yield* Effect.andThen(deployed.stop, startFlow(old))
        assert.deepStrictEqual([yield* Fiber.join(caller), log], ["open", ["reserve"]])
      })
    )
  }

  test.slow(
    "a fix continues all of the executions that a deploy has stopped",
    Effect.gen(function*() {
      const log: Array<string> = []
      const numbers = Array.range(1, 10)
      const version = (schema: Receipts) => startFlow(order(log, RECORDED["an activity's result"]!(schema)))
      const old = yield* version(Receipt)
      for (const n of numbers) yield* Effect.andThen(start(n), untilWaiting("gate", n))
      const broken = yield* Effect.andThen(old.stop, version(NewReceipt))
      for (const n of numbers) yield* openGate(Flow, n)
      for (const n of numbers) yield* untilStatus("stopped", n)
      const { runs } = broken.counts
      yield* Effect.sleep(3_000)
      assert.strictEqual(broken.counts.runs, runs)
      yield* Effect.andThen(broken.stop, version(Receipt))
      for (const n of numbers) assert.strictEqual(yield* Flow.execute({ n }), "open")
      assert.deepStrictEqual(log, numbers.map(() => "reserve"))
    })
  )

  test(
    "an execution stops if its payload no longer decodes, and a rollback continues it",
    Effect.gen(function*() {
      const { errorSchema: error, successSchema: success } = Flow
      const Next = Workflow.make("Flow", { payload: { m: Schema.Int }, success, error, idempotencyKey: () => "" })
      const next = yield* startProcess(Next.toLayer(() => Effect.succeed("next")))
      yield* Effect.all([start(), assertStopped("payload"), next.stop, startFlow(Effect.succeed("old"))])
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "old")
    })
  )

  test.slow(
    "a stopped execution starts no step in its other branches, and keeps their signals and deadlines",
    Effect.gen(function*() {
      const log: Array<string> = []
      const version = (schema: Receipts) =>
        concurrently(
          inOrder(awaitSignal("a"), step(log, "signalled")),
          inOrder(storedSleep("nap", 3_000), step(log, "woken")),
          order([], RECORDED["an activity's result"]!(schema))
        )
      const deployed = yield* replayAtGate(version(Receipt), Effect.void, version(NewReceipt))
      yield* Effect.all([signal("a"), assertStopped("charge"), openGate(Flow, 1), Effect.sleep(3_000)])
      assert.deepStrictEqual(log, [])
      yield* Effect.andThen(deployed.stop, startFlow(version(Receipt)))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "signalled,woken,open")
    })
  )

  test.slow(
    "an interrupt of a stopped execution waits for code that fits, which compensates all of its steps",
    Effect.gen(function*() {
      const log: Array<string> = []
      const version = (schema: Receipts) =>
        order(log, Effect.andThen(RECORDED["an activity's result"]!(schema), Effect.orDie(undoable(log, "pack"))))
      const deployed = yield* replayAtGate(version(Receipt), Effect.void, version(NewReceipt))
      yield* Effect.andThen(Effect.flatMap(start(), (id) => Flow.interrupt(id)), assertStopped("charge"))
      assert.deepStrictEqual(log, ["reserve", "pack"])
      yield* Effect.all([deployed.stop, startFlow(version(Receipt)), untilStatus("interrupted")])
      assert.deepStrictEqual(log.slice(2), ["undo pack", "undo reserve"])
    })
  )

  test.slow(
    "an unsafe interrupt compensates nothing while a result does not decode, and everything after a rollback",
    Effect.gen(function*() {
      const log: Array<string> = []
      const version = (schema: Receipts) => order(log, RECORDED["an activity's result"]!(schema))
      const bad = yield* replayAtGate(version(Receipt), Effect.void, version(NewReceipt))
      yield* Effect.andThen(openGate(Flow, 1), assertStopped("charge"))
      yield* Tenant.transact(Admin.workflows.interrupt("Flow", yield* start(), { unsafe: true }))
      yield* assertStopped("charge")
      assert.deepStrictEqual(log, ["reserve"])
      yield* Effect.all([bad.stop, startFlow(version(Receipt)), untilStatus("interrupted")])
      assert.deepStrictEqual(log, ["reserve", "undo reserve"])
    })
  )

  test(
    "during a rolling deploy, an execution that the new version cannot decode is left to the old one",
    Effect.gen(function*() {
      const version = (schema: Receipts) => order([], RECORDED["an activity's result"]!(schema))
      const numbers = Array.range(1, 6)
      const first = yield* startFlow(version(Receipt))
      for (const n of numbers) yield* Effect.andThen(start(n), untilWaiting("gate", n))
      yield* first.stop
      const next = yield* Effect.replicateEffect(startFlow(version(NewReceipt)), 2)
      const old = yield* startFlow(version(Receipt))
      // The old version cannot claim the first execution until the new one has tried it.
      old.store.isDown = true
      yield* Effect.andThen(openGate(Flow, 1), untilTrue(() => next.some(({ counts }) => counts.runs > 0)))
      old.store.isDown = false
      for (const n of numbers) assert.strictEqual(yield* finish(n), "open")
    })
  )

  for (const processes of [2, 3]) {
    test.slow(
      `an execution that none of ${processes} processes can run stays stopped, and keeps its age through a restart`,
      Effect.gen(function*() {
        const version = (schema: Receipts) => order([], RECORDED["an activity's result"]!(schema))
        const another = Effect.delay(startFlow(version(NewReceipt)), 100)
        const first = yield* replayAtGate(version(Receipt), Effect.void, version(NewReceipt))
        const workers = [first, ...yield* Effect.replicateEffect(another, processes - 1)]
        const countRuns = () => workers.map(({ counts }) => counts.runs)
        const readStart = Effect.map(Admin.tenants.problems(), ({ items }) => items.map(({ startedAt }) => startedAt))
        yield* Effect.all([Effect.sleep(1_000), openGate(Flow, 1), assertStopped("charge")])
        const [runs, startedAt] = [countRuns(), yield* readStart]
        yield* Effect.sleep("25 seconds")
        assert.deepStrictEqual(countRuns(), runs)
        yield* Effect.all([another, untilStatus("running"), assertStopped("charge")])
        assert.deepStrictEqual(yield* readStart, startedAt)
      })
    )
  }

  const LOSERS: Record<string, (log: Array<string>) => Body> = {
    timer: () => storedSleep("loser", "1 day"),
    activity: (log) => step(log, "loser", Effect.never)
  }
  for (const [name, loser] of Object.entries(LOSERS)) {
    test.slow(
      `an execution stops if the new version can only wait for a cancelled ${name}`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const version = (wait: Body) => inOrder(undoable(log, "reserve"), wait, awaitGate)
        const old = version(Effect.race(storedSleep("winner", 900), loser(log)))
        const deployed = yield* replayAtGate(old, Effect.void, version(loser(log)))
        const before = [...log]
        yield* Effect.andThen(openGate(Flow, 1), assertStopped("loser"))
        yield* Effect.andThen(deployed.stop, startFlow(old))
        assert.deepStrictEqual([yield* Flow.execute({ n: 1 }), log], ["open", before])
      })
    )
  }

  test(
    "an old process releases an execution whose activityTx meets a state that a new version has migrated",
    Effect.gen(function*() {
      const state = DgenServer.versions(accountOptions.state)
        .to(Schema.Struct({ cents: Schema.Int }), ({ balance }) => ({ cents: 100 * balance }))
      const { Add } = accountOptions.messages
      class Next extends DgenServer.Service<Next>()("Account", { hosted: true, state, messages: { Add } }) {}
      const next = Next.behaviour({
        init: Effect.succeed({ cents: 0 }),
        handlers: { Add: (amount, { cents }) => DgenServer.reply(cents + amount, { cents: cents + amount }) }
      })
      const version = (add: ReturnType<ReturnType<typeof makeBank>["add"]>) =>
        startFlow(
          Effect.map(
            DgenWorkflow.activityTx({
              name: "add",
              success: Schema.Int,
              execute: Effect.catchTag(add, "Overdrawn", Effect.die)
            }),
            String
          )
        )
      yield* Tenant.transact(next.callTx("Add", 5, at("a")))
      const old = yield* version(makeBank().add("a", 1))
      yield* Effect.all([start(), untilTrue(() => old.counts.runs > 0), Effect.sleep(200)])
      yield* version(next.callTx("Add", 1, at("a")))
      assert.strictEqual(yield* within(5_000, Flow.execute({ n: 1 })), "6")
    })
  )
})

workflowSuite("a canary", (test) => {
  const numbers = Array.range(1, 20)

  /** Lets a canary stop 20 executions, while the only slot of an older process, whose first step is `name`, is taken. */
  const stopWhileBusy = Effect.fnUntraced(function*(name: string) {
    const [log, free] = [[] as Array<string>, Latch.makeUnsafe()]
    const version = (first: string) => (n: number) =>
      n === 0 ? step(log, "busy", free.await) : inOrder(step([], first), awaitGate)
    const first = yield* startFlow(version("quote"))
    for (const n of numbers) yield* Effect.andThen(start(n), untilWaiting("gate", n))
    const older = yield* Effect.andThen(first.stop, startFlow(version(name), { concurrency: 1 }))
    yield* Effect.all([start(0), untilTrue(() => log.length > 0), Effect.sleep(2_000)])
    const canary = yield* startFlow(version("renamed"))
    for (const n of numbers) yield* openGate(Flow, n)
    for (const n of numbers) yield* untilStatus("stopped", n)
    return { canary, free, older }
  })

  for (const end of ["is withdrawn", "crashes", "stays"]) {
    virtualOnly(test.slow)(
      `the executions that it has stopped while the good process was busy continue if it ${end}`,
      Effect.gen(function*() {
        const { canary, free } = yield* stopWhileBusy("quote")
        if (end === "is withdrawn") yield* canary.stop
        canary.store.isDown = end === "crashes"
        yield* Effect.andThen(free.open, Effect.sleep("20 seconds"))
        for (const n of numbers) yield* untilStatus("succeeded", n)
      })
    )
  }

  virtualOnly(test.nightly)(
    "a stopped execution is offered to a worker that is beyond the first page of the process registry",
    Effect.gen(function*() {
      const good = yield* startFlow(inOrder(step([], "quote"), awaitGate))
      yield* Effect.andThen(start(), untilWaiting("gate"))
      good.store.isDown = true
      const canary = yield* startFlow(step([], "renamed"))
      const other = new Uint8Array(1)
      yield* Tenant.transact(withAttempt((tx) =>
        Effect.sync(() => {
          const record = { hostname: "", pid: 0, startedMillis: tx.timeMillis, renewedMillis: tx.timeMillis }
          Records.in(tx.prefix, [other]).set(tx, [], record)
          for (let n = 0; n < 10_000; n++) {
            tx.set(Tuple.pack([other, "host", `${n}`], registryPrefix(tx.prefix)), new Uint8Array(0))
          }
        })
      ))
      yield* Effect.all([openGate(Flow, 1), untilStatus("stopped"), canary.stop])
      yield* Tenant.transact(withAttempt((tx) => Effect.sync(() => Roles.in(tx.prefix, []).clear(tx, [other]))))
      good.store.isDown = false
      assert.strictEqual(yield* within(60_000, Flow.execute({ n: 1 })), "open")
    })
  )

  test.slow(
    "an execution in which a canary has recorded a new step continues after a retry from that step",
    Effect.gen(function*() {
      yield* replayAtGate(inOrder(step([], "added"), awaitGate), Effect.void, awaitGate)
      yield* Effect.all([openGate(Flow, 1), untilStatus("stopped")])
      yield* Tenant.transact(Admin.workflows.retry("Flow", "1", { from: "added" }))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "open")
    })
  )

  virtualOnly(test.slow)(
    "executions that no process can run stay stopped while one is busy, and cost nothing once each has tried them",
    Effect.gen(function*() {
      const { canary, free, older } = yield* stopWhileBusy("other")
      const observe = Effect.map(detailOf(), ({ status, updatedAt }) => [status, updatedAt, canary.counts.runs])
      const before = yield* observe
      assert.deepStrictEqual(yield* Effect.delay(observe, "30 seconds"), before)
      yield* Effect.andThen(free.open, Effect.sleep("30 seconds"))
      assert.isAbove(older.counts.runs, numbers.length)
      const [flow] = (yield* Tenant.transact(Admin.workflows.types())).items
      assert.deepStrictEqual([flow!.counts.stopped, flow!.oldestDueAt], [numbers.length, undefined])
    })
  )
})

workflowSuite("lost runs", (test) => {
  const LIMITED = { leaseTimeout: "1 second", shutdownGrace: "100 millis", maxLostRuns: 2 } as const

  /** Starts a process, and cuts it off once its activity "hang" has begun. */
  const loseRun = Effect.fnUntraced(function*(log: Array<string>, before: Body = Effect.succeed("")) {
    const { length } = log.filter((name) => name === "hang")
    const { store } = yield* startFlow(inOrder(before, step(log, "hang", Effect.never)), LIMITED)
    yield* untilTrue(() => log.filter((name) => name === "hang").length > length)
    store.isDown = true
  })

  test(
    "an execution that has lost maxLostRuns runs stops without compensation, and resume continues it",
    Effect.gen(function*() {
      const log: Array<string> = []
      const id = yield* start()
      yield* Effect.replicateEffect(loseRun(log, undoable(log, "reserve")), 2)
      yield* startFlow(inOrder(undoable(log, "reserve"), step(log, "hang")), LIMITED)
      yield* assertStopped("2 runs in a row were lost without completing an activity. The activity \"hang\" may crash")
      assert.deepStrictEqual(log, ["reserve", "hang", "hang"])
      assert.strictEqual(yield* Effect.andThen(Flow.resume(id), Flow.execute({ n: 1 })), "hang")
    })
  )

  test(
    "an interrupt compensates an execution that has lost its runs, and does not start the fatal activity",
    Effect.gen(function*() {
      const log: Array<string> = []
      const id = yield* start()
      yield* Effect.replicateEffect(loseRun(log, undoable(log, "reserve")), 2)
      yield* startFlow(inOrder(undoable(log, "reserve"), step(log, "hang")), LIMITED)
      yield* Effect.all([untilStatus("stopped"), Flow.interrupt(id), untilStatus("interrupted")])
      assert.deepStrictEqual(log, ["reserve", "hang", "hang", "undo reserve"])
    })
  )

  test(
    "lost runs are counted although each of them delivers a signal",
    Effect.gen(function*() {
      const version = (n: number) => Effect.andThen(signal(`${n}`), awaitSignal(`${n}`))
      yield* start()
      for (const n of [1, 2]) yield* loseRun([], inOrder(...Array.makeBy(n, version)))
      yield* Effect.andThen(startFlow(step([], "hang"), LIMITED), untilStatus("stopped"))
    })
  )

  test(
    "a completed activity resets the count of lost runs",
    Effect.gen(function*() {
      const progress = (count: number) => inOrder(...Array.makeBy(count, (n) => step([], `progress ${n}`)))
      yield* start()
      for (const n of [1, 2, 3, 4]) yield* loseRun([], progress(n))
      yield* startFlow(inOrder(progress(4), step([], "hang")), LIMITED)
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "hang")
    })
  )

  test(
    "graceful shutdowns do not count as lost runs",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* start()
      for (const count of [1, 2, 3, 4]) {
        const { stop } = yield* startFlow(step(log, "hang", Effect.never), LIMITED)
        yield* Effect.andThen(untilTrue(() => log.length === count), stop)
      }
      yield* startFlow(step(log, "hang"), LIMITED)
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "hang")
    })
  )

  for (const processes of [1, 2]) {
    test(
      `outages of the store that outlast the lease do not count as lost runs, with ${processes} of the workers running`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const proceed = Latch.makeUnsafe()
        const workers = yield* Effect.replicateEffect(startFlow(step(log, "long", proceed.await), LIMITED), processes)
        yield* Effect.andThen(start(), untilTrue(() => log.length > 0))
        for (const isDown of [true, false, true, false, true, false, true, false]) {
          for (const { store } of workers) store.isDown = isDown
          yield* Effect.sleep(3_000)
        }
        assert.strictEqual(yield* Effect.andThen(proceed.open, Flow.execute({ n: 1 })), "long")
      })
    )
  }
})
