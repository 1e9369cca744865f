/** Checks how the public operations end when their tenant layer stops for good. */
import { assert } from "@effect/vitest"
import { Cause, Effect, Exit, Fiber, Layer, Record, Schema, Stream } from "effect"
import { Admin, BackendError, DgenPersistence, DgenQueue, DgenWorkflow, Tenant, Transaction } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Activity, DurableDeferred, Workflow } from "effect/workflow"
import { chats } from "../server/features/events/support.ts"
import { untilTrue } from "../support/until.ts"
import { address, behaviour, Hosted, Mail } from "./operations.ts"

const options = { payload: { id: Schema.String }, idempotencyKey: ({ id }: { id: string }) => id }
const Local = Workflow.make("Local", options)
const Remote = Workflow.make("Remote", options)
const Signal = DurableDeferred.make("signal")

type Operations = Record<string, Effect.Effect<unknown, unknown, any>>

/** Returns the reason of a typed failure, or else a description of the exit. */
const reasonOf = (exit: Exit.Exit<unknown, unknown>): string => {
  if (Exit.isSuccess(exit)) return "success"
  const failure = exit.cause.reasons.find(Cause.isFailReason)?.error
  const error = failure instanceof PersistedQueue.PersistedQueueError ? failure.cause : failure
  return BackendError.isBackendError(error) ? error.reason._tag : String(exit.cause)
}

const makeOperations = Effect.gen(function*() {
  const client = yield* Hosted.client(address)
  const chat = yield* chats().client
  const queue = yield* PersistedQueue.make({ name: "used", schema: Schema.Int })
  const unused = yield* PersistedQueue.make({ name: "unused", schema: Schema.Int })
  const token = DurableDeferred.tokenFromExecutionId(Signal, { workflow: Local, executionId: "0".repeat(32) })
  yield* Effect.all([client.call("Add"), Tenant.transact(Mail.add(1, null, { delay: "1 day" }))])
  const waiting: Operations = {
    executeRemote: Remote.execute({ id: "remote" }),
    executeRunning: Local.execute({ id: "running" }),
    executeSuspended: Local.execute({ id: "suspended" }),
    take: queue.take(() => Effect.void),
    accept: Mail.accept(),
    awaitEnd: Mail.awaitEnd(1),
    jobChanges: Stream.runDrain(Mail.changes(1)),
    changes: Stream.runDrain(client.changes),
    events: Stream.runDrain(chat.events())
  }
  const later: Operations = {
    ...waiting,
    discard: Local.execute({ id: "new" }, { discard: true }),
    poll: Local.poll("id"),
    interrupt: Local.interrupt("0".repeat(32)),
    resume: Local.resume("id"),
    signal: DurableDeferred.succeed(Signal, { token, value: undefined }),
    offer: queue.offer(1),
    firstTake: unused.take(() => Effect.void),
    subscribe: Mail.subscribe(1),
    requeueAll: Mail.requeueAll(),
    removeAll: Mail.removeAll(),
    call: client.call("Add"),
    kill: client.kill,
    cast: client.cast("Bump"),
    castLater: client.castLater("Bump", undefined, { delay: "1 hour" }),
    state: client.state,
    requeueLetters: DgenQueue.requeueAll(Hosted.queue(address)),
    removeLetters: DgenQueue.removeAllDeadLetters(Hosted.queue(address)),
    adminRemoveAll: Admin.jobs.removeAll("mail"),
    check: Stream.runDrain(Admin.tenants.check()),
    ping: Tenant.ping,
    runUntilIdle: Tenant.runUntilIdle()
  }
  return { waiting, later }
})

/** Asserts that operations fail with `reason`, whether they began before `stop` or after it. */
export const assertAllRefused = Effect.fnUntraced(function*<E, R>(stop: Effect.Effect<unknown, E, R>, reason: string) {
  const started = new Set<string>()
  const workflow = Local.toLayer(({ id }) => {
    started.add(id)
    return id === "running" ? Activity.make({ name: "endless", execute: Effect.never }) : DurableDeferred.await(Signal)
  })
  const context = yield* Layer.build(Layer.mergeAll(
    Layer.provideMerge(workflow, DgenWorkflow.layer({ shutdownGrace: 0 })),
    Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue),
    Hosted.layerHost(behaviour)
  ))
  const { later, waiting } = yield* Effect.provide(makeOperations, context)
  const run = (operations: Operations) => {
    const toReason = (operation: Operations[string]) => Effect.map(Effect.exit(operation), reasonOf)
    const reasons = Effect.all(Record.map(operations, toReason), { concurrency: "unbounded" })
    return Effect.provide(reasons, context) as Effect.Effect<Record<string, string>>
  }
  const waiters = yield* Effect.forkChild(run(waiting))
  yield* untilTrue(() => started.size === 2)
  yield* stop
  // A layer that only waits may not notice before its next poll.
  yield* Effect.flip(Tenant.transact(Transaction.add(["count"], 1)))
  assert.deepStrictEqual(
    [yield* Fiber.join(waiters), yield* run(later)],
    [Record.map(waiting, () => reason), Record.map(later, () => reason)]
  )
})
