/** A scenario that leaves a tenant with rows of every feature, while its process runs. It must run in a simulation, on virtual time. */
import { type Duration, Effect, flow, Layer, Option, Redacted, Schedule, Schema } from "effect"
import { Backend, DgenPersistence, DgenServer, DgenWorkflow, Jobs, Tenant, Transaction } from "effect-dgen"
import { StateError } from "effect-dgen/StateCodec"
import { PersistedQueue } from "effect/persistence"
import { Activity, DurableClock, DurableDeferred, Workflow } from "effect/workflow"
import { ElementSchema } from "../../../src/internal/base/encoding/tuple/schema.ts"
import { CancelCounts, CancelledJobs } from "../../../src/internal/jobs/storage/cancelHints.ts"
import { FailingJobs } from "../../../src/internal/jobs/storage/failingJobs.ts"
import { makeIndexVersion } from "../../../src/internal/server/definition/model/indexes.ts"
import { ChangedFunctions } from "../../../src/internal/server/features/indexes/changedFunctions.ts"
import { countDroppedCast } from "../../../src/internal/server/storage/idempotency/droppedCasts.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { transactionCounter } from "../../../src/internal/store/transaction/retries/transactionState.ts"
import * as Layout from "../../../src/internal/workflows/storage/layout.ts"
import { newerState } from "../../support/newerVersion.ts"
import { pushRaw, takeRaw } from "../../support/rawQueue.ts"

const BLOCK = 2 ** 16

/**
 * Starts a new block of transaction numbers. New work derives its identity from the number of its transaction, which
 * would otherwise change with every background transaction that the library gains or loses.
 */
const inNewBlock = <A, E, R>(effect: Effect.Effect<A, E, R>) =>
  Effect.flatMap(Backend.Backend, ({ processId }) => {
    const counter = transactionCounter(processId)
    counter.next += BLOCK - counter.next % BLOCK
    return effect
  })

export const transact = flow(Tenant.transact, inNewBlock)

export const PATH = ["format"]

/** `Jobs.Ended(Schema.String)` without `Cancelled`. A manifest describes its payloads, which are no part of the format. */
const JobEnded = Schema.Struct({
  id: ElementSchema,
  outcome: Schema.Union([
    Schema.TaggedStruct("Finished", { data: Schema.String }),
    Schema.TaggedStruct("Dead", { error: Schema.String }),
    Schema.TaggedStruct("Removed", {})
  ])
}) as Schema.Codec<Jobs.JobEnd<string>, unknown>

/** Long enough to be stored in two chunks. */
export const LARGE = "x".repeat(100_000)

/** Lets all processes finish what they can do at the current time. */
export const settle = Effect.sleep("1 second")

// --- servers ---

export class Order extends DgenServer.Service<Order>()("Order", {
  hosted: true,
  history: 2,
  maxQueueLength: 10,
  state: Schema.Struct({ card: Schema.Redacted(Schema.String), lines: Schema.Array(Schema.String) }),
  messages: {
    Add: DgenServer.cast({ payload: Schema.String }),
    Echo: DgenServer.call({ payload: Schema.Int, success: Schema.String }),
    Defer: DgenServer.call(),
    Crash: DgenServer.cast(),
    Audit: DgenServer.cast({ locks: true }),
    Confirm: DgenServer.cast({ payload: Schema.Array(Schema.String) }),
    Sent: DgenServer.cast({ payload: DgenServer.ActionEnded() }),
    Ended: DgenServer.cast({ payload: JobEnded }),
    CheckedOut: DgenServer.cast({
      payload: DgenWorkflow.Ended({ successSchema: Schema.Int, errorSchema: Schema.Never })
    }),
    Close: DgenServer.cast()
  },
  actions: { Email: DgenServer.durable({ payload: Schema.String, retry: Schedule.spaced("1 hour"), onEnd: "Sent" }) },
  events: Schema.String,
  indexes: { first: DgenServer.index(({ lines }) => lines.slice(0, 1).map((line) => [line])) }
}) {}

