/** The calls of work that is running while a tenant is paused. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Latch, Layer, Logger, Schema, type Scope } from "effect"
import { Admin, type Backend, DgenServer, DgenWorkflow, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { Activity } from "effect/workflow"
import { itVirtual } from "../../support/itVirtual.ts"
import { until } from "../../support/until.ts"
import { Approval, Desk, makeApplication, queue, Tasks } from "./everyWork.ts"

const { transact } = Tenant
const pause = transact(Admin.tenants.pause())
const resume = transact(Admin.tenants.resume())
const resumeLater = Effect.delay(resume, "1 minute")

type Services = Backend.Backend | Tenant.Tenant | Scope.Scope

const test = (title: string, body: () => Generator<Effect.Effect<any, unknown, Services>, void, never>) =>
  itVirtual(title, () =>
    Effect.provide(
      Effect.scoped(Effect.gen(body)),
      Layer.provideMerge(Tenant.layer(["running"]), [MemoryBackend.layer, Logger.layer([])])
    ))

class Caller extends DgenServer.Service<Caller>()("Caller", {
  state: Schema.Int,
  messages: { Act: DgenServer.cast() },
  actions: { Call: Schema.Void }
}) {}

const { desk, host } = makeApplication(() => {})
const client = Desk.client({ tuid: ["desk"] })
const ask = Effect.orDie(Effect.flatMap(client, (server) => server.call("Ask", "call")))
const book = Effect.orDie(transact(desk.callTx("Book", "callTx", { tuid: ["desk"] })))

type Start = (work: Effect.Effect<void, never, Tenant.Tenant>) => Effect.Effect<unknown, unknown, Services>

const startJob: Start = (work) =>
  Effect.andThen(Layer.build(Tasks.layerWorker(() => work)), transact(Tasks.add("job", "job")))

const STARTS: Record<string, Start> = {
  "a job": startJob,
  "an activity": (execute) =>
    Effect.andThen(
      Layer.build(Layer.provide(Approval.toLayer(() => Activity.make({ name: "ask", execute })), DgenWorkflow.layer())),
      transact(DgenWorkflow.startTx(Approval, { name: "a", waitMillis: 0 }))
    ),
  "an action": (work) =>
    Caller.start(
      Caller.behaviour({
        init: Effect.succeed(0),
        handlers: { Act: (_, state) => DgenServer.noReply(state, [Caller.action("Call", undefined)]) }
      }),
      { tuid: [1] }
    ).pipe(Effect.flatMap((caller) => caller.cast("Act")), Effect.provide(Caller.layerActions({ Call: () => work }))),
  "a projection": (work) =>
    Effect.andThen(
      Layer.build(Desk.layerProjection("ask", () => work)),
      Effect.flatMap(client, (server) => server.emit("event"))
    )
}

/** Starts work that runs `call` after a pause, and returns the list of its results. */
const callInPause = Effect.fnUntraced(function*<A>(start: Start, call: Effect.Effect<A, never, Tenant.Tenant>) {
  const exits: Array<Exit.Exit<A>> = []
  const [started, paused] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
  const recorded = Effect.onExit(call, (exit) => Effect.sync(() => void exits.push(exit)))
  yield* start(Effect.all([started.open, paused.await, recorded], { discard: true }))
  yield* Effect.all([started.await, pause, paused.open])
  return exits
})

for (const [name, start] of Object.entries(STARTS)) {
  test(`the call of ${name} outlasts a pause, and is handled once`, function*() {
    yield* Layer.build(host)
    const exits = yield* callInPause(start, ask)
    yield* Effect.andThen(resumeLater, Effect.sleep("10 seconds"))
    assert.deepStrictEqual(exits, [Exit.succeed(0)])
    assert.strictEqual(yield* ask, 1)
  })
}

test("a job's call that nobody handles times out after the resume", function*() {
  const exits = yield* callInPause(startJob, ask)
  yield* Effect.andThen(resumeLater, Effect.sleep("4 seconds"))
  assert.lengthOf(exits, 0)
  yield* Effect.sleep("2 seconds")
  assert.include(String(exits[0]), "CallTimeout")
})

for (const [name, call] of Object.entries({ call: ask, callTx: book })) {
  test(`an element of a persisted queue keeps its attempt if its ${name} fails in a pause`, function*() {
    yield* Layer.build(host)
    const elements = yield* queue
    yield* elements.offer("element")
    assert.isTrue(Exit.isFailure(yield* Effect.exit(elements.take(() => Effect.andThen(pause, call)))))
    yield* resume
    assert.strictEqual(yield* elements.take((_, { attempts }) => Effect.succeed(attempts)), 1)
  })
}

for (const name of ["call", "callTx", "detached callTx"] as const) {
  test(`a job's ${name} to another tenant that is paused fails, and uses its attempt`, function*() {
    const other = yield* Layer.build(Layer.provideMerge(host, Tenant.layer(["other"])))
    yield* Effect.provide(pause, other)
    const call = name === "detached callTx"
      ? Effect.promise(() => Effect.runPromiseWith(other)(book))
      : Effect.provide(name === "call" ? ask : book, other)
    const Twice = Jobs.make("tasks", { data: Schema.String, maxAttempts: 2 })
    const attempts: Array<number> = []
    yield* Layer.build(
      Twice.layerWorker(({ attempt }) => attempts.push(attempt) > 2 ? Effect.void : Effect.asVoid(call))
    )
    yield* Effect.andThen(transact(Twice.add("job", "job")), Effect.sleep("1 minute"))
    assert.deepStrictEqual(attempts, [1, 2])
    yield* until(transact(Admin.jobs.get("tasks", "job")), ({ state }) => state === "dead")
  })
}
