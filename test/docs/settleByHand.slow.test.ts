/** Follows "Settle by hand" with the CLI, after each way to give up or terminate that the page describes. */
import { assert, it, vi } from "@effect/vitest"
import { Effect, Layer, Option, Schedule, Schema, type Scope } from "effect"
import { DgenWorkflow, Jobs, type Tenant } from "effect-dgen"
import { Activity, DurableDeferred, Workflow, type WorkflowEngine } from "effect/workflow"
import { until, untilTrue } from "../support/until.ts"
import { commandsOf, deploy, makeStore, PAGE } from "./repairsPage.ts"

const Order = Workflow.make("Order", {
  payload: {},
  error: Schema.Union([Schema.String, DgenWorkflow.NoAnswer]),
  idempotencyKey: () => "a"
})

/** A `delayed` call gets no answer, and a `timedOut` one fails. Both arrive only when `settleTime` has passed. */
type Answer = "ok" | "delayed" | "timedOut" | "rejected"

const makeShop = () => {
  const shop = {
    send: "ok" as Answer,
    compensate: "ok" as Answer,
    /** The amount that the customer has paid, by the key of the charge. A second refund makes it negative. */
    paid: new Map<string, number>(),
    refundKeys: new Set<string>(),
    underWay: [] as Array<() => void>,
    stock: 1,
    hasShipped: false,
    refund: (key: string) => void shop.paid.set(key, shop.paid.get(key)! - 100)
  }
  const call = (answer: Answer, arrive: () => void): Effect.Effect<void, unknown> => {
    if (answer === "ok") return Effect.sync(arrive)
    if (answer === "rejected") return Effect.fail(new Jobs.PermanentFailure())
    shop.underWay.push(arrive)
    return answer === "delayed" ? Effect.never : Effect.fail("timed out")
  }
  const changeStock = (name: string, by: number) =>
    Activity.make({ name, execute: Effect.sync(() => void (shop.stock += by)) })
  const pay = Effect.andThen(
    Workflow.withCompensation(changeStock("take", -1), () => changeStock("return", 1)),
    DgenWorkflow.compensable({
      name: "charge",
      success: Schema.String,
      send: (key) => Effect.as(call(shop.send, () => shop.paid.has(key) || shop.paid.set(key, 100)), key),
      find: (key) => Effect.sync(() => Option.liftPredicate(key, () => shop.paid.has(key))),
      compensate: (charge, key) =>
        call(shop.compensate, () => {
          if (!shop.refundKeys.has(key)) shop.refund(charge)
          shop.refundKeys.add(key)
        }),
      retry: Schedule.recurs(0),
      timeout: "1 hour",
      settleTime: "1 second"
    })
  )
  return Object.assign(shop, { pay })
}

type World = ReturnType<typeof makeShop> & Pick<ReturnType<typeof makeStore>, "cli">

const [LIST, GET, SETTLE] = [...new Set(commandsOf("Settle by hand"))] as [string, string, string]
const [GIVE_UP] = commandsOf("Give up a failed compensation") as [string]
const [RESUME, RESUME_BY_FORCE] = commandsOf("Resume a compensation after twelve hours") as [string, string]
const [INTERRUPT_UNSAFE, TERMINATE] = commandsOf("Terminate an execution") as [string, string]

const keysIn = (output: string) => Array.from(output.matchAll(/"charge" with the key ([^\s,]+)/g), ([, key]) => key!)

const untilEnded = ({ cli }: World, get: string) =>
  until(cli(get), (text) => /^status +(succeeded|failed|interrupted)/m.test(text))

const READY = "no known work is unfinished"

/** Takes the first step. The work of an order that has not shipped is ended, because it would wait forever. */
const untilReady = Effect.fnUntraced(function*(world: World) {
  const shown = yield* untilEnded(world, GET)
  for (const arrive of world.underWay.splice(0)) arrive()
  for (const [, workflow, key] of shown.matchAll(/^unfinished +child (\w+) "(\w+)"/gm)) {
    yield* world.cli(`workflows interrupt ${workflow} ${key}`)
  }
  // Without a listed request, the tools would wait for five minutes.
  if (keysIn(shown).length === 0) yield* skipHours(1)
  return yield* until(world.cli(GET), (text) => text.includes(READY))
})

