/** Tests what Effect's `ErrorReporter` and a tracer learn about work that has failed for good. */
import { assert, describe } from "@effect/vitest"
import {
  Cause,
  Context,
  Effect,
  ErrorReporter,
  Exit,
  Fiber,
  Layer,
  Option,
  Redacted,
  Schedule,
  Schema,
  Tracer
} from "effect"
import { Admin, Backend, DgenPersistence, DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Activity, DurableClock, DurableDeferred, Workflow } from "effect/workflow"
import { inspect } from "node:util"
import { Desk, failing, operate, startDesk, TUID } from "../server/desk.ts"
import { captureLogs, inTenant, makeTests, otherTenantLayer, until } from "../server/support.ts"
import { type CommitHook, failWith, interceptCommits } from "../support/commits.ts"
import { storeSuite } from "../support/storeSuite.ts"

class Rejected extends Schema.TaggedError<Rejected>()("Rejected", {
  status: Schema.Int,
  token: Schema.Redacted(Schema.String)
}) {}

/** All work fails with this one object, which Effect itself would report only once. */
const rejected = new Rejected({ status: 503, token: Redacted.make("hunter2") })
const TEXT = "Rejected: { status: 503 }"
const crash = () => Effect.die(rejected)

const Hooks = Jobs.make("hooks", { data: Schema.Null, maxAttempts: 2, retry: Schedule.spaced(1) })
const Once = Jobs.make("once", { data: Schema.Null, maxAttempts: 1, leaseTimeout: "2 seconds" })

class Sender extends DgenServer.Service<Sender>()("Sender", {
  state: Schema.Int,
  messages: { Send: DgenServer.cast() },
  actions: { Ping: Schema.String, Mail: DgenServer.durable({ payload: Schema.String, maxAttempts: 1 }) },
  events: Schema.String,
  eventRetention: "1 day"
}) {}

/** An ordinary refusal, of which an error tracker is not to hear. */
class SoldOut extends Schema.TaggedError<SoldOut>()("SoldOut", {}) {
  override readonly [ErrorReporter.ignore] = true
}

const Declared = Schema.Union([Rejected, SoldOut])
const define = <Name extends string>(name: Name) =>
  Workflow.make(name, { payload: { id: Schema.String }, error: Declared, idempotencyKey: ({ id }) => id })
const Flow = define("Flow")
const Child = define("Child")

/** Starts an engine, and returns a function that runs effects with it. */
const withEngine = <R>(workflows: Layer.Layer<never, never, R>) =>
  Effect.map(
    Layer.build(Layer.provideMerge(workflows, DgenWorkflow.layer())),
    (engine) => Effect.provideContext(engine)
  )

type Expected = readonly [name: string, ids: Record<string, unknown>, text: string]

/** Asserts that `work` causes exactly these reports, although another reporter throws. */
const reporting = (...expected: ReadonlyArray<Expected>) => <A, E, R>(work: Effect.Effect<A, E, R>) =>
  Effect.gen(function*() {
    const reports: Array<{ error: Error; attributes: Record<string, unknown>; severity: string }> = []
    const broken = ErrorReporter.make(() => assert.fail("the reporter is broken"))
    const recorder = ErrorReporter.make(({ attributes, error, severity }) =>
      reports.push({ error, attributes, severity })
    )
    yield* Effect.provideService(work, ErrorReporter.CurrentErrorReporters, new Set([broken, recorder]))
    yield* until(Effect.sync(() => reports.length), (count) => count >= expected.length)
    yield* Effect.sleep("1 second")
    assert.sameMembers(reports.map(({ error }) => error.name), expected.map(([name]) => name))
    for (const [name, ids, text] of expected) {
      const report = reports.find(({ attributes, error }) =>
        error.name === name && Object.entries(ids).every(([key, id]) => attributes[key] === id)
      )
      assert.isDefined(report, inspect(reports))
      assert.include(report.error.message, text)
      assert.strictEqual(report.severity, "Error")
    }
    assert.notInclude(inspect(reports, { depth: null }), "hunter2")
  })

