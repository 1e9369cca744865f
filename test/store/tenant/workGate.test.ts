/** The work gate of a process that has not read the pause yet, or has missed its change. */
import { assert } from "@effect/vitest"
import { Context, Effect, Layer, Logger, Option, Schema, type Scope } from "effect"
import { Admin, Backend, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { backendError } from "../../../src/internal/backend/shared/errors.ts"
import { LocalNotifier } from "../../../src/internal/backend/shared/localNotifier.ts"
import { CurrentWork } from "../../../src/internal/base/scheduling/workClass.ts"
import { CurrentLocalHosts } from "../../../src/internal/store/messaging/localHosts.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { itVirtual } from "../../support/itVirtual.ts"
import { isPauseWatch } from "../../support/pauseWatch.ts"
import { until, untilTrue } from "../../support/until.ts"
import { cleanQueue, Desk, makeApplication, queue, Tasks } from "./everyWork.ts"

const { transact } = Tenant
const pause = transact(Admin.tenants.pause())
const resume = transact(Admin.tenants.resume())

/** Another process on the same store. `link` decides what happens to its watch of the pause. */
const makeProcess = Effect.gen(function*() {
  const store = yield* Backend.Backend
  const link = { watch: "works" as "works" | "fails" | "isLost", beforeBegin: Effect.void }
  const timeline = { epoch: 0, listen: () => () => {} }
  const backend = Backend.Backend.of({
    ...store,
    timeline,
    processId: new Uint8Array(16).fill(7),
    notifier: new LocalNotifier(),
    begin: Effect.map(Effect.andThen(Effect.suspend(() => link.beforeBegin), store.begin), (driver) => ({
      ...driver,
      commit: (request, accepted) => {
        if (link.watch === "works" || !request.watches.some(isPauseWatch)) return driver.commit(request, accepted)
        return link.watch === "fails"
          ? Effect.fail(backendError("InvalidArgument", "injected"))
          : driver.commit({ ...request, watches: [] }, accepted)
      }
    }))
  })
  const context = yield* Layer.build(Layer.provide(Tenant.layer(["gate"]), Layer.succeed(Backend.Backend, backend)))
  const run = <A, E, R>(effect: Effect.Effect<A, E, R>) => Effect.provide(effect, context)
  return { link, timeline, run }
})

const test = (
  title: string,
  body: (
    process: Effect.Success<typeof makeProcess>,
    ran: Array<string>
  ) => Generator<Effect.Effect<any, unknown, Tenant.Tenant | Scope.Scope>, void, never>
) =>
  itVirtual(title, () =>
    Effect.flatMap(makeProcess, (process) => Effect.gen(() => body(process, []))).pipe(
      Effect.scoped,
      Effect.provide(Layer.provideMerge(Tenant.layer(["gate"]), [MemoryBackend.layer, Logger.layer([])]))
    ))

const startWorker = (ran: Array<string>) =>
  Layer.build(Tasks.layerWorker(({ data }) => Effect.sync(() => void ran.push(data))))

test("a worker does not keep claiming and releasing while the pause cannot be read", function*({ link, run }, ran) {
  let transactions = 0
  link.watch = "fails"
  link.beforeBegin = Effect.map(Effect.sleep(1), () => void transactions++)
  yield* transact(Tasks.add("job", "job"))
  yield* Effect.andThen(run(startWorker(ran)), Effect.sleep("1 second"))
  assert.isBelow(transactions, 30)
  link.watch = "works"
  yield* untilTrue(() => ran.length === 1)
})

test("runUntilIdle deletes nothing before the pause has been read", function*({ link, run }) {
  const Brief = Jobs.make("tasks", { data: Schema.String, retention: 1 })
  yield* transact(Brief.add("job", "job"))
  const job = Option.getOrThrow(yield* Brief.accept())
  yield* Effect.andThen(pause, transact(Brief.finish(job, "done")))
  link.watch = "fails"
  yield* run(Effect.andThen(Layer.build(Brief.layerWorker(() => Effect.void)), Tenant.runUntilIdle({ timeout: 500 })))
  assert.lengthOf((yield* transact(Admin.jobs.list("tasks", { state: "finished" }))).items, 1)
})

test("runUntilIdle finds a resume and a pause that a frozen process has missed", function*({ link, run }, ran) {
  link.watch = "isLost"
  yield* Effect.andThen(pause, transact(Tasks.add("first", "first")))
  yield* run(Effect.andThen(startWorker(ran), Tenant.runUntilIdle()))
  yield* Effect.andThen(resume, run(Tenant.runUntilIdle()))
  assert.deepStrictEqual(ran, ["first"])

  yield* Effect.andThen(pause, transact(Tasks.add("second", "second", { delay: "1 hour" })))
  assert.deepStrictEqual(yield* run(Tenant.runUntilIdle()), Option.none())
})

test("no handler runs after the store has been replaced by a paused copy", function*({ link, run, timeline }, ran) {
  link.watch = "isLost"
  const { desk } = makeApplication((work) => ran.push(work))
  const book = run(transact(desk.callTx("Book", "callTx", { tuid: ["desk"] })))
  yield* Effect.all([book, Effect.sleep(100), pause])
  timeline.epoch++
  assert.include((yield* Effect.flip(book)).message, "the tenant is paused")
})

test("a host runs a message that arrived during its start, before the gate opened", function*({ link, run }, ran) {
  const hosts = Context.get((yield* run(CurrentTenant)).services, CurrentLocalHosts)!
  const desk = yield* run(Desk.client({ tuid: ["desk"] }))
  link.watch = "fails"
  link.beforeBegin = Effect.suspend(() =>
    hosts.size > 0 ? Effect.sleep(link.watch === "fails" ? 3_000 : 0) : Effect.void
  )
  yield* Effect.forkScoped(run(makeApplication((work) => ran.push(work)).start))
  yield* untilTrue(() => hosts.size > 0)
  yield* Effect.sleep(5)
  link.watch = "works"
  yield* desk.cast("Note", "cast")
  yield* untilTrue(() => ran.includes("cast"))
})

test("a paused process renews the lease of a running job", function*({ link, run }) {
  const Leased = Jobs.make("tasks", { data: Schema.String, leaseTimeout: "1 second" })
  const attempts: Array<number> = []
  const startLongWorker = () =>
    Layer.build(Leased.layerWorker(({ attempt }) => {
      attempts.push(attempt)
      return Effect.sleep("10 seconds")
    }))
  yield* Effect.all([transact(Leased.add("job", "job")), startLongWorker(), untilTrue(() => attempts.length > 0)])
  // The other process misses the pause, so it would take over an expired lease.
  link.watch = "isLost"
  yield* Effect.all([run(startLongWorker()), Effect.sleep(100), pause])
  yield* until(transact(Admin.jobs.get("tasks", "job")), ({ state }) => state === "finished")
  assert.deepStrictEqual(attempts, [1])
})

test("the cleanup of a persisted queue removes nothing during a pause", function*({ run }) {
  const elements = yield* queue
  yield* Effect.all([elements.offer("element"), elements.take(() => Effect.void), pause])
  assert.strictEqual(yield* run(cleanQueue(0)), 1)
  assert.strictEqual(yield* Effect.andThen(resume, cleanQueue(0)), 0)
})

test("a projection does not deliver a batch that it was reading when the pause began", function*({ link, run }, ran) {
  yield* run(Layer.build(Desk.layerProjection("report", () => Effect.sync(() => void ran.push("batch")))))
  yield* Effect.sleep(100)
  link.beforeBegin = Effect.flatMap(CurrentWork, (work) => work === undefined ? Effect.void : Effect.sleep("2 seconds"))
  yield* (yield* Desk.client({ tuid: ["desk"] })).emit("event")
  yield* Effect.all([Effect.sleep("1 second"), pause, Effect.sleep("10 seconds")])
  assert.lengthOf(ran, 0)
  yield* Effect.andThen(resume, untilTrue(() => ran.length === 1))
})