/** Runs the command, takes the page's steps, and returns the execution's status. */
const settleByHand = Effect.fnUntraced(function*(world: World, command: string) {
  const { cli, paid, refund } = world
  const output = yield* cli(command)
  assert.include(output, `${PAGE}#settle-by-hand`)
  assert.notInclude(output, READY)
  assert.match(yield* cli(LIST), /^Order /m)
  const shown = yield* untilReady(world)
  const status = /^status +(\w+)/m.exec(shown)![1]
  assert.deepStrictEqual(keysIn(shown), status === "succeeded" ? [] : keysIn(output))
  if (status !== "succeeded" && !world.hasShipped) {
    assert.match(shown, /^by hand .*whether the order has shipped/m)
    for (const key of keysIn(shown)) if (paid.get(key) === 100) refund(key)
    if (/ take +1 +succeeded/.test(shown) && !/ return +1 +succeeded/.test(shown)) world.stock++
  }
  yield* cli(SETTLE)
  assert.notMatch(yield* cli(LIST), /^Order /m)
  return status
})

const assertSettled = ({ paid, stock, underWay }: World) =>
  assert.deepStrictEqual({ paid: [...paid.values()], stock, underWay }, { paid: [0], stock: 1, underWay: [] })

type Services = WorkflowEngine.WorkflowEngine | Tenant.Tenant | Scope.Scope

const test = (title: string, body: (world: World) => Effect.Effect<void, unknown, Services>) =>
  it.live(title, () => {
    const { cli, layer } = makeStore()
    return Effect.provide(Effect.scoped(body(Object.assign(makeShop(), { cli }))), layer)
  })

const start = (body: Parameters<typeof Order.toLayer<Services | WorkflowEngine.WorkflowInstance>>[0]) =>
  Effect.tap(deploy(Order.toLayer(body) as Parameters<typeof deploy>[0]), Order.execute({}, { discard: true }))

const untilShown = ({ cli }: World, pattern: RegExp) => until(cli(GET), (text) => pattern.test(text))

const soldOut = Effect.fail("sold out")

for (const [state, answer] of [["has failed for good", "rejected"], ["is still under way", "timedOut"]] as const) {
  test(
    `after give-up of a refund that ${state}, the customer is refunded once`,
    Effect.fnUntraced(function*(world) {
      world.compensate = answer
      yield* start(() => Effect.andThen(world.pay, soldOut))
      yield* untilShown(world, /^problem .*the compensation of "charge"/m)
      assert.include((yield* Effect.flip(world.cli(TERMINATE))).message, "workflows give-up")
      assert.strictEqual(yield* settleByHand(world, GIVE_UP), "failed")
      assertSettled(world)
    })
  )
}

for (const [call, callback] of [["charge", "send"], ["refund", "compensate"]] as const) {
  test(
    `after terminate while the ${call} is under way, the customer is refunded once`,
    Effect.fnUntraced(function*(world) {
      world[callback] = "delayed"
      yield* start(() => Effect.andThen(world.pay, soldOut))
      yield* untilTrue(() => world.underWay.length === 1)
      assert.include((yield* Effect.flip(world.cli(GIVE_UP))).message, "workflows interrupt")
      assert.include((yield* Effect.flip(world.cli(TERMINATE))).message, "workflows interrupt --unsafe")
      yield* Effect.andThen(world.cli(INTERRUPT_UNSAFE), untilTrue(() => world.underWay.length === 2))
      assert.strictEqual(yield* settleByHand(world, TERMINATE), "interrupted")
      assertSettled(world)
    })
  )
}

const wait = (name: string) => DurableDeferred.await(DurableDeferred.make(name))

test(
  "after terminate under code that does not fit, the customer is refunded once",
  Effect.fnUntraced(function*(world) {
    const stop = yield* start(() => Effect.andThen(world.pay, wait("approval")))
    yield* Effect.andThen(untilShown(world, /^waits for/m), stop)
    yield* Effect.andThen(start(() => wait("audit")), world.cli("workflows interrupt Order a"))
    yield* untilShown(world, /^problem .*workflows terminate/m)
    assert.strictEqual(yield* settleByHand(world, TERMINATE), "interrupted")
    assertSettled(world)
  })
)

test(
  "after terminate of a success whose finalizer hangs, the order stays paid",
  Effect.fnUntraced(function*(world) {
    let hasBegun = false
    const notify = Activity.make({ name: "notify", execute: Effect.suspend(() => (hasBegun = true, Effect.never)) })
    yield* start(() => Effect.andThen(world.pay, Workflow.addFinalizer(() => notify)))
    yield* Effect.andThen(untilTrue(() => hasBegun), world.cli(INTERRUPT_UNSAFE))
    assert.strictEqual(yield* settleByHand(world, TERMINATE), "succeeded")
    assert.deepStrictEqual([[...world.paid.values()], world.stock], [[100], 0])
  })
)

