/** Tests that no tool, log or error shows a secret of a workflow, also when something else has gone wrong. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Layer, Redacted, Schema, SchemaGetter } from "effect"
import { Admin, DgenPersistence, DgenWorkflow, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Activity, DurableDeferred, DurableQueue, Workflow } from "effect/workflow"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { jobTypeOf } from "../../src/internal/workflows/storage/stateMachine.ts"
import { captureLogs, rowsUnder } from "../server/support.ts"
import { SECRET } from "../support/secretSchemas.ts"
import { until, untilTrue } from "../support/until.ts"
import { awaitGate, detailOf, Flow, start, startFlow, untilStatus } from "./observe.ts"
import { checkWorkflows, defectOf, Gate, startProcess, step, tokenOf, workflowSuite } from "./support.ts"

const { transact } = Tenant

const Pin = Schema.RedactedFromValue(Schema.String)
const Card = Schema.Struct({ pin: Pin, note: Schema.String })
const card = { pin: Redacted.make(SECRET), note: "visible" }
const schemas = { success: Card, error: Card }
const Pay = Workflow.make("Pay", { payload: Card, ...schemas, idempotencyKey: ({ pin }) => Redacted.value(pin) })

/** The version before the pin was redacted. */
const OldCard = Schema.Struct({ pin: Schema.String, note: Schema.String })
const oldCard = { ...card, pin: SECRET }
const OldPay = Workflow.make("Pay", { payload: OldCard, success: OldCard, idempotencyKey: ({ pin }) => pin })

const assertHidden = (shown: unknown, visible: string) => {
  assert.notInclude(JSON.stringify(shown), SECRET)
  assert.include(JSON.stringify(shown), visible)
}

const untilPayIs = (id: string, status: string) =>
  until(transact(Admin.workflows.get("Pay", id)), (detail) => detail.status === status)

const Signal = DurableDeferred.make(Gate.name, schemas)

type CardExit = Exit.Exit<typeof card, typeof card>

const afterSignal = <R>(complete: (token: DurableDeferred.Token) => Effect.Effect<unknown, unknown, R>) =>
  Effect.all([start(), Effect.flatMap(tokenOf(Flow, 1), complete), startFlow(ending(DurableDeferred.await(Signal)))])

const ending = <A, E, R>(body: Effect.Effect<A, E, R>) => Effect.as(Effect.result(body), "")

/** Each starts a process in which `Flow` has one step with the given exit. */
const STEPS = {
  "an activity": (execute: CardExit) => startFlow(ending(Activity.make({ name: "a", ...schemas, execute }))),
  "activityTx": (execute: CardExit) => startFlow(ending(DgenWorkflow.activityTx({ name: "a", ...schemas, execute }))),
  "a deferred": (exit: CardExit) => afterSignal((token) => DurableDeferred.done(Signal, { token, exit })),
  "a child": (exit: CardExit) =>
    startProcess(Layer.merge(Flow.toLayer(() => ending(Pay.execute(card))), Pay.toLayer(() => exit)))
}

const Quoting = Card.check(Schema.makeFilter(({ pin }) => `${Redacted.value(pin)} is no pin`))
const Throwing = Card.check(Schema.makeFilter(({ pin }) => BigInt(Redacted.value(pin)) > 0n))
const quoting = { payload: { card: Quoting }, idempotencyKey: () => "" }

const offer = (schema: typeof Card) =>
  Effect.flatMap(PersistedQueue.make({ name: "cards", schema }), (queue) => Effect.orDie(queue.offer(card)))

/** Each gives the secret to a schema whose error quotes it. */
const REJECTIONS = {
  "the payload of a child": Effect.suspend(() => Workflow.make("Child", quoting).execute({ card })),
  "the payload of an execution id": Effect.suspend(() => Workflow.make("Child", quoting).executionId({ card })),
  "the payload of a DurableQueue": DurableQueue.process(DurableQueue.make({ name: "cards", ...quoting }), { card }),
  "an offer": offer(Quoting),
  "an offer, by throwing": offer(Throwing),
  "an offer of an activity": Activity.make({ name: "a", execute: Effect.asVoid(offer(Quoting)) }),
  "the error of activityTx, by throwing": DgenWorkflow.activityTx({
    name: "a",
    error: Throwing,
    execute: Effect.fail(card)
  })
}

