/**
 * The workflows of `processes.integration.test.ts`. Each step writes a line to a log, which shows the order of the steps
 * across processes. As a program, it runs their workers: `node pipelines.ts STORE FOLDER LEASE_MILLIS`.
 */
import { Array, Effect, Exit, Layer, References, Schema } from "effect"
import { DgenServer, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, DurableDeferred, Workflow } from "effect/workflow"
import { spawn } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as path from "node:path"
import { backendLayer } from "../../system/soak/store.ts"

/** `size` is the length of a timeout in milliseconds, or a number of children. */
const define = <const Name extends string>(name: Name) =>
  Workflow.make(name, {
    payload: { id: Schema.String, size: Schema.Int },
    error: Schema.Literal("failed"),
    idempotencyKey: ({ id }) => id
  })

// These two run the tool, and only `Build` lets an interrupt cancel it.
export const Build = define("Build").annotate(DgenWorkflow.InterruptGrace, "200 millis")
export const Deploy = define("Deploy")

export const TimedChild = define("TimedChild")
export const TimedActivity = define("TimedActivity")
export const Pipeline = define("Pipeline")
export const Release = define("Release")
export const Hotfix = define("Hotfix")
export const Rollout = define("Rollout")
export const Host = define("Host")
export const UnservedRollout = define("UnservedRollout")
/** It has no worker. */
export const UnservedHost = define("UnservedHost")

/** Fails the branch that runs beside the children. */
export const Alarm = DurableDeferred.make("alarm")

/** Each folder has a tenant of its own. */
export const engine = (store: string, folder: string, options?: Parameters<typeof DgenWorkflow.layer>[0]) =>
  DgenWorkflow.layer(options).pipe(
    Layer.provideMerge(Tenant.layer([path.basename(folder)])),
    Layer.provide(backendLayer(store))
  )

// --- the mutex of docs/how-to/workflow-recipes.md ---

const Ticket = Schema.Struct({ id: DurableDeferred.Token })
const Granted = DurableDeferred.make("granted")

class Mutex extends DgenServer.Service<Mutex>()("Mutex", {
  hosted: true,
  tuid: Schema.Tuple([Schema.String]),
  state: Schema.Array(Ticket),
  messages: { Join: DgenServer.cast({ payload: Ticket }), Leave: DgenServer.cast({ payload: Ticket }) }
}) {}

const grantFirst = Effect.fnUntraced(function*(queue: ReadonlyArray<typeof Ticket.Type>) {
  if (queue[0]) yield* DgenWorkflow.completeTx(Granted, { token: queue[0].id, exit: Exit.void })
  return DgenServer.noReply(queue)
})

const MutexHost = Mutex.layerHost(Mutex.behaviour({
  init: Effect.succeed([]),
  handlers: {
    Join: (ticket, queue) => grantFirst([...queue, ticket]),
    Leave: (ticket, queue) => grantFirst(queue.filter(({ id }) => id !== ticket.id))
  }
}))

const holdMutex = Effect.gen(function*() {
  const ticket = { id: yield* DurableDeferred.token(Granted) }
  const send = (name: "Join" | "Leave") =>
    DgenWorkflow.activityTx({ name, execute: Mutex.castTx(name, ticket, { tuid: ["production"] }) })
  yield* Workflow.addFinalizer(() => send("Leave"))
  yield* send("Join")
  yield* DurableDeferred.await(Granted)
})

// --- the workers ---

const workers = (folder: string) => {
  const step = (name: string) =>
    Activity.make({ name, execute: Effect.sync(() => fs.appendFileSync(path.join(folder, "log"), `${name}\n`)) })
  const undoable = (name: string) => Workflow.withCompensation(step(name), () => step(`undo ${name}`))
  const startTool = Effect.promise(async () => {
    const tool = spawn(process.execPath, [path.join(import.meta.dirname, "tool.ts"), folder])
    const exited = once(tool, "exit")
    await once(tool.stdout, "data")
    return { tool, awaitExit: Effect.asVoid(Effect.promise(() => exited)) }
  })
  const runTool = Activity.make({
    name: "run the tool",
    execute: Effect.acquireUseRelease(
      startTool,
      ({ awaitExit }) => awaitExit,
      ({ awaitExit, tool }) => Effect.andThen(Effect.sync(() => tool.kill("SIGTERM")), awaitExit)
    )
  })
  const prepareAndRun = () => Effect.all([undoable("prepare"), runTool, step("publish")], { discard: true })
  const fallBackAfter = (duration: number) => Effect.timeoutOrElse({ duration, orElse: () => step("fall back") })
  const untilAlarm = <E, R>(children: ReadonlyArray<Effect.Effect<void, E, R>>) =>
    Effect.all([...children, Effect.andThen(DurableDeferred.await(Alarm), Effect.fail("failed" as const))], {
      concurrency: "unbounded",
      discard: true
    })
  const rollOut = (host: typeof Host | typeof UnservedHost) => ({ size }: { readonly size: number }) =>
    Effect.andThen(undoable("announce"), untilAlarm(Array.makeBy(size, (n) => host.execute({ id: `${n}`, size: 0 }))))
  return Layer.mergeAll(
    Build.toLayer(prepareAndRun),
    Deploy.toLayer(prepareAndRun),
    TimedChild.toLayer((payload) => Build.execute(payload).pipe(fallBackAfter(payload.size))),
    TimedActivity.toLayer(({ size }) => runTool.pipe(fallBackAfter(size))),
    Pipeline.toLayer((payload) => Effect.andThen(undoable("announce"), Build.execute(payload))),
    Release.toLayer((payload) => Effect.andThen(holdMutex, untilAlarm([Deploy.execute(payload)]))),
    Hotfix.toLayer(() => Effect.andThen(holdMutex, step("hotfix"))),
    Rollout.toLayer(rollOut(Host)),
    UnservedRollout.toLayer(rollOut(UnservedHost)),
    Host.toLayer(({ id }) => Effect.andThen(undoable(`drain ${id}`), DurableDeferred.await(Alarm))),
    MutexHost
  )
}

if (import.meta.main) {
  const [store, folder, leaseMillis] = process.argv.slice(2) as [string, string, string]
  process.stdin.on("end", () => process.exit()).resume()
  await Layer.launch(Layer.provide(workers(folder), engine(store, folder, { leaseTimeout: Number(leaseMillis) }))).pipe(
    Effect.provideService(References.MinimumLogLevel, "Fatal"),
    Effect.runPromise
  )
}
