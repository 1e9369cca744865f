/** Tests how an operator finds an execution: by key, by time and from a server, and through its logs and stacks. */
import { assert } from "@effect/vitest"
import { Cause, Clock, Effect, Fiber, Latch, Layer, Logger, Redacted, Schema, Stream } from "effect"
import { Admin, DgenServer, DgenWorkflow, Tenant } from "effect-dgen"
import { RpcTest } from "effect/rpc"
import { Activity, Workflow, WorkflowProxy, WorkflowProxyServer } from "effect/workflow"
import * as Ranges from "../../src/internal/base/encoding/tuple/ranges.ts"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import type { ExecutionListOptions } from "../../src/internal/tools/admin/workflows/list.ts"
import { repeatable } from "../../src/internal/workflows/replay/fiberStates.ts"
import * as Layout from "../../src/internal/workflows/storage/layout.ts"
import { until, untilTrue } from "../support/until.ts"
import {
  awaitGate,
  Child,
  concurrently,
  detailOf,
  Flow,
  inOrder,
  start,
  startFlow,
  untilStatus,
  withAndWithoutCache
} from "./observe.ts"
import { type Body, countRows, openGate, startProcess, step, untilResult, workflowSuite } from "./support.ts"

const { transact } = Tenant
const { workflows } = Admin

const Order = Workflow.make("Order", { payload: { key: Schema.String }, idempotencyKey: ({ key }) => key })

const startOrder = (key: string) =>
  Effect.map(transact(DgenWorkflow.startTx(Order, { key })), ({ executionId }) => executionId)

const search = (text: string) =>
  Effect.map(transact(Admin.search(text)), ({ items }) => items.filter((item) => item._tag === "Execution"))

const searchKeys = (text: string) => Effect.map(search(text), (items) => items.map((item) => item.idempotencyKey))

/** The start of a key in the index of starting servers. */
const STARTED_BY = "\u0001\u0002started\0"

const countRowsWith = (text: string) =>
  transact(withAttempt((tx) => {
    const { begin, end } = Ranges.subtree(tx.prefix)
    return Effect.map(
      tx.getRange(begin, end),
      (rows) => rows.filter(({ key, value }) => Buffer.concat([key, value]).includes(text)).length
    )
  }))

/** Returns the lines of failed executions, and a wrapper for the processes that log them. */
const captureFailures = () => {
  const lines: Array<string> = []
  const logger = Logger.make(({ cause, logLevel, message }) => {
    if (logLevel === "Error") lines.push(`${message} ${Cause.pretty(cause)}`)
  })
  return { lines, logged: Effect.provide(Logger.layer([logger])) }
}

class Desk extends DgenServer.Service<Desk>()("Desk", {
  state: Schema.Null,
  messages: {
    Open: DgenServer.call({ payload: Schema.String }),
    Ended: DgenServer.cast({ payload: DgenServer.ActionEnded() })
  },
  actions: {
    Act: Schema.String,
    Durable: DgenServer.durable({ payload: Schema.String, onEnd: "Ended" })
  }
}) {}

const deskBehaviour = Desk.behaviour({
  init: Effect.succeed(null),
  handlers: {
    Ended: (_, state, { tuid }) =>
      Effect.as(DgenWorkflow.startTx(Order, { key: `continuation ${String(tuid).length}` }), DgenServer.noReply(state)),
    Open: (key) =>
      Effect.as(
        DgenWorkflow.startTx(Order, { key: `${key} handler` }),
        DgenServer.reply(undefined, null, [
          Desk.action("Act", `${key} action`),
          Desk.action("Durable", `${key} durable`)
        ])
      )
  }
})

const act = (key: string) => Effect.asVoid(Order.execute({ key }, { discard: true }))

const openDesk = (tuid: string, key: string) =>
  Effect.gen(function*() {
    const actions = yield* Layer.build(Desk.layerActions({ Act: act, Durable: act }))
    const desk = yield* Effect.provideContext(Desk.start(deskBehaviour, { tuid: [tuid] }), actions)
    yield* desk.call("Open", key)
    return (yield* until(transact(workflows.startedBy("Desk", [tuid])), ({ items }) => items.length >= 4)).items
  })

