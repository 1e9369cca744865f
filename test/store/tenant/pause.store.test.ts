/** A paused tenant starts no work of any kind, and all of it continues after the resume. */
import { assert, it } from "@effect/vitest"
import { Effect, Fiber, Latch, Layer, Option, Schema, type Scope } from "effect"
import { Admin, type Backend, DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Activity } from "effect/workflow"
import { storeSuite } from "../../support/storeSuite.ts"
import { until, untilTrue } from "../../support/until.ts"
import { addWork, Approval, Clerk, Desk, makeApplication, Tasks, WORK } from "./everyWork.ts"

const { transact } = Tenant
const pause = transact(Admin.tenants.pause())
const resume = transact(Admin.tenants.resume())
const problems = Effect.map(Admin.tenants.problems(), ({ items }) => items.map(({ _tag }) => _tag))

/** A call from a process that only sends, and so does not know of the pause. Its timeout gives other work the time to start. */
const assertCallTimesOut = Effect.gen(function*() {
  const sender = yield* Layer.build(Tenant.layer((yield* Tenant.Tenant).path))
  const desk = yield* Effect.provide(Desk.client({ tuid: ["other"] }), sender)
  assert.strictEqual((yield* Effect.flip(desk.call("Ask", "call", { timeout: 200 })))._tag, "CallTimeout")
})

const assertRefused = <R>(call: Effect.Effect<unknown, Error, R>) =>
  Effect.map(Effect.flip(call), ({ message }) => assert.include(message, "the tenant is paused"))

class Diary extends DgenServer.Service<Diary>()("Diary", {
  hosted: true,
  state: Schema.Int,
  messages: {},
  events: Schema.String,
  eventRetention: 1
}) {}

