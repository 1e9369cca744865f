/** Runs the table of outcomes in the guide to workflows with the engine's defaults. */
import { assert } from "@effect/vitest"
import { Console, Duration, Effect, Exit, Layer, Logger, Option, Schedule, Schema } from "effect"
import { Admin, Backend, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, DurableClock, Workflow } from "effect/workflow"
import { StoreTimeline } from "../../../src/internal/backend/shared/timeline.ts"
import { controlledProcess } from "../../support/commits.ts"
import { untilTrue } from "../../support/until.ts"
import { downtime, scenario } from "../scenario.ts"
import { testOutcomes } from "./table.ts"

const Order = Workflow.make("Order", {
  payload: { id: Schema.String, item: Schema.String },
  success: Schema.Union([Schema.Undefined, Schema.Unknown]),
  error: Schema.Unknown,
  idempotencyKey: ({ id }) => id
})

const INK = { id: "a", item: "ink" }

type Body = (payload: typeof INK) => Effect.Effect<unknown, unknown, any>

const workerOf = (body: Body, options?: DgenWorkflow.LayerOptions) =>
  Layer.fresh(Layer.provideMerge(Order.toLayer(body), DgenWorkflow.layer(options)))

const run = (body: Body, payload = INK) => Effect.provide(Effect.exit(Order.execute(payload)), workerOf(body))

const status = Effect.map(Tenant.transact(Admin.workflows.get("Order", "a")), ({ status }) => status)

/** Runs an order that is charged, and then goes on with `mail`. Returns the order's status, and the number of its refunds. */
const chargeAnd = Effect.fnUntraced(function*(mail: Effect.Effect<unknown, unknown, any>) {
  let refunds = 0
  const charge = DgenWorkflow.compensable({
    name: "charge",
    send: () => Effect.void,
    find: () => Effect.succeed(Option.none()),
    compensate: () => Effect.sync(() => refunds++)
  })
  yield* run(() => Effect.andThen(charge, mail))
  return [yield* status, refunds]
})

const RETRY = { schedule: Schedule.spaced("1 second"), times: 3 }

