/** Many executions of one small workflow, whose commits overlap and so become joint transactions. */
import { assert, it } from "@effect/vitest"
import { Array, Clock, Context, Effect, Fiber, Layer, Logger, Schema, type Scope } from "effect"
import { Backend, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, DurableDeferred, Workflow, type WorkflowEngine } from "effect/workflow"
import type { Store } from "../../server/support.ts"
import { type CommitHook, interceptCommits, keyOfWrite } from "../../support/commits.ts"
import { makeProcess } from "../../support/computingProcess.ts"
import { tracked } from "../../support/idle.ts"
import { assertConsistent } from "../../support/races.ts"
import { withSuiteTime } from "../../support/suiteTime.ts"

export const NUMBERS = Array.range(1, 48)
export const ALL = { concurrency: "unbounded" } as const

export const options = {
  payload: { n: Schema.Int },
  success: Schema.Int,
  idempotencyKey: ({ n }: { readonly n: number }) => String(n)
}
export const Order = Workflow.make("Order", options)
export const Approval = DurableDeferred.make("approval")

type Services = WorkflowEngine.WorkflowEngine | Tenant.Tenant

/** The tests of a store suite share their store, so each has a tenant of its own. */
const TenantPath = Context.Reference<ReadonlyArray<string>>("test/joint/TenantPath", { defaultValue: () => ["joint"] })

export const tenant = Layer.unwrap(Effect.map(TenantPath, (path) => Tenant.layer(path)))

/** Each use of this layer stands for another process. */
export const engine = Layer.fresh(Layer.provideMerge(DgenWorkflow.layer({ leaseTimeout: "1 minute" }), tenant))

/** A text in the key of a row that each kind of commit writes. */
const ROWS = { start: "payload", mark: "turn", step: "charge", suspension: "waits", result: "result" } as const

/** Returns the ids of the executions of which a commit sets a row. */
export const executionsIn = ({ mutations }: Backend.CommitRequest, row: keyof typeof ROWS): ReadonlyArray<string> => {
  const keys = mutations.filter(({ op }) => op === "set").map((write) =>
    Buffer.from(keyOfWrite(write)).toString("latin1")
  )
  return Array.dedupe(keys.filter((key) => key.includes(ROWS[row])).flatMap((key) => key.match(/[0-9a-f]{32}/) ?? []))
}

/** Records the activities that each order runs. */
export const makeOrders = (
  beforeCharge: Effect.Effect<unknown, never, Services | WorkflowEngine.WorkflowInstance> = Effect.void
) => {
  const log = new Map<number, string>()
  const step = (n: number, name: string) =>
    Activity.make({ name, execute: Effect.sync(() => void log.set(n, `${log.get(n) ?? ""}${name} `)) })
  const layer = Order.toLayer(({ n }) =>
    Effect.as(Effect.all([step(n, "reserve"), beforeCharge, step(n, "charge")]), n)
  )
  const assertRanOnce = (numbers: ReadonlyArray<number> = NUMBERS) =>
    assert.deepStrictEqual(numbers.filter((n) => log.get(n) !== "reserve charge "), [])
  return { assertRanOnce, layer, log }
}

export const execute = (n: number) => Order.execute({ n })

const approve = (n: number) =>
  Effect.flatMap(
    DurableDeferred.tokenFromPayload(Approval, { workflow: Order, payload: { n } }),
    (token) => DurableDeferred.succeed(Approval, { token, value: undefined })
  )

export const withHook = (hook: CommitHook) =>
  Effect.updateService(Backend.Backend, (backend) => interceptCommits(backend, hook))

/** Runs a process with a worker. It starts executions eagerly once that worker has found its queue empty. */
export const withWorker = <A, E, E2>(
  workflows: Layer.Layer<never, E2, Services>,
  program: Effect.Effect<A, E, Services | Scope.Scope>
) =>
  Effect.provide(
    Effect.scoped(Effect.delay(Effect.tap(program, assertConsistent), "1 second")),
    Layer.provideMerge(workflows, engine)
  )

/** Executes the orders, and approves them once they are suspended. */
export const executeAndApprove = Effect.gen(function*() {
  const callers = yield* Effect.forkChild(Effect.forEach(NUMBERS, execute, ALL))
  yield* Effect.delay(Effect.forEach(NUMBERS, approve, ALL), "10 seconds")
  assert.deepStrictEqual(yield* Fiber.join(callers), NUMBERS)
})

const Tree = Workflow.make("Tree", options)

const sumOfChildren = (n: number) =>
  Effect.map(Effect.forEach([1, 2, 3], (i) => Tree.execute({ n: 3 * n + i }), ALL), ([a, b, c]) => a! + b! + c!)

/** Executes a tree of workflows in which each parent has three children, and asserts that its root has counted all leaves. */
export const countLeaves = (levels: number) =>
  withWorker(
    Tree.toLayer(({ n }) => n < (3 ** levels - 1) / 2 ? sumOfChildren(n) : Effect.succeed(1)),
    Effect.map(Effect.timeout(Tree.execute({ n: 0 }), "10 seconds"), (count) => assert.strictEqual(count, 3 ** levels))
  )

/** The slots that limit a tenant's transactions exist only under a clock with an event loop, which virtual time lacks. */
export const withSlots = <A, E, R>(program: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> =>
  Clock.clockWith((clock) => Effect.provideService(program, Clock.Clock, makeProcess(clock).clock))

/** Commits take a while, as on a network, so that those of concurrent runs overlap in virtual time too. */
const withLatency = Effect.updateService(
  Backend.Backend,
  (backend) => interceptCommits(backend, (_, commit) => Effect.delay(commit, 2), { canLoseReplies: true })
)

/** Returns a function that declares the tests of a store suite. They get the store, and build their own tenant layers. */
export const makeJointTests = (backend: Store) => {
  let tenantCount = 0
  const tagged =
    (tags: Array<string>) =>
    (title: string, test: () => Effect.Effect<unknown, unknown, Backend.Backend | Scope.Scope>) =>
      it.live(title, () =>
        Effect.scoped(Effect.suspend(test)).pipe(
          withLatency,
          Effect.provideService(TenantPath, ["joint", String(++tenantCount)]),
          Effect.provide([tracked(backend), Logger.layer([])]),
          withSuiteTime
        ), { tags })
  return Object.assign(tagged([]), { slow: tagged(["slow"]) })
}