const orderBehaviour = Order.behaviour({
  init: Effect.succeed({ card: Redacted.make("4111"), lines: [] }),
  handlers: {
    Add: (line, state) => DgenServer.noReply({ ...state, lines: [...state.lines, line] }),
    Echo: (length, state) => DgenServer.reply("x".repeat(length), state),
    Defer: (_, state) => DgenServer.noReply(state),
    Crash: () => Effect.die("crash"),
    Audit: (_, state) => DgenServer.lock(state),
    Confirm: (subjects, state) => DgenServer.noReply(state, subjects.map((subject) => Order.action("Email", subject))),
    Sent: (_, state) => DgenServer.noReply(state),
    Ended: ({ id }, state) => DgenServer.noReply({ ...state, lines: [...state.lines, `${id} ended`] }),
    CheckedOut: (_, state) => DgenServer.noReply(state),
    Close: () => DgenServer.noReply(DgenServer.terminate)
  }
})

export const orderHost = (
  sendEmail: (subject: string) => Effect.Effect<void, string>,
  lockTimeout: Duration.Input = "1 hour"
) =>
  Order.layerHost(orderBehaviour, { deadLetterThreshold: 1, lockTimeout, shutdownGrace: 0 }).pipe(
    Layer.provide([Order.layerLocked({ Audit: () => Effect.never }), Order.layerActions({ Email: sendEmail })])
  )

export const order = (name: string) => Order.client({ tuid: [name] })

const hostedServers = Effect.gen(function*() {
  yield* Layer.build(Layer.mergeAll(
    orderHost((subject) => subject === "sent" ? Effect.void : Effect.fail("the mail server is down")),
    Order.layerProjectionTx("lines", (batch) => Transaction.add(["lines"], batch.length)),
    Order.layerProjection("failing", () => Effect.fail("the warehouse is down"), { onDelete: () => Effect.void })
  ))
  yield* settle
  const ada = yield* order("ada")
  yield* ada.cast("Add", "tea")
  yield* ada.cast("Crash")
  yield* settle
  yield* ada.call("Echo", 1, { idempotencyKey: "short" })
  yield* ada.call("Echo", LARGE.length, { idempotencyKey: "long" })
  yield* Effect.forkScoped(ada.call("Defer", undefined, { idempotencyKey: "open", timeout: "1 hour" }))
  yield* inNewBlock(ada.castLater("Add", "reminder", { delay: "1 hour", id: "once" }))
  yield* inNewBlock(ada.castLater("Add", "daily", { cron: "0 3 * * *", id: "daily" }))
  // These split the agenda. That of the locked server stays packed.
  for (const id of ["a", "b", "c"]) yield* inNewBlock(ada.castLater("Add", id, { delay: "300 days", id }))
  yield* Effect.all([ada.emit("placed"), settle, ada.emit(LARGE)])
  yield* (yield* order("blocked")).cast("Confirm", ["sent", "receipt", "survey", LARGE])
  const closed = yield* order("closed")
  yield* Effect.andThen(closed.emit("closing"), closed.cast("Close"))
  const killed = yield* order("killed")
  yield* Effect.all([killed.emit("erased"), settle, killed.kill])
  const locked = yield* order("locked")
  yield* locked.cast("Audit")
  yield* settle
  yield* locked.cast("Add", LARGE, { idempotencyKey: "queued", timeToLive: "1 day" })
  yield* inNewBlock(locked.castLater("Add", "tick", { every: "50 seconds", id: "tick" }))
})

const counterOptions = { state: Schema.Int, messages: { Add: DgenServer.cast({ payload: Schema.Int }) } } as const

export class Counter extends DgenServer.Service<Counter>()("Counter", counterOptions) {}

export const counterBehaviour = Counter.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (amount, sum) => DgenServer.noReply(sum + amount) }
})

class Note extends DgenServer.Service<Note>()("Note", { ...counterOptions, hosted: true }) {}