workflowSuite("finding by key, time and server", (test) => {
  test(
    "an execution is listed and found with its idempotency key, however it was started",
    Effect.gen(function*() {
      const { run } = yield* startProcess(Layer.merge(
        Order.toLayer(() => Effect.void),
        Flow.toLayer(() => Effect.as(Order.execute({ key: "order-child" }), ""))
      ))
      yield* run(Order.execute({ key: "order-eager" }))
      yield* Order.execute({ key: "order-remote" })
      yield* Order.execute({ key: "order-discard" }, { discard: true })
      yield* (yield* RpcTest.makeClient(WorkflowProxy.toRpcGroup([Order]))).Order({ key: "order-proxy" })
      yield* Flow.execute({ n: 1042 })
      const id = yield* startOrder("order-tx")
      const keys = ["child", "discard", "eager", "proxy", "remote", "tx"].map((name) => `order-${name}`)
      assert.deepStrictEqual(yield* searchKeys("order-"), keys)
      assert.deepStrictEqual(yield* search("order-tx"), [{
        _tag: "Execution",
        workflow: "Order",
        id,
        idempotencyKey: "order-tx"
      }])
      assert.deepStrictEqual([yield* searchKeys("1042"), yield* searchKeys("order-z")], [["1042"], []])
      const { items } = yield* transact(workflows.list({ workflow: "Order" }))
      assert.sameMembers(items.map(({ idempotencyKey }) => idempotencyKey), keys)
      assert.strictEqual((yield* transact(workflows.get("Order", id))).idempotencyKey, "order-tx")
    }).pipe(Effect.provide(WorkflowProxyServer.layerRpcHandlers([Order])))
  )

  test(
    "a long, non-ASCII or malformed key is found as a whole and by its start",
    Effect.gen(function*() {
      const long = `é${"😀".repeat(20_000)}`
      const keys = [`${long}a`, `${long}b`, "日本語\0x", "日本語", "lone \ud83d", " padded ", "[\"a\",1]", "\"quoted\""]
      const ids = yield* Effect.forEach(keys, startOrder)
      for (const [index, key] of keys.entries()) {
        assert.strictEqual((yield* search(key))[0]?.id, ids[index])
        for (const length of [3, 501, 5_001]) {
          assert.include((yield* search(key.slice(0, length))).map(({ id }) => id), ids[index])
        }
      }
      const { idempotencyKey } = yield* transact(workflows.get("Order", ids[0]!))
      assert.strictEqual(idempotencyKey, `${long.slice(0, 999)}…${ids[0]}`)
    })
  )

  test(
    "a key is stored nowhere if the payload has a redacted field, and is hidden once a later version redacts one",
    Effect.gen(function*() {
      const old = yield* startOrder("visible")
      const payload = { key: Schema.Array(Schema.RedactedFromValue(Schema.String)) }
      const Secret = Workflow.make("Order", { payload, idempotencyKey: ({ key }) => `key-${Redacted.value(key[0]!)}` })
      const { lines, logged } = captureFailures()
      yield* transact(DgenWorkflow.startTx(Secret, { key: [Redacted.make("1")] }))
      assert.deepStrictEqual([yield* search("visible"), yield* search("key-1")], [[], []])
      assert.isUndefined((yield* transact(workflows.get("Order", old))).idempotencyKey)
      assert.notInclude(JSON.stringify(yield* transact(workflows.list())), "visible")
      yield* transact(workflows.remove("Order", old, { force: true }))
      const { run } = yield* logged(startProcess(Secret.toLayer(() => Effect.die("broken"))))
      yield* run(Secret.execute({ key: [Redacted.make("2")] }, { discard: true }))
      yield* untilTrue(() => lines.length === 2)
      assert.deepStrictEqual([yield* countRowsWith("key-"), lines.filter((line) => line.includes("key"))], [0, []])
    })
  )

  test(
    "an execution whose key is different on each call is not stored under a wrong key",
    Effect.gen(function*() {
      let count = 0
      const Random = Workflow.make("Random", { payload: {}, idempotencyKey: () => `call-${count++}` })
      const id = yield* Random.execute({}, { discard: true })
      assert.isUndefined((yield* transact(workflows.get("Random", id))).idempotencyKey)
    })
  )

  test(
    "a list is filtered by start time together with status, on every page",
    Effect.gen(function*() {
      yield* startFlow((n) => n % 2 === 0 ? Effect.fail("no") : Effect.succeed(""))
      const times: Array<number> = []
      for (let n = 0; n < 7; n++) {
        yield* Effect.andThen(Effect.exit(Flow.execute({ n })), Effect.sleep(5))
        times.push((yield* detailOf(n)).startedAt.epochMilliseconds)
      }
      const keys = (options: ExecutionListOptions) =>
        Effect.map(
          Stream.runCollect(workflows.listAll(options)),
          (rows) => rows.map((row) => row.idempotencyKey).join("")
        )
      const range = { startedAfter: new Date(times[2]!), startedBefore: new Date(times[6]!).toISOString() }
      for (const limit of [1, 100]) {
        assert.strictEqual(yield* keys({ ...range, limit }), "5432")
        assert.strictEqual(yield* keys({ ...range, limit, status: "failed", workflow: "Flow" }), "42")
      }
      assert.deepStrictEqual(
        [yield* keys({ startedAfter: times[5] }), yield* keys({ startedBefore: times[1] })],
        ["65", "0"]
      )
      for (const options of [{ startedAfter: "soon" }, { startedAfter: 2, startedBefore: 1 }]) {
        assert.deepInclude(yield* Effect.flip(transact(workflows.list(options))), { option: "startedAfter" })
      }
    })
  )

  test(
    "a server lists the executions that its handlers, actions and continuations have started, and each links back",
    Effect.gen(function*() {
      yield* Layer.build(Order.toLayer(({ key }) => key === "child" ? Effect.void : Effect.asVoid(act("child"))))
      const tuid = "x".repeat(8_000)
      const [rows] = [yield* openDesk(tuid, "a"), yield* openDesk("other", "b")]
      assert.sameMembers(rows.map((row) => row.idempotencyKey), [
        "a handler",
        "a action",
        "a durable",
        "continuation 8000"
      ])
      const first = yield* transact(workflows.startedBy("Desk", [tuid], { limit: 2 }))
      const second = yield* transact(workflows.startedBy("Desk", [tuid], { cursor: first.cursor }))
      assert.deepStrictEqual([...first.items, ...second.items].map(({ id }) => id), rows.map(({ id }) => id))
      for (const { id } of rows) {
        const { startedBy } = yield* transact(workflows.get("Order", id))
        assert.deepStrictEqual([startedBy?.definition, startedBy?.tuid.elements], ["Desk", [tuid]])
      }
      const [child] = yield* until(search("child"), ({ length }) => length > 0)
      assert.isUndefined((yield* transact(workflows.get("Order", child!.id))).startedBy)
    })
  )

  test(
    "the index rows of an execution are removed with it, even if its state row is damaged, and are checked",
    Effect.gen(function*() {
      const [damaged, lost, ...others] = (yield* openDesk("desk", "a")).map(({ id }) => ({ workflow: "Order", id }))
      const setIndexRows = (state: Layout.State, isPresent: boolean) =>
        transact(withAttempt((tx) =>
          Effect.sync(() => {
            for (const key of Layout.originRows(tx, lost!, state)) {
              if (isPresent) tx.set(key, Uint8Array.of())
              else tx.clear(key)
            }
          })
        ))
      const findings = Effect.map(Stream.runCollect(Admin.tenants.check()), (all) => all.map(({ kind }) => kind))
      const state = (yield* transact(withAttempt((tx) => Layout.readState(tx, lost!))))!
      assert.deepStrictEqual(yield* Effect.andThen(setIndexRows(state, false), findings), ["missing", "missing"])
      yield* transact(
        withAttempt((tx) => Effect.sync(() => tx.set(Layout.keyOf(tx, damaged!, "state"), Uint8Array.of(193))))
      )
      for (const { id } of [damaged!, lost!, ...others]) yield* transact(workflows.remove("Order", id, { force: true }))
      assert.strictEqual(yield* countRowsWith(STARTED_BY), 0)
      assert.deepStrictEqual(yield* Effect.andThen(setIndexRows(state, true), findings), ["orphan", "orphan"])
      yield* setIndexRows(state, false)
      yield* openDesk("other", "b")
      yield* startProcess(Order.toLayer(() => Effect.void), { retention: "1 second" })
      yield* until(countRows, (count) => count === 0)
      assert.strictEqual(yield* countRowsWith(STARTED_BY), 0)
    })
  )
})

