/** Tests the limits that a workflow gets at run time, and the fairness among its keys. */
import { assert } from "@effect/vitest"
import { Effect, Fiber, Latch, Redacted, Schema } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import type { KeyListOptions } from "../../src/internal/tools/admin/concurrencyKeys/keyList.ts"
import { until, untilTrue } from "../support/until.ts"
import { awaitGate, detailOf, Flow, makeGauge, untilStatus } from "./observe.ts"
import { type Body, defectOf, openGate, startProcess, step, workflowSuite } from "./support.ts"

const { transact } = Tenant

const HOURLY = { limit: 1, window: "1 hour" } as const
const FAR = "2100-01-01T00:00:00Z"

/** The numbers 0 to 99 have the key 0, 100 to 199 the key 1, and so on. */
const Keyed = Flow.annotate(DgenWorkflow.Limits, {
  concurrencyKey: ({ n }: { readonly n: number }) => Math.floor(n / 100)
})

const range = (from: number, to: number) => Array.from({ length: to - from }, (_, index) => from + index)

const serve = (body: (n: number) => Body, options?: DgenWorkflow.LayerOptions) =>
  startProcess(Keyed.toLayer(({ n }) => body(n)), options)

const enqueue = (numbers: ReadonlyArray<number>) =>
  transact(Effect.forEach(numbers, (n) => DgenWorkflow.startTx(Keyed, { n })))

const executeAll = (numbers: ReadonlyArray<number>) =>
  Effect.forEach(numbers, (n) => Keyed.execute({ n }), { concurrency: "unbounded" })

const setLimits = (changes: Parameters<typeof DgenWorkflow.setLimits>[1]) =>
  transact(DgenWorkflow.setLimits(Keyed, changes))

const keysOf = (workflow: string, options?: KeyListOptions) =>
  Effect.map(transact(Admin.workflows.keys(workflow, options)), ({ items }) => items)

