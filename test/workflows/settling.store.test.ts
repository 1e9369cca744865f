/** Tests what the tools say about an unsettled execution's work, so that an operator undoes nothing too early. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { Admin, DgenPersistence, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { DurableQueue } from "effect/workflow"
import { formatUnsettled } from "../../src/internal/tools/admin/workflows/unsettled.ts"
import { until, untilTrue } from "../support/until.ts"
import {
  awaitGate,
  Child,
  detailOf,
  Flow,
  giveUp,
  inOrder,
  request,
  settle,
  start,
  startFlow,
  terminate,
  untilReady,
  untilStatus
} from "./observe.ts"
import { type Body, define, openGate, startProcess, step, workflowSuite } from "./support.ts"

const Leaf = define("Leaf")

const closed = Effect.die(new Jobs.PermanentFailure({ cause: "the account is closed" }))
const soldOut = Effect.fail("sold out")

/** An order whose refund fails for good. Its other compensation runs `undo` first. */
const order = (before: Body, undo: Body = Effect.succeed("")): Body =>
  inOrder(Flow.withCompensation(request([], "card", { undo: closed }), () => Effect.ignore(undo)), before, soldOut)

const begin = (workflow: typeof Child, detached = false): Body =>
  Effect.as(workflow.execute({ n: 1 }, { discard: true, detached }), "")

const startLeaf = startProcess(Leaf.toLayer(() => awaitGate))

/** Gives the order's refund up, and returns what is left after the order's end. */
const giveUpOrder = Effect.all([start(), untilStatus("stopped"), giveUp]).pipe(
  Effect.andThen(untilStatus("failed")),
  Effect.map(({ unsettled }) => unsettled!)
)

const workOf = ({ unfinished }: Effect.Success<typeof giveUp>) =>
  unfinished.map(({ isShared, kind, name }) => `${isShared ? "shared " : ""}${kind} ${name}`)