storeSuite((store, backend) => {
  let tenantCount = 0
  const test = (
    title: string,
    body: (
      ran: Set<string>
    ) => Generator<Effect.Effect<any, unknown, Backend.Backend | Tenant.Tenant | Scope.Scope>, void, never>
  ) =>
    it.live(`${store}: ${title}`, () =>
      Effect.gen(() => body(new Set())).pipe(
        Effect.scoped,
        Effect.provide(Layer.provideMerge(Tenant.layer([`pause ${tenantCount++}`]), backend))
      ))

  for (const moment of ["before", "after"]) {
    test(`a pause ${moment} the start of a process holds every kind of work until the resume`, function*(ran) {
      if (moment === "before") yield* pause
      const clerk = yield* makeApplication((work) => ran.add(work)).start
      yield* pause
      yield* addWork
      const priority = yield* Effect.forkChild(clerk.priorityCast("Note", "priority"))
      yield* assertCallTimesOut
      yield* Tenant.ping
      assert.deepStrictEqual(yield* Tenant.runUntilIdle(), Option.none())
      assert.deepStrictEqual([...ran], [])
      assert.deepStrictEqual(yield* problems, ["pausedTenant"])

      yield* resume
      yield* Fiber.join(priority)
      yield* until(Effect.succeed(ran), () => WORK.every((work) => ran.has(work)))
      assert.deepStrictEqual(yield* problems, [])
    })
  }

  test("new calls fail without effect from the commit of a pause to that of the resume", function*() {
    const { host, startClerk } = makeApplication(() => {})
    const clerk = yield* startClerk
    const desk = yield* Effect.provide(Desk.hosted({ tuid: ["desk"] }), yield* Layer.build(host))
    const calls = [
      clerk.call("Ask", "inline"),
      clerk.priorityCall("Ask", "priority"),
      (yield* Clerk.client({ tuid: ["clerk"] })).call("Ask", "queued"),
      desk.call("Ask", "hosted"),
      desk.priorityCall("Ask", "hosted priority")
    ]
    for (const call of calls) yield* Effect.all([pause, assertRefused(call), assertRefused(call), resume, call])
    assert.deepStrictEqual([yield* clerk.state, yield* desk.state], [3, 2])
  })

  test("callTx, a guest and accept start nothing in a process without background work", function*(ran) {
    const { desk } = makeApplication((work) => ran.add(work))
    const book = transact(desk.callTx("Book", "callTx", { tuid: ["other"] }))
    yield* Effect.provide(book, Layer.fresh(Tenant.layer((yield* Tenant.Tenant).path)))
    ran.clear()
    yield* Effect.andThen(pause, transact(Tasks.add("job", "job")))
    assert.include((yield* Effect.flip(book)).message, "the tenant is paused")
    const accepted = yield* Effect.forkChild(Tasks.accept({ timeout: "1 minute" }))
    yield* assertCallTimesOut
    const ask = Effect.flatMap(Desk.client({ tuid: ["idle"] }), (server) => server.call("Ask", "guest"))
    yield* assertRefused(Effect.provide(ask, Desk.layerInline(desk)))
    assert.deepStrictEqual([...ran], [])
    assert.isUndefined(accepted.pollUnsafe())

    yield* Effect.andThen(resume, book)
    assert.strictEqual(Option.getOrThrow(yield* Fiber.join(accepted)).attempt, 1)
  })

  test("a running activity commits its result, and the next one waits", function*() {
    const steps: Array<string> = []
    const mayEnd = Latch.makeUnsafe(false)
    const { desk } = makeApplication(() => {})
    const step = (name: string) =>
      Activity.make({
        name,
        execute: Effect.gen(function*() {
          steps.push(name)
          yield* mayEnd.await
          yield* Effect.orDie(transact(desk.callTx("Book", name, { tuid: ["desk"] })))
        })
      })
    const worker = Approval.toLayer(() => Effect.andThen(step("first"), step("second")))
    const released = Effect.map(
      transact(Admin.jobs.list(["effect-dgen/workflow", "Approval"], { state: "pending" })),
      ({ items }) => items.length
    )
    yield* Layer.build(Layer.provide(worker, DgenWorkflow.layer()))
    yield* transact(DgenWorkflow.startTx(Approval, { name: "a", waitMillis: 0 }))
    yield* untilTrue(() => steps.length > 0)
    yield* Effect.andThen(pause, mayEnd.open)
    yield* until(released, (count) => count === 1)
    assert.deepStrictEqual(steps, ["first"])

    yield* Effect.andThen(resume, untilTrue(() => steps.length > 1))
    assert.deepStrictEqual(steps, ["first", "second"])
  })

  test("a job that is claimed but has not started keeps its attempt", function*() {
    const attempts: Array<number> = []
    const untilState = (state: string) => until(transact(Admin.jobs.get("tasks", "job")), (job) => job.state === state)
    // A job on its last attempt would not wait for its batch to fill.
    const Batched = Jobs.make("tasks", { data: Schema.String, maxAttempts: 2 })
    yield* transact(Batched.add("job", "job"))
    yield* Layer.build(
      Batched.layerBatchWorker(([job]) => Effect.sync(() => void attempts.push(job!.attempt)), {
        maxJobs: 2,
        maxWait: 1_000
      })
    )
    yield* Effect.all([untilState("running"), pause, untilState("pending")])
    assert.lengthOf(attempts, 0)

    yield* Effect.all([transact(Batched.add("second", "job")), resume, untilState("finished")])
    assert.deepStrictEqual(attempts, [1])
  })

  test("old events and jobs stay, and no schedule starts, until the resume", function*() {
    const Brief = Jobs.make("tasks", { data: Schema.String, retention: 1, leaseTimeout: "1 second" })
    const stored = transact(
      Effect.all([
        Admin.servers.events("Diary", ["a"]),
        Admin.jobs.list("tasks", { state: "finished" }),
        Admin.schedules.list("tasks")
      ])
    )
    const counts = Effect.map(stored, (pages) => pages.map(({ items }) => items.length).join())
    yield* transact(Brief.add("job", "job"))
    const job = Option.getOrThrow(yield* Brief.accept())
    yield* Effect.andThen(pause, transact(Brief.finish(job, "done")))
    yield* Layer.build(Layer.mergeAll(
      Diary.layerHost(Diary.behaviour({ init: Effect.succeed(0), handlers: {} })),
      Brief.layerWorker(() => Effect.void),
      Brief.layerCron("yearly", { cron: "0 0 1 1 *", data: "job" })
    ))
    yield* (yield* Diary.client({ tuid: ["a"] })).emit("old")
    yield* assertCallTimesOut
    assert.strictEqual(yield* counts, "1,1,0")

    yield* Effect.andThen(resume, until(counts, (text) => text === "0,0,1"))
  })
})