const otherServers = Effect.gen(function*() {
  yield* Effect.scoped(Effect.gen(function*() {
    yield* (yield* Counter.start(counterBehaviour, { tuid: ["views", 1] })).cast("Add", 1)
    yield* settle
  }))
  yield* (yield* Counter.client({ tuid: ["moved"] })).cast("Add", 2)
  yield* transact(Effect.flatMap(
    takeRaw(Counter.queue({ tuid: ["moved"] }), 1),
    (items) => pushRaw(Counter.queue({ tuid: ["views", 1] }), items.map(({ bytes }) => bytes))
  ))

  // The second host of `Note` cannot load the state that the first one wrote.
  const Text = DgenServer.Service<Note>()("Note", { ...counterOptions, hosted: true, state: Schema.String })
  const hosts = [
    Note.layerHost(Note.behaviour({ init: Effect.succeed(0), handlers: { Add: (n) => DgenServer.noReply(n) } })),
    Text.layerHost(Text.behaviour({ init: Effect.succeed(""), handlers: { Add: () => DgenServer.noReply("") } }))
  ]
  const note = yield* Note.client({ tuid: ["n"] })
  for (const host of hosts) {
    const process = Layer.fresh(Layer.provide(host, Tenant.layer(PATH)))
    yield* Effect.provide(Effect.all([settle, note.cast("Add", 1), settle]), process)
  }
})

// --- jobs ---

const data = Schema.String

/** A type stores the retention of its dead jobs only if it has one. */
const retention = { dead: "30 days" } as const

export const Emails = Jobs.make("emails", { data, maxAttempts: 2, retry: Schedule.spaced("1 hour") })

export const Reports = Jobs.make(["reports", 1], { data, maxAttempts: 1, maxRunningPerConcurrencyKey: 1 })

const rate = { limit: 2, window: "1 hour" } as const

const Prompts = Jobs.make("prompts", {
  data: Schema.Redacted(data),
  retention,
  rateLimit: { ...rate, limit: 10 },
  rateLimitPerConcurrencyKey: rate
})

const Exports = Jobs.make("exports", { data, retention, leaseTimeout: "1 hour" })

export const accept = <A>(type: Jobs.JobType<A>) => Effect.map(type.accept(), Option.getOrThrow)

/** A host with a changed index function would also change the entries. This is its finding alone. */
const reportChangedIndex = withAttempt((tx) =>
  Effect.sync(() => {
    const { id } = makeIndexVersion("first", 1, false)
    ChangedFunctions.in(tx.prefix, ["Order", id]).set(tx, [], [["ada"], tx.timeMillis])
  })
)