workflowSuite("the work of an unsettled execution", (test) => {
  const CASES: Record<string, readonly [expected: string, order: Body, child?: Body]> = {
    "a compensation's child": ["child Leaf", order(Effect.succeed(""), begin(Leaf))],
    "the child of a child that has succeeded": ["child Leaf", order(Child.execute({ n: 1 })), begin(Leaf)],
    "a detached execution": ["detached Leaf", order(begin(Leaf, true))],
    "an execution that an activity has detached": [
      "detached Leaf",
      order(step([], "start", begin(Leaf, true) as never))
    ],
    "the detached execution of a child that has failed": [
      "detached Leaf",
      order(Child.execute({ n: 1 })),
      inOrder(begin(Leaf, true), soldOut)
    ]
  }
  for (const [work, [expected, body, child = soldOut]] of Object.entries(CASES)) {
    test(
      `the tools wait for ${work}, and give-up accepts the execution all the same`,
      Effect.gen(function*() {
        yield* Effect.all([startLeaf, startProcess(Child.toLayer(() => child)), startFlow(body), start()])
        const answer = yield* Effect.andThen(untilStatus("stopped"), giveUp)
        assert.include(formatUnsettled(answer), `Unfinished: ${expected} "1" (`)
        const { unsettled } = yield* until(
          detailOf(),
          ({ status, unsettled }) => status === "failed" && unsettled!.arrivesUntil === undefined
        )
        assert.deepStrictEqual([workOf(unsettled!), unsettled!.isReady], [[expected], false])
        assert.deepInclude(yield* Effect.flip(settle()), { reason: "unfinished" })
        yield* openGate(Leaf, 1)
        assert.strictEqual((yield* untilReady()).progress, "no known work is unfinished")
      })
    )
  }

  test(
    "a child's work is shared while another parent needs that child",
    Effect.gen(function*() {
      const child = Child.execute({ n: 1 })
      yield* Effect.all([startLeaf, startProcess(Child.toLayer(() => Leaf.execute({ n: 1 })))])
      yield* startFlow((n) => n === 1 ? order(Effect.succeed(""), begin(Child)) : child)
      yield* Effect.all([start(2), untilStatus("suspended", 2), Effect.retry(untilStatus("suspended", 1, Leaf), {})])
      assert.deepStrictEqual(workOf(yield* giveUpOrder), ["shared child Child", "shared child Leaf"])
      yield* Effect.andThen(Tenant.transact(Admin.workflows.interrupt("Flow", "2")), untilStatus("interrupted", 2))
      assert.deepStrictEqual(workOf((yield* detailOf()).unsettled!), ["child Child", "child Leaf"])
    })
  )

  test(
    "a child is shared if the compensation of another order has started it, although that order has ended",
    Effect.gen(function*() {
      const other = Effect.andThen(Flow.withCompensation(Effect.void, () => Effect.ignore(begin(Leaf))), soldOut)
      yield* Effect.all([startLeaf, startFlow((n) => n === 1 ? order(Effect.succeed(""), begin(Leaf)) : other)])
      yield* Effect.andThen(start(2), untilStatus("failed", 2))
      assert.deepStrictEqual(workOf(yield* giveUpOrder), ["shared child Leaf"])
    })
  )

  test(
    "terminate shows the element of a queue whose worker is down, until its job is removed",
    Effect.gen(function*() {
      const Refunds = DurableQueue.make({ name: "refunds", payload: { id: Schema.String }, idempotencyKey: () => "" })
      const refund = Effect.orDie(DurableQueue.process(Refunds, { id: "1" }))
      const worker = Flow.toLayer(() =>
        Effect.andThen(Flow.withCompensation(request([], "card"), () => refund), soldOut)
      )
      yield* startProcess(
        worker.pipe(Layer.provide(PersistedQueue.layer), Layer.provide(DgenPersistence.layerPersistedQueue))
      )
      yield* Effect.andThen(start(), untilStatus("suspended"))
      yield* Tenant.transact(Admin.workflows.interrupt("Flow", "1", { unsafe: true }))
      const [element, ...others] = (yield* terminate).unfinished
      assert.deepStrictEqual([element!.kind, element!.status, others], ["element", "pending", []])
      yield* Tenant.transact(Admin.jobs.remove(JSON.parse(element!.name), JSON.parse(element!.id)))
      yield* untilReady()
    })
  )
})

workflowSuite("the time until which a request can arrive", (test) => {
  const HOUR = 3_600_000
  const slow = DgenWorkflow.compensable({
    name: "transfer",
    success: Schema.String,
    send: () => Effect.succeed(""),
    find: () => Effect.succeedNone,
    compensate: () => closed,
    settleTime: HOUR
  }).pipe(Effect.orDie)

  test(
    "it is the execution's end plus the longest settleTime of the listed requests",
    Effect.gen(function*() {
      yield* startFlow(order(slow))
      const { arrivesUntil, isReady, progress } = yield* giveUpOrder
      assert.strictEqual(arrivesUntil!.epochMilliseconds, (yield* detailOf()).updatedAt.epochMilliseconds + HOUR)
      assert.isFalse(isReady)
      assert.include(progress, "a request can still arrive until")
    })
  )

  test(
    "it begins again with the end of a child whose activity an unsafe interrupt has abandoned",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* startProcess(Child.toLayer(() => step(log, "refund", Effect.never)))
      yield* Effect.all([startFlow(order(slow, begin(Child))), giveUpOrder, untilTrue(() => log.length > 0)])
      yield* Effect.delay(Tenant.transact(Admin.workflows.interrupt("Child", "1", { unsafe: true })), 20)
      const { updatedAt } = yield* untilStatus("interrupted", 1, Child)
      assert.strictEqual(
        (yield* detailOf()).unsettled!.arrivesUntil!.epochMilliseconds,
        updatedAt.epochMilliseconds + HOUR
      )
    })
  )
})
