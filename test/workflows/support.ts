/** Helpers for the workflow suites. */
import { assert, describe } from "@effect/vitest"
import { Cause, Effect, Exit, Layer, Option, Schema, Scope, Stream } from "effect"
import { Admin, Backend, BackendError, Deployment, DgenWorkflow, Tenant, Transaction } from "effect-dgen"
import { Activity, DurableDeferred, Workflow, type WorkflowEngine } from "effect/workflow"
import * as Ranges from "../../src/internal/base/encoding/tuple/ranges.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { workflowsPrefix } from "../../src/internal/workflows/storage/layout.ts"
import { harness } from "../jobs/support.ts"
import { createsCommitMarker, interceptCommits } from "../support/commits.ts"
import { containing } from "../support/matchers.ts"
import { storeSuite } from "../support/storeSuite.ts"
import { until } from "../support/until.ts"
import { withLocalDigest } from "../support/virtualTime.ts"

type Engine = WorkflowEngine.WorkflowEngine
type Test = Effect.Effect<void, unknown, Engine | Tenant.Tenant | Backend.Backend | Scope.Scope>

const assertConsistent = Effect.map(
  Stream.runCollect(Admin.tenants.check()),
  (found) => assert.deepStrictEqual(found, [])
)

/** Declares a suite. Each test has an engine that runs no workflows, and ends with the consistency check. */
export const workflowSuite = (
  area: string,
  define: (test: DeclareTest & { readonly slow: DeclareTest; readonly nightly: DeclareTest }) => void
): void =>
  storeSuite((name, backend) => {
    const { live } = harness(backend)
    const withEngine = (test: typeof live.slow): DeclareTest => (title, body) =>
      test(title, Effect.andThen(body, assertConsistent).pipe(Effect.provide(DgenWorkflow.layer()), withLocalDigest))
    describe(`workflows on ${name}: ${area}`, () =>
      define(Object.assign(withEngine(live), { slow: withEngine(live.slow), nightly: withEngine(live.nightly) })))
  })

type DeclareTest = (title: string, body: Test) => void

/** Defines a workflow whose payload is a number. */
export const define = (name: string) =>
  Workflow.make(name, {
    payload: { n: Schema.Int },
    success: Schema.String,
    error: Schema.String,
    idempotencyKey: ({ n }) => String(n)
  })

export type Flow = ReturnType<typeof define>

/** The function of a workflow that `define` returns. */
export type Body = Effect.Effect<
  string,
  string,
  Engine | WorkflowEngine.WorkflowInstance | Workflow.Execution<string> | Scope.Scope
>

/** The options of a process that replays an execution at every wake-up. */
export const UNCACHED = { maxCachedRuns: 0 } as const

export const Gate = DurableDeferred.make("gate", { success: Schema.String })

export const tokenOf = (workflow: Flow, n: number) =>
  DurableDeferred.tokenFromPayload(Gate, { workflow, payload: { n } })

export const openGate = (workflow: Flow, n: number, value = "open") =>
  Effect.flatMap(tokenOf(workflow, n), (token) => DurableDeferred.succeed(Gate, { token, value }))

/** An activity that appends its name to `log` and returns it. */
export const step = (
  log: Array<string>,
  name: string,
  before: Effect.Effect<unknown, string, Engine | WorkflowEngine.WorkflowInstance> = Effect.void
) =>
  Activity.make({
    name,
    success: Schema.String,
    error: Schema.String,
    execute: Effect.as(Effect.andThen(Effect.sync(() => log.push(name)), before), name)
  })

export const readCounter = (key: string) => Effect.map(Transaction.get([key]), (bytes) => bytes?.[0] ?? 0)

export const increment = (key: string) =>
  Effect.tap(Effect.map(readCounter(key), (n) => n + 1), (n) => Transaction.set([key], Uint8Array.of(n)))

/** Counts the rows of all executions, without their jobs. */
export const countRows = Tenant.transact(withAttempt((tx) => {
  const { begin, end } = Ranges.subtree(workflowsPrefix(tx.prefix))
  return Effect.map(tx.getRange(begin, end), (rows) => rows.length)
}))

