/** Tests which idempotency keys an operator's retry changes, with a provider that acts once for each key (rule W15). */
import { assert } from "@effect/vitest"
import { Array, Effect, Schedule } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import type { RetryOptions } from "../../src/internal/tools/admin/workflows/retry.ts"
import { untilTrue } from "../support/until.ts"
import { Child, concurrently, detailOf, Flow, inOrder, start, startFlow, undoable, untilStatus } from "./observe.ts"
import { type Body, increment, readCounter, startProcess, step, workflowSuite } from "./support.ts"

const retry = (options?: RetryOptions, workflow = Flow) =>
  Effect.flatMap(
    workflow.executionId({ n: 1 }),
    (id) => Tenant.transact(Admin.workflows.retry(workflow._tag, id, options))
  )

const result = Effect.orElseSucceed(Flow.execute({ n: 1 }), () => "failed")

const rerun = (options: RetryOptions) => Effect.andThen(retry(options), result)

const refusalOf = (options: RetryOptions) => Effect.map(Effect.flip(retry(options)), ({ message }) => message)

const keyOf = DgenWorkflow.idempotencyKey

const compensated = (body: Body, undo: Body): Body => Flow.withCompensation(body, () => Effect.ignore(undo))

/** A request whose name is in `lost` takes effect and then fails. One in `down` only fails. */
const makeShop = (faults: { readonly lost?: Array<string>; readonly down?: Array<string> } = {}) => {
  const requests = new Map<string, string>()
  const [lost, down] = [new Set(faults.lost), new Set(faults.down)]
  const send = (name: string, key: string): Effect.Effect<void, string> =>
    Effect.suspend(() => {
      if (!down.has(name)) requests.set(key, name)
      return down.has(name) || lost.has(name) ? Effect.fail(name) : Effect.void
    })
  const request = (name: string) => step([], name, Effect.flatMap(keyOf(name), (key) => send(name, key)))
  const passing = (name: string): Body => Effect.flatMap(keyOf(name), (key) => step([], name, send(name, key)))
  const order = (call: (name: string) => Body = request) =>
    inOrder(compensated(call("reserve"), call("release")), compensated(call("charge"), call("refund")), call("ship"))
  const money = () => [...requests.values()].filter((name) => name === "charge" || name === "refund")
  return { lost, down, send, request, passing, order, money, ledger: () => [...requests.values()] }
}

type Shop = ReturnType<typeof makeShop>

const nested = (body: Body) => step([], "order", body as Effect.Effect<string>)

const ORDERS: Record<string, (shop: Shop) => Body> = {
  "in activities": (shop) => shop.order(),
  "in the function": (shop) => shop.order(shop.passing),
  "in inner activities": (shop) => nested(shop.order()),
  "in an outer activity": (shop) => nested(shop.order(shop.passing)),
  "under Activity.retry": (shop) =>
    shop.order((name) => Activity.retry(shop.request(name), { schedule: Schedule.spaced(5), times: 1 }))
}

const BOTH = { from: "reserve", undone: ["reserve", "charge"] }