const jobs = Effect.gen(function*() {
  yield* transact(Effect.all([Emails.setLeaseTimeout("1 hour"), Reports.setLeaseTimeout("1 hour")]))
  yield* transact(Emails.add("finished", "hello"))
  yield* transact(Emails.finish(yield* accept(Emails), "result"))
  yield* transact(Emails.add("retrying", "hello"))
  // A job is failing only after an hour, which would change the other rows of the scenario.
  const markAsFailing = withAttempt((tx) =>
    Effect.sync(() =>
      FailingJobs.in(tx.prefix, ["emails"]).set(tx, ["retrying"], { sinceMillis: tx.timeMillis, error: "refused" })
    )
  )
  // A real cancel would change the rows of other tables. These are the hints of a job that is gone.
  const leaveCancelHints = withAttempt((tx) =>
    Effect.sync(() => {
      CancelledJobs.in(tx.prefix, ["cancels"]).set(tx, [tx.timeMillis, "removed"], null)
      CancelCounts.in(tx.prefix, ["cancels"]).add(tx, ["entries"], 1)
    })
  )
  // A real dropped cast would change the rows of its server too.
  const dropCast = withAttempt((tx) => Effect.sync(() => countDroppedCast(tx, "Order", "Add")))
  yield* transact(
    Effect.all([Emails.fail(yield* accept(Emails), "refused"), dropCast, markAsFailing, leaveCancelHints])
  )
  yield* transact(Effect.all([Emails.add("running", "hello"), reportChangedIndex]))
  yield* accept(Emails)
  yield* transact(Emails.resubmit("running", { data: "again" }))
  yield* transact(Emails.add("large", LARGE, { priority: 5, onEnd: Order.continuation("Ended", { tuid: ["ada"] }) }))
  yield* transact(Emails.add(7, "later", { delay: "1 day", priority: -1 }))
  yield* Layer.build(Emails.layerCron("nightly", { cron: "0 3 * * *", data: "digest" }))

  yield* transact(Reports.add("dead", "broken"))
  yield* transact(Reports.fail(yield* accept(Reports), "broken"))
  const dependsOn = ["finished", "large"].map((id) => ({ job: Emails, id }))
  yield* transact(Reports.add("waiting", "summary", { dependsOn }))
  yield* transact(Reports.add("running", "first", { concurrencyKey: "ada" }))
  yield* transact(Reports.add("held", "second", { concurrencyKey: "ada" }))
  yield* transact(Reports.add("held later", "third", { concurrencyKey: "ada", delay: 500 }))
  yield* settle
  yield* Effect.andThen(accept(Reports), Reports.accept({ timeout: 0 }))

  for (const id of [1, 2, 3]) yield* transact(Prompts.add(id, Redacted.make("secret"), { concurrencyKey: "ada" }))
  yield* Effect.provide(settle, Prompts.layerWorker(() => Effect.void, { concurrency: 1 }))
  yield* transact(Effect.all([
    Prompts.pause,
    Prompts.add(4, Redacted.make("secret"), { concurrencyKey: "bob" }),
    Prompts.add(5, Redacted.make("secret"), { concurrencyKey: "bob", delay: "1 day" }),
    Prompts.setLimits({ maxRunning: Infinity, rateLimit: rate }),
    Prompts.setLimits({ concurrencyKey: "bob", maxRunning: 2, rateLimit: rate, pausedUntil: "2100-01-01T00:00:00Z" })
  ]))

  // The two jobs of one claim share a lease record.
  yield* transact(Effect.forEach([1, 2], (id) => Exports.add(id, "all")))
  yield* Layer.build(Exports.layerWorker(() => Effect.never, { concurrency: 2, shutdownGrace: 0 }))
})

// --- workflows and persistence ---

export const workflow = { payload: { n: Schema.Int }, idempotencyKey: ({ n }: { readonly n: number }) => String(n) }

export const Checkout = Workflow.make("Checkout", { ...workflow, success: Schema.Int })
  .annotate(DgenWorkflow.Limits, { concurrencyKey: () => "shop", priority: 5 })
const Shipment = Workflow.make("Shipment", workflow)

const pickup = DurableDeferred.raceAll({
  name: "pickup",
  success: Schema.Void,
  error: Schema.Never,
  effects: [
    DurableDeferred.await(DurableDeferred.make("pickup")),
    DurableClock.sleep({ name: "timeout", duration: "1 hour" })
  ]
})

const checkoutWorker = Checkout.toLayer(Effect.fnUntraced(function*({ n }) {
  const price = yield* Activity.make({ name: "price", success: Schema.Int, execute: Effect.succeed(n * 10) })
  if (n > 1) yield* Shipment.execute({ n })
  return price
}))

const shipmentWorker = Shipment.toLayer(() => pickup)

const Payment = Workflow.make("Payment", { ...workflow, error: Schema.String })

const request = (name: string) => Activity.make({ name, execute: Effect.asVoid(DgenWorkflow.idempotencyKey(name)) })

const paymentWorker = Payment.toLayer(() =>
  Effect.andThen(Payment.withCompensation(request("charge"), () => request("refund")), Effect.fail("not shipped"))
)

const Booking = Workflow.make("Booking", { ...workflow, error: Schema.String })
const Letter = Workflow.make("Letter", workflow)

/** Counts a wait for a newer version, and fails with a child that it interrupts, one that it spares and one of a compensation. */
const bookingWorker = Booking.toLayer(Effect.fnUntraced(function*() {
  const send = (n: number) => Effect.asVoid(Letter.execute({ n }, { discard: true }))
  yield* Booking.withCompensation(send(1), () => send(2))
  yield* send(3)
  const read = Activity.make({ name: "read", error: StateError, execute: Effect.fail(newerState) })
  return yield* Effect.mapError(read, () => "not booked")
}))

