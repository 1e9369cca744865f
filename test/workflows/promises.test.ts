/** Tests the report of a promise that a workflow's function awaits outside an activity. */
import { assert, it } from "@effect/vitest"
import { Effect, Fiber, Layer, Logger, Schema, SchemaGetter, Stream } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import * as Digest from "effect/crypto/Digest"
import { Activity, DurableDeferred, Workflow, WorkflowEngine } from "effect/workflow"
import { untilTrue } from "../support/until.ts"
import { Child, Flow, inOrder } from "./observe.ts"
import { type Body, defectOf, define, Gate, increment, step, UNCACHED, untilResult } from "./support.ts"

const ADVICE = /outside an activity.*Activity\.make/

const charge = Effect.promise(async () => "charged")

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
  "Effect.tryPromise": Effect.orDie(Effect.tryPromise(async () => "")),
  "a callback": Effect.callback((resume) => queueMicrotask(() => resume(Effect.succeed("")))),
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
  it.live(`${place} outside an activity logs one warning for all executions`, () => {
    const warnings: Array<string> = []
    return Effect.gen(function*() {
      for (const n of [1, 2]) yield* Effect.ignore(Flow.execute({ n }))
      assert.lengthOf(warnings, 1)
      assert.match(warnings[0]!, ADVICE)
    }).pipe(application(Flow.toLayer(() => body), false, warnings))
  })

  it.live(`${place} outside an activity is a defect in strict mode, even under SuspendOnFailure`, () =>
    Effect.map(defectOf(Flow.execute({ n: 1 })), (message) => assert.match(message, ADVICE)).pipe(
      application(Flow.annotate(Workflow.SuspendOnFailure, !place.includes("compensation")).toLayer(() => body), true)
    ))
}

it.live("each workflow gets its own warning about a promise", () => {
  const warnings: Array<string> = []
  const flows = Array.from({ length: 8 }, (_, n) => define(`Flow ${n}`))
  return Effect.gen(function*() {
    yield* Effect.forEach(flows, (flow) => flow.execute({ n: 1 }))
    assert.lengthOf(warnings, flows.length)
  }).pipe(application(Layer.mergeAll(Layer.empty, ...flows.map((flow) => flow.toLayer(() => charge))), false, warnings))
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
    yield* Workflow.addFinalizer(() => Effect.ignore(Tenant.transact(increment("ends"))))
    return "done"
  })
  return Effect.gen(function*() {
    const id = yield* Flow.execute({ n: 1 }, { discard: true })
    yield* Effect.all([untilTrue(() => runs > 0), untilResult(Flow, 1, "Suspended"), Flow.resume(id)])
    assert.strictEqual(yield* Flow.execute({ n: 1 }), "done")
  }).pipe(application(Layer.merge(Flow.toLayer(() => body), Child.toLayer(() => step([], "child", charge))), true))
})
