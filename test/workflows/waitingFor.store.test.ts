/** Tests what the tools say about an execution's children, its callers, and its activities that were cut off. */
import { assert } from "@effect/vitest"
import { Array, Effect, Latch, Redacted, Schema } from "effect"
import { Admin, DurableMailbox, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { formatOutcome } from "../../src/internal/tools/admin/display/steps.ts"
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
  undoable,
  untilStatus
} from "./observe.ts"
import { AT, call, makeWorld, release, startBank, untilCall } from "./serverCalls/bank.ts"
import { type Body, startProcess, step, workflowSuite } from "./support.ts"

const { transact } = Tenant

const interrupt = (unsafe: boolean) => transact(Admin.workflows.interrupt("Flow", "1", { unsafe }))

/** Returns each step as its name and its outcome, once the execution has this status. */
const outcomesAt = (status: Admin.ExecutionStatus) =>
  Effect.map(untilStatus(status), ({ steps }) =>
    steps.items.filter(({ kind }) => kind === "activity")
      .map(({ exit, isCutOff, name }) => `${name} ${isCutOff ? "cut off" : exit?.outcome}`).toSorted())

const failLater = (log: Array<string>) =>
  step(log, "flight", Effect.andThen(Effect.sleep(3_000), Effect.fail("sold out")))

workflowSuite("activities that were cut off", (test) => {
  test(
    "an activity that an unsafe interrupt has cut off is a step, from its start to the interrupt",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* startFlow(inOrder(step(log, "reserve", Effect.sleep(5_000)), step(log, "charge", Effect.never)))
      yield* Effect.all([
        start(),
        Effect.sleep(5_000),
        untilTrue(() => log.length === 2),
        Effect.sleep(20_000),
        interrupt(true)
      ])
      assert.deepStrictEqual(yield* outcomesAt("interrupted"), ["charge cut off", "reserve succeeded"])
      const [reserve, charge] = (yield* detailOf()).steps.items
      assert.closeTo(charge!.startedAt.epochMilliseconds, reserve!.endedAt!.epochMilliseconds, 1_000)
      assert.isAtLeast(charge!.endedAt!.epochMilliseconds - charge!.startedAt.epochMilliseconds, 20_000)
    })
  )

  test(
    "an activity that a safe interrupt has kept from starting is not a step",
    Effect.gen(function*() {
      const [log, latch] = [[] as Array<string>, Latch.makeUnsafe()]
      yield* startFlow(
        inOrder(step(log, "reserve", latch.await), concurrently(step(log, "charge"), undoable(log, "ship")))
      )
      yield* Effect.all([
        start(),
        untilTrue(() => log.length === 1),
        Effect.sleep(1_000),
        interrupt(false),
        Effect.sleep(1_000),
        latch.open
      ])
      assert.deepStrictEqual([yield* outcomesAt("interrupted"), log], [["reserve succeeded"], ["reserve"]])
    })
  )

  test(
    "the siblings of a failed activity are steps, and the pages have each of them once",
    Effect.gen(function*() {
      const hotels = Array.makeBy(5, (n) => `hotel ${n}`)
      yield* startFlow(concurrently(...hotels.map((name) => step([], name, Effect.never)), failLater([])))
      yield* Effect.andThen(start(), Effect.sleep(3_000))
      assert.deepStrictEqual(yield* outcomesAt("failed"), ["flight failed", ...hotels.map((name) => `${name} cut off`)])
      const names: Array<string> = []
      let cursor: string | undefined
      do {
        const { steps } = yield* transact(Admin.workflows.get("Flow", "1", { limit: 2, cursor }))
        assert.isAtMost(steps.items.length, 2)
        names.push(...steps.items.map(({ name }) => name))
        cursor = steps.cursor
      } while (cursor !== undefined)
      assert.deepStrictEqual(names.toSorted(), ["flight", ...hotels])
    })
  )

  test(
    "an activity that has not started when its sibling fails is not a step",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* startFlow(inOrder(step(log, "quote"), concurrently(step(log, "hotel"), Effect.fail("invalid"))))
      yield* start()
      assert.deepStrictEqual([yield* outcomesAt("failed"), log], [["quote succeeded"], ["quote"]])
    })
  )

  test(
    "an activity that has timed out is a step while the execution goes on",
    Effect.gen(function*() {
      const charge = Effect.as(Effect.timeoutOption(step([], "charge", Effect.never), 5_000), "")
      yield* startFlow(inOrder(charge, awaitGate))
      yield* Effect.andThen(start(), Effect.sleep(6_000))
      assert.deepStrictEqual(yield* outcomesAt("suspended"), ["charge cut off"])
    })
  )
})