const untilActivities = (expected: string, n = 1) =>
  until(
    detailOf(n),
    ({ activities }) => activities.map(({ attempt, name }) => `${name} ${attempt}`).join() === expected
  )

workflowSuite("activities in progress", (test) => {
  test.slow(
    "an execution shows its activities in progress with their attempts, until each ends or is cancelled",
    Effect.gen(function*() {
      const [latch, attempts] = [Latch.makeUnsafe(), [] as Array<number>]
      const attempt = Effect.flatMap(
        Clock.currentTimeMillis,
        (now) => attempts.push(now) === 1 ? Effect.fail("busy") : latch.await
      )
      const hang = Effect.race(step([], "hang", Effect.never), awaitGate)
      const work = concurrently(Activity.retry(step([], "charge", attempt), { times: 1 }), inOrder(hang))
      yield* startFlow(inOrder(work, Effect.as(repeatable(Effect.promise(() => new Promise(() => {}))), "")))
      yield* start()
      const { activities } = yield* untilActivities("hang 1,charge 2")
      assert.approximately(activities[1]!.startedAt.epochMilliseconds, attempts[1]!, 100)
      yield* Effect.andThen(latch.open, untilActivities("hang 1"))
      yield* Effect.andThen(openGate(Flow, 1), untilActivities(""))
    })
  )

  test(
    "a report of activities does not outlive its run",
    Effect.gen(function*() {
      const latch = Latch.makeUnsafe()
      yield* startFlow((n) => inOrder(step([], "slow", latch.await), n === 1 ? awaitGate : Effect.succeed("")))
      yield* Effect.forEach([1, 2, 3], (n) => start(n))
      const [, , { id }] = yield* Effect.all([
        untilActivities("slow 1"),
        untilActivities("slow 1", 2),
        untilActivities("slow 1", 3)
      ])
      yield* Effect.andThen(transact(workflows.remove("Flow", id, { force: true })), latch.open)
      const { activities, waits } = yield* untilStatus("suspended")
      assert.deepStrictEqual([activities, waits.map(({ name }) => name)], [[], ["gate"]])
      yield* untilStatus("succeeded", 2)
      assert.strictEqual(yield* countRowsWith("waits"), 1)
    })
  )
})

