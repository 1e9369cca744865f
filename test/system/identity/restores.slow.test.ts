/** Work that is pending in a backup gives a provider the same keys after a restore. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Random, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import type { World } from "../../../src/testing/Simulation.ts"
import {
  charge,
  Charges,
  failNext,
  KINDS,
  type Order,
  Payment,
  Provider,
  Relay,
  Relays,
  send,
  type Services,
  Shop,
  test,
  tuid,
  work
} from "./shop.ts"

type Step<A = unknown> = Effect.Effect<A, unknown, Services>

/** Takes a backup, and runs `first`, a restore and `second`. Both must make the same `count` requests, each with its own key. */
const assertRepeats = Effect.fnUntraced(
  function*(world: World, count: number, first: Step<Array<string>> = work(), second: typeof first = first) {
    const restore = yield* world.backup
    const before = yield* first
    assert.strictEqual(new Set(before.map((request) => request.split(" ")[1])).size, count)
    yield* restore
    assert.deepStrictEqual(new Set(yield* second), new Set(before))
  }
)

const castLater = (orders: ReadonlyArray<Order>, options: DgenServer.TimerOptions) =>
  Effect.flatMap(Shop.client({ tuid }), (client) => client.castLater("Place", orders, options))

const CAUSES: Record<string, (orders: ReadonlyArray<Order>) => Step> = {
  "a message": (orders) => send("Place", orders),
  "a timer": (orders) => castLater(orders, { delay: "5 seconds" }),
  "a timer that a handler sets": (orders) => send("PlaceLater", orders),
  "a job's continuation": (orders) =>
    Tenant.transact(Relays.add("relay", orders, { onEnd: Shop.continuation("JobEnded", { tuid }) })),
  "a durable action's continuation": (orders) => send("PlaceByAction", orders),
  "an execution's continuation": (orders) =>
    Tenant.transact(DgenWorkflow.startTx(Relay, { orders }, { onEnd: Shop.continuation("ExecutionEnded", { tuid }) })),
  "a locked handler's outcome": (orders) => send("PlaceAfterLock", orders)
}

/** Two orders of a kind. They are equal, unless their item is the id of a job or an execution. */
const twoOf = (kind: Order["kind"]): Array<Order> =>
  ["a", kind === "job" || kind === "execution" ? "b" : "a"].map((item) => ({ kind, item }))

const ONE_OF_EACH = KINDS.map((kind) => ({ kind, item: kind }))

const ACTION = [{ kind: "action", item: "a" }] as const

describe("causes and effects", () => {
  for (const [cause, prepare] of Object.entries(CAUSES)) {
    for (const kind of KINDS) {
      test(
        `each ${kind} that ${cause} causes has the same key after a restore`,
        (world) => Effect.andThen(prepare(twoOf(kind)), assertRepeats(world, 2))
      )
    }
  }

  test("what init creates has the same keys after a restore, and not those of the first message's equal work", (world) =>
    Effect.gen(function*() {
      const orders = twoOf("message")
      yield* Provider.useSync(({ initial }) => initial.push(...orders))
      yield* send("Place", orders)
      yield* assertRepeats(world, 4)
    }))

  test("other messages in a batch change no key", (world) =>
    Effect.gen(function*() {
      yield* castLater(ONE_OF_EACH, { delay: "1 second" })
      yield* Effect.sleep("2 seconds")
      const others = ONE_OF_EACH.map(({ kind }) => ({ kind, item: `other-${kind}` }))
      const withOthers = Effect.map(
        Effect.andThen(send("Place", others), work()),
        (requests) => requests.filter((request) => !request.startsWith("other-"))
      )
      yield* assertRepeats(world, KINDS.length, work(), withOthers)
    }))

  test("a locked handler's outcome creates the same keys, however often the message has taken the lock", (world) =>
    Effect.andThen(
      send("PlaceAfterLock", ONE_OF_EACH),
      assertRepeats(world, KINDS.length, work(), Effect.andThen(failNext("lock"), work()))
    ))

  test("a job has the same key whether a handler resubmits it or adds it after its removal", (world) =>
    Effect.gen(function*() {
      const orders = [{ kind: "job", item: "a" }] as const
      yield* Effect.all([send("Place", orders), work(), send("Place", orders)])
      yield* assertRepeats(world, 1, work(), Effect.andThen(Tenant.transact(Charges.remove("a")), work()))
    }))
})