/** Waits until `poll` returns a result with the given tag. */
export const untilResult = (workflow: Flow, n: number, tag: "Suspended" | "Complete") =>
  Effect.flatMap(
    workflow.executionId({ n }),
    (id) => until(Effect.map(workflow.poll(id), Option.getOrUndefined), (result) => result?._tag === tag)
  )

/** Returns the causes of the findings of a deploy check. */
export const checkWorkflows = <E>(workflows: Layer.Layer<never, E, Engine | Tenant.Tenant>) =>
  Effect.map(
    Deployment.check(Layer.provide(workflows, DgenWorkflow.layer())),
    ({ findings }) => findings.map(({ cause }) => cause)
  )

/** Returns the message of the defect with which an effect ends. */
export const defectOf = <R>(effect: Effect.Effect<unknown, unknown, R>) =>
  Effect.map(Effect.exit(effect), (exit) => {
    assert.isTrue(Exit.hasDies(exit), `expected a defect, not ${exit}`)
    return String(Cause.squash((exit as Exit.Failure<unknown, unknown>).cause))
  })

interface LateCommit {
  readonly hasWord: (key: Uint8Array) => boolean
  readonly delay: Effect.Effect<unknown>
  readonly isReply: boolean
}

/**
 * Starts another process that runs `workflows`. While `store.isDown`, the process cannot begin a transaction.
 * `delayReply(word, delay)` delays the reply to the next commit that writes a key which contains `word`, and
 * `delayRequest` delays that commit itself.
 */
export const startProcess = Effect.fnUntraced(function*<E>(
  workflows: Layer.Layer<never, E, Engine | Tenant.Tenant>,
  options?: DgenWorkflow.LayerOptions
) {
  const [{ path }, backend] = [yield* CurrentTenant, yield* Backend.Backend]
  const store = { isDown: false, transactions: 0, rangeRows: 0 }
  let late: LateCommit | undefined
  const delayReply = (word: string, delay: Effect.Effect<unknown>) =>
    void (late = { hasWord: containing(word), delay, isReply: true })
  const delayRequest = (word: string, delay: Effect.Effect<unknown>) =>
    void (late = { hasWord: containing(word), delay, isReply: false })
  const takeDelay = ({ mutations }: Backend.CommitRequest) =>
    Effect.suspend(() => {
      if (!late || !mutations.some((each) => "key" in each && late!.hasWord(each.key))) {
        return Effect.void
      }
      const { delay } = late
      late = undefined
      return delay
    })
  const delaying = interceptCommits(backend, (request, commit) => {
    if (createsCommitMarker(request)) store.transactions--
    if (late === undefined) return commit
    return late.isReply ? Effect.tap(commit, takeDelay(request)) : Effect.andThen(takeDelay(request), commit)
  })
  const countRangeRows = (driver: Backend.DriverTransaction): Backend.DriverTransaction => ({
    ...driver,
    getRange: (...args) => Effect.mapEager(driver.getRange(...args), (rows) => (store.rangeRows += rows.length, rows))
  })
  const down = new BackendError.BackendError({ reason: new BackendError.Unavailable({ message: "the store is down" }) })
  const begin = Effect.suspend(
    () => (store.transactions++, store.isDown ? Effect.fail(down) : Effect.map(delaying.begin, countRangeRows))
  )
  const scope = yield* Scope.fork(yield* Effect.scope)
  const layer = workflows.pipe(
    Layer.provideMerge(DgenWorkflow.layer(options)),
    Layer.provideMerge(Tenant.layer(path)),
    Layer.provide(Layer.succeed(Backend.Backend, { ...backend, begin }))
  )
  const context = yield* Layer.buildWithScope(Layer.fresh(layer), scope)
  /** Runs an effect in the process. */
  const run = <A, E2, R>(effect: Effect.Effect<A, E2, R>) => Effect.provideContext(effect, context)
  return { store, delayReply, delayRequest, run, stop: Scope.close(scope, Exit.void) }
})