workflowSuite("redaction", (test) => {
  for (const [kind, body] of Object.entries(REJECTIONS)) {
    test(
      `no secret is stored or logged if a check rejects ${kind}`,
      Effect.gen(function*() {
        const logs = captureLogs()
        const queues = Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)
        const worker = Flow.toLayer(() => ending<unknown, typeof card, Effect.Services<typeof body>>(body))
        yield* Effect.andThen(Effect.provide(startProcess(Layer.provide(worker, queues)), logs.layer), start())
        yield* untilTrue(() => logs.count("has failed") > 0)
        const rows = yield* rowsUnder((yield* CurrentTenant).prefix)
        assertHidden([logs.lines, rows.map(({ value }) => Buffer.from(value).toString())], "Die")
      })
    )
  }

  for (const [kind, prepare] of Object.entries(STEPS)) {
    for (const [outcome, exit] of [["result", Exit.succeed(card)], ["error", Exit.fail(card)]] as const) {
      test(
        `tools hide the secret in the ${outcome} of ${kind}`,
        Effect.gen(function*() {
          yield* prepare(exit)
          yield* Flow.execute({ n: 1 })
          assertHidden(yield* detailOf(), "visible")
        })
      )
    }

    test(
      `an error of ${kind} that is too large to store is not quoted if it has a secret`,
      Effect.gen(function*() {
        const defect = yield* defectOf(Effect.gen(function*() {
          yield* prepare(Exit.fail({ ...card, note: "x".repeat(4_000_000) }))
          yield* Flow.execute({ n: 1 })
        }))
        assertHidden([defect, yield* detailOf()], "is too large")
      })
    )
  }

  const OneWay = OldCard.pipe(Schema.decodeTo(Card, {
    decode: SchemaGetter.forbidden(() => "only for encoding"),
    encode: SchemaGetter.passthrough()
  }))
  for (const [kind, error] of [["an error", Card], ["an error that cannot be decoded", OneWay]] as const) {
    test(
      `an execution that SuspendOnFailure stops at ${kind} hides its secret`,
      Effect.gen(function*() {
        const logs = captureLogs()
        const pay = ending(Activity.make({ name: "pay", error, execute: Effect.fail(card) }))
        const worker = Flow.annotate(Workflow.SuspendOnFailure, true).toLayer(() => pay)
        yield* Effect.andThen(Effect.provide(startProcess(worker), logs.layer), start())
        assertHidden([yield* untilStatus("stopped"), logs.lines], error === Card ? "visible" : "cannot be decoded")
      })
    )
  }

  test(
    "a secret is stored in its payload alone, and not as an idempotency key or a concurrency key",
    Effect.gen(function*() {
      const Limited = Pay.annotate(DgenWorkflow.Limits, {
        concurrencyKey: ({ pin }: typeof card) => Redacted.value(pin),
        maxRunningPerConcurrencyKey: 1
      })
      yield* Limited.execute(card, { discard: true })
      const rows = yield* rowsUnder((yield* CurrentTenant).prefix)
      const stored = Buffer.concat(rows.flatMap(({ key, value }) => [key, value])).toString()
      assert.strictEqual(stored.split(SECRET).length - 1, 1)
    })
  )

  test(
    "tools hide a concurrency key that is Redacted, although the payload has no secret",
    Effect.gen(function*() {
      const limits = { concurrencyKey: () => card.pin, maxRunningPerConcurrencyKey: 1 }
      yield* Flow.annotate(DgenWorkflow.Limits, limits).execute({ n: 1 }, { discard: true })
      assertHidden(yield* transact(Admin.workflows.keys("Flow")), "#")
    })
  )

  test(
    "an exception in the function of a concurrency key is not quoted if the payload has a secret",
    Effect.gen(function*() {
      const Limited = Pay.annotate(DgenWorkflow.Limits, {
        concurrencyKey: ({ pin }: typeof card) => BigInt(Redacted.value(pin)),
        maxRunningPerConcurrencyKey: 1
      })
      assertHidden(yield* defectOf(Limited.execute(card)), "cannot be derived")
    })
  )

  test(
    "tools and the log hide the keys that were stored before the payload was redacted",
    Effect.gen(function*() {
      const limits = { concurrencyKey: ({ pin }: typeof oldCard) => pin, maxRunningPerConcurrencyKey: 1 }
      const id = yield* OldPay.annotate(DgenWorkflow.Limits, limits).execute(oldCard, { discard: true })
      yield* transact(DgenWorkflow.startTx(Pay, card))
      assertHidden(yield* transact(Admin.jobs.list(jobTypeOf("Pay"))), id)
      const logs = captureLogs()
      yield* Effect.provide(startProcess(Pay.toLayer(Effect.fail)), logs.layer)
      yield* untilTrue(() => logs.count("has failed") > 0)
      assertHidden(logs.lines, id)
      assertHidden(yield* untilPayIs(id, "failed"), id)
      assertHidden(yield* transact(Admin.workflows.list()), id)
      // A match of a prefix would reveal the key letter by letter.
      assert.isEmpty((yield* transact(Admin.search(SECRET.slice(0, -1)))).items)
    })
  )

  test(
    "a parent's copy of its child's result is hidden once a later version of the child redacts it",
    Effect.gen(function*() {
      yield* startProcess(
        Layer.merge(Flow.toLayer(() => ending(OldPay.execute(oldCard))), OldPay.toLayer(Effect.succeed))
      )
      yield* Flow.execute({ n: 1 })
      yield* Pay.execute(card, { discard: true })
      assertHidden(yield* detailOf(), "visible")
    })
  )

  test(
    "the report of a divergence does not quote the function's defect if the payload has a secret",
    Effect.gen(function*() {
      const steps = Effect.all([Effect.orDie(step([], "reserve")), awaitGate])
      const old = yield* startProcess(Pay.toLayer(() => Effect.as(steps, card)))
      const id = yield* Pay.execute(card, { discard: true })
      yield* Effect.andThen(untilPayIs(id, "suspended"), old.stop)
      const findings = yield* checkWorkflows(Pay.toLayer(({ pin }) => Effect.die(`bad pin ${Redacted.value(pin)}`)))
      assertHidden(findings, "fails")
    })
  )
})
