/** A persisted queue of mails, and a scenario for comparing two stores. */
import { Context, Deferred, Duration, Effect, Exit, Fiber, Layer, Option, Schedule, Schema } from "effect"
import { DgenPersistence, Jobs, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"

type StoreLayer = Layer.Layer<PersistedQueue.PersistedQueueStore, never, Tenant.Tenant>

export const open = Effect.fnUntraced(function*(
  options: {
    readonly name?: string
    readonly maxAttempts?: number
    readonly retrySchedule?: Schedule.Schedule<unknown>
  } = {},
  layer: StoreLayer = DgenPersistence.layerPersistedQueue
) {
  const context = yield* Layer.build(Layer.fresh(Layer.provideMerge(PersistedQueue.layer, layer)))
  const queue = yield* Context.get(context, PersistedQueue.PersistedQueueFactory).make({
    name: "mails",
    schema: Schema.String,
    retrySchedule: Schedule.exponential("2 seconds"),
    ...options
  })
  const next = queue.take((value, metadata) => Effect.succeed({ value, ...metadata }))
  return {
    queue,
    next,
    store: Context.get(context, PersistedQueue.PersistedQueueStore),
    poll: Effect.map(Effect.timeoutOption(next, "400 millis"), Option.getOrUndefined),
    /** Starts a take whose handler runs until it is told how to end. */
    hold: Effect.gen(function*() {
      const [taken, end] = [yield* Deferred.make<void>(), yield* Deferred.make<void, string>()]
      const fiber = yield* Effect.forkScoped(
        queue.take(() => Effect.andThen(Deferred.succeed(taken, undefined), Deferred.await(end)))
      )
      yield* Deferred.await(taken)
      return {
        fiber,
        end: (exit: Exit.Exit<void, string>) => Effect.andThen(Deferred.done(end, exit), Fiber.await(fiber))
      }
    })
  }
})

export const Mails = Jobs.make(["PersistedQueue", "mails"], { data: Schema.String })
export const counts = Tenant.transact(Mails.counts)

/** Uses a queue in every way that has a defined result, and returns what the takers saw. */
export const scenario = Effect.fnUntraced(function*(layer: StoreLayer) {
  const { hold, poll, queue, store } = yield* open({ maxAttempts: 3 }, layer)
  const seen: Array<unknown> = []
  const look = Effect.map(poll, (item) => seen.push(item))
  const again = { id: "a", deduplicate: "untilExecuted" } as const
  yield* queue.offer("first", { id: "a" })
  yield* queue.offer("while pending", again)
  yield* Fiber.interrupt((yield* hold).fiber)
  const held = yield* hold
  yield* Effect.all([queue.offer("while running", again), look])
  yield* held.end(Exit.fail("failure"))
  yield* Effect.all([queue.offer("while waiting", again), look, Effect.sleep("2 seconds")])
  yield* (yield* hold).end(Exit.die("defect"))
  yield* Effect.all([Effect.sleep("2500 millis"), look, Effect.sleep("2 seconds"), look])
  yield* Effect.all([queue.offer("when completed", { id: "a" }), look])
  yield* Effect.all([queue.offer("earlier", { id: "b" }), queue.offer("reopened", again), look, look])
  yield* Effect.all([queue.offer("delayed", { ...again, delay: "600 millis" }), look, look])
  yield* store.offer({ name: "mails", id: "undecodable", element: 1, isCustomId: true })
  yield* queue.offer("failing", { id: "c" })
  for (let attempt = 1; attempt <= 3; attempt++) yield* (yield* hold).end(Exit.fail("failure"))
  yield* Effect.all([Effect.sleep("12 seconds"), look])
  const offerAll = Effect.forEach(["a", "undecodable", "c"], (id) => Effect.andThen(queue.offer("new", { id }), look))
  yield* Effect.all([store.cleanup({ timeToLive: Duration.days(1), failedTimeToLive: Duration.days(1) }), offerAll])
  yield* Effect.all([store.cleanup({ timeToLive: Duration.seconds(6), failedTimeToLive: undefined }), offerAll])
  yield* Effect.all([store.cleanup({ timeToLive: Duration.infinity, failedTimeToLive: Duration.zero }), offerAll])
  return seen
})