describe("payloads", () => {
  class Mailer extends DgenServer.Service<Mailer>()("Mailer", {
    hosted: true,
    state: Schema.Null,
    messages: {
      Start: DgenServer.cast(),
      Mail: DgenServer.cast({ payload: Schema.Record(Schema.String, Schema.Int) })
    },
    actions: { Send: DgenServer.durable({ payload: Schema.ReadonlySet(Schema.String) }) }
  }) {}

  /** `arrange` chooses the order of everything that has none: the casts, their properties, and the members of a set. */
  const mailer = (arrange: <A>(items: Array<A>) => Array<A>) =>
    Mailer.layerHost(Mailer.behaviour({
      init: Effect.succeed(null),
      handlers: {
        Start: Effect.fnUntraced(function*() {
          const code = yield* Random.nextInt
          for (const names of arrange([["a", "b"], ["c", "d"]])) {
            yield* Mailer.castSelfTx("Mail", Object.fromEntries(arrange(names).map((name) => [name, code])))
          }
          return DgenServer.noReply(null)
        }),
        Mail: (to) => DgenServer.noReply(null, [Mailer.action("Send", new Set(arrange(Object.keys(to).sort())))])
      }
    })).pipe(Layer.provide(Mailer.layerActions({ Send: (to, { id }) => charge([...to].sort().join(), id) })))

  test("neither Random nor the order of creations, properties and members changes a key", (world) =>
    Effect.gen(function*() {
      yield* (yield* Mailer.client({ tuid })).castLater("Start", { delay: "1 second" })
      const [forward, backward] = [mailer((items) => items), mailer((items) => items.toReversed())]
      yield* assertRepeats(world, 2, work("30 seconds", forward), work("30 seconds", backward))
    }))
})

describe("repeating work", () => {
  test("an interval that a handler sets again at a later time repeats the keys of its occurrences", (world) =>
    Effect.andThen(send("PlaceEvery", ACTION), assertRepeats(world, 3, work("190 minutes"))))

  for (const options of [{ every: "1 hour" }, { cron: "0 * * * *" }] as const) {
    test(`a timer with ${JSON.stringify(options)} that skips occurrences repeats the key of the latest`, (world) =>
      Effect.gen(function*() {
        yield* castLater(ACTION, options)
        const restore = yield* world.backup
        const keys = [yield* work("61 minutes"), yield* work("60 minutes"), yield* work("60 minutes")]
        assert.strictEqual(new Set(keys.flat()).size, 3)
        yield* restore
        assert.deepStrictEqual(yield* work(), keys[2])
      }))
  }

  test("the jobs of a schedule have the same keys after a restore", (world) =>
    Effect.gen(function*() {
      const schedule = Charges.layerCron("hourly", { cron: "0 * * * *", data: "a", missed: "all" })
      yield* work("1 seconds", schedule)
      yield* assertRepeats(world, 2, work("120 minutes", schedule), work("1 seconds", schedule))
    }))

  const Polls = Jobs.make("polls", { data: Schema.Int })

  test("the runs of a job that resubmits itself have the same keys after a restore", (world) =>
    Effect.gen(function*() {
      const worker = Polls.layerWorker(Effect.fnUntraced(function*(job) {
        yield* charge("poll", job.idempotencyKey)
        if (job.data > 1) yield* Tenant.transact(Polls.resubmitJob(job))
        return Jobs.finalData(job.data - 1)
      }))
      yield* Tenant.transact(Polls.add("poll", 3))
      yield* assertRepeats(world, 3, work("30 seconds", worker))
    }))
})

