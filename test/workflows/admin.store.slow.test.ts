/** Tests `Admin.workflows`, and the admin operations on the jobs of workflows. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Fiber, Latch, Layer, Redacted, Schedule, Schema, Stream } from "effect"
import { Admin, DgenPersistence, DgenWorkflow, Tenant, type Transaction } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Activity, DurableClock, DurableDeferred, DurableQueue, Workflow } from "effect/workflow"
import * as Bytes from "../../src/internal/base/encoding/bytes.ts"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import type { Value } from "../../src/internal/tools/admin/display/values.ts"
import type { ExecutionDetail, ExecutionProblem } from "../../src/internal/tools/admin/workflows/detail.ts"
import type { ExecutionListOptions, ExecutionStatus } from "../../src/internal/tools/admin/workflows/list.ts"
import type { StepRow } from "../../src/internal/tools/admin/workflows/steps.ts"
import { keyOf, writeEntry } from "../../src/internal/workflows/storage/layout.ts"
import { jobScopeOf, jobTypeOf } from "../../src/internal/workflows/storage/stateMachine.ts"
import { withClockOffset } from "../support/setClock.ts"
import { byTier } from "../support/tier.ts"
import { until, untilTrue } from "../support/until.ts"
import { defectOf, define, Gate, openGate, startProcess, step, untilResult, workflowSuite } from "./support.ts"

const { transact } = Tenant
const { workflows } = Admin

const Flow = define("Flow")
const Child = define("Child")

const start = (workflow: typeof Flow, n: number) =>
  Effect.map(transact(DgenWorkflow.startTx(workflow, { n })), ({ executionId }) => executionId)

const untilDetail = (workflow: string, id: string, isDone: (detail: ExecutionDetail) => boolean) =>
  until(transact(workflows.get(workflow, id)), isDone)

const untilStatus = (workflow: string, id: string, status: ExecutionStatus) =>
  untilDetail(workflow, id, (detail) => detail.status === status)

const untilProblem = (id: string, kind: ExecutionProblem["kind"]) =>
  Effect.map(untilDetail("Flow", id, ({ problem }) => problem?.kind === kind), ({ problem }) => problem!.message)

/** Counts the rows of the tenant that mention an execution id. */
const countRowsOf = (id: string) =>
  transact(withAttempt((tx) =>
    Effect.map(
      tx.getRange(tx.prefix, Bytes.concat(tx.prefix, Uint8Array.of(255))),
      (rows) => rows.filter(({ key, value }) => Bytes.toLatin1(Bytes.concat(key, value)).includes(id)).length
    )
  ))

const shown = (value: Value | undefined) => value?._tag === "Shown" ? value.value : value?._tag