workflowSuite("the keys of a retry", (test) => {
  for (const [where, makeOrder] of Object.entries(ORDERS)) {
    // An outer activity derives all keys, so it must start again as a whole.
    const from = where === "in an outer activity" ? "order" : "reserve"

    test(
      `with keys derived ${where}, a charge whose answer was lost is paid once, although the stock was released`,
      Effect.gen(function*() {
        const shop = makeShop({ lost: ["charge"] })
        yield* Effect.all([startFlow(makeOrder(shop)), result])
        shop.lost.clear()
        assert.include(yield* refusalOf({ from, force: true }), "--undone")
        assert.notStrictEqual(yield* rerun({ from, undone: ["reserve"] }), "failed")
        assert.deepStrictEqual(shop.ledger(), ["reserve", "charge", "release", "reserve", "ship"])
      })
    )

    test(
      `with keys derived ${where}, a refunded order is paid again, and refunded again if it fails again`,
      Effect.gen(function*() {
        const shop = makeShop({ down: ["ship"] })
        yield* Effect.all([startFlow(makeOrder(shop)), result, rerun({ ...BOTH, from })])
        shop.down.clear()
        assert.notStrictEqual(yield* rerun({ ...BOTH, from }), "failed")
        const round = ["reserve", "charge", "refund", "release"]
        assert.deepStrictEqual(shop.ledger(), [...round, ...round, "reserve", "charge", "ship"])
      })
    )

    test(
      `with keys derived ${where}, a refund whose answer was lost keeps its key`,
      Effect.gen(function*() {
        const shop = makeShop({ down: ["ship"], lost: ["refund"] })
        yield* Effect.all([startFlow(makeOrder(shop)), result, rerun({ from, undone: ["reserve"] })])
        assert.deepStrictEqual(shop.ledger(), ["reserve", "charge", "refund", "release", "reserve", "release"])
      })
    )

    test(
      `with keys derived ${where}, a failed refund keeps its key through a retry that does not reach it`,
      Effect.gen(function*() {
        const shop = makeShop({ down: ["ship"], lost: ["refund"] })
        yield* Effect.all([startFlow(makeOrder(shop)), result])
        shop.down.add("reserve")
        yield* rerun({ from, undone: [] })
        shop.down.delete("reserve")
        yield* rerun({ from, undone: ["reserve"] })
        assert.deepStrictEqual(shop.ledger(), ["reserve", "charge", "refund", "release", "reserve", "release"])
      })
    )

    test(
      `with keys derived ${where}, a retry cannot keep a step that has used an undone key`,
      Effect.gen(function*() {
        yield* Effect.all([startFlow(makeOrder(makeShop({ down: ["ship"] }))), result])
        const before = yield* detailOf()
        const message = yield* refusalOf({ from: "ship", undone: ["charge"], force: true })
        assert.include(message, `keep the result of "charge", which may have used the undone key "charge"`)
        assert.deepStrictEqual(yield* detailOf(), before)
      })
    )
  }

  test(
    "the refusal and the plan show the keys, the compensations and the kept steps",
    Effect.gen(function*() {
      yield* Effect.all([startFlow(makeShop({ down: ["ship", "release"] }).order()), result])
      const message = yield* refusalOf({})
      assert.include(
        message,
        `have succeeded: "refund". Compensations that have failed, but may have taken effect: "release"`
      )
      assert.include(message, `from "ship", and counted as still in effect: "reserve"; "charge".`)
      assert.include(message, `stay the same: "charge"; "release"; "reserve"; "ship".`)
      assert.include(message, `change if any key is undone: "refund".`)
      assert.include(message, "Activity.idempotencyKey never changes")
      const plan = yield* retry({ from: "charge", undone: ["charge"], dryRun: true })
      assert.deepStrictEqual(plan.kept, ["reserve"])
      assert.deepStrictEqual(plan.compensations.map(Object.values), [["refund", true], ["release", false]])
      assert.deepStrictEqual(plan.keys.flatMap(({ isChanged, name }) => isChanged ? [name] : []), ["charge", "refund"])
    })
  )

  test(
    "an empty list changes no key, and a refund that it has discarded changes with a later retry",
    Effect.gen(function*() {
      const shop = makeShop({ down: ["ship"] })
      yield* Effect.all([startFlow(shop.order()), result, rerun({ from: "reserve", undone: [] })])
      assert.deepStrictEqual(shop.ledger(), ["reserve", "charge", "refund", "release"])
      shop.down.add("reserve")
      yield* rerun({ from: "reserve", undone: [] })
      shop.down.delete("reserve")
      yield* rerun(BOTH)
      assert.deepStrictEqual(shop.money(), ["charge", "refund", "charge", "refund"])
    })
  )

  test(
    "an operator can name a refund that has taken effect although it failed",
    Effect.gen(function*() {
      const shop = makeShop({ down: ["ship"], lost: ["refund"] })
      yield* Effect.all([startFlow(shop.order()), result, rerun({ from: "charge", undone: ["charge", "refund"] })])
      assert.deepStrictEqual(shop.money(), ["charge", "refund", "charge", "refund"])
    })
  )

  test(
    "the key of a charge does not change because a compensation has derived it too",
    Effect.gen(function*() {
      const { money, request } = makeShop({ down: ["ship"] })
      const charge = compensated(request("charge"), step([], "flag the charge", keyOf("charge")))
      yield* Effect.all([startFlow(inOrder(request("reserve"), charge, request("ship"))), result])
      yield* rerun({ from: "reserve", undone: ["reserve"] })
      assert.deepStrictEqual(money(), ["charge"])
    })
  )

  test(
    "a key that the function derives early counts as used by every later step",
    Effect.gen(function*() {
      const { request, send } = makeShop({ down: ["ship"] })
      const order = (key: string) =>
        inOrder(request("reserve"), step([], "charge", send("charge", key)), request("ship"))
      yield* Effect.all([startFlow(inOrder(request("quote"), Effect.flatMap(keyOf("charge"), order))), result])
      assert.include(yield* refusalOf({ from: "charge", undone: ["charge"] }), `keep the result of "reserve"`)
      assert.deepStrictEqual((yield* retry({ from: "reserve", undone: ["charge"] })).kept, ["quote"])
    })
  )

  test(
    "an unknown name is refused with the known ones, and so is a key of a child, which its own retry can change",
    Effect.gen(function*() {
      const { money, request } = makeShop({ down: ["ship"] })
      yield* startProcess(Child.toLayer(() => inOrder(request("charge"), request("ship"))))
      yield* Effect.all([startFlow(inOrder(request("quote"), request("reserve"), Child.execute({ n: 1 }))), result])
      const message = yield* refusalOf({ undone: ["charge"] })
      assert.include(message, `names "charge", but the execution has recorded no such key`)
      for (const known of [`"quote"`, `"reserve"`]) assert.include(message, known)
      assert.deepInclude(yield* Effect.flip(retry({ undone: "quote" as never })), { option: "undone" })
      yield* Effect.all([retry({ from: "charge", undone: ["charge"] }, Child), Effect.flip(Child.execute({ n: 1 }))])
      assert.deepStrictEqual(money(), ["charge", "charge"])
    })
  )

  test(
    "a child that a compensation has undone is shown as kept, and a refund in a child gets a new key",
    Effect.gen(function*() {
      const { request } = makeShop({ down: ["ship"] })
      const refunds: Array<string> = []
      yield* startProcess(Child.toLayer(({ n }) => step(n === 1 ? [] : refunds, "child")))
      const refund = Effect.flatMap(
        keyOf("refund"),
        (key) => Child.execute({ n: Number.parseInt(key.slice(0, 12), 16) })
      )
      const hold = compensated(Child.execute({ n: 1 }), Effect.succeed(""))
      yield* Effect.all([startFlow(inOrder(hold, compensated(request("charge"), refund), request("ship"))), result])
      assert.deepStrictEqual((yield* retry({ from: "Child", undone: ["charge"], force: true })).kept, ["Child"])
      yield* result
      assert.lengthOf(refunds, 2)
    })
  )

  test(
    "after a compensation, a committed transaction is repeated only with force",
    Effect.gen(function*() {
      const execute = Effect.asVoid(increment("book"))
      const book = Effect.as(DgenWorkflow.activityTx({ name: "book", execute }), "")
      yield* Effect.all([startFlow(inOrder(book, undoable([], "pack"), Effect.fail("down"))), result])
      assert.include(yield* refusalOf({ from: "book", undone: [] }), "would write a second time")
      yield* rerun({ from: "book", undone: [], force: true })
      assert.strictEqual(yield* Tenant.transact(readCounter("book")), 2)
    })
  )

  test(
    "the key of an activity that was cancelled, or has stopped its execution, can be named",
    Effect.gen(function*() {
      const { money, request, send } = makeShop({ lost: ["hold"] })
      const hanging = step(
        [],
        "charge",
        Effect.andThen(Effect.flatMap(keyOf("charge"), (key) => send("charge", key)), Effect.never)
      )
      const body = inOrder(Effect.orElseSucceed(Effect.timeout(hanging, 300), () => ""), request("hold"))
      yield* startProcess(Flow.annotate(Workflow.SuspendOnFailure, true).toLayer(() => body))
      yield* Effect.all([start(), untilStatus("stopped")])
      assert.include(yield* refusalOf({ undone: ["charge"] }), `keep the result of "charge"`)
      yield* Effect.all([retry({ from: "charge", undone: ["charge", "hold"] }), untilStatus("stopped")])
      assert.deepStrictEqual(money(), ["charge", "charge"])
    })
  )

  for (const style of ["request", "passing"] as const) {
    test(
      `the key of a request that crashes its process can be named, if it is derived ${
        style === "request" ? "in the activity" : "in the function"
      }`,
      Effect.gen(function*() {
        const keys: Array<string> = []
        const send = (key: string) => keys.push(key) <= 2 ? Effect.never : Effect.void
        const body: Body = style === "request"
          ? step([], "charge", Effect.flatMap(keyOf("pay"), send))
          : Effect.flatMap(keyOf("pay"), (key) => step([], "charge", Effect.suspend(() => send(key))))
        const options = { leaseTimeout: "1 second", shutdownGrace: 0, maxLostRuns: 2 } as const
        yield* start()
        for (const calls of [1, 2]) {
          const { store } = yield* startFlow(body, options)
          yield* untilTrue(() => keys.length === calls)
          store.isDown = true
        }
        yield* Effect.all([startFlow(body, options), untilStatus("stopped")])
        assert.strictEqual(yield* rerun({ undone: ["pay"] }), "charge")
        assert.strictEqual(keys[1], keys[0])
        assert.notStrictEqual(keys[2], keys[0])
      })
    )
  }

  test(
    "retryAll changes the named keys, and refuses an execution that has not used one of them",
    Effect.gen(function*() {
      const shop = makeShop({ down: ["ship"] })
      yield* startFlow((n) => n === 1 ? shop.order() : inOrder(shop.request("reserve"), shop.request("ship")))
      yield* Effect.all([result, Effect.flip(Flow.execute({ n: 2 }))])
      shop.down.clear()
      assert.include(yield* Admin.workflows.retryAll("Flow", BOTH), { retried: 1, refused: 1 })
      assert.deepStrictEqual([yield* result, shop.money()], ["ship", ["charge", "refund", "charge"]])
    })
  )

  test(
    "a key costs its step one row and no commit, and is not shown as a step",
    Effect.gen(function*() {
      const steps = (n: number) =>
        inOrder(...Array.makeBy(20, (index) => step([], `s${index}`, n === 1 ? keyOf(`k${index}`) : Effect.void)))
      const { counts, run } = yield* startFlow(steps)
      const measure = (n: number) =>
        Effect.suspend(() => {
          const { commits } = counts
          return Effect.map(run(Flow.execute({ n })), () => counts.commits - commits)
        })
      const [, without, withKeys] = yield* Effect.all([measure(3), measure(2), measure(1)])
      // The worker's own commits can fall into either measurement.
      assert.isBelow(withKeys, without + 5)
      assert.lengthOf((yield* detailOf()).steps.items, 20)
    })
  )

  test.slow(
    "a retry of thousands of keys changes each once, although its cut takes several transactions",
    Effect.gen(function*() {
      const { ledger, request } = makeShop({ down: ["ship"] })
      const undone = Array.makeBy(1_000, (index) => `pay ${index}`)
      const payments = undone.map((name) => compensated(request(name), request(`refund ${name}`)))
      yield* Effect.all([startFlow(inOrder(request("open"), concurrently(...payments), request("ship"))), result])
      assert.isBelow((yield* refusalOf({})).length, 4_000)
      yield* rerun({ from: "open", undone })
      assert.lengthOf(ledger(), 1 + 4 * undone.length)
    })
  )
})
