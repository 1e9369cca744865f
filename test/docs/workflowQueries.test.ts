/** Runs the queries and updates of docs/how-to/workflow-recipes.md, as the page has it. */
import { assert } from "@effect/vitest"
import { Clock, DateTime, Effect, Fiber, Layer, Logger, Stream } from "effect"
import { Admin, DgenWorkflow, MemoryBackend, Tenant } from "effect-dgen"
import { inTenant, otherTenantLayer } from "../server/support.ts"
import { itVirtual } from "../support/itVirtual.ts"
import { until } from "../support/until.ts"
import { importCode } from "./importCode.ts"
import { programSource } from "./programs.ts"

const code = programSource("workflowQueries")

const { Expense, ExpenseWorker, readStatus, Review, ReviewHost } = await importCode(
  "workflow-queries",
  `${code}\nexport { Expense, ExpenseWorker, readStatus, Review, ReviewHost }`
)

const App = Layer.merge(ReviewHost as Layer.Layer<never>, ExpenseWorker as Layer.Layer<never>).pipe(
  Layer.provideMerge(DgenWorkflow.layer()),
  Layer.provideMerge(Tenant.layer(["expenses"]))
)

type Steps<A> = () => Generator<Effect.Effect<unknown, unknown, any>, A>

/** Starts the application, runs the steps and stops it. Only the store remains, so days pass without any polls. */
const inProcess = <A>(steps: Steps<A>) => Effect.provide(Effect.scoped(Effect.gen(steps)), Layer.fresh(App))

const test = (title: string, steps: Steps<void>) =>
  itVirtual(
    title,
    () => Effect.provide(Effect.gen(steps), [MemoryBackend.layer, Logger.layer([])]) as Effect.Effect<void>,
    "10000 minutes"
  )

const withReview = <A>(id: string, use: (client: any) => Effect.Effect<A, any>): Effect.Effect<A, any> =>
  Effect.flatMap(Review.client({ tuid: [id] }) as Effect.Effect<unknown>, use)

type State = { readonly status: string }

const statusOf = (id: string) => readStatus(id) as Effect.Effect<string>
const resultOf = (id: string): Effect.Effect<string> => Expense.execute({ id })

/** Starts an execution, and returns its id once it waits for a decision. */
const submit = (id: string) =>
  Effect.tap(
    Expense.execute({ id }, { discard: true }) as Effect.Effect<string>,
    until(statusOf(id), (status) => status === "waiting")
  )

const decide = (id: string, decision: string, idempotencyKey?: string) =>
  withReview(id, (review) => review.call("Decide", decision, { idempotencyKey })).pipe(
    Effect.match({ onSuccess: () => "accepted", onFailure: (error) => `${error._tag}: ${error.status}` })
  )

const deadlineOf = (id: string) =>
  until(Tenant.transact(Admin.workflows.get("Expense", id)), ({ status }) => status === "suspended").pipe(
    Effect.map(({ waits }) => DateTime.toEpochMillis(waits[0]!.deadlineAt!))
  )

const sleepUntil = (millis: number) => Effect.flatMap(Clock.currentTimeMillis, (now) => Effect.sleep(millis - now))

test("a subscriber sees the progress of the workflow, before and after an accepted decision", function*() {
  yield* inProcess(function*() {
    yield* submit("a")
    const untilPaid = (changes: Stream.Stream<State>) =>
      Stream.takeUntil(Stream.map(changes, ({ status }) => status), (status) => status === "paid")
    const progress = yield* Effect.forkChild(withReview("a", ({ changes }) => Stream.runCollect(untilPaid(changes))))
    yield* Effect.sleep("1 second")
    assert.strictEqual(yield* decide("a", "approved"), "accepted")
    assert.deepStrictEqual(yield* Fiber.join(progress), ["waiting", "approved", "paid"])
    assert.strictEqual(yield* resultOf("a"), "approved")
  })
})

test("a decision is refused before the workflow waits, and after it was interrupted", function*() {
  yield* inProcess(function*() {
    assert.strictEqual(yield* decide("a", "approved"), "Refused: new")
    yield* Expense.interrupt(yield* submit("a")) as Effect.Effect<void>
    yield* Effect.exit(resultOf("a"))
    assert.strictEqual(yield* decide("a", "approved"), "Refused: ended")
  })
})

test("a repeated decision is accepted again only with its idempotency key, and the first one stays", function*() {
  yield* inProcess(function*() {
    yield* submit("a")
    assert.strictEqual(yield* decide("a", "rejected", "first"), "accepted")
    assert.strictEqual(yield* decide("a", "rejected", "first"), "accepted")
    assert.strictEqual(yield* decide("a", "rejected"), "Refused: rejected")
    assert.strictEqual(yield* decide("a", "approved", "second"), "Refused: rejected")
    assert.strictEqual(yield* resultOf("a"), "rejected")
  })
})

for (const sender of ["the host", "another process"]) {
  test(`either the deadline or a decision from ${sender} wins, and the workflow agrees with the server`, function*() {
    // Each expense gets its decision this many milliseconds after its deadline.
    const ids = [-1_000, -5, -2, -1, 0, 1, 2, 5, 1_000].map(String)
    const deadlines = yield* inProcess(function*() {
      return yield* Effect.forEach(ids, (id) => Effect.andThen(submit(id), deadlineOf(id)))
    })
    yield* sleepUntil(deadlines[0]! - 5_000)
    yield* inProcess(function*() {
      const inSender = inTenant(yield* sender === "the host" ? Effect.context<Tenant.Tenant>() : otherTenantLayer)
      const race = Effect.fnUntraced(function*(id: string, index: number) {
        yield* sleepUntil(deadlines[index]! + Number(id))
        const answer = yield* inSender(decide(id, "rejected"))
        yield* Effect.sleep("5 seconds")
        return [answer, yield* statusOf(id), yield* resultOf(id)].join(", ")
      })
      const outcomes = new Set(yield* Effect.forEach(ids, race, { concurrency: "unbounded" }))
      // Between the withdrawal of the call and the workflow's report, the server knows only that the wait has ended.
      outcomes.delete("Refused: ended, expired, expired")
      assert.deepStrictEqual([...outcomes], ["accepted, rejected, rejected", "Refused: expired, expired, expired"])
    })
  })
}

test("the progress, an accepted decision and the deadline survive a restart", function*() {
  const ids = ["early", "later", "never"]
  yield* inProcess(function*() {
    yield* Effect.forEach(ids, submit)
    assert.strictEqual(yield* decide("early", "approved"), "accepted")
  })
  yield* Effect.sleep("2 days")
  yield* inProcess(function*() {
    assert.strictEqual(yield* statusOf("later"), "waiting")
    assert.strictEqual(yield* decide("later", "approved"), "accepted")
  })
  yield* Effect.sleep("2 days")
  yield* inProcess(function*() {
    assert.deepStrictEqual(yield* Effect.forEach(ids, resultOf), ["approved", "approved", "expired"])
    yield* Effect.sleep("1 second")
    assert.deepStrictEqual(yield* Effect.forEach(ids, statusOf), ["paid", "paid", "expired"])
  })
})