workflowSuite("failures", (test) => {
  const explode = () =>
    new Error("the card was refused", {
      cause: new RangeError("timeout", { cause: { token: Redacted.make("hunter2") } })
    })

  test(
    "a defect is shown with its stack and its causes, without redacted values",
    Effect.gen(function*() {
      yield* startFlow(step([], "charge", Effect.suspend(() => Effect.die(explode()))))
      yield* start()
      const { result, steps } = yield* untilStatus("failed")
      for (const exit of [result!, steps.items[0]!.exit!]) {
        assert.strictEqual(exit.defect, "Error: the card was refused")
        assert.match(exit.stack!, /^Error: the card was refused\n +at explode .*finding\.store\.slow\.test\.ts/)
        assert.match(exit.stack!, /\nCaused by: RangeError: timeout\n +at explode [^]*\nCaused by: .*token.*<redacted>/)
      }
      assert.strictEqual(yield* countRowsWith("hunter2"), 0)
    })
  )

  test(
    "a failure is logged once with its key and cause, unless a caller in that process waits for it",
    Effect.gen(function*() {
      const { lines, logged } = captureFailures()
      const fail = (n: number): Body => n % 2 === 0 ? Effect.fail(`no stock ${n}`) : Effect.die(explode())
      const { run } = yield* logged(startFlow((n) => n < 10 ? fail(n) : inOrder(awaitGate, fail(n))))
      const id = yield* run(start(1))
      yield* transact(DgenWorkflow.startTx(Flow, { n: 2 }))
      yield* Effect.all([Effect.exit(Flow.execute({ n: 3 })), Effect.exit(run(Flow.execute({ n: 4 })))])
      const [gone, waiting] = yield* Effect.forEach(
        [10, 11, 12],
        (n) => Effect.tap(Effect.forkChild(run(Flow.execute({ n }))), untilResult(Flow, n, "Suspended"))
      )
      yield* Fiber.interrupt(gone!)
      yield* Effect.all([openGate(Flow, 10), openGate(Flow, 11), Flow.interrupt(yield* Flow.executionId({ n: 12 }))])
      yield* Effect.all([Fiber.await(waiting!), untilStatus("failed", 10), untilStatus("interrupted", 12)])
      yield* untilTrue(() => lines.length >= 4)
      yield* Effect.andThen(Effect.exit(Flow.execute({ n: 1 })), Effect.sleep(100))
      assert.sameMembers(lines.map((line) => /key "(\d+)"/.exec(line)?.[1]), ["1", "2", "3", "10"])
      const line = lines.find((each) => each.includes(id))!
      assert.include(line, `workflow "Flow", execution "${id}", key "1": the execution has failed`)
      assert.match(line, /the card was refused[^]*at explode[^]*timeout/)
      assert.deepStrictEqual([lines.join().includes("no stock 2"), lines.join().includes("hunter2")], [true, false])
    })
  )

  withAndWithoutCache(
    test,
    "a failed child is logged unless its parent waits for it",
    (options) =>
      Effect.gen(function*() {
        const { lines, logged } = captureFailures()
        const parent = inOrder(
          Child.execute({ n: 1 }, { discard: true }),
          Child.execute({ n: 2 }, { discard: true }),
          Effect.as(Effect.timeoutOption(Child.execute({ n: 2 }), "2 seconds"), ""),
          Effect.flip(Child.execute({ n: 3 }))
        )
        const children = Child.toLayer(() => inOrder(awaitGate, Effect.fail("no")))
        yield* logged(startProcess(Layer.merge(Flow.toLayer(() => parent), children), options))
        yield* Effect.andThen(start(), untilResult(Child, 3, "Suspended"))
        for (const n of [1, 2, 3]) {
          yield* untilStatus("suspended")
          yield* Effect.andThen(openGate(Child, n), untilStatus("failed", n, Child))
          if (n < 3) yield* untilTrue(() => lines.length >= n)
        }
        yield* Flow.execute({ n: 1 })
        assert.deepStrictEqual(lines.map((line) => /key "(\d+)"/.exec(line)?.[1]), ["1", "2"])
      })
  )

  test(
    "an execution that stops under SuspendOnFailure or whose result cannot be stored is logged",
    Effect.gen(function*() {
      const { lines, logged } = captureFailures()
      yield* logged(startProcess(Layer.merge(
        Child.annotate(Workflow.SuspendOnFailure, true).toLayer(() => Effect.fail("no stock")),
        Flow.toLayer(() => Effect.succeed(1 as never))
      )))
      yield* Effect.andThen(Child.execute({ n: 1 }, { discard: true }), untilTrue(() => lines.length === 1))
      yield* Effect.andThen(start(), untilTrue(() => lines.length === 2))
      assert.match(lines.join(), /has failed and is stopped[^]*no stock[^]*the result cannot be encoded/)
    })
  )
})