describe("executions that a side effect starts", () => {
  const Starts = Jobs.make("starts", { data: Schema.Null })
  const Outer = Workflow.make("Outer", { payload: {}, idempotencyKey: () => "outer" })

  const execute = Payment.execute({ item: "a" })
  const startTx = DgenWorkflow.startTx(Payment, { item: "a" })
  const remove = Effect.flatMap(
    Payment.executionId({ item: "a" }),
    (id) => Tenant.transact(Admin.workflows.remove("Payment", id))
  )
  const STARTS = { execute, startTx: Effect.andThen(Tenant.transact(startTx), Effect.sleep("2 seconds")) }

  for (const [name, start] of Object.entries(STARTS)) {
    test(`a job that starts an execution twice with ${name} gives it the same two salts after a restore`, (world) =>
      Effect.gen(function*() {
        const worker = Starts.layerWorker(() => Effect.all([start, remove, start], { discard: true }))
        yield* Tenant.transact(Starts.add("start", null))
        yield* assertRepeats(world, 2, work("30 seconds", worker))
      }))
  }

  test("a batch of the same jobs gives its execution the same salt after a restore, and another batch does not", (world) =>
    Effect.gen(function*() {
      const round = work("30 seconds", Starts.layerBatchWorker(() => Effect.all([execute, remove], { discard: true })))
      const add = (...ids: Array<string>) => Tenant.transact(Effect.forEach(ids, (id) => Starts.add(id, null)))
      const other = Effect.andThen(add("c", "d"), round)
      yield* add("a", "b")
      yield* assertRepeats(world, 1, round)
      assert.notDeepEqual(yield* other, yield* Effect.andThen(add("e", "f"), round))
    }))

  test("a transaction of a job that fails after a start does not change the salt of the next start", (world) =>
    Effect.gen(function*() {
      const failed = Effect.ignore(Tenant.transact(Effect.andThen(startTx, Effect.fail("refused"))))
      const worker = (before: Effect.Effect<void, never, Tenant.Tenant>) =>
        Starts.layerWorker(() => Effect.all([before, Tenant.transact(startTx)], { discard: true }))
      yield* Tenant.transact(Starts.add("start", null))
      yield* assertRepeats(world, 1, work("30 seconds", worker(Effect.void)), work("30 seconds", worker(failed)))
    }))

  const ACTIVITIES = {
    "an activity": Activity.make({ name: "start", execute: Effect.orDie(Effect.asVoid(Tenant.transact(startTx))) }),
    "activityTx": DgenWorkflow.activityTx({ name: "start", execute: Effect.asVoid(startTx) })
  }

  for (const [name, activity] of Object.entries(ACTIVITIES)) {
    test(`an execution that ${name} starts has the same keys after a restore`, (world) =>
      Effect.gen(function*() {
        yield* Tenant.transact(DgenWorkflow.startTx(Outer, {}))
        yield* assertRepeats(world, 1, work("30 seconds", Outer.toLayer(() => activity)))
      }))
  }

  class Desk extends DgenServer.Service<Desk>()("Desk", {
    hosted: true,
    state: Schema.Null,
    messages: { Order: DgenServer.cast({ locks: true }) },
    actions: { Start: Schema.String, StartDurably: DgenServer.durable({ payload: Schema.String }) }
  }) {}

  test("executions that a locked handler, an action and a durable action start have the same keys after a restore", (world) =>
    Effect.gen(function*() {
      const pay = (item: string) => Payment.execute({ item })
      const outcome = DgenServer.noReply(null, [Desk.action("Start", "b"), Desk.action("StartDurably", "c")])
      const behaviour = Desk.behaviour({ init: Effect.succeed(null), handlers: { Order: () => DgenServer.lock(null) } })
      const desk = Layer.provide(Desk.layerHost(behaviour, { lockTimeout: "1 minute" }), [
        Desk.layerLocked({ Order: () => Effect.as(pay("a"), outcome) }),
        Desk.layerActions({ Start: pay, StartDurably: pay })
      ])
      yield* (yield* Desk.client({ tuid })).cast("Order")
      yield* assertRepeats(world, 3, work("30 seconds", desk))
    }))
})
