/** Tests that the commits of a few executions run alone, and those of many in a joint transaction. */
import { assert, it } from "@effect/vitest"
import { Array, Effect, Fiber, Latch, Layer, Schema } from "effect"
import { Backend, DgenWorkflow, MemoryBackend, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { type CommitHook, interceptCommits, keyOfWrite } from "../../support/commits.ts"
import { withVirtualTime } from "../../support/virtualTime.ts"

const ALL = { concurrency: "unbounded" } as const
const COMMIT_MILLIS = 100

const options = { payload: { n: Schema.Int }, idempotencyKey: ({ n }: { readonly n: number }) => String(n) }
const Order = Workflow.make("Order", options)

const engineWith = (hook: CommitHook) =>
  DgenWorkflow.layer().pipe(
    Layer.provideMerge(Tenant.layer(["joint"])),
    Layer.provide(Layer.effect(Backend.Backend, Effect.map(Backend.Backend, (store) => interceptCommits(store, hook)))),
    Layer.provide(MemoryBackend.layer)
  )

/** Commits take a while, so that those of concurrent runs overlap. */
const slowly: CommitHook = (_, commit) => Effect.delay(commit, COMMIT_MILLIS)

const countRows = ({ mutations }: Backend.CommitRequest, text: string): number =>
  mutations.filter((write) => write.op === "set" && Buffer.from(keyOfWrite(write)).includes(text)).length

const forkOrders = (count: number) =>
  Effect.forkChild(Effect.forEach(Array.range(1, count), (n) => Order.execute({ n }), ALL))

it.live.each([[3, 1], [32, 24]])(
  "of %i concurrent executions, %i share the largest transaction of steps",
  ([count, members]) => {
    let mostSteps = 0
    const engine = engineWith((request, ...rest) => {
      mostSteps = Math.max(mostSteps, countRows(request, "pack"))
      return slowly(request, ...rest)
    })
    const gate = Latch.makeUnsafe(false)
    const worker = Order.toLayer(() => Activity.make({ name: "pack", execute: gate.await }))
    return Effect.gen(function*() {
      const callers = yield* forkOrders(count!)
      yield* Effect.andThen(Effect.delay(gate.open, "1 second"), Fiber.join(callers))
      assert.strictEqual(mostSteps, members)
    }).pipe(Effect.provide(Layer.provideMerge(worker, engine)), withVirtualTime)
  }
)
