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

it.live("after many executions, all but the first step share a transaction, and those of a few run alone again", () => {
  let mostSteps = 0
  const engine = engineWith((request, ...rest) => {
    mostSteps = Math.max(mostSteps, countRows(request, "ship"))
    return slowly(request, ...rest)
  })
  const gate = Latch.makeUnsafe(false)
  const step = (name: string) => Activity.make({ name, execute: Effect.andThen(Effect.sleep("1 second"), gate.await) })
  const worker = Order.toLayer(() => Effect.andThen(step("pack"), step("ship")))
  /** Returns the most executions that have stored their second step in one transaction. */
  const runOrders = Effect.fnUntraced(function*(from: number, count: number) {
    mostSteps = 0
    const callers = yield* Effect.forkChild(
      Effect.forEach(Array.range(from, from + count - 1), (n) => Order.execute({ n }), ALL)
    )
    const letAllPass = Effect.delay(Effect.andThen(gate.open, gate.close), "5 seconds")
    yield* Effect.all([letAllPass, letAllPass, Fiber.join(callers)])
    return mostSteps
  })
  return Effect.gen(function*() {
    assert.deepStrictEqual([yield* runOrders(0, 3), yield* runOrders(100, 32), yield* runOrders(200, 3)], [1, 31, 1])
  }).pipe(Effect.provide(Layer.provideMerge(worker, engine)), withVirtualTime)
})