workflowSuite("admin", (test) => {
  test(
    "executions are listed newest first, by workflow and status, and every page size returns each once",
    Effect.gen(function*() {
      yield* startProcess(Flow.toLayer(({ n }) => n % 2 === 0 ? Effect.succeed("") : DurableDeferred.await(Gate)))
      const batches: Array<ReadonlyArray<string>> = []
      for (let n = 0; n < 4; n++) {
        // These two have the same start time.
        batches.unshift(
          yield* transact(
            Effect.forEach(
              [Flow, Child],
              (each) => Effect.map(DgenWorkflow.startTx(each, { n }), ({ executionId }) => executionId)
            )
          )
        )
        yield* untilResult(Flow, n, n % 2 === 0 ? "Complete" : "Suspended")
        yield* Effect.sleep(5)
      }
      const ids = (options: ExecutionListOptions) =>
        Effect.map(Stream.runCollect(workflows.listAll(options)), (rows) => rows.map(({ id }) => id))
      const all = batches.flatMap((batch) => batch.toSorted().reverse())
      for (const limit of [1, 3, 8]) assert.deepStrictEqual(yield* ids({ limit }), all)
      assert.deepStrictEqual(yield* ids({ workflow: "Flow", limit: 1 }), batches.map(([id]) => id))
      assert.deepStrictEqual(yield* ids({ status: "suspended" }), [batches[0]![0], batches[2]![0]])
      const first = yield* transact(workflows.types({ limit: 1 }))
      const second = yield* transact(workflows.types({ limit: 1, cursor: first.cursor }))
      const counts = [...first.items, ...second.items]
        .map(({ counts, name }) => [name, counts.running, counts.suspended, counts.succeeded])
      assert.deepStrictEqual([counts, second.cursor], [[["Child", 4, 0, 0], ["Flow", 0, 2, 2]], undefined])
      assert.deepInclude((yield* transact(workflows.find(batches[0]![1]!)))[0], { workflow: "Child" })
      assert.deepStrictEqual(yield* transact(workflows.find("none")), [])
    })
  )

  test.slow(
    "an execution shows its steps with attempts and times, its waits with deadlines, its parent and its child",
    Effect.gen(function*() {
      const execute = Effect.flatMap(
        Activity.CurrentAttempt,
        (n) => n === 1 ? Effect.fail("busy") : Effect.succeed("ok")
      )
      const charge = Activity.make({
        name: "charge",
        success: Schema.String,
        error: Schema.String,
        execute: Effect.andThen(Effect.sleep(20), execute)
      })
      const timeout = Effect.as(DurableClock.sleep({ name: "timeout", duration: "400 days" }), "late")
      const effects = [DurableDeferred.await(Gate), timeout] as const
      yield* startProcess(Layer.merge(
        Flow.toLayer((payload) => Effect.andThen(Activity.retry(charge, { times: 1 }), Child.execute(payload))),
        Child.toLayer(() =>
          DurableDeferred.raceAll({ name: "r", success: Schema.String, error: Schema.Never, effects })
        )
      ))
      const [id, childId] = [yield* start(Flow, 1), yield* Child.executionId({ n: 1 })]
      const parent = yield* untilStatus("Flow", id, "suspended")
      assert.deepStrictEqual([shown(parent.payload), parent.problem], [{ n: 1 }, undefined])
      assert.deepStrictEqual(
        parent.steps.items.map(({ attempt, exit, name }) => [name, attempt, exit?.outcome, shown(exit?.value)]),
        [["charge", 1, "failed", "busy"], ["charge", 2, "succeeded", "ok"], ["Child", undefined, undefined, undefined]]
      )
      const { endedAt, startedAt } = parent.steps.items[0]!
      assert.isAbove(endedAt!.epochMilliseconds, startedAt.epochMilliseconds)
      assert.deepInclude(parent.waits[0], { kind: "child", childId })
      const child = yield* untilStatus("Child", childId, "suspended")
      assert.deepStrictEqual(child.parents.map((row) => row.id), [id])
      assert.sameDeepMembers(
        child.waits.map(({ deadlineAt, kind, name, startedAt }) => [
          kind,
          name,
          deadlineAt && Math.round((deadlineAt.epochMilliseconds - startedAt.epochMilliseconds) / 86_400_000)
        ]),
        [["deferred", "gate", undefined], ["sleep", "timeout", 400]]
      )
      yield* openGate(Child, 1)
      const finished = yield* untilStatus("Flow", id, "succeeded")
      assert.deepStrictEqual(
        [shown(finished.result?.value), shown(finished.steps.items[2]!.exit?.value), finished.waits],
        ["open", "open", []]
      )
    })
  )

  test(
    "a retry with a schedule shows its attempts and its current backoff, and no other steps",
    Effect.gen(function*() {
      const schedule = Schedule.concat(Schedule.duration("5 millis"), Schedule.spaced("1 day"))
      yield* startProcess(Flow.toLayer(() => Activity.retry(step([], "charge", Effect.fail("busy")), { schedule })))
      const id = yield* start(Flow, 1)
      const { steps } = yield* untilDetail("Flow", id, ({ waits }) => waits[0]?.name.endsWith("charge/2") === true)
      assert.deepStrictEqual(
        steps.items.map(({ attempt, exit, kind }) => [kind, attempt, exit?.outcome]),
        [["activity", 1, "failed"], ["activity", 2, "failed"], ["sleep", undefined, undefined]]
      )
    })
  )

  test(
    "redacted parts of payloads, steps, deferreds, children and exits are never shown",
    Effect.gen(function*() {
      const fields = {
        note: Schema.String,
        a: Schema.Redacted(Schema.String),
        b: Schema.RedactedFromValue(Schema.String)
      }
      const Card = Schema.Struct(fields)
      const card = { note: "visible", a: Redacted.make("hunter2"), b: Redacted.make("hunter2") }
      const schemas = { success: Card, error: Card }
      const [Pay, Inner] = ["Pay", "Inner"].map((name) =>
        Workflow.make(name, { payload: fields, ...schemas, idempotencyKey: () => "" })
      )
      const [Done, DoneTx] = ["done", "doneTx"].map((name) => DurableDeferred.make(name, schemas))
      const steps = Effect.all([
        Activity.make({ name: "a", ...schemas, execute: Effect.succeed(card) }),
        Effect.flip(Activity.make({ name: "b", ...schemas, execute: Effect.fail(card) })),
        DgenWorkflow.activityTx({ name: "c", ...schemas, execute: Effect.succeed(card) }),
        Effect.flip(DgenWorkflow.activityTx({ name: "d", ...schemas, execute: Effect.fail(card) })),
        Effect.exit(Activity.make({ name: "e", execute: Effect.die(card) })),
        DurableDeferred.await(Done!),
        Effect.flip(DurableDeferred.await(DoneTx!)),
        Inner!.execute(card)
      ])
      yield* startProcess(Layer.merge(
        Pay!.toLayer(() => Effect.andThen(steps, Effect.fail(card))),
        Inner!.toLayer(Effect.succeed)
      ))
      const { executionId } = yield* transact(DgenWorkflow.startTx(Pay!, card))
      const tokenOf = DurableDeferred.tokenFromExecutionId({ workflow: Pay!, executionId })
      yield* DurableDeferred.succeed(Done!, { token: tokenOf(Done!), value: card })
      yield* transact(DgenWorkflow.completeTx(DoneTx!, { token: tokenOf(DoneTx!), exit: Exit.fail(card) }))
      yield* untilStatus("Pay", executionId, "failed")
      const detail = yield* transact(workflows.get("Pay", executionId, { values: true }))
      assert.notInclude(JSON.stringify(detail), "hunter2")
      const values = [
        detail.payload,
        detail.result!.value,
        ...detail.steps.items.flatMap(({ exit }) => exit!.value ?? [])
      ]
      assert.deepStrictEqual(
        values.map(shown),
        Array.from({ length: 9 }, () => ({ note: "visible", a: "<redacted>", b: "<redacted>" }))
      )
    })
  )

  test(
    "a payload field that a later version redacts is hidden, and so is a value without a mask",
    Effect.gen(function*() {
      const id = yield* start(Flow, 1)
      const payload = { n: Schema.RedactedFromValue(Schema.Int) }
      yield* startProcess(Workflow.make("Flow", { payload, idempotencyKey: () => "" }).toLayer(() => Effect.void))
      yield* untilDetail("Flow", id, (detail) => JSON.stringify(shown(detail.payload)) === "{\"n\":\"<redacted>\"}")
      yield* transact(
        withAttempt((tx) =>
          Effect.sync(() =>
            writeEntry(tx, keyOf(tx, { workflow: "Flow", id }, "history", ["step", "old", 1]), {
              at: 0,
              value: { _tag: "Success", value: "hunter2" }
            })
          )
        )
      )
      const read = (values: boolean) =>
        Effect.map(transact(workflows.get("Flow", id, { values })), ({ steps }) => shown(steps.items[0]!.exit!.value))
      assert.deepStrictEqual([yield* read(false), yield* read(true)], ["Hidden", "hunter2"])
    })
  )

  test.slow(
    "an execution that makes no progress says why, and resume or interrupt ends that",
    Effect.gen(function*() {
      const id = yield* start(Flow, 1)
      assert.include(yield* untilProblem(id, "noWorker"), "No live process")
      const canResume = Effect.map(transact(workflows.get("Flow", id)), (detail) => detail.canResume)
      assert.isFalse(yield* canResume)
      yield* transact(Admin.jobs.pause(jobTypeOf("Flow")))
      const Other = Workflow.make("Flow", { payload: { n: Schema.String }, idempotencyKey: () => "" })
      const other = yield* startProcess(Other.toLayer(() => Effect.void))
      yield* untilProblem(id, "paused")
      yield* transact(Admin.jobs.resume(jobTypeOf("Flow")))
      assert.include(yield* untilProblem(id, "retrying"), "the payload cannot be decoded")
      yield* other.stop
      let isBroken = true
      const log: Array<string> = []
      const body = Effect.andThen(
        Flow.withCompensation(step(log, "reserve"), () => Effect.sync(() => log.push("compensated"))),
        () => isBroken ? Effect.die(new Error("a bug")) : DurableDeferred.await(Gate)
      )
      yield* startProcess(Flow.annotate(Workflow.SuspendOnFailure, true).toLayer(() => body))
      yield* untilProblem(id, "stopped")
      assert.include((yield* transact(workflows.get("Flow", id))).result?.defect, "a bug")
      assert.isTrue(yield* canResume)
      isBroken = false
      assert.isTrue(yield* transact(workflows.resume("Flow", id)))
      yield* untilStatus("Flow", id, "suspended")
      assert.isTrue(yield* transact(workflows.interrupt("Flow", id)))
      yield* untilStatus("Flow", id, "interrupted")
      assert.deepStrictEqual(log, ["reserve", "compensated"])
      assert.isFalse(yield* transact(workflows.interrupt("Flow", id)))
      assert.isFalse((yield* canResume) || (yield* transact(workflows.resume("Flow", id))))
    })
  )

  test(
    "an execution whose only process has crashed reports that no process runs it",
    Effect.gen(function*() {
      const log: Array<string> = []
      const worker = yield* startProcess(Flow.toLayer(() => step(log, "work", Effect.never)))
      const id = yield* start(Flow, 1)
      yield* untilTrue(() => log.length > 0)
      yield* untilDetail("Flow", id, ({ isLeased, problem }) => isLeased && problem === undefined)
      worker.store.isDown = true
      const later = withClockOffset({ aheadMillis: 600_000 }, transact(workflows.get("Flow", id)))
      assert.strictEqual((yield* later).problem?.kind, "noWorker")
      worker.store.isDown = false
    })
  )

  test(
    "a long history is read in pages, and removing its execution leaves no row",
    Effect.gen(function*() {
      const count = byTier({ quick: 120, full: 1_200 })
      const large = Activity.make({
        name: "large",
        success: Schema.String,
        execute: Effect.succeed("x".repeat(2_500_000))
      })
      const steps = Array.from({ length: count }, (_, index) => step([], `step ${index}`))
      yield* startProcess(
        Flow.toLayer(() => Effect.as(Effect.andThen(large, Effect.all(steps, { concurrency: 50 })), ""))
      )
      yield* Flow.execute({ n: 1 })
      const id = yield* Flow.executionId({ n: 1 })
      const names: Array<string> = []
      let cursor: string | undefined
      do {
        const page: Admin.Page<StepRow> = (yield* transact(workflows.get("Flow", id, { limit: 70, cursor }))).steps
        assert.isAtMost(page.items.length, 70)
        names.push(...page.items.map(({ name }) => name))
        cursor = page.cursor
      } while (cursor !== undefined)
      assert.sameMembers(names, ["large", ...steps.map(({ name }) => name)])
      yield* transact(workflows.remove("Flow", id))
      assert.strictEqual(yield* countRowsOf(id), 0)
    })
  )

  for (const status of ["running", "suspended"] as const) {
    test(
      `removing a ${status} execution needs force, fails its caller and its parent, and does not start it again`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const proceed = Latch.makeUnsafe()
        const wait = status === "running"
          ? step(log, "work", Effect.uninterruptible(proceed.await))
          : DurableDeferred.await(Gate)
        const reserve = Child.withCompensation(step(log, "reserve"), () => Effect.sync(() => log.push("compensated")))
        yield* startProcess(Layer.merge(
          Flow.toLayer((payload) => Child.execute(payload)),
          Child.toLayer(() => Effect.andThen(reserve, wait))
        ))
        const id = yield* start(Child, 1)
        const callers = yield* Effect.forEach(
          [Flow, Child],
          (each) => Effect.forkChild(defectOf(each.execute({ n: 1 })))
        )
        yield* untilDetail(
          "Child",
          id,
          ({ parents, ...row }) => row.status === status && parents[0]?.status === "suspended"
        )
        yield* untilTrue(() => log.length === (status === "running" ? 2 : 1))
        yield* Effect.sleep(200)
        assert.deepInclude(yield* Effect.flip(transact(workflows.remove("Child", id))), { reason: "unfinished" })
        yield* transact(workflows.remove("Child", id, { force: true }))
        yield* proceed.open
        for (const caller of callers) assert.match(yield* Fiber.join(caller), /operator has removed/)
        yield* transact(workflows.remove("Flow", yield* Flow.executionId({ n: 1 })))
        yield* Effect.sleep(200)
        assert.deepStrictEqual(log, status === "running" ? ["reserve", "work"] : ["reserve"])
        assert.strictEqual(yield* countRowsOf(id), 0)
      })
    )
  }

  test.slow(
    "children that are removed at any moment start once, and their parents and callers all end",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* startProcess(Flow.toLayer((payload) => Child.execute(payload)))
      yield* startProcess(
        Child.toLayer(({ n }) => Effect.andThen(step(log, `child ${n}`), DurableDeferred.await(Gate)))
      )
      const race = Effect.fnUntraced(function*(n: number) {
        const caller = yield* Effect.forkChild(Effect.exit(Flow.execute({ n })))
        const id = yield* Child.executionId({ n })
        yield* untilTrue(() => log.includes(`child ${n}`))
        const afterReads = (count: number) => Effect.replicateEffect(transact(workflows.find(id)), count)
        yield* Effect.all([
          Effect.andThen(afterReads(2), openGate(Child, n)),
          Effect.andThen(afterReads(n), transact(workflows.remove("Child", id, { force: true })))
        ], { concurrency: 2 })
        assert.match(String(yield* Fiber.join(caller)), /"open"|an operator has removed/)
        assert.deepStrictEqual(yield* transact(workflows.find(id)), [])
      })
      const count = byTier({ quick: 8, full: 20 })
      for (let n = 0; n < count; n++) yield* race(n)
      assert.strictEqual(log.length, count)
    })
  )

  test.slow(
    "the problem of a redacted step that no longer decodes does not show its value",
    Effect.gen(function*() {
      const version = <A>(schema: Schema.Codec<A>, value: A) => {
        const execute = Effect.succeed(Redacted.make(value))
        const secret = Activity.make({ name: "secret", success: Schema.Redacted(schema), execute })
        return startProcess(Flow.toLayer(() => Effect.andThen(secret, DurableDeferred.await(Gate))))
      }
      const [old, id] = [yield* version(Schema.String, "hunter2"), yield* start(Flow, 1)]
      yield* Effect.all([untilStatus("Flow", id, "suspended"), old.stop, version(Schema.Int, 1), openGate(Flow, 1)])
      assert.notInclude(JSON.stringify(yield* untilStatus("Flow", id, "stopped")), "hunter2")
    })
  )

  test(
    "a finished child is not removed before its parent has received its result",
    Effect.gen(function*() {
      const log: Array<string> = []
      const parent = yield* startProcess(Flow.toLayer((payload) => Child.execute(payload)))
      yield* startProcess(Child.toLayer(() => Effect.andThen(step(log, "once"), DurableDeferred.await(Gate))))
      const [id, childId] = [yield* start(Flow, 1), yield* Child.executionId({ n: 1 })]
      yield* Effect.andThen(untilStatus("Flow", id, "suspended"), parent.stop)
      yield* Effect.andThen(openGate(Child, 1), untilStatus("Child", childId, "succeeded"))
      assert.deepInclude(yield* Effect.flip(transact(workflows.remove("Child", childId))), { reason: "parent" })
      yield* startProcess(Flow.toLayer((payload) => Effect.tap(Child.execute(payload), DurableDeferred.await(Gate))))
      yield* untilStatus("Flow", id, "suspended")
      yield* transact(workflows.remove("Child", childId))
      yield* openGate(Flow, 1, "other")
      assert.deepStrictEqual([yield* Flow.execute({ n: 1 }), log], ["open", ["once"]])
    })
  )

  test(
    "an execution whose state row is damaged is removed with force",
    Effect.gen(function*() {
      const id = yield* start(Flow, 1)
      const address = { workflow: "Flow", id }
      yield* transact(withAttempt((tx) => Effect.sync(() => tx.set(keyOf(tx, address, "state"), Uint8Array.of(1)))))
      assert.include((yield* Effect.flip(transact(workflows.get("Flow", id)))).message, "damaged")
      yield* transact(workflows.remove("Flow", id, { force: true }))
      assert.strictEqual(yield* countRowsOf(id), 0)
    })
  )

  test(
    "unknown names and invalid arguments are typed errors, with the closest names",
    Effect.gen(function*() {
      const id = yield* start(Flow, 1)
      const typo = `${id.slice(0, -1)}x`
      const errorOf = (effect: Effect.Effect<unknown, object, Transaction.Transaction>) => Effect.flip(transact(effect))
      for (const operation of [workflows.get, workflows.interrupt, workflows.resume, workflows.remove]) {
        assert.deepInclude(yield* errorOf(operation("flow", id)), { kind: "workflow", suggestions: ["\"Flow\""] })
        const missing = yield* errorOf(operation("Flow", typo))
        assert.deepInclude(missing, { kind: "execution" })
        assert.notInclude(JSON.stringify(missing), id)
        assert.deepInclude(yield* errorOf(operation("Flow", "\ud800")), { option: "id" })
        assert.deepInclude(yield* errorOf(operation("x".repeat(20_000), id)), { option: "workflow" })
      }
      assert.deepInclude(yield* errorOf(workflows.list({ workflow: "Flo" })), { kind: "workflow" })
      assert.deepInclude(yield* errorOf(workflows.list({ status: "dead" as never })), { option: "status" })
      assert.deepInclude(yield* errorOf(workflows.list({ cursor: "ff" })), { option: "cursor" })
      assert.deepInclude(yield* errorOf(workflows.remove("Flow", id, { force: "no" as never })), { option: "force" })
    })
  )

  test(
    "an execution is found by its idempotency key, even one that is long or looks like an id, but an id goes first",
    Effect.gen(function*() {
      const Keyed = Workflow.make("Keyed", { payload: { key: Schema.String }, idempotencyKey: ({ key }) => key })
      const startWith = (key: string) => Keyed.execute({ key }, { discard: true })
      const idOf = (text: string) => Effect.map(transact(workflows.get("Keyed", text)), ({ id }) => id)
      const other = yield* startWith("old10")
      for (const key of ["old1", "0123456789abcdef".repeat(2), "long".repeat(500)]) {
        const id = yield* startWith(key)
        const shown = (yield* transact(workflows.get("Keyed", id))).idempotencyKey!
        assert.deepStrictEqual([yield* idOf(key), yield* idOf(shown)], [id, id])
        assert.deepStrictEqual((yield* transact(workflows.find(key))).map((row) => row.id), [id])
        assert.deepInclude(yield* Effect.flip(transact(workflows.retry("Keyed", key))), { reason: "status" })
        assert.isTrue(yield* transact(workflows.resume("Keyed", key)))
        assert.isTrue(yield* transact(workflows.interrupt("Keyed", key)))
        yield* transact(workflows.remove("Keyed", key, { force: true }))
        assert.deepInclude(yield* Effect.flip(idOf(key)), { kind: "execution" })
      }
      yield* startWith(other)
      assert.deepInclude(yield* transact(workflows.get("Keyed", other)), { id: other, isInterrupting: false })
    })
  )

  test(
    "an execution is found by a key that is not stored, because its payload has a secret",
    Effect.gen(function*() {
      const payload = { order: Schema.String, card: Schema.Redacted(Schema.String) }
      const Pay = Workflow.make("Pay", { payload, idempotencyKey: ({ order }) => order })
      const id = yield* Pay.execute({ order: "order-1", card: Redacted.make("4242") }, { discard: true })
      const execution = yield* transact(workflows.get("Pay", "order-1"))
      assert.deepStrictEqual([execution.id, execution.idempotencyKey], [id, undefined])
    })
  )

  test(
    "no operation on the jobs of a workflow strands an execution or ends a sleep early",
    Effect.gen(function*() {
      const [log, type] = [[] as Array<string>, jobTypeOf("Flow")]
      const sleep = DurableClock.sleep({ name: "long", duration: "400 days" })
      yield* startProcess(Flow.toLayer(({ n }) => Effect.andThen(n === 1 ? sleep : Effect.void, step(log, `end ${n}`))))
      const [sleeping, finished] = [yield* start(Flow, 1), yield* start(Flow, 2)]
      yield* Effect.andThen(untilResult(Flow, 1, "Suspended"), untilResult(Flow, 2, "Complete"))
      assert.include((yield* Effect.flip(Admin.jobs.removeAll(type))).message, "belongs to a workflow")
      for (const id of [sleeping, finished]) {
        assert.include((yield* Effect.flip(transact(Admin.jobs.remove(type, id)))).message, "belongs to a workflow")
        yield* transact(Admin.jobs.requeue(type, id, { state: id === finished ? "finished" : "pending" }))
      }
      yield* until(transact(Admin.jobs.get(type, finished)), ({ state }) => state === "finished")
      yield* untilDetail("Flow", sleeping, ({ isLeased, status }) => status === "suspended" && !isLeased)
      assert.deepStrictEqual(log, ["end 2"])
    })
  )

  test(
    "a damaged job is reported, and removing it and resuming the execution replaces it",
    Effect.gen(function*() {
      const id = yield* start(Flow, 1)
      const jobKey = withAttempt((tx) => Effect.succeed(jobScopeOf(tx, { workflow: "Flow", id }).keys.job(id)))
      const key = yield* transact(jobKey)
      yield* transact(withAttempt((tx) => Effect.sync(() => tx.set(key, Uint8Array.of(1)))))
      assert.include(yield* untilProblem(id, "noJob"), "damaged")
      yield* transact(Admin.jobs.remove(jobTypeOf("Flow"), id))
      assert.include(yield* untilProblem(id, "noJob"), "Resume")
      yield* transact(workflows.resume("Flow", id))
      yield* startProcess(Flow.toLayer(() => Effect.succeed("done")))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "done")
    })
  )

  test(
    "an execution reports that its DurableQueue element was removed, and resume adds it again",
    Effect.gen(function*() {
      const Mail = DurableQueue.make({
        name: "mail",
        payload: { n: Schema.Int },
        success: Schema.String,
        idempotencyKey: () => ""
      })
      const queues = Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)
      yield* startProcess(Layer.provide(Flow.toLayer((payload) => DurableQueue.process(Mail, payload)), queues))
      const id = yield* start(Flow, 1)
      assert.isUndefined((yield* untilStatus("Flow", id, "suspended")).problem)
      assert.strictEqual(yield* Admin.jobs.removeAll(["PersistedQueue", "DurableQueue/mail"]), 1)
      yield* untilProblem(id, "queueElement")
      yield* transact(workflows.resume("Flow", id))
      yield* startProcess(Layer.provide(DurableQueue.worker(Mail, () => Effect.succeed("sent")), queues))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "sent")
    })
  )
})