/** Runs a parent that awaits `count` children, and goes on after their failures. Then it waits for the gate. */
const startParent = Effect.fnUntraced(function*(count: number, child: (n: number) => Body) {
  const children = Array.makeBy(count, (n) => Effect.orElseSucceed(Child.execute({ n }), () => ""))
  yield* startProcess(Child.toLayer(({ n }) => child(n)))
  yield* Effect.andThen(startFlow(inOrder(concurrently(...children), awaitGate)), start())
})

const untilAtGate = until(detailOf(), ({ waits }) => waits[0]?.name === "gate")

const Secret = Workflow.make("Secret" as string, {
  payload: { pin: Schema.Redacted(Schema.String) },
  error: Schema.Redacted(Schema.String),
  idempotencyKey: ({ pin }) => Redacted.value(pin)
})

workflowSuite("the children and the callers of an execution", (test) => {
  test(
    "children are counted by status, and the pages of a filter have each failed one with its key and its error",
    Effect.gen(function*() {
      yield* startParent(9, (n) => n === 0 ? awaitGate : n % 2 === 1 ? Effect.fail(`error ${n}`) : Effect.succeed(""))
      yield* until(detailOf(), ({ waits }) => waits.length === 1 && waits[0]!.childStatus === "suspended")
      const counts = { running: 0, suspended: 1, stopped: 0, succeeded: 4, failed: 4, interrupted: 0 }
      assert.deepStrictEqual(yield* Admin.workflows.countChildren("Flow", "1"), { total: 9, counts, isAtLeast: false })
      assert.deepInclude(yield* Admin.workflows.countChildren("Flow", "1", { limit: 8 }), { total: 8, isAtLeast: true })
      const first = yield* Admin.workflows.children("Flow", "1", { status: "failed", limit: 3 })
      const rest = yield* Admin.workflows.children("Flow", "1", { status: "failed", cursor: first.cursor })
      const failed = [...first.items, ...rest.items].map(({ failure, idempotencyKey }) =>
        `${idempotencyKey} ${failure?.value?._tag === "Shown" && failure.value.value}`
      )
      assert.deepStrictEqual(failed.toSorted(), [1, 3, 5, 7].map((n) => `${n} error ${n}`))
      assert.deepStrictEqual([first.items.length, rest.cursor], [3, undefined])
      assert.strictEqual((yield* Effect.flip(Admin.workflows.children("Flow", "2")))._tag, "NameNotFound")
    })
  )

  test(
    "a child that is retried later keeps its duration in the parent, and is counted by its new status",
    Effect.gen(function*() {
      let isBroken = true
      const work = Effect.andThen(Effect.sleep(3_000), () => isBroken ? Effect.fail("down") : Effect.void)
      yield* Effect.all([startParent(1, () => step([], "flash", work)), Effect.sleep(3_000)])
      const [before] = (yield* untilAtGate).steps.items
      isBroken = false
      yield* Effect.all([
        Effect.sleep(60_000),
        transact(Admin.workflows.retry("Child", "0")),
        untilStatus("succeeded", 0, Child)
      ])
      assert.deepStrictEqual((yield* detailOf()).steps.items, [{ ...before!, childStatus: "succeeded" }])
      assert.deepInclude((yield* Admin.workflows.countChildren("Flow", "1")).counts, { succeeded: 1, failed: 0 })
    })
  )

  test(
    "a failed child that was removed stays in the list, with the failure that its parent has received",
    Effect.gen(function*() {
      yield* Effect.all([
        startParent(1, () => Effect.fail("down")),
        untilAtGate,
        transact(Admin.workflows.remove("Child", "0"))
      ])
      const [row] = (yield* Admin.workflows.children("Flow", "1", { status: "failed" })).items
      assert.deepNestedInclude(row, { isRemoved: true, "failure.value.value": "down" })
    })
  )

  test(
    "the key and the error of a child or a caller are hidden if they are secret",
    Effect.gen(function*() {
      const execute = (pin: string) => Effect.as(Effect.ignore(Secret.execute({ pin: Redacted.make(pin) })), "")
      yield* startBank()
      yield* startProcess(
        Secret.toLayer(({ pin }) =>
          Redacted.value(pin) === "hunter2" ? Effect.fail(pin) : Effect.asVoid(Effect.orDie(call("Hold", "a")))
        )
      )
      yield* Effect.andThen(startFlow(inOrder(execute("hunter2"), execute("hunter3"))), start())
      const callers = yield* until(
        Effect.option(transact(Admin.workflows.callers(...AT))),
        (page) => page._tag === "Some" && page.value.items.length === 1
      )
      const children = yield* Admin.workflows.children("Flow", "1")
      assert.lengthOf(children.items, 2)
      assert.notInclude(JSON.stringify([callers, children, yield* detailOf()]), "hunter")
    })
  )

  test(
    "a server lists the executions that wait for it, until they have their replies",
    Effect.gen(function*() {
      yield* startBank({ ...makeWorld(), bug: "throws" })
      yield* startFlow((n) => call(n === 1 ? "Pay" : "Hold", `ref ${n}`))
      yield* Effect.all([start(1), untilCall("requeue", 1), start(2), untilCall("replyTo", 2)])
      const list = Effect.map(
        transact(Admin.workflows.callers(...AT)),
        ({ items }) => items.toSorted((a, b) => a.call.name.localeCompare(b.call.name))
      )
      const rows = yield* list
      assert.deepStrictEqual(rows.map(({ call, idempotencyKey }) => [idempotencyKey, call.tag, call.waitsFor]), [
        ["1", "Pay", "requeue"],
        ["2", "Hold", "replyTo"]
      ])
      const { deadLetter, deadLetterId } = rows[0]!.call
      const letters = yield* transact(Admin.deadLetters.list(...AT, { cursor: deadLetter!.cursor }))
      assert.deepInclude(letters.items[0], { id: deadLetterId!, cause: deadLetter!.cause })
      assert.deepStrictEqual((yield* transact(Admin.servers.get(...AT))).workflowCalls, { count: 2, isAtLeast: false })
      yield* release
      assert.deepStrictEqual((yield* list).map(({ idempotencyKey }) => idempotencyKey), ["1"])
    })
  )
})