storeSuite((name, backend) => {
  const test = makeTests(backend, "error reports")

  describe(`${name}: error reports`, () => {
    test(
      "a dead job and its dependent are reported, and an attempt that is retried is not",
      Effect.gen(function*() {
        yield* Tenant.transact(
          Effect.all([Hooks.add(1, null), Once.add(2, null, { dependsOn: [{ job: Hooks, id: 1 }] })])
        )
        yield* Layer.build(Hooks.layerWorker(() => Effect.fail(rejected)))
      }).pipe(reporting(["DeadJob", { job: "1", attempt: 2 }, TEXT], ["DeadJob", { job: "2" }, TEXT]))
    )
    test(
      "each dead job of a batch is reported, and its span shows the fields of the error",
      Effect.gen(function*() {
        const spans: Array<Tracer.Span> = []
        const tracer = Tracer.make({ span: (options) => spans[spans.push(new Tracer.NativeSpan(options)) - 1]! })
        yield* Tenant.transact(Effect.all([Once.add(1, null), Once.add(2, null)]))
        yield* Effect.withTracer(Layer.build(Once.layerBatchWorker(crash)), tracer)
        yield* Once.awaitEnd(1)
        const errors = spans.flatMap(({ status }) =>
          status._tag === "Ended" && status.exit._tag === "Failure" ? Cause.prettyErrors(status.exit.cause) : []
        )
        assert.include(errors.map(String), TEXT)
      }).pipe(reporting(["DeadJob", { job: "1" }, TEXT], ["DeadJob", { job: "2" }, TEXT]))
    )
    test(
      "a job whose last lease has expired is reported",
      Effect.gen(function*() {
        yield* Effect.andThen(Tenant.transact(Once.add(1, null)), Once.accept())
        yield* Layer.build(Once.layerWorker(crash))
        yield* Once.awaitEnd(1)
      }).pipe(reporting(["DeadJob", { job: "1" }, "the lease expired"]))
    )
    for (const reason of ["Conflict", "CommitUnknown"] as const) {
      test(
        `a dead job is reported once after a rollback and a ${reason}`,
        Effect.gen(function*() {
          let faults = 0
          const hook: CommitHook = (_, commit) => {
            if (faults === 0) return commit
            faults--
            return reason === "Conflict" ? failWith(reason) : Effect.andThen(commit, failWith(reason))
          }
          const faulty = interceptCommits(yield* Backend.Backend, hook, { canLoseReplies: true })
          const inOther = inTenant(yield* Effect.provideService(otherTenantLayer, Backend.Backend, faulty))
          yield* inOther(Tenant.transact(Once.add(1, null)))
          const fail = Once.fail(Option.getOrThrow(yield* Once.accept()), rejected)
          yield* Effect.flip(Tenant.transact(Effect.andThen(fail, Effect.fail("rolled back"))))
          faults = 1
          yield* inOther(Tenant.transact(fail))
          assert.strictEqual(faults, 0)
        }).pipe(reporting(["DeadJob", { job: "1" }, TEXT]))
      )
    }
    test(
      "a dead element of a persisted queue is reported",
      Effect.gen(function*() {
        const context = yield* Layer.build(Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue))
        const queue = yield* Effect.provide(PersistedQueue.make({ name: "work", schema: Schema.Int }), context)
        yield* queue.offer(1, { id: "a" })
        yield* Effect.exit(queue.take(() => Effect.fail(new Jobs.PermanentFailure({ cause: rejected }))))
      }).pipe(reporting(["DeadJob", { job: "a" }, TEXT]))
    )
    test(
      "a crashed action, a dead durable action and a stopped projection are reported",
      Effect.gen(function*() {
        const actions = [Sender.action("Ping", ""), Sender.action("Mail", "")]
        const behaviour = Sender.behaviour({
          init: Effect.succeed(0),
          handlers: { Send: (_, state) => DgenServer.noReply(state, actions) }
        })
        const server = yield* Effect.provide(
          Sender.start(behaviour, { tuid: ["a"] }),
          Sender.layerActions({ Ping: crash, Mail: crash })
        )
        yield* Layer.build(Sender.layerProjection("totals", crash, { retry: Schedule.recurs(1) }))
        yield* Effect.all([server.cast("Send"), server.emit("sent")])
      }).pipe(reporting(
        ["CrashedAction", { server: "Sender", action: "Ping" }, TEXT],
        ["DeadJob", { server: "Sender", action: "Mail" }, TEXT],
        ["StoppedProjection", { server: "Sender", projection: "totals" }, TEXT]
      ))
    )
    test(
      "a dead letter is reported once, although its caller reports its errors",
      Effect.gen(function*() {
        const { server } = yield* startDesk({
          deadLetterThreshold: 1,
          lockTimeout: "1 second",
          restart: Schedule.spaced(1)
        })
        for (const tag of ["Ask", "Work"] as const) {
          yield* Effect.flip(Effect.withErrorReporting(server.call(tag, "crash")))
        }
        yield* server.castAll([["Put", "crash"], ["Hold", undefined]])
      }).pipe(reporting(
        ["DeadLetter", { server: "Desk", tuid: `["Desk"]`, tag: "Ask", attempts: 1 }, "crash failed"],
        ["DeadLetter", { tag: "Work" }, "crash failed"],
        ["DeadLetter", { tag: "Put" }, "crash failed"],
        ["DeadLetter", { tag: "Hold" }, "the lock was broken"]
      ))
    )
    test(
      "the server's reporter receives the dead letter of an inline call whose caller has no reporter",
      Effect.gen(function*() {
        const { server } = yield* startDesk({ deadLetterThreshold: 1 })
        const omit = (context: Context.Context<never>) => Context.omit(ErrorReporter.CurrentErrorReporters)(context)
        for (const tag of ["Ask", "Work"] as const) {
          yield* Effect.updateContext(Effect.flip(server.call(tag, "crash")), omit)
        }
      }).pipe(
        reporting(["DeadLetter", { tag: "Ask" }, "crash failed"], ["DeadLetter", { tag: "Work" }, "crash failed"])
      )
    )
    test(
      "the dead letters of an operator and of a caller that withdraws its expired message are reported",
      Effect.gen(function*() {
        const logs = captureLogs()
        const { server } = yield* startDesk()
        yield* server.cast("Put", "crash")
        yield* operate("deadLetter", (yield* failing()).id)
        const client = yield* inTenant(yield* otherTenantLayer)(Desk.client())
        const ask = client.call("Ask", "crash", { timeToLive: "5 seconds", timeout: "1 minute" })
        const call = yield* Effect.forkChild(Effect.provide(ask, logs.layer))
        yield* Effect.all([failing(), server.stop(), Fiber.await(call)])
        assert.strictEqual(logs.count("was dead-lettered"), 1)
      }).pipe(reporting(["DeadLetter", { tag: "Put" }, "an operator"], ["DeadLetter", { tag: "Ask" }, "timeToLive"]))
    )
    test(
      "a workflow's defect is reported once and keeps its fields, and a declared error that its caller receives is not",
      Effect.gen(function*() {
        const Signal = DurableDeferred.make("signal")
        const layer = Flow.toLayer(Effect.fnUntraced(function*({ id }) {
          if (id === "declared") return yield* rejected
          if (id === "activity") return yield* Activity.make({ name: "send", execute: crash() })
          yield* DurableDeferred.failCause(Signal, {
            token: yield* DurableDeferred.token(Signal),
            cause: Cause.die(rejected)
          })
          yield* DurableDeferred.await(Signal)
        }))
        const run = Effect.provideContext(yield* Layer.build(Layer.provideMerge(layer, DgenWorkflow.layer())))
        yield* Effect.flip(run(Flow.execute({ id: "declared" })))
        for (const id of ["activity", "deferred"]) {
          const defect = yield* Effect.catchDefect(Effect.withErrorReporting(run(Flow.execute({ id }))), Effect.succeed)
          assert.strictEqual(String(defect), TEXT)
          const detail = yield* Tenant.transact(Admin.workflows.get("Flow", yield* Flow.executionId({ id })))
          assert.strictEqual(detail.result?.defect, TEXT)
        }
      }).pipe(
        reporting(
          ["WorkflowDefect", { workflow: "Flow", key: "activity" }, TEXT],
          ["WorkflowDefect", {
            key: "deferred"
          }, TEXT]
        )
      )
    )
    test(
      "a declared error that nobody awaits is reported after the last retry, unless it is a refusal",
      Effect.gen(function*() {
        const run = yield* withEngine(Flow.toLayer(({ id }) => {
          if (id === "defect") return Effect.die(new SoldOut())
          const execute = Effect.fail(id === "refusal" ? new SoldOut() : rejected)
          return Activity.retry(Activity.make({ name: "send", error: Declared, execute }), { times: 2 })
        }))
        for (const id of ["refusal", "error", "defect"]) yield* run(Flow.execute({ id }, { discard: true }))
      }).pipe(reporting(
        ["FailedWorkflow", { workflow: "Flow", key: "error" }, TEXT],
        ["WorkflowDefect", { key: "defect" }, "SoldOut"]
      ))
    )
    for (const [kind, defect] of [["an error", rejected], ["a string", TEXT]] as const) {
      test(
        `a child's defect that is ${kind} makes one report, however its parents receive it`,
        Effect.gen(function*() {
          const parent = Flow.toLayer(Effect.fnUntraced(function*({ id }) {
            const child = Child.execute({ id })
            if (id === "grandparent") yield* Effect.orDie(Flow.execute({ id: "direct" }))
            if (id === "activity") yield* Activity.make({ name: "call", error: Declared, execute: child })
            if (id === "own") yield* Effect.catchDefect(child, () => Effect.die("the parent's bug"))
            yield* child
          }))
          const run = yield* withEngine(Layer.merge(parent, Child.toLayer(() => Effect.die(defect))))
          for (const id of ["grandparent", "activity", "own"]) yield* Effect.exit(run(Flow.execute({ id })))
        }).pipe(reporting(
          ["WorkflowDefect", { workflow: "Child", key: "direct" }, TEXT],
          ["WorkflowDefect", { workflow: "Child", key: "activity" }, TEXT],
          ["WorkflowDefect", { workflow: "Child", key: "own" }, TEXT],
          ["WorkflowDefect", { workflow: "Flow", key: "own" }, "the parent's bug"]
        ))
      )
    }
    test(
      "the defect of a forked branch is reported once, whether or not the function joins it later",
      Effect.gen(function*() {
        const run = yield* withEngine(Flow.toLayer(Effect.fnUntraced(function*({ id }) {
          const branch = yield* Effect.forkChild(crash())
          yield* Activity.make({ name: "work", execute: Effect.sleep(100) })
          if (id === "joined") yield* Fiber.join(branch)
        })))
        for (const id of ["joined", "forgotten"]) yield* Effect.exit(run(Flow.execute({ id })))
      }).pipe(reporting(["WorkflowDefect", { key: "joined" }, TEXT], ["WorkflowDefect", { key: "forgotten" }, TEXT]))
    )
    test(
      "no job, element of a queue, projection or stopped execution reports a refusal",
      Effect.gen(function*() {
        const refuse = () => Effect.fail(new SoldOut())
        yield* Tenant.transact(Effect.all([Once.add("manual", null), Hooks.add(1, null), Hooks.add(2, null)]))
        yield* Tenant.transact(Once.fail(Option.getOrThrow(yield* Once.accept()), new SoldOut()))
        const permanent = new Jobs.PermanentFailure({ cause: new SoldOut() })
        yield* Layer.build(Hooks.layerWorker(({ id }) => Effect.fail(id === 1 ? new SoldOut() : permanent)))
        const context = yield* Layer.build(Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue))
        const queue = yield* Effect.provide(PersistedQueue.make({ name: "work", schema: Schema.Int }), context)
        yield* Effect.andThen(queue.offer(1), Effect.exit(queue.take(() => Effect.fail(permanent))))
        yield* Layer.build(Sender.layerProjection("totals", refuse, { retry: Schedule.recurs(0) }))
        yield* (yield* Sender.client({ tuid: ["a"] })).emit("sent")
        const Stops = Flow.annotate(Workflow.SuspendOnFailure, true)
        yield* (yield* withEngine(Stops.toLayer(refuse)))(Stops.execute({ id: "a" }, { discard: true }))
        yield* Effect.all([Hooks.awaitEnd(1), Hooks.awaitEnd(2)])
      }).pipe(reporting())
    )
    test(
      "a job's result that cannot be stored and a schedule's occurrence without data are reported",
      Effect.gen(function*() {
        yield* Layer.build(Once.layerWorker(() => Effect.succeed("not null" as never)))
        yield* Tenant.transact(Once.add("a", null))
        const data = () => assert.fail("no data")
        yield* Layer.build(Hooks.layerCron("yearly", { cron: "0 3 29 2 *", data }))
        yield* until(Effect.exit(Tenant.transact(Admin.schedules.run("hooks", "yearly"))), Exit.isSuccess)
      }).pipe(reporting(
        ["DroppedResult", { jobType: "once", job: "a" }, "cannot be stored"],
        ["SkippedOccurrence", { jobType: "hooks", schedule: "yearly" }, "no data"]
      ))
    )
    test(
      "a lost out-of-band message is reported once, although its sender reports its errors",
      Effect.gen(function*() {
        const { server } = yield* startDesk({ lockTimeout: "1 second" })
        yield* Effect.flip(Effect.withErrorReporting(server.info("Tell", "crash")))
        for (const tag of ["Ask", "Work"] as const) {
          yield* Effect.flip(Effect.withErrorReporting(server.priorityCall(tag, "crash")))
        }
      }).pipe(reporting(
        ["LostMessage", { server: "Desk", tag: "Tell" }, "crash failed"],
        ["LostMessage", { tag: "Ask" }, "crash failed"],
        ["LostMessage", { tag: "Work" }, "crash failed"]
      ))
    )
    test(
      "a dead-letter handler that crashes is reported",
      Effect.gen(function*() {
        const { server } = yield* Effect.provide(startDesk({ deadLetterThreshold: 1 }), Desk.layerDeadLetter(crash))
        yield* server.cast("Put", "crash")
      }).pipe(reporting(["DeadLetter", {}, "crash failed"], ["CrashedDeadLetterHandler", { tag: "Put" }, TEXT]))
    )
    test.startedOnly("a host has no handle that could stop")(
      "a started server whose restart schedule is exhausted is reported with its last crash",
      Effect.flatMap(startDesk({ restart: Schedule.recurs(1) }), ({ server }) => server.cast("Put", "crash")).pipe(
        reporting(["StoppedServer", { server: "Desk", tuid: `["Desk"]` }, "crash failed"])
      )
    )
    test.startedOnly("a host has no handle that could stop")(
      "a started server that stops because it cannot read its state is reported once",
      Effect.gen(function*() {
        const { server } = yield* startDesk()
        class Other extends DgenServer.Service<Other>()("Desk", { state: Schema.Int, messages: {} }) {}
        const behaviour = Other.behaviour({ init: Effect.succeed(0), handlers: {} })
        const options = { tuid: TUID, reset: true, consume: false }
        yield* inTenant(yield* otherTenantLayer)(Other.start(behaviour, options))
        yield* Effect.all([server.call("Ids"), server.call("Ids")], { concurrency: 2, mode: "result" })
      }).pipe(reporting(["StoppedServer", { server: "Desk" }, "does not match its schema"]))
    )
    test(
      "an execution that changed code stops is reported",
      Effect.gen(function*() {
        const sleep = DurableClock.sleep({ name: "wait", duration: "3 seconds" })
        const version = (name: string) =>
          Layer.provideMerge(
            Flow.toLayer(() => Effect.andThen(Activity.make({ name, execute: Effect.void }), sleep)),
            DgenWorkflow.layer()
          )
        yield* Effect.provide(
          Effect.andThen(Flow.execute({ id: "a" }, { discard: true }), Effect.sleep(1_000)),
          version("old")
        )
        yield* Layer.build(version("new"))
      }).pipe(reporting(["StoppedWorkflow", { workflow: "Flow", key: "a" }, `"old"`]))
    )
    test(
      "an execution that a failure stops is reported",
      Effect.gen(function*() {
        const Stops = Flow.annotate(Workflow.SuspendOnFailure, true)
        const layer = Stops.toLayer(() =>
          Activity.make({ name: "send", error: Rejected, execute: Effect.fail(rejected) })
        )
        const engine = yield* Layer.build(Layer.provideMerge(layer, DgenWorkflow.layer()))
        yield* Effect.provide(Stops.execute({ id: "a" }, { discard: true }), engine)
      }).pipe(reporting(["StoppedWorkflow", { workflow: "Flow" }, TEXT]))
    )
  })
})
