/** Helpers for the tests in which a mistake stops an execution of `Flow`, and a deploy or an interrupt follows. */
import { it } from "@effect/vitest"
import { type Duration, Effect, Layer, type Scope } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import type { WorkflowEngine } from "effect/workflow"
import { CurrentAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { keyOf, readEntry, writeEntry } from "../../src/internal/workflows/storage/layout.ts"
import { openLayer } from "../jobs/support.ts"
import { captureLogs } from "../server/support.ts"
import { detailOf, Flow, start } from "./observe.ts"
import { type Body, UNCACHED } from "./support.ts"

type Services = Layer.Success<ReturnType<typeof DgenTest.layer<never, never>>> | WorkflowEngine.WorkflowEngine

type TestBody = (logs: ReadonlyArray<string>) => Effect.gen.Return<void, unknown, Services | Scope.Scope>

const declare = (strict: boolean) => (title: string, body: TestBody): void =>
  it.effect(title, () => {
    const { layer, lines } = captureLogs()
    const services = Layer.provideMerge(DgenWorkflow.layer(), DgenTest.layer({ strict }))
    return Effect.provide(Effect.scoped(Effect.gen(() => body(lines))), Layer.provideMerge(services, layer))
  })

/** Declares a test with a `TestClock`, whose body receives the lines of the log. */
export const [test, strictTest] = [declare(false), declare(true)]

/** Starts a process that replays at every wake-up. Returns the effect that ends it. */
export const deploy = (body: Body, others: Layer.Layer<never, never, WorkflowEngine.WorkflowEngine> = Layer.empty) =>
  openLayer(
    Layer.provide(Flow.toLayer(() => body), Layer.provideMerge(others, Layer.fresh(DgenWorkflow.layer(UNCACHED))))
  )
    .pipe(Effect.tap(TestClock.adjust(1)))

export const detailAfter = (time: Duration.Input, n = 1) => Effect.andThen(TestClock.adjust(time), detailOf(n))

export const statusAfter = (time: Duration.Input, n = 1) => Effect.map(detailAfter(time, n), ({ status }) => status)

/** Starts an execution as an earlier release does, which stores these `rules`. No process may run `Flow` yet. */
export const startWithRules = Effect.fnUntraced(function*(rules?: number) {
  const address = { workflow: "Flow", id: yield* start() }
  yield* Tenant.transact(Effect.gen(function*() {
    const tx = yield* CurrentAttempt
    const { rules: _, ...entry } = (yield* readEntry(tx, address, "history", ["payload"]))!
    writeEntry(tx, keyOf(tx, address, "history", ["payload"]), rules === undefined ? entry : { ...entry, rules })
  }))
})

/** Starts an execution as release 0.1 does. */
export const startAsFirstRelease = startWithRules()
