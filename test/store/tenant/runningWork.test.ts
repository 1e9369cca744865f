/** The calls of work that is running while a tenant is paused. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Latch, Layer, Logger, Schema, type Scope } from "effect"
import {
  Admin,
  type Backend,
  DgenPersistence,
  DgenServer,
  DgenWorkflow,
  Jobs,
  MemoryBackend,
  Tenant
} from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Activity, DurableQueue, Workflow } from "effect/workflow"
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
  messages: { Act: DgenServer.cast(), ActDurably: DgenServer.cast(), Lock: DgenServer.cast({ locks: true }) },
  actions: { Call: Schema.Void, CallDurably: DgenServer.durable({ payload: Schema.Int }) }
}) {}

const caller = Caller.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Act: (_, state) => DgenServer.noReply(state, [Caller.action("Call", undefined)]),
    ActDurably: (_, state) => DgenServer.noReply(state, [Caller.action("CallDurably", 0)]),
    Lock: (_, state) => DgenServer.lock(state)
  }
})

const Errands = DurableQueue.make({ name: "errands", payload: {}, idempotencyKey: () => "errand" })

const { desk, host } = makeApplication(() => {})
const client = Desk.client({ tuid: ["desk"] })
const ask = Effect.orDie(Effect.flatMap(client, (server) => server.call("Ask", "call")))
const book = Effect.orDie(transact(desk.callTx("Book", "callTx", { tuid: ["desk"] })))

type Work = Effect.Effect<void, never, Tenant.Tenant>

interface Kind {
  /** Starts what runs the work in a process. */
  readonly serve: (work: Work) => Effect.Effect<unknown, unknown, Services>
  /** Stores one piece of work. */
  readonly add: Effect.Effect<unknown, unknown, Services>
}

const job: Kind = {
  serve: (work) => Layer.build(Tasks.layerWorker(() => work)),
  add: transact(Tasks.add("job", "job"))
}

const inCaller = (tag: "Act" | "ActDurably" | "Lock"): Kind => ({
  serve: Effect.fnUntraced(function*(work) {
    const sideEffects = yield* Layer.build(Layer.merge(
      Caller.layerActions({ Call: () => work, CallDurably: () => work }),
      Caller.layerLocked({ Lock: (_, state) => Effect.as(work, DgenServer.noReply(state)) })
    ))
    yield* Effect.provide(Caller.start(caller, { tuid: [1], lockTimeout: "1 hour" }), sideEffects)
  }),
  add: Effect.flatMap(Caller.client({ tuid: [1] }), (server) => server.cast(tag))
})

const engine = Layer.merge(
  DgenWorkflow.layer(),
  Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)
)

const inWorkflow = (
  layer: (work: Work) => Layer.Layer<never, never, Layer.Success<typeof engine> | Tenant.Tenant>
): Kind => ({
  serve: (work) => Layer.build(Layer.provide(layer(work), engine)),
  add: transact(DgenWorkflow.startTx(Approval, { name: "a", waitMillis: 0 }))
})

const activity = (execute: Work) => Activity.make({ name: "ask", execute })

const KINDS: Record<string, Kind> = {
  "a job": job,
  "a batch of jobs": { ...job, serve: (work) => Layer.build(Tasks.layerBatchWorker(() => work)) },
  "an activity": inWorkflow((work) => Approval.toLayer(() => activity(work))),
  "a compensation": inWorkflow((work) =>
    Approval.toLayer(() =>
      Effect.andThen(Workflow.withCompensation(Effect.void, () => activity(work)), Effect.die("no"))
    )
  ),
  "an action": inCaller("Act"),
  "a durable action": inCaller("ActDurably"),
  "a locked handler": inCaller("Lock"),
  "a projection": {
    serve: (work) => Layer.build(Desk.layerProjection("ask", () => work)),
    add: Effect.flatMap(client, (server) => server.emit("event"))
  }
}

/** Starts work that runs `call` after a pause, and returns the list of its results. */
const callInPause = Effect.fnUntraced(function*<A>(kind: Kind, call: Effect.Effect<A, never, Tenant.Tenant>) {
  const exits: Array<Exit.Exit<A>> = []
  const [started, paused] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
  const recorded = Effect.onExit(call, (exit) => Effect.sync(() => void exits.push(exit)))
  yield* kind.serve(Effect.all([started.open, paused.await, recorded], { discard: true }))
  yield* Effect.all([kind.add, started.await, pause, paused.open])
  return exits
})

/** Runs `program` with a tenant layer and a host of its own, and then shuts them down. */
const inOldProcess = <A, E>(program: Effect.Effect<A, E, Services>) =>
  Effect.provide(Effect.scoped(program), Layer.fresh(Layer.provideMerge(host, Tenant.layer(["running"]))))

for (const [name, kind] of Object.entries(KINDS)) {
  test(`the call of ${name} is handled once after a deployment in a pause`, function*() {
    yield* inOldProcess(Effect.andThen(callInPause(kind, ask), Effect.sleep("10 seconds")))
    yield* Effect.all([Layer.build(host), kind.serve(Effect.asVoid(ask)), resume, Effect.sleep("1 minute")])
    assert.strictEqual(yield* ask, 1)
  })

  test(`the call of ${name} outlasts a pause, and is handled once`, function*() {
    yield* Layer.build(host)
    const exits = yield* callInPause(kind, ask)
    yield* Effect.andThen(resumeLater, Effect.sleep("10 seconds"))
    assert.deepStrictEqual(exits, [Exit.succeed(0)])
    assert.strictEqual(yield* ask, 1)
  })
}

test("a job's call that nobody handles times out after the resume", function*() {
  const exits = yield* callInPause(job, ask)
  yield* Effect.andThen(resumeLater, Effect.sleep("4 seconds"))
  assert.lengthOf(exits, 0)
  yield* Effect.sleep("2 seconds")
  assert.include(String(exits[0]), "CallTimeout")
})

test("a waiting call that cannot be interrupted ends with its tenant layer", function*() {
  const exits = yield* inOldProcess(
    callInPause({ ...job, serve: (work) => job.serve(Effect.uninterruptible(work)) }, ask)
  )
  yield* Effect.sleep(1)
  assert.include(String(exits[0]), "ServerStopped")
})

const askWithOwnError = Effect.catchCause(ask, () => Effect.die("no answer"))

for (const [name, call] of Object.entries({ call: ask, callTx: book, "wrapped call": askWithOwnError })) {
  test(`a workflow succeeds although the ${name} of its DurableQueue's handler fails in a pause`, function*() {
    yield* Layer.build(host)
    const succeeded = Latch.makeUnsafe()
    const workflow = Approval.toLayer(() =>
      Effect.andThen(DurableQueue.process(Errands, {}), activity(Effect.asVoid(succeeded.open)))
    )
    yield* callInPause(inWorkflow((work) => Layer.merge(workflow, DurableQueue.worker(Errands, () => work))), call)
    yield* Effect.andThen(resumeLater, Effect.timeout(succeeded.await, "10 seconds"))
    assert.strictEqual(yield* ask, 1)
  })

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
