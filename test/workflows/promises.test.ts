/** Tests the refusal of a promise that a workflow's function awaits outside an activity. */
import { assert, it } from "@effect/vitest"
import { Effect, Fiber, Layer, Logger, Schema, SchemaGetter, Stream, Tracer } from "effect"
import { DgenWorkflow } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import * as Digest from "effect/crypto/Digest"
import { Activity, DurableDeferred, Workflow, WorkflowEngine } from "effect/workflow"
import { untilTrue } from "../support/until.ts"
import { Child, Flow, inOrder, start, untilStatus } from "./observe.ts"
import { type Body, defectOf, define, Gate, openGate, step, UNCACHED, untilResult } from "./support.ts"

const ADVICE = /outside an activity.*Activity\.make/

let started = 0

const charge = Effect.promise(async () => (started++, "charged"))

/** Provides workflows, and collects their warnings about promises. */
const application = <R>(workflows: Layer.Layer<never, never, R>, strict: boolean, warnings: Array<string> = []) => {
  const logger = Logger.make(({ logLevel, message }) => {
    if (logLevel === "Warn" && /awaits a promise/.test(String(message))) warnings.push(String(message))
  })
  return Effect.provide(workflows.pipe(
    Layer.provideMerge(DgenWorkflow.layer(UNCACHED)),
    Layer.provideMerge([DgenTest.layer({ strict }), Digest.layerWebCrypto]),
    Layer.provide(Logger.layer([logger]))
  ))
}

const places: Record<string, Body> = {
  "a promise": charge,
  "Effect.tryPromise": Effect.orDie(Effect.tryPromise(async () => (started++, ""))),
  "a callback": Effect.callback((resume) => void (started++, queueMicrotask(() => resume(Effect.succeed(""))))),
  "a promise under another tracer": Effect.withTracer(
    charge,
    Tracer.make({ span: (options) => new Tracer.NativeSpan(options) })
  ),
  "a promise in Effect.ensuring": Effect.ensuring(Effect.succeed(""), charge),
  "a promise after a digest": inOrder(Activity.idempotencyKey("charge"), charge),
  "a promise in a fork": Effect.flatMap(Effect.forkChild(charge), Fiber.join),
  "a promise whose defects are caught": Effect.catchCause(charge, () => Effect.succeed("")),
  "a promise in a finalizer": Effect.as(Workflow.addFinalizer(() => Effect.asVoid(charge)), ""),
  "a promise in a compensation": inOrder(
    Flow.withCompensation(Effect.succeed(""), () => Effect.asVoid(charge)),
    Effect.fail("no")
  )
}

for (const [place, body] of Object.entries(places)) {
  it.live(`${place} outside an activity stops the execution before it starts`, () =>
    Effect.gen(function*() {
      const before = started
      const { problem } = yield* Effect.andThen(start(), untilStatus("stopped"))
      assert.match(problem!.message, ADVICE)
      assert.strictEqual(started, before)
    }).pipe(application(Flow.toLayer(() => body), false)))

  it.live(`${place} outside an activity is a defect in strict mode, even under SuspendOnFailure`, () =>
    Effect.map(defectOf(Flow.execute({ n: 1 })), (message) => assert.match(message, ADVICE)).pipe(
      application(Flow.annotate(Workflow.SuspendOnFailure, !place.includes("compensation")).toLayer(() => body), true)
    ))
}

it.live("each workflow gets one warning about a promise that an earlier run may have passed", () => {
  const warnings: Array<string> = []
  const flows = Array.from({ length: 8 }, (_, n) => define(`Flow ${n}`))
  const executions = flows.flatMap((flow) => [1, 2].map((n) => ({ flow, n })))
  let work: Body = Effect.succeed("")
  const body = inOrder(Effect.suspend(() => work), DurableDeferred.await(Gate))
  return Effect.gen(function*() {
    for (const { flow, n } of executions) {
      yield* Effect.andThen(flow.execute({ n }, { discard: true }), untilResult(flow, n, "Suspended"))
    }
    work = charge
    for (const { flow, n } of executions) yield* Effect.andThen(openGate(flow, n), flow.execute({ n }))
    assert.lengthOf(warnings, flows.length)
  }).pipe(application(Layer.mergeAll(Layer.empty, ...flows.map((flow) => flow.toLayer(() => body))), false, warnings))
})

it.live("strict mode accepts activities, digests, asynchronous schemas and the engine's own waits", () => {
  const later = SchemaGetter.transformEffect((text: string) => Effect.promise(async () => text))
  const success = Schema.String.pipe(Schema.decodeTo(Schema.String, { decode: later, encode: later }))
  let runs = 0
  const body = Effect.gen(function*() {
    yield* Activity.make({ name: "charge", success, execute: charge })
    yield* Effect.all([Activity.idempotencyKey("a"), DgenWorkflow.idempotencyKey("b")], { concurrency: 2 })
    yield* (yield* Digest.Digest).digestHex(Digest.sha256, Uint8Array.of(1))
    const token = yield* DurableDeferred.tokenFromPayload(Gate, { workflow: Flow, payload: { n: 1 } })
    yield* Effect.andThen(DurableDeferred.succeed(Gate, { token, value: "" }), DurableDeferred.await(Gate))
    yield* Effect.forEach([1, 2], (n) => Child.execute({ n }), { concurrency: 2 })
    yield* Stream.runDrain(Stream.mapEffect(Stream.make("a", "b"), (name) => step([], name), { concurrency: 2 }))
    yield* Effect.timeoutOption(Effect.never, 1)
    runs++
    if (runs === 1) yield* Workflow.suspend(yield* WorkflowEngine.WorkflowInstance)
    yield* DurableDeferred.into(Effect.succeed(""), DurableDeferred.make("own", { success }))
    return "done"
  })
  return Effect.gen(function*() {
    const id = yield* Flow.execute({ n: 1 }, { discard: true })
    yield* Effect.all([untilTrue(() => runs > 0), untilResult(Flow, 1, "Suspended"), Flow.resume(id)])
    assert.strictEqual(yield* Flow.execute({ n: 1 }), "done")
  }).pipe(application(Layer.merge(Flow.toLayer(() => body), Child.toLayer(() => step([], "child", charge))), true))
})