/** Makes a new execution one that release 0.1 has started, which fails without waiting for its children. */
const keepFirstRules = (workflow: string, id: string) =>
  withAttempt(Effect.fnUntraced(function*(tx) {
    const address = { workflow, id }
    const { rules: _, ...entry } = (yield* Layout.readEntry(tx, address, "history", ["payload"]))!
    Layout.writeEntry(tx, Layout.keyOf(tx, address, "history", ["payload"]), entry)
  }))

const Reminder = Workflow.make("Reminder", { ...workflow, error: Schema.String })

/** Its activity fails twice, and then waits for days. */
const reminderWorker = Reminder.toLayer(() =>
  Activity.make({ name: "remind", error: Schema.String, execute: Effect.fail("unavailable") }).pipe(
    Activity.retry({ schedule: Schedule.exponential("100 millis", 10_000_000) })
  )
)

const Import = Workflow.make("Import", workflow)

/** Its activity stores a count of repeats, a note that it awaits a child, or the time of its latest progress. */
const importWorker = Import.toLayer(({ n }) => {
  const execute = Effect.gen(function*() {
    if (n === 1) return yield* Effect.die(new Jobs.RetryAfter({ delay: "1 day" }))
    if (n === 2) return yield* Letter.execute({ n: 4 })
    yield* Effect.orDie(transact(DgenWorkflow.checkLeaseTx))
    return yield* Effect.never
  })
  return Activity.make({ name: "import", execute })
})

export const workflowWorkers = Layer.merge(checkoutWorker, shipmentWorker).pipe(
  Layer.provideMerge(DgenWorkflow.layer())
)

const workflows = Effect.gen(function*() {
  const engine = yield* Layer.build(Layer.provideMerge(checkoutWorker, DgenWorkflow.layer()))
  const onEnd = Order.continuation("CheckedOut", { tuid: ["ada"] })
  for (const n of [1, 2]) {
    yield* Effect.andThen(transact(DgenWorkflow.startTx(Checkout, { n }, { onEnd })), settle)
  }
  // The child runs only now, so that it does not race with the suspension of its parent.
  yield* Effect.andThen(Effect.provide(Layer.build(shipmentWorker), engine), settle)
  yield* transact(DgenWorkflow.startTx(Payment, { n: 1 }))
  yield* Effect.andThen(Effect.provide(Layer.build(paymentWorker), engine), settle)
  yield* transact(DgenWorkflow.startTx(Booking, { n: 1 }))
  yield* Tenant.transact(keepFirstRules("Booking", yield* Booking.executionId({ n: 1 })))
  yield* transact(DgenWorkflow.startTx(Letter, { n: 3 }))
  yield* Effect.andThen(Effect.provide(Layer.build(bookingWorker), engine), settle)
  yield* transact(DgenWorkflow.startTx(Reminder, { n: 1 }))
  yield* Effect.andThen(Effect.provide(Layer.build(reminderWorker), engine), settle)
  yield* Effect.andThen(Effect.provide(Layer.build(importWorker), engine), settle)
  for (const n of [1, 2, 3]) yield* Effect.andThen(transact(DgenWorkflow.startTx(Import, { n })), settle)
})

export const stores = Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)

export const openQueue = PersistedQueue.make({ name: "work", schema: Schema.Int })

const persistence = Effect.gen(function*() {
  yield* inNewBlock((yield* openQueue).offer(42, { id: "answer" }))
}).pipe(Effect.scoped, Effect.provide(stores))

/** Writes the rows. The hosts and workers run until the scope closes, so that their own rows exist too. */
export const scenario = Effect.gen(function*() {
  yield* Effect.all([hostedServers, otherServers, jobs, workflows, persistence])
  // The activity is written once a minute.
  yield* Effect.sleep("90 seconds")
})