testOutcomes("docs/guides/workflows.md", scenario, {
  *"An activity fails with an error"() {
    let attempts = 0
    const execute = Effect.suspend(() => Effect.fail(`attempt ${++attempts}`))
    const mail = Activity.make({ name: "mail", error: Schema.String, execute })
    assert.deepStrictEqual(yield* chargeAnd(mail), ["failed", 1])
    assert.strictEqual(attempts, 1)
    const caught = yield* run(() => Effect.flip(Activity.retry(mail, RETRY)), { ...INK, id: "b" })
    assert.deepStrictEqual(caught, Exit.succeed("attempt 5"))
  },

  *"An activity throws, or its `Effect.promise` rejects"() {
    let attempts = 0
    const request = async () => {
      if (++attempts % 2 === 1) throw new Error("unavailable")
    }
    const mail = (execute: Effect.Effect<void, unknown>) =>
      Activity.retry(Activity.make({ name: "mail", error: Schema.Unknown, execute }), RETRY)
    assert.deepStrictEqual(yield* chargeAnd(mail(Effect.promise(request))), ["failed", 1])
    assert.strictEqual(attempts, 1)

    attempts = 0
    const wrapped = Effect.mapError(Effect.tryPromise(request), String)
    assert.isTrue(Exit.isSuccess(yield* run(() => mail(wrapped), { ...INK, id: "b" })))
    assert.strictEqual(attempts, 2)
  },

  *"The workflow's function throws"() {
    assert.deepStrictEqual(yield* chargeAnd(Effect.sync(() => assert.fail("a bug"))), ["failed", 1])
  },

  *"An activity hangs"() {
    let attempts = 0
    const execute = Effect.suspend(() => (attempts++, Effect.never))
    yield* Effect.forkScoped(run(() => Activity.make({ name: "mail", execute })))
    yield* Effect.sleep("20 minutes")
    assert.deepStrictEqual([yield* status, attempts], ["running", 1])
  },

  *"The process crashes"() {
    const started: Array<string> = []
    const activity = (name: string, work: Effect.Effect<void>) =>
      Activity.make({ name, execute: Effect.andThen(Effect.sync(() => started.push(name)), work) })
    const welcome = (tips: Effect.Effect<void>) => () =>
      Effect.andThen(activity("greet", Effect.void), activity("tips", tips))
    const first = yield* controlledProcess
    yield* first.run(Effect.forkScoped(run(welcome(Effect.never))))
    yield* untilTrue(() => started.includes("tips"))
    // To the store, a process that begins no more transactions has crashed.
    const [duration, exit] = yield* first.whileAsleep(Effect.timed(run(welcome(Effect.void))))
    assert.isTrue(Exit.isSuccess(exit))
    assert.deepStrictEqual(started, ["greet", "tips", "tips"])
    assert.closeTo(Duration.toSeconds(duration), 30, 10)
  },

  *"PostgreSQL restarts or fails over"() {
    const [keys, lines] = [[] as Array<string>, [] as Array<string>]
    const timeline = new StoreTimeline()
    const execute = Effect.map(DgenWorkflow.idempotencyKey("charge"), (key) => {
      // The driver for PostgreSQL starts a new epoch after each restart and each failover.
      if (keys.push(key) === 1) timeline.advance()
    })
    const backend = Layer.succeed(Backend.Backend, { ...yield* Backend.Backend, timeline })
    const exit = yield* run(() => Activity.make({ name: "charge", execute })).pipe(
      Effect.provide(Layer.provide(Tenant.layer(["failover"]), backend)),
      Effect.provide(Logger.layer([Logger.map(Logger.formatLogFmt, (line) => lines.push(line))]))
    )
    assert.isTrue(Exit.isSuccess(exit))
    assert.deepStrictEqual(keys, [keys[0], keys[0]])
    assert.match(lines.join(), /level=WARN .*the store has restarted, failed over or been restored.*runs again/)
  },

  *"The function logs during a replay"() {
    const [logged, printed] = [[] as Array<unknown>, [] as Array<unknown>]
    const say = (text: string) => Effect.andThen(Effect.log(text), Console.log(text))
    const body = () =>
      Effect.all([say("before"), DurableClock.sleep({ name: "pause", duration: "1 hour" }), say("after")], {
        discard: true
      })
    yield* Order.execute(INK).pipe(
      Effect.provide(workerOf(body, { maxCachedRuns: 0 })),
      Effect.provide(Logger.layer([Logger.make(({ message }) => logged.push(...message as Array<unknown>))])),
      Effect.provideService(Console.Console, { ...console, log: (text) => printed.push(text) })
    )
    assert.deepStrictEqual([logged, printed], [["before", "after"], ["before", "before", "after"]])
  },

  *"`execute` gets the key of an existing execution"() {
    const ship: Body = ({ item }) => Effect.succeed(item)
    yield* run(ship)
    assert.deepStrictEqual(yield* run(ship, { ...INK, item: "pen" }), Exit.succeed("ink"))
  },

  *"`execute` gets that key 30 days after the execution's end"() {
    const ship: Body = ({ item }) => Effect.succeed(item)
    const shipPenAfter = Effect.fnUntraced(function*(duration: Duration.Input) {
      yield* downtime(duration)
      yield* Effect.provide(Effect.sleep("10 minutes"), workerOf(ship))
      return yield* run(ship, { ...INK, item: "pen" })
    })
    yield* run(ship)
    assert.deepStrictEqual(yield* shipPenAfter("719 hours"), Exit.succeed("ink"))
    assert.deepStrictEqual(yield* shipPenAfter("1 hour"), Exit.succeed("pen"))
  }
})
