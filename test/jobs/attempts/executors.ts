/** Runs one piece of work in each way that the library retries, so that one test covers them all. */
import { Cause, Clock, Effect, Exit, Fiber, Layer, Option, type Schedule, Schema, type Scope } from "effect"
import { Admin, DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { openLayer, pass } from "../support.ts"

const { transact } = Tenant

export interface Work {
  readonly retry?: Schedule.Schedule<unknown, unknown> | undefined
  readonly maxAttempts?: number | undefined
  /** The schema of the errors, which only an activity needs. */
  readonly error?: Schema.Codec<any, any>
  /** The result must be a `Receipt`, or nothing. An activity gets no signal. */
  readonly handler: (stopSignal: AbortSignal | undefined) => Effect.Effect<any, unknown>
}

export const Receipt = Schema.UndefinedOr(Schema.Struct({ id: Schema.String }))

export interface Status {
  readonly state: string
  readonly attempts?: number
  readonly error: string
}

interface Executor {
  /** Starts a process that runs the work, and returns the effect that shuts it down. */
  readonly start: Effect.Effect<Effect.Effect<void>, unknown, Tenant.Tenant | Scope.Scope>
  readonly add: Effect.Effect<unknown, unknown, Tenant.Tenant | Scope.Scope>
  readonly status: Effect.Effect<Status, unknown, Tenant.Tenant>
}

export type MakeExecutor = (name: string, work: Work) => Executor

/** Few heartbeats keep long runs of the clock cheap. */
const leaseTimeout = "10 minutes"

const jobExecutor =
  (
    worker: (Type: Jobs.JobType<typeof Receipt.Type>, work: Work) => Layer.Layer<never, unknown, Tenant.Tenant>
  ): MakeExecutor =>
  (name, work) => {
    const Type = Jobs.make(name, { data: Receipt, leaseTimeout, maxAttempts: work.maxAttempts, retry: work.retry })
    return {
      start: Effect.suspend(() => openLayer(worker(Type, work))),
      add: transact(Type.add(1, { id: "none" })),
      status: Effect.map(transact(Type.list()), ({ items }) => items[0]!)
    }
  }

const toFinalData = Effect.map((value: typeof Receipt.Type) => value === undefined ? undefined : Jobs.finalData(value))

export const worker = jobExecutor((Type, { handler }) =>
  Type.layerWorker((_, { stopSignal }) => toFinalData(handler(stopSignal)))
)

export const batchWorker = jobExecutor((Type, { handler }) =>
  Type.layerBatchWorker(
    (_, { stopSignal }) => Effect.map(Effect.result(toFinalData(handler(stopSignal))), (result) => [result]),
    {
      maxJobs: 1
    }
  )
)

export const acceptLoop = jobExecutor((Type, { handler }) =>
  Effect.gen(function*() {
    const job = Option.getOrThrow(yield* Type.accept())
    const exit = yield* Effect.exit(handler(undefined))
    yield* transact(Exit.isSuccess(exit) ? Type.finish(job) : Effect.asVoid(Type.fail(job, Cause.squash(exit.cause))))
  }).pipe(Effect.forever, Effect.forkScoped, Layer.effectDiscard)
)

export const durableAction: MakeExecutor = (name, { handler, maxAttempts, retry }) => {
  class Server extends DgenServer.Service<Server>()(name, {
    hosted: true,
    state: Schema.Null,
    messages: { Request: DgenServer.cast() },
    actions: { Work: DgenServer.durable({ success: Receipt, leaseTimeout, maxAttempts, retry }) }
  }) {}
  const host = Server.layerHost(Server.behaviour({
    init: Effect.succeed(null),
    handlers: { Request: () => DgenServer.noReply(null, [Server.action("Work")]) }
  })).pipe(Layer.provide(Server.layerActions({ Work: (_, { stopSignal }) => handler(stopSignal) })))
  return {
    start: openLayer(Layer.effectDiscard(Layer.build(Layer.fresh(host)))),
    add: Effect.flatMap(Server.client({ tuid: [1] }), (client) => client.cast("Request")),
    status: Effect.map(transact(Admin.durableActions.list(Server)), ({ items }) => items[0]!)
  }
}

const WORKFLOW_STATES: Record<string, string> = { succeeded: "finished", failed: "dead" }

/** Without a cache, the workflow is replayed after each delay. */
export const activity: MakeExecutor = (name, { error = Schema.Never, handler, maxAttempts, retry }) => {
  const Flow = Workflow.make(name, { payload: {}, error, idempotencyKey: () => "1" })
  const step = Activity.make({
    name: "work",
    success: Receipt,
    error,
    execute: Effect.suspend(() => handler(undefined))
  })
  const times = maxAttempts === undefined ? undefined : maxAttempts - 1
  const retried = retry === undefined
    ? Activity.retry(step, { times })
    : Activity.retry(step, { schedule: retry, times })
  const engine = () => Layer.fresh(DgenWorkflow.layer({ maxCachedRuns: 0, leaseTimeout }))
  const inClient = <A, E, R>(effect: Effect.Effect<A, E, R>) => Effect.provide(effect, engine())
  return {
    start: Effect.suspend(() => openLayer(Layer.provide(Flow.toLayer(() => Effect.asVoid(retried)), engine()))),
    add: inClient(Flow.execute({}, { discard: true })),
    status: inClient(Effect.gen(function*() {
      const id = yield* Flow.executionId({})
      const { status } = yield* transact(Admin.workflows.get(name, id))
      const result = Option.getOrUndefined(yield* Flow.poll(id))
      const error = result?._tag === "Complete" && Exit.isFailure(result.exit) ? Cause.pretty(result.exit.cause) : ""
      return { state: WORKFLOW_STATES[status] ?? "pending", error }
    }))
  }
}

/** Returns a handler that follows `script`, and the times at which its attempts start. An attempt beyond the script succeeds. */
export const scripted = (script: ReadonlyArray<{ readonly millis?: number; readonly error: unknown }>) => {
  const starts: Array<number> = []
  const handler = () =>
    Effect.flatMap(Clock.currentTimeMillis, (now) => {
      const attempt = script[starts.push(now) - 1]
      return attempt === undefined ? Effect.void : Effect.delay(Effect.fail(attempt.error), attempt.millis ?? 0)
    })
  return { handler, starts }
}

/** Starts the work, advances the manual clock, and returns the status. */
export const runFor = Effect.fnUntraced(function*(executor: Executor, millis: number) {
  const stop = yield* executor.start
  yield* executor.add
  yield* pass(millis)
  const status = yield* executor.status
  yield* shutDown(stop)
  return status
})

/** Runs a shutdown, and lets the default grace period pass. */
export const shutDown = Effect.fnUntraced(function*(stop: Effect.Effect<void>) {
  const fiber = yield* Effect.forkChild(stop)
  yield* pass("12 seconds")
  yield* Fiber.join(fiber)
})
