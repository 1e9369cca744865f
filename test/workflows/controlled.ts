/** Helpers for the tests that put a race or a crash at a chosen place of an execution. They run only on memory. */
import { Effect, Layer, type Scope } from "effect"
import { Admin, type Backend, DgenWorkflow, Tenant } from "effect-dgen"
import type { WorkflowEngine } from "effect/workflow"
import { genericJobScope } from "../../src/internal/jobs/definition/model.ts"
import { remove } from "../../src/internal/jobs/operations/operations.ts"
import type { RetryOptions } from "../../src/internal/tools/admin/workflows/retry.ts"
import { jobTypeOf } from "../../src/internal/workflows/storage/stateMachine.ts"
import { controlledProcess } from "../support/commits.ts"
import { backgroundStep, race } from "../support/races.ts"
import { untilTrue } from "../support/until.ts"
import { Flow, startFlow } from "./observe.ts"
import type { Body } from "./support.ts"

type Services = WorkflowEngine.WorkflowEngine | Tenant.Tenant

/** Like `race`, with an engine that runs no workflows. */
export const test = (
  title: string,
  body: () => Effect.gen.Return<void, unknown, Services | Backend.Backend | Scope.Scope>
) =>
  race(title, function*() {
    yield* Effect.provide(Effect.gen(body), DgenWorkflow.layer())
  })

/** Starts a process that runs `workflows`, and whose commits the test controls. */
export const startControlled = Effect.fnUntraced(function*<E>(
  workflows: Layer.Layer<never, E, Services>,
  options?: DgenWorkflow.LayerOptions
) {
  const process = yield* controlledProcess
  const layer = Layer.fresh(Layer.provideMerge(workflows, DgenWorkflow.layer(options)))
  const context = yield* process.run(Layer.build(layer))
  // A start is eager only once the worker has found the queue empty.
  yield* Effect.sleep(10)
  const run = <A, E2, R>(effect: Effect.Effect<A, E2, R>) => process.run(Effect.provide(effect, context))
  return { ...process, run }
})

/** The operations in this module act on the execution of `Flow` with the payload 1. */
const executionId = Flow.executionId({ n: 1 })

export const removeJob = Effect.flatMap(
  executionId,
  (id) => backgroundStep((tx) => remove(genericJobScope(tx, jobTypeOf("Flow")).model, id))
)

/** Takes the lease from the run, and queues the execution again. */
export const requeue = Effect.flatMap(Effect.andThen(removeJob, executionId), (id) => Flow.resume(id))

export const SHORT_LEASE = { leaseTimeout: "1 second", shutdownGrace: 0 } as const

/** Runs a queued execution of `Flow` in a new process, which crashes when the body reaches `crash`. */
export const runUntilCrash = Effect.fnUntraced(function*(body: (crash: Effect.Effect<never>) => Body) {
  let hasCrashed = false
  const crash = Effect.callback<never>(() => void (hasCrashed = true))
  const worker = yield* startFlow(body(crash), SHORT_LEASE)
  yield* untilTrue(() => hasCrashed)
  worker.store.isDown = true
  yield* worker.stop
})

export const result = Flow.execute({ n: 1 })

export const retry = (options?: RetryOptions) => Tenant.transact(Admin.workflows.retry("Flow", "1", options))

export const resume = Tenant.transact(Admin.workflows.resume("Flow", "1"))

export const interrupt = Tenant.transact(Admin.workflows.interrupt("Flow", "1"))

export const forceRemoval = (workflow: string) =>
  Tenant.transact(Admin.workflows.remove(workflow, "1", { force: true }))

/** Returns an effect that runs `first` once, and `later` from then on. */
export const atFirst = <A, E, R>(first: Effect.Effect<A, E, R>, later: Effect.Effect<A, E, R>) => {
  let runs = 0
  return Effect.suspend(() => ++runs === 1 ? first : later)
}

export const failOnce = () => atFirst<void, string, never>(Effect.fail("down"), Effect.void)
