/** Tests the retry of orders whose `compensable` requests were undone. `retryKeys.store.slow.test.ts` has the other keys. */
import { assert } from "@effect/vitest"
import { Effect, Latch, Option, Schema } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity } from "effect/workflow"
import { Flow, inOrder, start, startFlow, untilStatus } from "./observe.ts"
import { type Body, step, workflowSuite } from "./support.ts"

/** `answers` has the outcomes of the first requests, by the order's number and the request's name. */
const makeShop = (answers: Record<string, "declined" | "lost" | "unavailable">) => {
  const applied = new Map<string, string>()
  const inEffect = new Map<string, string>()
  const send = Effect.fnUntraced(function*(label: string, key: string, apply: () => void) {
    const answer = answers[label]
    delete answers[label]
    if (answer === "declined" || answer === "unavailable") return yield* Effect.fail(answer)
    if (!applied.has(key)) apply()
    applied.set(key, label)
    if (answer === "lost") return yield* Effect.fail(answer)
  })
  /** With `isKeyOutside`, the function derives the request's key, so the history does not show which step has used it. */
  const request = Effect.fnUntraced(function*(n: number, name: string, isKeyOutside = false) {
    const derive = DgenWorkflow.idempotencyKey(name)
    const getKey = isKeyOutside ? Effect.succeed(yield* derive) : derive
    const label = `${n} ${name}`
    const execute = Effect.flatMap(getKey, (key) => send(label, key, () => inEffect.set(key, label)))
    const undo = Effect.fnUntraced(function*(recorded: Option.Option<void>) {
      const key = yield* getKey
      if (Option.isNone(recorded) && !applied.has(key)) return
      yield* send(`${n} undo ${name}`, yield* DgenWorkflow.idempotencyKey(`undo ${name}`), () => inEffect.delete(key))
    })
    yield* DgenWorkflow.compensable(Activity.make({ name, error: Schema.String, execute }), {
      compensate: (recorded) =>
        Effect.orDie(Activity.make({ name: `undo ${name}`, error: Schema.String, execute: undo(recorded) }))
    })
    return name
  })
  return { request, held: () => [...inEffect.values()].sort() }
}

const failAll = (...orders: Array<number>) => Effect.forEach(orders, (n) => Effect.flip(Flow.execute({ n })))

const retry = (options: Parameters<typeof Admin.workflows.retry>[2]) =>
  Tenant.transact(Admin.workflows.retry("Flow", "1", options))

const giveUp = Effect.all([
  start(),
  untilStatus("stopped"),
  Tenant.transact(Admin.workflows.interrupt("Flow", "1", { unsafe: true })),
  untilStatus("failed")
])

/** Runs `retryAll`, and asserts that it retries one execution, and names the order `skipped` with the reason. */
const assertSkips = Effect.fnUntraced(function*(skipped: number, from: string, undone: Array<string>, reason: RegExp) {
  const { refusals, retried } = yield* Admin.workflows.retryAll("Flow", { from, undone })
  assert.deepStrictEqual([retried, refusals.map(({ id }) => id)], [1, [yield* Flow.executionId({ n: skipped })]])
  assert.match(refusals[0]!.message, reason)
})

workflowSuite("retries after compensable requests were undone", (test) => {
  test(
    "the refusal asks for every request that was undone, and retryAll with an empty list skips a refunded order",
    Effect.gen(function*() {
      const { held, request } = makeShop({ "1 charge": "lost", "2 charge": "unavailable" })
      yield* Effect.andThen(startFlow((n) => request(n, "charge")), failAll(1, 2))
      const { message } = yield* Effect.flip(retry({}))
      assert.match(message, /Ask the provider first.*every request that was undone, by whatever means/)
      assert.match(message, /a compensable step that failed, if its compensation succeeded.*the earliest such step/)
      yield* assertSkips(1, "charge", [], /Retry it by itself/)
      yield* Effect.all([retry({ from: "charge", undone: ["charge"] }), Flow.execute({ n: 1 }), Flow.execute({ n: 2 })])
      assert.deepStrictEqual(held(), ["1 charge", "2 charge"])
    })
  )

  test(
    "retryAll skips an execution that has more spent keys than undone has names",
    Effect.gen(function*() {
      const { request } = makeShop({ "1 reserve": "lost", "2 charge": "lost" })
      yield* startFlow((n) => inOrder(request(n, "reserve", true), request(n, "charge", true)))
      yield* failAll(1, 2)
      yield* assertSkips(2, "reserve", ["reserve"], /more keys than are named: "undo charge"; "undo reserve"/)
    })
  )

  test(
    "retryAll skips an execution whose refunded charge is not named, although undone has as many names",
    Effect.gen(function*() {
      const { request } = makeShop({ "1 first": "lost", "2 first": "declined", "2 second": "lost" })
      const pay = (n: number): Body =>
        Effect.catchIf(request(n, "first"), (error) => error === "declined", () => request(n, "second"))
      yield* Effect.andThen(startFlow(pay), failAll(1, 2))
      yield* assertSkips(2, "first", ["first"], /whose keys are not named: "second"/)
    })
  )

  test(
    "retryAll skips an execution with a compensation that was given up, and its own retry runs it to its end",
    Effect.gen(function*() {
      const { request } = makeShop({ "1 charge": "lost", "1 undo charge": "declined", "2 charge": "lost" })
      yield* Effect.all([startFlow((n) => request(n, "charge")), giveUp, failAll(2)])
      yield* assertSkips(1, "charge", ["charge"], /has given up: the compensation of "charge"/)
      yield* retry({ from: "charge", undone: [] })
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "charge")
    })
  )

  test(
    "a refund that has arrived although it failed gets a new key with its charge",
    Effect.gen(function*() {
      const { held, request } = makeShop({ "1 undo charge": "lost" })
      yield* Effect.all([startFlow(inOrder(request(1, "charge"), step([], "ship", Effect.fail("sold out")))), giveUp])
      yield* Effect.andThen(retry({ from: "charge", undone: ["charge"] }), failAll(1))
      assert.deepStrictEqual(held(), [])
    })
  )

  for (const isGivenUp of [false, true]) {
    test(
      `an order that is cancelled during its compensations${isGivenUp ? ", after a give-up," : ""} cannot be retried`,
      Effect.gen(function*() {
        const refund = step([], "refund", isGivenUp ? Effect.die("bug") : Effect.void)
        const charge = Flow.withCompensation(step([], "charge"), () => Effect.asVoid(Effect.orDie(refund)))
        const interrupt = (unsafe: boolean) => Tenant.transact(Admin.workflows.interrupt("Flow", "1", { unsafe }))
        const [began, mayEnd] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
        const undo = step([], "release", Effect.andThen(began.open, mayEnd.await))
        const release = Flow.withCompensation(step([], "reserve"), () => Effect.asVoid(Effect.orDie(undo)))
        yield* startFlow(inOrder(release, charge, step([], "ship", Effect.fail("down"))))
        yield* start()
        if (isGivenUp) yield* Effect.all([untilStatus("stopped"), interrupt(true)])
        yield* Effect.all([began.await, interrupt(false), mayEnd.open, untilStatus("failed")])
        const { message } = yield* Effect.flip(retry({ from: "reserve", undone: [] }))
        assert.include(message, "it was interrupted before it failed")
      })
    )
  }
})