workflowSuite("how the tools name and order work", (test) => {
  test(
    "steps of the same millisecond are in the order in which they ran",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* startFlow(inOrder(step(log, "reserve"), step(log, "charge"), step(log, "ship"), step(log, "bill")))
      yield* start()
      assert.deepStrictEqual((yield* untilStatus("succeeded")).steps.items.map(({ name }) => name), log)
    })
  )

  test(
    "the list of processes names a running execution by its key",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* Effect.all([startFlow(step(log, "charge", Effect.never)), start(), untilTrue(() => log.length === 1)])
      const { items } = yield* Admin.processes.list()
      assert.deepStrictEqual(items.flatMap(({ leases }) => leases).map(({ idempotencyKey }) => idempotencyKey), ["1"])
    })
  )

  test(
    "the values of a mailbox are in their order, and those that nobody has taken are marked",
    Effect.gen(function*() {
      const Votes = DurableMailbox.make("votes", { payload: Schema.Number, idempotencyKey: String })
      yield* startFlow(inOrder(Effect.map(DurableMailbox.take(Votes), String), awaitGate))
      yield* start()
      const numbers = Array.range(1, 11)
      yield* transact(
        Effect.forEach(numbers, (value) => DurableMailbox.sendTx(Votes, { workflow: Flow, key: "1", value }))
      )
      const { steps } = yield* until(detailOf(), ({ mailboxes }) => mailboxes[0]?.taken === 1)
      assert.deepStrictEqual(
        steps.items.map((each) => `${each.mailbox?.number} ${formatOutcome(each)}`),
        numbers.map((number) => `${number} ${number === 1 ? "succeeded" : "not taken"}`)
      )
    })
  )
})
