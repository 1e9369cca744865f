/** Tests what `DgenWorkflow.compensable` makes of a provider's answers, and that nothing is repeated after 12 hours. */
import { assert, it } from "@effect/vitest"
import { Clock, Context, type Duration, Effect, Layer, Option, Redacted, Schedule, Schema, type Scope } from "effect"
import { Admin, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { Activity, Workflow, type WorkflowEngine } from "effect/workflow"
import { openLayer } from "../jobs/support.ts"
import { captureLogs } from "../server/support.ts"
import { UNCACHED } from "./support.ts"

class Declined extends Schema.TaggedError<Declined>()("Declined", {}) {}

const Order = Workflow.make("Order", {
  payload: {},
  error: Schema.Union([Declined, DgenWorkflow.NoAnswer, Schema.String]),
  idempotencyKey: () => "1"
})

type Answer = Effect.Effect<unknown, unknown>
type Engine = WorkflowEngine.WorkflowEngine
type Body = Effect.Effect<
  unknown,
  typeof Order.errorSchema.Type,
  Engine | WorkflowEngine.WorkflowInstance | Scope.Scope
>

const down = Effect.fail(new Error("status 503"))
const declined = Effect.fail(new Declined())
const soldOut = Effect.fail("sold out")

/** A bank whose answers a test sets. It logs each call with its minute, and collects the keys of each callback. */
const makeBank = () => {
  const bank = {
    log: [] as Array<string>,
    keys: { send: new Set<string>(), find: new Set<string>(), compensate: new Set<string>() },
    send: Effect.succeed("receipt") as Answer,
    find: Effect.succeedSome("found receipt") as Answer,
    compensate: Effect.void as Answer,
    count: (text: string) => bank.log.filter((line) => line.startsWith(text)).length
  }
  const call = <A>(callback: keyof typeof bank.keys, key: string, detail = "") =>
    Effect.flatMap(Clock.currentTimeMillis, (now) => {
      bank.keys[callback].add(key)
      bank.log.push(`${callback}${detail} at ${Math.floor(now / 60_000)}`)
      return bank[callback] as Effect.Effect<A, unknown>
    })
  const charge = (options: { readonly name?: string; readonly retry?: Schedule.Schedule<unknown> } = {}) =>
    DgenWorkflow.compensable({
      name: "charge",
      success: Schema.String,
      refusal: Declined,
      send: (key) => call<string>("send", key),
      find: (key) => call<Option.Option<string>>("find", key),
      compensate: (receipt, key) => call("compensate", key, ` ${receipt}`),
      ...options
    })
  return Object.assign(bank, { charge })
}

/** Gives the answers in turn, and then repeats the last. */
const inTurn = (...answers: Array<Answer>): Answer =>
  Effect.suspend(() => answers.length > 1 ? answers.shift()! : answers[0]!)

/** Starts a process that runs `body`, and returns the effect that stops it without a grace period. */
const deploy = (body: Body) =>
  openLayer(Layer.provide(
    Order.toLayer(() => Effect.asVoid(body)),
    Layer.fresh(DgenWorkflow.layer({ ...UNCACHED, shutdownGrace: 0 }))
  ))

const start = Effect.andThen(Order.execute({}, { discard: true }), TestClock.adjust(1))

const run = (body: Body) => Effect.tap(deploy(body), start)

const after = (duration: Duration.Input) =>
  Effect.andThen(TestClock.adjust(duration), Tenant.transact(Admin.workflows.get("Order", "1")))

const errorAfter = (duration: Duration.Input) =>
  Effect.flatMap(after(duration), ({ status }) => {
    assert.strictEqual(status, "failed")
    return Effect.flip(Order.execute({}))
  })

const interrupt = (unsafe = false) => Tenant.transact(Admin.workflows.interrupt("Order", "1", { unsafe }))

const resume = Tenant.transact(Admin.workflows.resume("Order", "1"))

const forceResume = Tenant.transact(Admin.workflows.resume("Order", "1", { force: true }))

/** Lets a version that fits no history stop the execution, and ends that process. */
const stopByDeploy = Effect.gen(function*() {
  const stop = yield* deploy(Effect.sleep("1 day"))
  assert.strictEqual((yield* after("2 minutes")).status, "stopped")
  yield* stop
})

type Test = Effect.Effect<void, unknown, Engine | Tenant.Tenant | Scope.Scope>

const test = (title: string, body: (bank: ReturnType<typeof makeBank>, logs: Array<string>) => Test) =>
  it.effect(title, () => {
    const logs = captureLogs()
    return Effect.scoped(body(makeBank(), logs.lines)).pipe(
      Effect.provide(Layer.provideMerge(DgenWorkflow.layer(), DgenTest.layer({ strict: false }))),
      Effect.provide(logs.layer)
    )
  })

// --- answers ---

test(
  "a recorded result is undone without a lookup, under another key",
  Effect.fnUntraced(function*(bank) {
    yield* run(Effect.andThen(bank.charge(), soldOut))
    assert.strictEqual(yield* errorAfter(1), "sold out")
    assert.deepStrictEqual(bank.log, ["send at 0", "compensate receipt at 0"])
    assert.notDeepEqual(bank.keys.compensate, bank.keys.send)
  })
)

test(
  "a refusal of the first attempt is final, and nothing is undone",
  Effect.fnUntraced(function*(bank) {
    bank.send = declined
    yield* run(bank.charge())
    assert.instanceOf(yield* errorAfter(1), Declined)
    assert.deepStrictEqual(bank.log, ["send at 0"])
  })
)

const nonAnswers: Record<string, readonly [Answer, lastFailure: RegExp]> = {
  "an undeclared error": [down, /status 503/],
  "an exception": [Effect.die(new TypeError("fetch failed")), /fetch failed/],
  "a timeout": [Effect.never, /send has not ended within its timeout of 30000 ms/],
  "an interruption of its own": [Effect.interrupt, /interrupt/i],
  "a value that does not fit the schema": [Effect.succeed(7), /the answer to the request "charge" cannot be encoded/]
}

for (const [failure, [answer, lastFailure]] of Object.entries(nonAnswers)) {
  test(
    `after ${failure}, a request is sent again with its key, looked up and undone`,
    Effect.fnUntraced(function*(bank) {
      bank.send = answer
      yield* run(bank.charge())
      const error = yield* errorAfter("15 minutes")
      assert.instanceOf(error, DgenWorkflow.NoAnswer)
      assert.match(error.message, lastFailure)
      assert.deepStrictEqual(
        [bank.count("send"), bank.count("find"), bank.count("compensate found receipt")],
        [11, 1, 1]
      )
      assert.deepStrictEqual([[...bank.keys.send], [...bank.keys.find]], [[error.key], [error.key]])
    })
  )
}

test(
  "a refusal that follows an unanswered attempt is the last attempt, and counts as no answer",
  Effect.fnUntraced(function*(bank) {
    bank.send = inTurn(down, declined)
    yield* run(bank.charge())
    const error = yield* errorAfter("15 minutes")
    assert.instanceOf(error, DgenWorkflow.NoAnswer)
    assert.match(error.message, /Declined.*proves nothing/)
    assert.deepStrictEqual(bank.log, ["send at 0", "send at 0", "find at 5", "compensate found receipt at 5"])
  })
)

test(
  "a refusal after a crash is the last attempt, and counts as no answer",
  Effect.fnUntraced(function*(bank) {
    bank.send = inTurn(Effect.never, declined)
    yield* Effect.andThen(Effect.flatten(run(bank.charge())), deploy(bank.charge()))
    assert.instanceOf(yield* errorAfter("15 minutes"), DgenWorkflow.NoAnswer)
    assert.deepStrictEqual(bank.log, ["send at 0", "send at 0", "find at 5", "compensate found receipt at 5"])
  })
)

test(
  "a charge that the provider's client sends again by itself, after a refused repetition, is found and refunded",
  Effect.fnUntraced(function*(bank) {
    // The client of the first attempt ignores the timeout, and its third try ends 240 seconds after its first began.
    bank.send = inTurn(Effect.never, declined)
    bank.find = Effect.map(Clock.currentTimeMillis, (now) => now < 240_000 ? Option.none() : Option.some("receipt"))
    yield* Effect.andThen(run(bank.charge()), errorAfter("15 minutes"))
    assert.deepStrictEqual([bank.count("send"), bank.count("compensate")], [2, 1])
  })
)

test(
  "a refusal is final after a deploy that has preceded the request",
  Effect.fnUntraced(function*(bank) {
    bank.send = declined
    const order = Effect.andThen(Effect.sleep("1 hour"), bank.charge())
    yield* Effect.all([Effect.flatten(run(order)), TestClock.adjust("2 days"), deploy(order)])
    assert.instanceOf(yield* errorAfter("1 second"), Declined)
  })
)

test(
  "RetryAfter delays the next attempt of a request, and PermanentFailure ends its attempts",
  Effect.fnUntraced(function*(bank) {
    bank.send = inTurn(
      Effect.fail(new Jobs.RetryAfter({ delay: "20 minutes" })),
      Effect.fail(new Jobs.PermanentFailure())
    )
    yield* run(bank.charge())
    assert.instanceOf(yield* errorAfter("1 hour"), DgenWorkflow.NoAnswer)
    assert.deepStrictEqual(bank.log, ["send at 0", "send at 20", "find at 25", "compensate found receipt at 25"])
  })
)

test(
  "the error of a request without an answer hides the redacted parts of the last failure",
  Effect.fnUntraced(function*(bank, logs) {
    bank.send = Effect.fail({ status: 503, card: Redacted.make("4242") })
    yield* run(bank.charge())
    assert.match(String(yield* errorAfter("15 minutes")), /503/)
    assert.notInclude(`${yield* errorAfter(0)} ${logs}`, "4242")
  })
)

test(
  "a cancellation during a slow charge waits for the late request, and refunds it",
  Effect.fnUntraced(function*(bank) {
    bank.send = Effect.never
    bank.find = Effect.map(
      Clock.currentTimeMillis,
      (now) => now < 320_000 ? Option.none() : Option.some("late receipt")
    )
    yield* Effect.andThen(run(bank.charge()), interrupt())
    assert.strictEqual((yield* after("6 minutes")).status, "interrupted")
    assert.deepStrictEqual(bank.log, ["send at 0", "find at 5", "compensate late receipt at 5"])
  })
)

test(
  "a lookup that finds nothing logs a warning with the key",
  Effect.fnUntraced(function*(bank, logs) {
    Object.assign(bank, { send: down, find: Effect.succeedNone })
    yield* Effect.andThen(run(bank.charge()), errorAfter("15 minutes"))
    const warnings = logs.filter((line) => line.includes("find has found nothing"))
    assert.deepStrictEqual([warnings.length, bank.count("compensate")], [1, 0])
    assert.include(warnings[0], [...bank.keys.send][0]!)
  })
)

test(
  "a request that a crash has abandoned is undone across replays, after an unsafe interrupt of the stopped execution",
  Effect.fnUntraced(function*(bank) {
    bank.send = Effect.never
    const order = bank.charge({ retry: Schedule.recurs(0) })
    yield* Effect.all([Effect.flatten(run(order)), stopByDeploy, interrupt(true), deploy(order)])
    assert.strictEqual((yield* after("7 minutes")).status, "interrupted")
    assert.deepStrictEqual([bank.keys.send.size, bank.count("compensate found receipt")], [1, 1])
  })
)

test(
  "a retry refuses an execution whose scoped finalizer has run an activity",
  Effect.fnUntraced(function*() {
    const activity = (name: string) => Activity.make({ name, execute: Effect.void })
    yield* run(Effect.andThen(Effect.acquireRelease(activity("charge"), () => activity("refund")), Effect.die("bug")))
    yield* after(1)
    const refusal = yield* Effect.flip(Tenant.transact(Admin.workflows.retry("Order", "1", { force: true })))
    assert.include(refusal.message, "this execution is over")
  })
)

test(
  "an execution that ends without a request that a forced retry has discarded logs its key",
  Effect.fnUntraced(function*(bank, logs) {
    let isPaid = false
    bank.send = Effect.never
    const check = Activity.make({ name: "check", success: Schema.Boolean, execute: Effect.sync(() => isPaid) })
    const order = Effect.flatMap(check, (paid) => paid ? Effect.void : Effect.asVoid(bank.charge()))
    yield* Effect.andThen(Effect.flatten(run(order)), stopByDeploy)
    isPaid = true
    yield* Tenant.transact(Admin.workflows.retry("Order", "1", { from: "check", force: true }))
    yield* deploy(order)
    assert.strictEqual((yield* after("1 minute")).status, "succeeded")
    assert.match(logs.join(), new RegExp(`has discarded the request "charge".*${[...bank.keys.send][0]}`))
  })
)

class Bank extends Context.Service<Bank, Array<string>>()("Bank") {}

test(
  "the three callbacks can use services",
  Effect.fnUntraced(function*() {
    const log: Array<string> = []
    const use = (callback: string) => Bank.useSync((calls) => calls.push(callback))
    const charge = DgenWorkflow.compensable({
      name: "charge",
      send: () => Effect.andThen(use("send"), down),
      find: () => Effect.as(use("find"), Option.void),
      compensate: () => use("compensate"),
      retry: Schedule.recurs(0)
    })
    yield* Effect.andThen(run(Effect.provideService(charge, Bank, log)), errorAfter("6 minutes"))
    assert.deepStrictEqual(log, ["send", "find", "compensate"])
  })
)

const lookupFailures = {
  "a value that is no Option": Effect.succeed("receipt"),
  "a wrong value": Effect.succeedSome(7),
  "a value that is too large": Effect.succeedSome("x".repeat(4_100_000))
}
const failures: Record<string, Answer> = {
  "an error": down,
  "a timeout": Effect.never,
  "a RetryAfter": Effect.fail(new Jobs.RetryAfter({ delay: "13 minutes" }))
}

for (const [callback, all] of [["find", { ...failures, ...lookupFailures }], ["compensate", failures]] as const) {
  for (const [failure, answer] of Object.entries(all)) {
    test(
      `${failure} of ${callback} is a problem, until a later try succeeds`,
      Effect.fnUntraced(function*(bank) {
        const healthy = bank[callback]
        Object.assign(bank, { send: down, [callback]: answer })
        yield* Effect.andThen(run(bank.charge({ retry: Schedule.recurs(0) })), TestClock.adjust("13 minutes"))
        assert.include((yield* Admin.tenants.problems()).items[0]?.error, `the compensation of "charge"`)
        bank[callback] = healthy
        yield* errorAfter("6 minutes")
        assert.match(bank.log.at(-1)!, /^compensate found receipt/)
        assert.strictEqual(bank.keys.compensate.size, 1)
      })
    )
  }
}

// --- the twelve hours ---

for (const [when, first] of Object.entries({ "after a failure": down, "after a crash": Effect.never })) {
  test(
    `a request is not sent again ${when} and two days of downtime`,
    Effect.fnUntraced(function*(bank) {
      bank.send = inTurn(first, Effect.succeed("second receipt"))
      yield* Effect.all([Effect.flatten(run(bank.charge())), TestClock.adjust("2 days"), deploy(bank.charge())])
      assert.match(String(yield* errorAfter("6 minutes")), first === down ? /503.*12 hours/ : /crash.*12 hours/)
      assert.deepStrictEqual(bank.log, ["send at 0", "find at 2885", "compensate found receipt at 2885"])
    })
  )
}

test(
  "an endless schedule sends a request for twelve hours",
  Effect.fnUntraced(function*(bank) {
    bank.send = down
    yield* run(bank.charge({ retry: Schedule.spaced("5 hours") }))
    assert.instanceOf(yield* errorAfter("16 hours"), DgenWorkflow.NoAnswer)
    assert.deepStrictEqual(bank.log.filter((line) => line.startsWith("send")), [
      "send at 0",
      "send at 300",
      "send at 600"
    ])
  })
)

const untilExpired = Effect.fnUntraced(function*(duration: Duration.Input) {
  assert.strictEqual((yield* after(duration)).status, "stopped")
  const { error, remedy } = (yield* Admin.tenants.problems()).items[0]!
  assert.match(error!, /is not tried again: .*more than 12 hours ago/)
  assert.match(remedy, /^Wait for the settleTime.*charge's status.*resume --force.*Otherwise.*workflows give-up/)
  return error!
})

const refundOf = (answer: Answer) =>
  Activity.make({ name: "refund", error: Schema.String, execute: Effect.asVoid(Effect.mapError(answer, String)) })

const undoneBy = (undo: Body): Body =>
  Effect.andThen(Workflow.withCompensation(Effect.void, () => Effect.asVoid(Effect.orDie(undo))), soldOut)

const everyHour = (refund: ReturnType<typeof refundOf>) =>
  Activity.retry(refund, { schedule: Schedule.spaced("1 hour") })

const repetitions: Record<string, (count: Answer) => Body> = {
  "crashes": (count) => undoneBy(refundOf(Effect.andThen(count, Effect.die("unparsable")))),
  "asks for a delay": (count) =>
    undoneBy(refundOf(Effect.andThen(count, Effect.die(new Jobs.RetryAfter({ delay: "1 hour" }))))),
  "fails under Activity.retry": (count) => undoneBy(everyHour(refundOf(Effect.andThen(count, down)))),
  "fails inside another activity": (count) =>
    undoneBy(Activity.make({ name: "outer", execute: Effect.orDie(everyHour(refundOf(Effect.andThen(count, down)))) })),
  "crashes in the finalizer of a success": (count) =>
    Workflow.addFinalizer(() => Effect.orDie(refundOf(Effect.andThen(count, Effect.die("unparsable")))))
}

for (const [failure, order] of Object.entries(repetitions)) {
  test(
    `a refund that ${failure} is repeated for twelve hours, and then waits for an operator`,
    Effect.fnUntraced(function*() {
      let latestHour = 0
      yield* run(order(Effect.map(Clock.currentTimeMillis, (now) => latestHour = now / 3_600_000)))
      yield* untilExpired("14 hours")
      assert.closeTo(latestHour, 11.5, 0.501)
    })
  )
}

test(
  "an activityTx of a compensation is repeated after two days",
  Effect.fnUntraced(function*() {
    const order = (execute: Effect.Effect<void>) => undoneBy(DgenWorkflow.activityTx({ name: "return", execute }))
    yield* Effect.all([
      Effect.flatten(run(order(Effect.die("bug")))),
      TestClock.adjust("2 days"),
      deploy(order(Effect.void))
    ])
    assert.strictEqual(yield* errorAfter("1 second"), "sold out")
  })
)

/** Leaves a refund that a crash has abandoned, and starts a process after some downtime. */
const refundAcross = Effect.fnUntraced(function*(bank: ReturnType<typeof makeBank>, ...downtime: Array<Answer>) {
  const order = Effect.andThen(bank.charge(), soldOut)
  bank.compensate = Effect.never
  yield* Effect.flatten(run(order))
  bank.compensate = Effect.void
  yield* Effect.all(downtime)
  return { order, stop: yield* deploy(order) }
})

test(
  "a refund that a crash has abandoned is repeated after eleven hours of downtime",
  Effect.fnUntraced(function*(bank) {
    yield* Effect.andThen(refundAcross(bank, TestClock.adjust("11 hours")), errorAfter("1 second"))
    assert.strictEqual(bank.count("compensate"), 2)
  })
)

test(
  "a refund is not repeated after two days of downtime, and can be given up",
  Effect.fnUntraced(function*(bank) {
    yield* refundAcross(bank, TestClock.adjust("2 days"))
    const problem = yield* untilExpired("1 second")
    for (const key of [...bank.keys.send, ...bank.keys.compensate]) assert.include(problem, key)
    for (const unsafe of [false, true]) yield* Effect.andThen(interrupt(unsafe), untilExpired("1 hour"))
    yield* Effect.andThen(Tenant.transact(Admin.workflows.giveUp("Order", "1")), errorAfter("1 second"))
    assert.strictEqual(bank.count("compensate"), 1)
  })
)

test(
  "resume refuses to repeat an expired refund, shows its keys, and says to check the charge's status",
  Effect.fnUntraced(function*(bank) {
    yield* Effect.andThen(refundAcross(bank, TestClock.adjust("2 days")), untilExpired("1 second"))
    const before = yield* after(1)
    assert.isTrue(before.problem?.isExpired)
    const refusal = yield* Effect.flip(resume)
    assert.deepInclude(refusal, { _tag: "OperationRefused", reason: "keyExpired" })
    assert.match(refusal.message, /charge's status.*workflows resume --force/)
    for (const key of [...bank.keys.send, ...bank.keys.compensate]) assert.include(refusal.message, key)
    assert.deepStrictEqual([yield* after("1 hour"), bank.count("compensate")], [before, 1])
  })
)

test(
  "the refusal of resume shows the keys of a request that has a long name",
  Effect.fnUntraced(function*(bank) {
    bank.compensate = down
    const order = Effect.andThen(bank.charge({ name: "charge ".repeat(100) }), soldOut)
    yield* Effect.all([Effect.flatten(run(order)), TestClock.adjust("2 days"), deploy(order), after("1 second")])
    const { message } = yield* Effect.flip(resume)
    assert.includeMembers(message.split(/\W/), [...bank.keys.send, ...bank.keys.compensate])
  })
)

test(
  "the workflow's resume leaves an execution with an expired refund stopped, and logs why",
  Effect.fnUntraced(function*(bank, logs) {
    yield* Effect.andThen(refundAcross(bank, TestClock.adjust("2 days")), untilExpired("1 second"))
    const before = yield* after(1)
    yield* Order.resume(before.id)
    assert.deepStrictEqual([yield* after("1 hour"), bank.count("compensate")], [before, 1])
    const warnings = logs.filter((line) => line.includes("is not resumed"))
    assert.lengthOf(warnings, 1)
    assert.match(warnings[0]!, /more than 12 hours ago.*charge's status.*workflows resume --force/)
  })
)

test(
  "a forced resume repeats an expired refund with its key, for another twelve hours",
  Effect.fnUntraced(function*(bank) {
    const { order, stop } = yield* refundAcross(bank, TestClock.adjust("2 days"))
    bank.compensate = Effect.never
    // The second `resume` arrives during the repetition, and must not allow a further one.
    yield* Effect.all([untilExpired("1 second"), forceResume, TestClock.adjust("1 second"), forceResume, stop])
    bank.compensate = Effect.void
    yield* Effect.all([TestClock.adjust("2 days"), deploy(order), untilExpired("1 second")])
    assert.strictEqual(bank.count("compensate"), 2)
    yield* Effect.andThen(forceResume, errorAfter("1 second"))
    assert.deepStrictEqual([bank.count("compensate"), bank.keys.compensate.size], [3, 1])
  })
)

test(
  "a forced resume that precedes the problem does not allow a late repetition",
  Effect.fnUntraced(function*(bank) {
    yield* refundAcross(
      bank,
      TestClock.adjust("2 days"),
      Effect.provideContext(forceResume, yield* Effect.context<Tenant.Tenant>())
    )
    yield* untilExpired("1 second")
    assert.strictEqual(bank.count("compensate"), 1)
  })
)
