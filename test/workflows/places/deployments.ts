/** A workflow whose executions take turns, and what a client or an operator does with it. */
import { assert } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, DurableDeferred, Workflow, type WorkflowEngine } from "effect/workflow"
import { Holds } from "../../../src/internal/jobs/storage/readyKeys.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import type { ExecutionStatus } from "../../../src/internal/tools/admin/workflows/list.ts"
import { jobTypeOf } from "../../../src/internal/workflows/storage/stateMachine.ts"
import { until, untilTrue } from "../../support/until.ts"
import { startProcess, UNCACHED } from "../support.ts"

const { transact } = Tenant

const Payload = Schema.Struct({ id: Schema.String, env: Schema.String, priority: Schema.optionalKey(Schema.Int) })

export type Payload = typeof Payload.Type

/** Without `limit`, it is the workflow of a version that lacks the option. */
export const defineDeploy = (limit: number | undefined, more?: DgenWorkflow.Limits) =>
  Workflow.make("Deploy", { payload: Payload.fields, error: Schema.String, idempotencyKey: ({ id }) => id })
    .annotate(DgenWorkflow.Limits, {
      concurrencyKey: ({ env }: Payload) => env,
      priority: ({ priority = 0 }: Payload) => priority,
      maxInProgressPerConcurrencyKey: limit,
      ...more
    })

export const Deploy = defineDeploy(1)

type Services = WorkflowEngine.WorkflowEngine | WorkflowEngine.WorkflowInstance

export const gate = (name: string) => DurableDeferred.make(name)

/** What the executions have done, and the ids of those whose last step fails. */
export class Trace {
  readonly lines: Array<string> = []
  readonly broken = new Set<string>()

  step(name: string, id: string): Effect.Effect<void, never, Services> {
    return Activity.make({ name, execute: Effect.sync(() => void this.lines.push(`${name} ${id}`)) })
  }

  /** Starts a process in which each execution begins, does `work`, waits for the signal "go" and ends. */
  serve(workflow = Deploy, work: (payload: Payload) => Effect.Effect<unknown, string, Services> = () => Effect.void) {
    const end = (id: string) =>
      Activity.make({
        name: "end",
        error: Schema.String,
        execute: Effect.suspend(() =>
          this.broken.has(id) ? Effect.fail("broken") : Effect.sync(() => void this.lines.push(`end ${id}`))
        )
      })
    const run = (payload: Payload) =>
      Effect.all([this.step("begin", payload.id), work(payload), DurableDeferred.await(gate("go")), end(payload.id)], {
        discard: true
      })
    return startProcess(workflow.toLayer(run), UNCACHED)
  }

  /** Waits for as many lines as `expected` has, and compares them. */
  expect(expected: string): Effect.Effect<void> {
    return Effect.map(
      untilTrue(() => this.lines.length >= expected.split(", ").length),
      () => assert.strictEqual(this.lines.join(", "), expected)
    )
  }
}

export const idOf = (id: string) => Deploy.executionId({ id, env: "" })

/** Starts an execution for each letter, one after the other. */
export const start = (ids: string, more?: Partial<Payload>, workflow = Deploy) =>
  Effect.forEach(ids, (id) => transact(DgenWorkflow.startTx(workflow, { id, env: "prod", ...more })))

export const signal = (name: string, id: string) =>
  Effect.flatMap(
    DurableDeferred.tokenFromPayload(gate(name), { workflow: Deploy, payload: { id, env: "" } }),
    (token) => DurableDeferred.succeed(gate(name), { token, value: undefined })
  )

export const get = (id: string) => transact(Admin.workflows.get("Deploy", id))

export const untilStatus = (id: string, status: ExecutionStatus) => until(get(id), (detail) => detail.status === status)

export const go = (ids: string) => Effect.forEach(ids, (id) => signal("go", id))

export const interrupt = (id: string, unsafe = false) => transact(Admin.workflows.interrupt("Deploy", id, { unsafe }))

export const listKeys = Effect.map(transact(Admin.workflows.keys("Deploy")), ({ items }) => items)

export const listProblems = Effect.map(Admin.tenants.problems(), ({ items }) => items)

export const setMaxInProgress = (maxInProgress: number | null) =>
  transact(DgenWorkflow.setLimits(Deploy, { concurrencyKey: "prod", maxInProgress }))

/** Waits until a worker has looked at the key "prod" and found no free place, so that nothing more is about to begin. */
export const untilHeld = until(
  transact(withAttempt((tx) => Holds.in(tx.prefix, [jobTypeOf("Deploy")]).get(tx, ["prod"]))),
  (hold) => hold !== undefined
)