workflowSuite("limits at run time", (test) => {
  for (const [owner, key] of [["the workflow", {}], ["a key", { concurrencyKey: 0 }]] as const) {
    test(
      `a limit of ${owner} holds the executions that a process would start eagerly`,
      Effect.gen(function*() {
        const gauge = makeGauge(2)
        const { run } = yield* serve((n) => step([], "work", n < 100 ? gauge.work : Effect.void))
        // After these, the process predicts that the workflow has no settings.
        for (const n of range(100, 110)) yield* run(Keyed.execute({ n }))
        yield* setLimits({ ...key, maxRunning: 2 })
        yield* run(executeAll(range(0, 8)))
        assert.strictEqual(gauge.peak, 2)
      })
    )

    test(
      `a rate of ${owner} never holds a woken execution, and clearing it releases the backlog`,
      Effect.gen(function*() {
        const log: Array<string> = []
        yield* setLimits({ ...key, rateLimit: HOURLY })
        yield* serve((n) => Effect.andThen(n === 0 ? awaitGate : Effect.void, step(log, `${n}`)))
        yield* Effect.andThen(enqueue(range(0, 4)), untilStatus("suspended", 0))
        yield* Effect.andThen(openGate(Keyed, 0), untilStatus("succeeded", 0))
        assert.deepStrictEqual(log, ["0"])
        const [row] = yield* keysOf("Flow")
        const kind = "concurrencyKey" in key ? "rateLimit" : "typeRateLimit"
        assert.deepStrictEqual([row!.due.count, row!.reason!.kind], [3, kind])
        yield* transact(Admin.workflows.setLimits("Flow", { ...key, rateLimit: null }))
        yield* untilTrue(() => log.length === 4)
      })
    )
  }

  test(
    "a paused key waits while other keys run, and its executions say so",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* setLimits({ concurrencyKey: 0, pausedUntil: FAR })
      const { run } = yield* serve((n) => step(log, `${n}`))
      const paused = yield* Effect.forkChild(run(Keyed.execute({ n: 1 })))
      yield* until(
        Effect.option(detailOf(1)),
        (detail) => detail._tag === "Some" && detail.value.queued?.kind === "paused"
      )
      yield* executeAll([100])
      assert.deepStrictEqual(log, ["100"])
      yield* setLimits({ concurrencyKey: 0, pausedUntil: null })
      assert.strictEqual(yield* Fiber.join(paused), "1")
    })
  )

  test(
    "an execution and its key give the same reason for their wait before any claim has visited the key",
    Effect.gen(function*() {
      yield* Effect.andThen(setLimits({ concurrencyKey: 0, pausedUntil: FAR }), enqueue([1]))
      const [row] = yield* keysOf("Flow")
      assert.deepStrictEqual([row!.reason?.kind, (yield* detailOf(1)).queued?.kind], ["paused", "paused"])
    })
  )

  test(
    "a waiting execution does not show a key that was stored before the payload was redacted",
    Effect.gen(function*() {
      const email = "ada@example.com"
      const Older = Workflow.make("Secret", { payload: { email: Schema.String }, idempotencyKey: () => "older" })
        .annotate(DgenWorkflow.Limits, { concurrencyKey: (payload: { email: string }) => payload.email })
      yield* transact(DgenWorkflow.setLimits(Older, { concurrencyKey: email, pausedUntil: FAR }))
      yield* transact(DgenWorkflow.startTx(Older, { email }))
      const Newer = Workflow.make("Secret", {
        payload: { email: Schema.Redacted(Schema.String) },
        idempotencyKey: () => "newer"
      })
      yield* startProcess(Newer.toLayer(() => Effect.void))
      yield* until(keysOf("Secret"), ([row]) => row?.concurrencyKey?.text === "<redacted>")
      const read = transact(Admin.workflows.get("Secret", yield* Older.executionId({ email })))
      const detail = yield* until(read, ({ queued }) => queued?.kind === "paused")
      assert.include(detail.queued!.message, "concurrency key <redacted>")
      assert.notInclude(JSON.stringify(detail), email)
      const { items } = yield* transact(Admin.jobs.list(["effect-dgen/workflow", "Secret"]))
      assert.strictEqual(items[0]!.concurrencyKey!.text, "<redacted>")
    })
  )

  test(
    "queued executions share the slots among their keys",
    Effect.gen(function*() {
      const [log, release] = [[] as Array<string>, Latch.makeUnsafe()]
      for (const from of [0, 100, 200]) yield* enqueue(range(from, from + 20))
      yield* serve((n) => step(log, `${Math.floor(n / 100)}`, release.await), { concurrency: 6 })
      yield* untilTrue(() => log.length === 6)
      assert.sameMembers([...new Set(log)], ["0", "1", "2"])
      for (const { running } of yield* keysOf("Flow")) assert.approximately(running, 2, 1)
      yield* release.open
    })
  )

  test(
    "a limit finds a key that is stored as a digest, and tools neither show nor store the secret",
    Effect.gen(function*() {
      const email = "ada@example.com"
      const Secret = Workflow.make("Secret", {
        payload: { email: Schema.Redacted(Schema.String) },
        idempotencyKey: () => "only"
      }).annotate(DgenWorkflow.Limits, { concurrencyKey: (payload: { email: Redacted.Redacted }) => payload.email })
      yield* transact(DgenWorkflow.startTx(Secret, { email: Redacted.make(email) }))
      yield* transact(DgenWorkflow.setLimits(Secret, { concurrencyKey: email, pausedUntil: FAR }))
      assert.isDefined((yield* transact(DgenWorkflow.getLimits(Secret, Redacted.make(email)))).pausedUntil)
      const rows = yield* keysOf("Secret")
      assert.deepStrictEqual(rows.map(({ reason }) => reason?.kind), ["paused"])
      assert.notInclude(JSON.stringify(rows), "ada@")
      assert.deepStrictEqual(yield* keysOf("Secret", { concurrencyKey: email }), rows)

      const resume = (concurrencyKey: string) =>
        transact(Admin.workflows.setLimits("Secret", { concurrencyKey, pausedUntil: null }))
      const digest = rows[0]!.concurrencyKey!.json as string
      assert.include((yield* Effect.flip(resume(email))).message, digest)
      yield* resume(digest)
      yield* startProcess(Secret.toLayer(() => Activity.make({ name: "work", execute: Effect.void })))
      yield* Secret.execute({ email: Redacted.make(email) })

      const Unredacted = Workflow.make("Secret", { payload: { email: Schema.String }, idempotencyKey: () => "older" })
      yield* transact(DgenWorkflow.setLimits(Unredacted, { concurrencyKey: email, maxRunning: 1 }))
      assert.deepStrictEqual((yield* keysOf("Secret")).map((row) => row.concurrencyKey), [{
        text: "<redacted>",
        json: "<redacted>",
        isRedacted: true
      }])
    })
  )

  test(
    "a limit finds a key that is long, malformed or Redacted",
    Effect.gen(function*() {
      const keys = ["x".repeat(200_000), ["x".repeat(9_000), 1], "\ud800", Redacted.make("a")]
      const flow = Flow.annotate(DgenWorkflow.Limits, { concurrencyKey: ({ n }: { readonly n: number }) => keys[n] })
      for (const [n, concurrencyKey] of keys.entries()) {
        yield* transact(DgenWorkflow.startTx(flow, { n }))
        yield* transact(DgenWorkflow.setLimits(flow, { concurrencyKey, pausedUntil: FAR }))
      }
      assert.deepStrictEqual((yield* keysOf("Flow")).map(({ reason }) => reason?.kind), Array(4).fill("paused"))
    })
  )

  test(
    "invalid limits are a defect that names the workflow and the option, and change nothing",
    Effect.gen(function*() {
      for (
        const [changes, option] of [
          [{ maxRunning: 0 }, "maxRunning"],
          [{ maxRunning: 1, pausedUntil: FAR }, "pausedUntil"],
          [{ maxRunning: 1, concurrencyKey: undefined }, "concurrencyKey"],
          [{ maxRunning: 1, concurrencyKey: {} }, "concurrencyKey"],
          [{ maxRunning: 1, key: 0 }, "key"],
          [undefined, "options"]
        ] as const
      ) assert.include(yield* defectOf(setLimits(changes as never)), `"${option}" of the workflow "Flow"`)
      assert.isUndefined((yield* transact(DgenWorkflow.getLimits(Keyed))).maxRunning)
    })
  )
})
