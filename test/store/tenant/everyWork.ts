/** An application with every kind of work, each of which reports that it has run. */
import { Duration, Effect, Layer, Schema } from "effect"
import { Admin, DgenPersistence, DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Activity, DurableClock, Workflow } from "effect/workflow"

const messages = {
  Note: DgenServer.cast({ payload: Schema.String }),
  Ask: DgenServer.call({ payload: Schema.String, success: Schema.Int })
}

export class Desk extends DgenServer.Service<Desk>()("Desk", {
  hosted: true,
  state: Schema.Int,
  messages: {
    ...messages,
    Book: DgenServer.call({ payload: Schema.String, success: Schema.Int, transactional: true }),
    Send: DgenServer.cast(),
    Lock: DgenServer.cast({ locks: true })
  },
  actions: { Mail: DgenServer.durable({ payload: Schema.String }) },
  events: Schema.String,
  eventRetention: "1 day"
}) {}

export class Clerk extends DgenServer.Service<Clerk>()("Clerk", { state: Schema.Int, messages }) {}

export const Tasks = Jobs.make("tasks", { data: Schema.String, maxAttempts: 1, retention: "1 day" })

export const Approval = Workflow.make("Approval", {
  payload: { name: Schema.String, waitMillis: Schema.Int },
  idempotencyKey: ({ name }) => name
})

export const queue = Effect.flatMap(
  Layer.build(Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)),
  (context) => Effect.provide(PersistedQueue.make({ name: "work", schema: Schema.String }), context)
)

/** Removes the finished elements of `queue` that are older than `millis`, and returns the number of the others. */
export const cleanQueue = (millis: number) =>
  Effect.gen(function*() {
    const store = yield* PersistedQueue.PersistedQueueStore
    yield* store.cleanup({ timeToLive: Duration.millis(millis), failedTimeToLive: undefined })
    return (yield* Tenant.transact(Admin.jobs.list(["PersistedQueue", "work"], { state: "finished" }))).items.length
  }).pipe(Effect.provide(DgenPersistence.layerPersistedQueue))

export const makeApplication = (report: (work: string) => void) => {
  const run = (work: string) => Effect.sync(() => void report(work))
  const count = (work: string, state: number) => {
    report(work)
    return state + 1
  }
  const init = Effect.succeed(0)
  const handlers = {
    Note: (work: string, state: number) => DgenServer.noReply(count(work, state)),
    Ask: (work: string, state: number) => DgenServer.reply(state, count(work, state))
  }
  const desk = Desk.behaviour({
    init,
    handlers: {
      ...handlers,
      Book: handlers.Ask,
      Send: (_, state) => DgenServer.noReply(state, [Desk.action("Mail", "durable action")]),
      Lock: (_, state) => DgenServer.lock(state)
    }
  })
  const host = Layer.provide(Desk.layerHost(desk, { lockTimeout: "1 minute" }), [
    Desk.layerActions({ Mail: run }),
    Desk.layerLocked({ Lock: (_, state) => Effect.as(run("locked handler"), DgenServer.noReply(state)) })
  ])
  const approvals = Approval.toLayer(Effect.fnUntraced(function*({ name, waitMillis }) {
    if (waitMillis > 0) yield* DurableClock.sleep({ name: "deadline", duration: waitMillis })
    yield* Activity.make({ name: "act", execute: run(name) })
  }))
  const startClerk = Clerk.start(Clerk.behaviour({ init, handlers }), { tuid: ["clerk"] })
  const start = Effect.gen(function*() {
    yield* Layer.build(Layer.mergeAll(
      host,
      Desk.layerProjection("report", () => run("projection")),
      Tasks.layerWorker(({ data }) => run(data)),
      Layer.provide(approvals, DgenWorkflow.layer())
    ))
    yield* Effect.forkScoped((yield* queue).take(run))
    return yield* startClerk
  })
  return { desk, host, start, startClerk }
}

/** What the work of `addWork` reports. */
export const WORK = [
  "activity",
  "cast",
  "durable action",
  "element",
  "job",
  "locked handler",
  "projection",
  "started",
  "timer"
]

export const addWork = Effect.gen(function*() {
  const desk = yield* Desk.client({ tuid: ["desk"] })
  yield* Effect.all([desk.cast("Note", "cast"), desk.cast("Send"), desk.cast("Lock"), desk.emit("event")])
  yield* desk.castLater("Note", "timer", { delay: 1 })
  yield* (yield* Clerk.client({ tuid: ["clerk"] })).cast("Note", "started")
  yield* (yield* queue).offer("element")
  yield* Tenant.transact(Tasks.add("job", "job"))
  yield* Tenant.transact(DgenWorkflow.startTx(Approval, { name: "activity", waitMillis: 0 }))
})