test(
  "after terminate while the parcel is leaving, the order stays paid",
  Effect.fnUntraced(function*(world) {
    const ship = Activity.make({
      name: "ship",
      execute: Effect.suspend(() => (world.underWay.push(() => void (world.hasShipped = true)), Effect.never))
    })
    const stop = yield* start(() => Effect.andThen(world.pay, ship))
    yield* Effect.andThen(untilTrue(() => world.underWay.length === 1), stop)
    yield* Effect.andThen(start(() => wait("audit")), untilShown(world, /^problem .*workflows terminate/m))
    assert.strictEqual(yield* settleByHand(world, TERMINATE), "interrupted")
    assert.match(yield* world.cli(GET), /activity +ship +1 +cut off/)
    assert.deepStrictEqual([[...world.paid.values()], world.stock], [[100], 0])
  })
)

const Refund = Workflow.make("Refund", { payload: { charge: Schema.String }, idempotencyKey: ({ charge }) => charge })

const Approval = DurableDeferred.make("approval")

for (const command of ["give-up", "terminate"]) {
  test(
    `after ${command}, a child that a compensation has started does not refund on top of the refund by hand`,
    Effect.fnUntraced(function*(world) {
      let token: DurableDeferred.Token | undefined
      yield* deploy(Layer.orDie(Refund.toLayer(Effect.fnUntraced(function*({ charge }) {
        token = yield* DurableDeferred.token(Approval)
        yield* DurableDeferred.await(Approval)
        yield* Activity.make({ name: "refund", execute: Effect.sync(() => world.refund(charge)) })
      }))))
      world.compensate = command === "give-up" ? "rejected" : "delayed"
      const refundInChild = (charge: string) => Refund.execute({ charge }, { discard: command === "give-up" })
      yield* start(() =>
        Effect.andThen(Workflow.withCompensation(world.pay, (charge) => Effect.asVoid(refundInChild(charge))), soldOut)
      )
      yield* untilTrue(() => token !== undefined)
      yield* command === "give-up" ? untilShown(world, /^problem/m) : world.cli(INTERRUPT_UNSAFE)
      yield* settleByHand(world, command === "give-up" ? GIVE_UP : TERMINATE)

      yield* DurableDeferred.succeed(Approval, { token: token!, value: undefined })
      yield* untilEnded(world, `workflows get Refund ${[...world.paid.keys()][0]}`)
      assertSettled(world)
    })
  )
}

/** The CLI reads the system's clock, so a test clock would not do. */
const skipHours = (hours: number) =>
  Effect.acquireRelease(
    Effect.sync(() => {
      const now = Date.now
      return vi.spyOn(Date, "now").mockImplementation(() => now() + hours * 3_600_000)
    }),
    (spy) => Effect.sync(() => spy.mockRestore())
  )

for (const hasSupportRefunded of [true, false]) {
  test(
    `after twelve hours ${
      hasSupportRefunded ? "and a refund by hand" : "without a refund"
    }, the customer is refunded once`,
    Effect.fnUntraced(function*(world) {
      world.compensate = "timedOut"
      const body = () => Effect.andThen(world.pay, soldOut)
      const stop = yield* start(body)
      yield* Effect.andThen(untilShown(world, /^problem .*has crashed/m), stop)
      // No attempt of the engine's refund has reached the provider, so nothing is stored under the refund's key.
      world.underWay.length = 0
      const [charge] = [...world.paid.keys()] as [string]
      if (hasSupportRefunded) world.refund(charge)
      yield* skipHours(13)
      world.compensate = "ok"
      yield* Effect.andThen(start(body), untilShown(world, /^problem .*is not tried again.*more than 12 hours ago/m))

      const { message } = yield* Effect.flip(world.cli(RESUME))
      assert.match(
        message,
        /settleTime.*no refund is pending.*charge's status.*#resume-a-compensation-after-twelve-hours/s
      )
      if (world.paid.get(charge) === 0) yield* settleByHand(world, GIVE_UP)
      else yield* Effect.andThen(world.cli(RESUME_BY_FORCE), untilEnded(world, GET))
      assertSettled(world)
    })
  )
}
