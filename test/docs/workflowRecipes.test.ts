/** Runs the order, the invoice and "Sleep until a date" of docs/guides/workflows.md, and the payments of docs/how-to/sagas.md, with faults. */
import { assert, it } from "@effect/vitest"
import { Array, Console, DateTime, Effect, Fiber, Layer, Logger, Option, Schema } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { Workflow } from "effect/workflow"
import { markdownBlocks } from "./documents.ts"
import { importCode } from "./importCode.ts"

/** Returns the blocks of a page that contain the texts. */
const codeOf = (page: string, ...texts: Array<string>) =>
  texts.map((text) => markdownBlocks(page).find(({ code }) => code.includes(text))!.code).join("\n")

const [GUIDE, HOW_TO] = ["docs/guides/workflows.md", "docs/how-to/sagas.md"]

const order = await importCode(
  "first-order",
  `${codeOf(GUIDE, "const warehouse", "const OrderWorker")}\nexport { Order, OrderWorker, warehouse }`
)
const { sleepUntil } = await importCode(
  "sleep-until",
  `${codeOf(GUIDE, "const sendInvoice", "const sleepUntil")}\nexport { sleepUntil }`
)
const mail = await importCode(
  "send-invoice",
  `${codeOf(GUIDE, "const sendInvoice").replace("const requestMail", "let requestMail")}
  export const use = (request) => requestMail = request
  export { sendInvoice }`
)
const saga = await importCode(
  "saga",
  `${codeOf(HOW_TO, "const bank", "const pay =", "const payWithEither")}\nexport { bank, pay, payWithEither, receipts }`
)

const Task = Workflow.make("Task", { payload: {}, error: Schema.Unknown, idempotencyKey: () => "" })

const App = DgenWorkflow.layer({ maxCachedRuns: 0 }).pipe(
  Layer.provideMerge(DgenTest.layer()),
  Layer.provideMerge(Logger.layer([])),
  Layer.provideMerge(Layer.succeed(Console.Console, { ...console, log: () => {} }))
)

/** Runs `body` as a workflow while `duration` passes, and returns its exit. */
const runTask = (body: Effect.Effect<unknown, unknown>, duration: `${number} ${"minutes" | "days"}`) =>
  Effect.forkChild(Task.execute({})).pipe(
    Effect.tap(TestClock.adjust(duration)),
    Effect.flatMap(Fiber.await),
    Effect.provide(Layer.provideMerge(Task.toLayer(() => Effect.asVoid(body)), App))
  )

it.effect("the guide's order releases only what it has reserved, so a stock of three sells three", () =>
  Effect.gen(function*() {
    const held = new Set<string>()
    let stock = 3
    Object.assign(order.warehouse, {
      reserve: (key: string) => stock === 0 ? Effect.die("sold out") : Effect.sync(() => (stock--, held.add(key), key)),
      find: (key: string) => Effect.sync(() => Option.liftPredicate(key, (key) => held.has(key))),
      release: () => Effect.sync(() => void stock++)
    })
    for (const orderId of Array.makeBy(9, String)) {
      yield* Effect.andThen(
        order.Order.execute({ orderId }, { discard: true }) as Effect.Effect<string>,
        TestClock.adjust("10 minutes")
      )
    }
    const { items: [row] } = yield* Tenant.transact(Admin.workflows.types())
    assert.deepStrictEqual([row!.counts.suspended, row!.counts.failed, stock], [3, 6, 0])
  }).pipe(Effect.provide(Layer.provideMerge(order.OrderWorker as Layer.Layer<never>, App))))

it.effect("sleepUntil wakes at its date in a replay, and not at all before a date that has passed", () =>
  Effect.gen(function*() {
    const start = yield* DateTime.now
    const days: Array<number> = []
    const body = Effect.forEach(
      [30, 10, 60],
      (day) =>
        Effect.andThen(
          sleepUntil(`day ${day}`, DateTime.add(start, { days: day })) as Effect.Effect<void>,
          DateTime.now
        )
    )
    const record = (times: Array<DateTime.Utc>) =>
      Effect.sync(() =>
        days.push(...times.map((time) => Math.round((time.epochMilliseconds - start.epochMilliseconds) / 86_400_000)))
      )
    assert.strictEqual((yield* runTask(Effect.tap(body, record), "61 days"))._tag, "Success")
    assert.deepStrictEqual(days.slice(-3), [30, 30, 60])
  }))

for (
  const [fault, request, reason] of [
    ["rejects", () => Promise.reject(new Error("bad address")), /bad address/],
    ["hangs", () => new Promise(() => {}), /Timeout/]
  ] as const
) {
  it.effect(`the guide's invoice is tried six times with one key if the mail client ${fault}`, () =>
    Effect.gen(function*() {
      const keys: Array<string> = []
      mail.use((key: string) => (keys.push(key), request()))
      const reasons: Array<string> = []
      const send = mail.sendInvoice("invoice") as Effect.Effect<void, { readonly reason: string }>
      yield* runTask(Effect.map(Effect.flip(send), ({ reason }) => reasons.push(reason)), "40 minutes")
      assert.deepStrictEqual([keys.length, new Set(keys).size], [6, 1])
      assert.match(reasons[0]!, reason)
    }))
}

/** Replaces the how-to's refund with one that applies each key once, and returns the refunds by key. */
const recordRefunds = () => {
  const refunds = new Map<string, string>()
  saga.receipts.clear()
  saga.bank.refund = (receipt: string, key: string) => Effect.sync(() => refunds.has(key) || refunds.set(key, receipt))
  return refunds
}

it.effect("the how-to refunds each of three instalments, including one whose answer is lost", () =>
  Effect.gen(function*() {
    const refunds = recordRefunds()
    const instalments = Effect.forEach(
      ["first", "second", "slow"],
      (card) => saga.pay(card, card) as Effect.Effect<string>
    )
    assert.strictEqual((yield* runTask(instalments, "1 minutes"))._tag, "Failure")
    assert.deepStrictEqual([...refunds.values()], ["the slow card", "the second card", "the first card"])
  }))

it.effect("the how-to charges no second card after a lost answer, and refunds the first", () =>
  Effect.gen(function*() {
    const refunds = recordRefunds()
    assert.strictEqual((yield* runTask(saga.payWithEither("slow", "spare"), "1 minutes"))._tag, "Failure")
    assert.deepStrictEqual([[...saga.receipts.values()], [...refunds.values()]], [["the slow card"], ["the slow card"]])
  }))

it.effect("the how-to's second card replaces only the declined request", () =>
  Effect.gen(function*() {
    const refunds = recordRefunds()
    const order = Effect.andThen(
      saga.pay("gift card", "gift") as Effect.Effect<string>,
      saga.payWithEither("expired", "spare") as Effect.Effect<string>
    )
    assert.strictEqual((yield* runTask(order, "1 minutes"))._tag, "Success")
    assert.deepStrictEqual([[...saga.receipts.values()], refunds.size], [["the gift card", "the spare card"], 0])
  }))
