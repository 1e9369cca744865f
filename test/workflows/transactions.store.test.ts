/** Tests `startTx`, `completeTx` and `activityTx`, and values that cannot be stored. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Layer, Option, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, Jobs, Tenant, type Transaction } from "effect-dgen"
import { StrictMode } from "effect-dgen/testing"
import { Activity, DurableDeferred, Workflow, type WorkflowEngine } from "effect/workflow"
import { Account, at, balances, makeBank, Overdrawn } from "../server/extensions/transactional/bank.ts"
import { untilTrue } from "../support/until.ts"
import { atOnce } from "../support/within.ts"
import { untilStatus } from "./observe.ts"
import {
  defectOf,
  define,
  Gate,
  increment,
  openGate,
  readCounter,
  startProcess,
  tokenOf,
  untilResult,
  workflowSuite
} from "./support.ts"

const Flow = define("Flow")
const HUGE = "x".repeat(4_100_000)

workflowSuite("transactions", (test) => {
  test(
    "startTx returns the execution id that Effect computes",
    Effect.gen(function*() {
      const Named = Workflow.make("Bestellung/ü😀", {
        payload: { key: Schema.String },
        idempotencyKey: ({ key }) => key
      })
      for (const key of ["", "a:b", "日本語😀"]) {
        assert.strictEqual(
          yield* Tenant.transact(Effect.map(DgenWorkflow.startTx(Named, { key }), ({ executionId }) => executionId)),
          yield* Named.executionId({ key })
        )
      }
    })
  )

  test(
    "startTx and completeTx take effect only if their transaction commits",
    Effect.gen(function*() {
      yield* startProcess(Flow.toLayer(() => DurableDeferred.await(Gate)))
      const abort = <A>(effect: Effect.Effect<A, never, Transaction.Transaction>) =>
        Effect.flip(Tenant.transact(Effect.flatMap(effect, Effect.fail)))
      const id = yield* Flow.executionId({ n: 1 })
      yield* abort(DgenWorkflow.startTx(Flow, { n: 1 }))
      const token = yield* tokenOf(Flow, 1)
      yield* abort(DgenWorkflow.completeTx(Gate, { token, exit: Exit.succeed("aborted") }))
      yield* Effect.sleep(200)
      assert.isTrue(Option.isNone(yield* Flow.poll(id)))
      yield* Tenant.transact(Effect.replicateEffect(DgenWorkflow.startTx(Flow, { n: 1 }), 2))
      yield* untilResult(Flow, 1, "Suspended")
      yield* Tenant.transact(DgenWorkflow.completeTx(Gate, { token, exit: Exit.succeed("committed") }))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "committed")
    })
  )

  test(
    "a handler starts and signals a workflow in its own commit, in strict mode",
    Effect.gen(function*() {
      class Desk extends DgenServer.Service<Desk>()("Desk", {
        state: Schema.String,
        messages: { Open: DgenServer.call(), Approve: DgenServer.call() }
      }) {}
      const behaviour = Desk.behaviour({
        init: Effect.succeed(""),
        handlers: {
          Open: () =>
            Effect.map(DgenWorkflow.startTx(Flow, { n: 1 }), ({ executionId: id }) => DgenServer.reply(undefined, id)),
          Approve: (_, executionId) => {
            const token = DurableDeferred.tokenFromExecutionId(Gate, { workflow: Flow, executionId })
            const complete = DgenWorkflow.completeTx(Gate, { token, exit: Exit.succeed("approved") })
            return Effect.as(complete, DgenServer.reply(undefined, executionId))
          }
        }
      })
      const count = DgenWorkflow.activityTx({ name: "count", success: Schema.Int, execute: increment("count") })
      yield* startProcess(Flow.toLayer(() => Effect.andThen(count, DurableDeferred.await(Gate))))
      const desk = yield* Desk.start(behaviour, { tuid: ["desk"] })
      yield* desk.call("Open")
      yield* untilResult(Flow, 1, "Suspended")
      yield* desk.call("Approve")
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "approved")
      assert.strictEqual(yield* Tenant.transact(readCounter("count")), 1)
    }).pipe(Effect.provide(StrictMode.layer))
  )

  test(
    "a handler that fails starts nothing, and one whose startTx is too large is dead-lettered at once",
    Effect.gen(function*() {
      const Text = Workflow.make("Text", { payload: { text: Schema.String }, idempotencyKey: () => "" })
      const bank = makeBank()
      bank.scripts.fail = Effect.andThen(DgenWorkflow.startTx(Text, { text: "" }), new Overdrawn({ balance: 0 }))
      bank.scripts.huge = DgenWorkflow.startTx(Text, { text: HUGE })
      yield* bank.host({ deadLetterThreshold: 1_000 })
      const client = yield* Account.client({ tuid: ["ada"] })
      yield* Effect.flip(client.call("Run", "fail"))
      yield* Tenant.transact(Effect.andThen(Effect.flip(bank.account.callTx("Run", "fail", at("bob"))), increment("n")))
      yield* client.cast("RunLater", "huge")
      assert.strictEqual(yield* atOnce(client.call("Add", 1)), 101)
      assert.deepStrictEqual((yield* Tenant.transact(Admin.workflows.list())).items, [])
    })
  )

  test(
    "an activityTx calls a server and adds a job once, and a declared error discards its writes",
    Effect.gen(function*() {
      const Mails = Jobs.make("mails", { data: Schema.Int })
      const bank = makeBank()
      const pay = (amount: number) =>
        DgenWorkflow.activityTx({
          name: `pay ${amount}`,
          success: Schema.Int,
          error: Overdrawn,
          execute: Effect.andThen(Mails.add(amount, amount), bank.add("ada", -amount))
        })
      yield* startProcess(Flow.toLayer(Effect.fnUntraced(function*() {
        const balance = yield* Effect.orDie(pay(30))
        const error = yield* Effect.orDie(Effect.flip(pay(500)))
        return `${balance} ${error._tag} ${yield* DurableDeferred.await(Gate)}`
      })))
      yield* Flow.execute({ n: 1 }, { discard: true })
      yield* untilResult(Flow, 1, "Suspended")
      // The recorded error stays, although the payment would now succeed.
      yield* Tenant.transact(bank.add("ada", 1_000))
      yield* openGate(Flow, 1)
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "70 Overdrawn open")
      assert.deepStrictEqual(yield* balances("ada"), [1_070])
      assert.strictEqual((yield* Tenant.transact(Mails.counts)).pending, 1)
    })
  )

  test(
    "an activityTx waits for a locked server, and any other undeclared error is a defect",
    Effect.gen(function*() {
      const Mails = Jobs.make("mails", { data: Schema.Int })
      let isLocked = false
      const bank = makeBank(Effect.andThen(Effect.sync(() => isLocked = true), Effect.sleep(1_000)))
      yield* bank.host()
      yield* startProcess(Flow.toLayer(({ n }) => {
        const execute = n === 1 ? bank.add("ada", 1) : Effect.as(Effect.replicateEffect(Mails.add("same", 1), 2), 0)
        const activity = DgenWorkflow.activityTx({ name: "tx", success: Schema.Int, error: Overdrawn, execute })
        return Effect.map(Effect.orDie(activity), String)
      }))
      yield* Effect.forkChild((yield* Account.client({ tuid: ["ada"] })).call("Hold"))
      yield* untilTrue(() => isLocked)
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "101")
      assert.match(yield* defectOf(Flow.execute({ n: 2 })), /JobExists|already exists/)
      assert.strictEqual((yield* Tenant.transact(Mails.counts)).pending, 0)
    })
  )

  test.slow(
    "a signal that is too large is refused at its sender, and the deferred stays open",
    Effect.gen(function*() {
      const signal = Effect.as(openGate(Flow, 1, HUGE), "sent")
      yield* startProcess(Flow.toLayer(({ n }) => n === 1 ? DurableDeferred.await(Gate) : signal))
      yield* Flow.execute({ n: 1 }, { discard: true })
      const inTransaction = DgenWorkflow.completeTx(Gate, { workflow: Flow, key: "1", exit: Exit.succeed(HUGE) })
      const senders: ReadonlyArray<Effect.Effect<unknown, unknown, WorkflowEngine.WorkflowEngine | Tenant.Tenant>> = [
        signal,
        Tenant.transact(inTransaction),
        Flow.execute({ n: 2 })
      ]
      for (const send of senders) assert.match(yield* defectOf(send), /the exit of the deferred "gate" is too large/)
      yield* openGate(Flow, 1, "small")
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "small")
    })
  )

  test(
    "at each depth near the limit of nesting, an activity runs once, and whoever asks for the result gets an answer",
    Effect.gen(function*() {
      const Deep = Workflow.make("Deep", {
        payload: { n: Schema.Int },
        success: Schema.Json,
        idempotencyKey: ({ n }) => `${n}`
      })
      const runs: Array<number> = []
      const nest = (n: number) => Effect.sync(() => (runs.push(n), JSON.parse("[".repeat(n) + "]".repeat(n))))
      yield* startProcess(Layer.merge(
        Deep.toLayer(({ n }) => Activity.make({ name: "fetch", success: Schema.Json, execute: nest(n) })),
        Flow.toLayer(({ n }) =>
          Effect.as(
            Effect.andThen(Deep.execute({ n }), Effect.flatMap(Deep.executionId({ n }), (id) => Deep.poll(id))),
            "done"
          )
        )
      ))
      assert.strictEqual(yield* Flow.execute({ n: 496 }), "done")
      for (const n of [497, 498, 499, 500]) assert.include(yield* defectOf(Flow.execute({ n })), "500 levels deep")
      assert.deepStrictEqual(runs, [496, 497, 498, 499, 500])
      yield* Deep.execute({ n: 498 })
    })
  )

  test.slow(
    "a result that is too large or cannot be encoded ends or stops only its own execution",
    Effect.gen(function*() {
      const invalid = 5 as unknown as string
      const activity = (value: string) =>
        Activity.make({ name: "a", success: Schema.String, execute: Effect.succeed(value) })
      const tx = (value: string) =>
        DgenWorkflow.activityTx({ name: "a", success: Schema.String, execute: Effect.as(increment("count"), value) })
      const cases = [
        [Effect.fail(invalid), /the result cannot be encoded: Expected string/],
        [activity(HUGE), /the result of the activity "a" is too large/],
        [activity(invalid), /Expected string/],
        [tx(HUGE), /the result of the activity "a" is too large/],
        [tx(invalid), /the result of the activity "a" cannot be encoded/]
      ] as const
      const successes = [
        [HUGE, /"Flow", execution "\w+": the result is too large: 41\d+ bytes/],
        [invalid, /the result cannot be encoded: Expected string/]
      ] as const
      yield* startProcess(Flow.toLayer(({ n }) => cases[n]?.[0] ?? Effect.succeed(successes[n - 50]?.[0] ?? "fine")))
      for (const [index, [, message]] of successes.entries()) {
        yield* Flow.execute({ n: 50 + index }, { discard: true })
        assert.match((yield* untilStatus("stopped", 50 + index, Flow)).problem!.message, message)
      }
      for (const [n, [, message]] of cases.entries()) assert.match(yield* defectOf(Flow.execute({ n })), message)
      assert.strictEqual(yield* Flow.execute({ n: 100 }), "fine")
      assert.strictEqual(yield* Tenant.transact(readCounter("count")), 0)
    })
  )

  test(
    "values of several chunks survive a replay, and a payload that is too large starts nothing",
    Effect.gen(function*() {
      const Echo = Workflow.make("Echo", {
        payload: { text: Schema.String },
        success: Schema.String,
        idempotencyKey: ({ text }) => String(text.length)
      })
      const text = "y".repeat(250_000)
      yield* startProcess(Echo.toLayer(Effect.fnUntraced(function*(payload) {
        const copy = yield* Activity.make({ name: "a", success: Schema.String, execute: Effect.succeed(payload.text) })
        return copy + (yield* DurableDeferred.await(Gate))
      })))
      const executionId = yield* Echo.execute({ text }, { discard: true })
      yield* Effect.sleep(500)
      const token = DurableDeferred.tokenFromExecutionId(Gate, { workflow: Echo, executionId })
      yield* DurableDeferred.succeed(Gate, { token, value: text })
      assert.isTrue((yield* Echo.execute({ text })) === text + text)
      assert.match(yield* defectOf(Echo.execute({ text: HUGE })), /the payload is too large/)
      assert.match(
        yield* defectOf(Tenant.transact(DgenWorkflow.startTx(Echo, { text: HUGE }))),
        /the payload is too large/
      )
      assert.isTrue(Option.isNone(yield* Echo.poll(yield* Echo.executionId({ text: HUGE }))))
    })
  )

  test.slow(
    "a race of two activityTx calls commits only the winner",
    Effect.gen(function*() {
      const count = (name: string) =>
        DgenWorkflow.activityTx({ name, success: Schema.String, execute: Effect.as(increment(name), name) })
      yield* startProcess(Flow.toLayer(() => Effect.race(count("a"), count("b"))))
      const winner = yield* Flow.execute({ n: 1 })
      const counts = yield* Tenant.transact(Effect.all([readCounter("a"), readCounter("b")]))
      assert.deepStrictEqual(counts, winner === "a" ? [1, 0] : [0, 1])
    })
  )

  test(
    "a timeout or a signal cancels an activityTx whose body does not end, and it commits nothing",
    Effect.gen(function*() {
      let starts = 0
      const execute = Effect.andThen(increment("stuck"), Effect.suspend(() => (starts++, Effect.never)))
      const stuck = DgenWorkflow.activityTx({ name: "stuck", success: Schema.String, execute })
      const limit = Effect.as(Effect.sleep(300), "timeout")
      yield* startProcess(Flow.toLayer(({ n }) => Effect.race(stuck, n === 1 ? limit : DurableDeferred.await(Gate))))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "timeout")
      yield* Effect.all([Flow.execute({ n: 2 }, { discard: true }), untilTrue(() => starts > 1), openGate(Flow, 2)])
      assert.strictEqual(yield* Flow.execute({ n: 2 }), "open")
      assert.deepStrictEqual([starts, yield* Tenant.transact(readCounter("stuck"))], [2, 0])
    })
  )
})
