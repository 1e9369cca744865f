/** A scenario whose processes stop or crash one after another. It leaves the rows that a running process would soon delete. */
import { Deferred, Effect, Exit, HashMap, Layer, Random, Schema, type Scope } from "effect"
import {
  Admin,
  Backend,
  DgenServer,
  DgenWorkflow,
  DurableMailbox,
  Jobs,
  StateCodec,
  Tenant,
  Transaction
} from "effect-dgen"
import { Activity, DurableClock, DurableDeferred, Workflow } from "effect/workflow"
import { CleanerCursor } from "../../../src/internal/jobs/maintenance/cleaner.ts"
import { digestOfId, ResultReaders } from "../../../src/internal/jobs/storage/parents.ts"
import { ReconcilerCursor } from "../../../src/internal/server/hosting/reconciler.ts"
import { Backoff, ServerKeys } from "../../../src/internal/server/storage/layout/layout.ts"
import { Losses } from "../../../src/internal/server/storage/rows/openCalls.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { recordDenial, runMutation } from "../../../src/internal/tools/admin/audit/auditedMutation.ts"
import { auditOperations } from "../../../src/internal/tools/admin/audit/operations.ts"
import { serverOperations } from "../../../src/internal/tools/admin/servers/operations.ts"
import { copy } from "../../../src/internal/tools/cli/maintenance/copy.ts"
import { nameOf, tableOf } from "./dump.ts"
import { accept, settle, transact, workflow } from "./scenario.ts"

export const PATH = ["crashes"]

type Program = Effect.Effect<unknown, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>

const inProcess = (...steps: Array<Program>) =>
  Effect.forEach(steps, (step) => Effect.andThen(step, settle)).pipe(
    Effect.scoped,
    Effect.provide(Layer.fresh(Tenant.layer(PATH)))
  )

/** Runs a process whose last commit is its first that writes a row of `table`. */
const crashAfter = Effect.fnUntraced(
  function*(table: string, program: Program, traits?: Partial<Backend.Backend["Service"]>) {
    const [backend, crashed] = [yield* Backend.Backend, yield* Deferred.make<void, unknown>()]
    const isLast = (mutation: Backend.Mutation) => {
      const written = "value" in mutation && tableOf(mutation.key)
      return written && nameOf(written) === table
    }
    const begin = Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
      ...driver,
      commit: (request, onPreCommit) =>
        Deferred.isDoneUnsafe(crashed) ? Effect.never : driver.commit(request, () => {
          if (request.mutations.some(isLast)) Deferred.doneUnsafe(crashed, Effect.void)
          onPreCommit()
        })
    }))
    yield* inProcess(program, Effect.never).pipe(
      Effect.provideService(Backend.Backend, { ...backend, ...traits, begin }),
      Effect.catchCause((cause) => Deferred.failCause(crashed, cause)),
      Effect.forkDetach
    )
    yield* Effect.timeoutOrElse(Deferred.await(crashed), {
      duration: "2 minutes",
      orElse: () => Effect.die(`no row of ${table}`)
    })
    yield* settle
  }
)

// --- workflows ---

export const Review = Workflow.make("Review", { ...workflow, success: Schema.String, error: Schema.String })

const verdict = DurableDeferred.make("verdict", { success: Schema.String, error: Schema.String })

export const reviewWorker = Review.toLayer(Effect.fnUntraced(function*() {
  const isPatched = yield* DgenWorkflow.patched("second opinion")
  const execute = Effect.succeed([yield* Random.next, yield* Random.nextInt])
  yield* DgenWorkflow.activityTx({ name: "draw", success: Schema.Array(Schema.Finite), execute })
  yield* Review.poll("unknown")
  yield* DurableClock.sleep({ name: "pause", duration: 100, inMemoryThreshold: 1 })
  return `${yield* DurableDeferred.await(verdict)} ${isPatched}`
})).pipe(Layer.provideMerge(DgenWorkflow.layer()))

const decide = (n: number, exit: Exit.Exit<string, string>) =>
  Effect.flatMap(
    DurableDeferred.tokenFromPayload(verdict, { workflow: Review, payload: { n } }),
    (token) => transact(DgenWorkflow.completeTx(verdict, { token, exit }))
  )

const workflows = Effect.andThen(
  inProcess(
    Layer.build(reviewWorker),
    ...[1, 2, 3].map((n) => transact(DgenWorkflow.startTx(Review, { n }))),
    decide(2, Exit.fail("rejected")),
    Effect.flatMap(Review.executionId({ n: 3 }), (id) => transact(Admin.workflows.interrupt("Review", id)))
  ),
  inProcess(decide(1, Exit.succeed("approved")))
)

export const Quote = Workflow.make("Quote", { ...workflow, success: Schema.String })

const acceptance = DurableDeferred.make("acceptance")

/** One application version of `Quote`, whose result is what its step has recorded. */
export const quoteWorker = (name: string, price: string) =>
  Quote.toLayer(() =>
    Effect.tap(
      Activity.make({ name, success: Schema.String, execute: Effect.succeed(price) }),
      DurableDeferred.await(acceptance)
    )
  ).pipe(Layer.provideMerge(DgenWorkflow.layer()))

const acceptQuote = (n: number) =>
  Effect.flatMap(
    DurableDeferred.tokenFromPayload(acceptance, { workflow: Quote, payload: { n } }),
    (token) => transact(DgenWorkflow.completeTx(acceptance, { token, exit: Exit.void }))
  )

export const Sale = Workflow.make("Sale", { ...workflow, error: Schema.String })

const charge = DgenWorkflow.compensable({
  name: "charge",
  send: () => Effect.void,
  find: () => Effect.succeedNone,
  compensate: () => Effect.fail("closed"),
  settleTime: "10 minutes"
})

export const saleWorker = Sale.toLayer(() => Effect.andThen(Effect.orDie(charge), Effect.fail("sold out"))).pipe(
  Layer.provideMerge(DgenWorkflow.layer())
)

/**
 * A version with a renamed step stops both quotes, and a failed refund stops both sales. An operator terminates the first
 * quote, and gives up the refund of the first sale.
 */
const stoppedExecutions = Effect.all([
  inProcess(
    Layer.build(quoteWorker("price", "old")),
    transact(DgenWorkflow.startTx(Quote, { n: 1 })),
    transact(DgenWorkflow.startTx(Quote, { n: 2 }))
  ),
  inProcess(Layer.build(quoteWorker("renamed", "old")), acceptQuote(1), acceptQuote(2), Effect.sleep("1 minute")),
  inProcess(Layer.build(saleWorker), ...[1, 2].map((n) => transact(DgenWorkflow.startTx(Sale, { n })))),
  inProcess(transact(Admin.workflows.terminate("Quote", "1")), transact(Admin.workflows.giveUp("Sale", "1")))
])

export const Rental = Workflow.make("Rental", { ...workflow, error: Schema.String })

/** Fails beside an activity, whose finalizer is `release`. The compensation must wait for that finalizer. */
export const rentalWorker = (release: Effect.Effect<void>, refund: Effect.Effect<void>) =>
  Rental.toLayer(Effect.fnUntraced(function*() {
    const pay = Activity.make({ name: "pay", execute: Effect.void })
    yield* Rental.withCompensation(pay, () => Activity.make({ name: "refund", execute: refund }))
    const reserve = Activity.make({ name: "reserve", execute: Effect.ensuring(Effect.never, release) })
    const refuse = Effect.andThen(DurableClock.sleep({ name: "check", duration: 100 }), Effect.fail("no licence"))
    yield* Effect.all([reserve, refuse], { concurrency: 2 })
  })).pipe(Layer.provideMerge(DgenWorkflow.layer()))

const ending = crashAfter(
  "f/ending",
  Effect.andThen(Layer.build(rentalWorker(Effect.never, Effect.void)), transact(DgenWorkflow.startTx(Rental, { n: 1 })))
)

export const Booking = Workflow.make("Booking", workflow).annotate(DgenWorkflow.Limits, {
  concurrencyKey: () => "van",
  maxInProgressPerConcurrencyKey: 5
})

export const returned = DurableDeferred.make("returned")

export const bookingWorker = (onBegin: (n: number) => void) =>
  Booking.toLayer(({ n }) =>
    Effect.andThen(
      Activity.make({ name: "begin", execute: Effect.sync(() => onBegin(n)) }),
      DurableDeferred.await(returned)
    )
  ).pipe(Layer.provideMerge(DgenWorkflow.layer()))

/** The first booking has the only place of its key, and the second waits for it. */
const places = inProcess(
  transact(DgenWorkflow.setLimits(Booking, { concurrencyKey: "van", maxInProgress: 1 })),
  ...[1, 2].map((n) => transact(DgenWorkflow.startTx(Booking, { n }))),
  Layer.build(bookingWorker(() => {}))
)

export const Talk = Workflow.make("Talk", { ...workflow, success: Schema.Array(Schema.String) })

const mailboxOf = (name: string) => DurableMailbox.make(name, { payload: Schema.String, idempotencyKey: String })

export const sendToTalk = (name: string, value: string) =>
  transact(DurableMailbox.sendTx(mailboxOf(name), { workflow: Talk, key: "1", value }))

export const talkWorker = Talk.toLayer(Effect.fnUntraced(function*() {
  const first = [yield* DurableMailbox.take(mailboxOf("first")), ...yield* DurableMailbox.close(mailboxOf("first"))]
  return [...first, yield* DurableMailbox.take(mailboxOf("go")), yield* DurableMailbox.take(mailboxOf("last"))]
})).pipe(Layer.provideMerge(DgenWorkflow.layer()))

/** The execution has taken a value and closed its mailbox. It waits for a second mailbox, and a third has a value. */
const mailboxes = inProcess(
  sendToTalk("first", "taken"),
  sendToTalk("first", "rest"),
  transact(DgenWorkflow.startTx(Talk, { n: 1 })),
  sendToTalk("last", "waiting"),
  Layer.build(talkWorker)
)

export class Usher extends DgenServer.Service<Usher>()("Usher", {
  hosted: true,
  state: Schema.Array(DgenServer.From),
  messages: {
    Ask: DgenServer.call({ success: Schema.String }),
    Wait: DgenServer.call({ success: Schema.String }),
    Admit: DgenServer.cast()
  }
}) {}

export const usherHost = Usher.layerHost(Usher.behaviour({
  init: Effect.succeed([]),
  handlers: {
    Ask: (_, line) => DgenServer.reply("asked", line),
    Wait: (_, line, { from }) => DgenServer.noReply([...line, from]),
    Admit: (_, line) =>
      Effect.as(Effect.forEach(line, (from) => Usher.replyTo(from, Exit.succeed("admitted"))), DgenServer.noReply([]))
  }
}))

export const Visit = Workflow.make("Visit", { ...workflow, success: Schema.Array(Schema.String) })

const callUsher = (name: string, door: string, message: "Ask" | "Wait") =>
  Effect.catch(
    DgenWorkflow.call({ name, server: Usher, tuid: [door], message }),
    ({ reason }) => Effect.succeed(reason)
  )

/** More calls than a kill fails in its own commit. */
const CROWD = Array.from({ length: 17 }, (_, n) => callUsher(`${n}`, "back", "Ask"))

export const visitWorker = Visit.toLayer(({ n }) =>
  Effect.all(
    n === 1
      ? [callUsher("ask", "front", "Ask"), callUsher("wait", "front", "Wait")]
      : n === 2
      ? [callUsher("ask", "front", "Ask")]
      : CROWD,
    { concurrency: "unbounded" }
  )
).pipe(Layer.provideMerge(DgenWorkflow.layer()))

export const killBackDoor = Effect.flatMap(Usher.client({ tuid: ["back"] }), (usher) => usher.kill)

/** One call is answered, one is held and one is queued. Those of the third execution are lost, and have yet to be failed. */
const calls = Effect.all([
  inProcess(Layer.build(Layer.merge(usherHost, visitWorker)), transact(DgenWorkflow.startTx(Visit, { n: 1 }))),
  inProcess(Layer.build(visitWorker), ...[2, 3].map((n) => transact(DgenWorkflow.startTx(Visit, { n })))),
  crashAfter(nameOf(Losses), killBackDoor)
])

export const Tour = Workflow.make("Tour", { ...workflow, success: Schema.String, error: Schema.String })

/** While it `isRaining`, the first tour stops beside the second attempt of its call. The other one calls from a finalizer. */
export const tourWorker = (isRaining: boolean) =>
  Tour.annotate(Workflow.SuspendOnFailure, true).toLayer(Effect.fnUntraced(function*({ n }) {
    if (n === 2) return yield* Effect.as(Workflow.addFinalizer(() => callUsher("leave", "exit", "Ask")), "left")
    yield* Activity.make({ name: "plan", execute: Effect.void })
    const ask = Effect.provideService(callUsher("ask", "side", "Ask"), Activity.CurrentAttempt, isRaining ? 2 : 1)
    const walk = Activity.make({
      name: "walk",
      error: Schema.String,
      execute: isRaining ? Effect.fail("rain") : Effect.void
    })
    const [answer] = yield* Effect.all([ask, Effect.delay(walk, 100)], { concurrency: 2 })
    return answer
  })).pipe(Layer.provideMerge(DgenWorkflow.layer()))

/** A forced retry has carried the open call of the first tour over its cut. */
const carriedCall = Effect.andThen(
  inProcess(Layer.build(tourWorker(true)), ...[1, 2].map((n) => transact(DgenWorkflow.startTx(Tour, { n })))),
  inProcess(transact(Admin.workflows.retry("Tour", "1", { from: "plan", force: true })))
)

// --- servers ---

export class Till extends DgenServer.Service<Till>()("Till", {
  hosted: true,
  state: Schema.Array(DgenServer.From),
  messages: {
    Charge: DgenServer.call({ payload: Schema.Literals(["lost", "later"]), success: Schema.String, locks: true }),
    Confirm: DgenServer.cast()
  }
}) {}

export const tillHost = (onCharge: () => void) =>
  Till.layerHost(
    Till.behaviour({
      init: Effect.succeed([]),
      handlers: {
        Charge: (answer, line, { from }) => DgenServer.lock(answer === "later" ? [from] : line),
        Confirm: (_, line) =>
          Effect.as(Effect.forEach(line, (from) => Till.replyTo(from, Exit.succeed("paid"))), DgenServer.noReply([]))
      }
    }),
    { deadLetterThreshold: 1, lockTimeout: "1 minute" }
  ).pipe(Layer.provide(Till.layerLocked({
    Charge: (answer, line) => {
      onCharge()
      return answer === "lost" ? Effect.die("the answer is lost") : Effect.succeed(DgenServer.noReply(line))
    }
  })))

/** Returns the reply, or the tag of the error. */
export const chargeAtTill = (answer: "lost" | "later") =>
  Till.client({ tuid: ["main"] }).pipe(
    Effect.flatMap((till) => till.call("Charge", answer, { idempotencyKey: answer })),
    Effect.catch(({ _tag }) => Effect.succeed(_tag))
  )

/** Both messages have taken the lock, and so keep their keys. One is a dead letter, and the other has deferred its reply. */
const lockedKeys = inProcess(Layer.build(tillHost(() => {})), chargeAtTill("lost"), chargeAtTill("later"))

export class Board extends DgenServer.Service<Board>()("Board", {
  hosted: true,
  maxQueueLength: 10,
  state: Schema.Struct({
    cards: Schema.Array(Schema.Struct({ id: Schema.String })),
    votes: StateCodec.components(Schema.HashMap(Schema.String, Schema.Int)),
    labels: Schema.Record(Schema.String, Schema.Boolean)
  }),
  messages: { Add: DgenServer.cast({ payload: Schema.String }), Publish: DgenServer.call() },
  actions: { Print: DgenServer.durable({ payload: Schema.String, maxAttempts: 1 }) },
  events: Schema.String,
  eventRetention: "1 second"
}) {}

export const boardHost = Board.layerHost(Board.behaviour({
  init: Effect.succeed({ cards: [{ id: "b" }], votes: HashMap.make(["a", 1]), labels: { open: true } }),
  handlers: {
    Add: (id, state) => DgenServer.noReply({ ...state, cards: [...state.cards, { id }] }),
    Publish: (_, state) =>
      Effect.as(
        DgenWorkflow.startTx(Review, { n: 4 }),
        DgenServer.reply(undefined, state, [Board.action("Print", "all")])
      )
  }
})).pipe(Layer.provide(Board.layerActions({ Print: () => Effect.fail("no paper") })))

export const board = (name: string) => Board.client({ tuid: [name] })

const boards = Effect.gen(function*() {
  const publish = (name: string) =>
    Effect.flatMap(board(name), (client) => client.call("Publish", undefined, { timeout: "1 hour" }))
  const emit = (name: string) => Effect.flatMap(board(name), (client) => client.emit("opened"))
  yield* inProcess(emit("main"))
  yield* crashAfter("s/item", publish("main"))
  yield* inProcess(
    Layer.build(boardHost),
    Effect.flatMap(board("main"), (client) => client.cast("Add", "a")),
    Effect.sleep("70 seconds")
  )
  yield* inProcess(
    emit("killed"),
    Effect.flatMap(board("main"), (client) => client.cast("Add", "c", { idempotencyKey: "c" }))
  )
  yield* crashAfter("s/item", publish("unanswered"))
  // These traits of FoundationDB add commit markers and shared watch keys.
  const end = transact(Board.endSubscriptionsTx({ tuid: ["main"] }))
  yield* crashAfter("s/subscriptionsEnded", end, { commitCanBeUnknown: true, maxWatches: 100 })
  yield* crashAfter("e/killed", Effect.flatMap(board("killed"), (client) => client.kill))
})

const userOptions = {
  hosted: true,
  state: Schema.String,
  messages: { Set: DgenServer.cast({ payload: Schema.String }) }
} as const

class AnyUser extends DgenServer.Service<AnyUser>()("User", userOptions) {}

/** One application version of a definition. The index has no valid key for the state "invalid". */
export const makeUsers = (name: string, hasIndex: boolean) => {
  const all = {
    first: DgenServer.index((state: string) => [[state === "invalid" ? undefined as never : state]], { unique: true })
  }
  const User = DgenServer.Service<AnyUser>()(name as "User", {
    ...userOptions,
    indexes: hasIndex ? all : {} as typeof all
  })
  const behaviour = User.behaviour({ init: Effect.succeed(""), handlers: { Set: (text) => DgenServer.noReply(text) } })
  const set = (id: number, text: string) =>
    Effect.flatMap(User.client({ tuid: [id] }), (client) => client.cast("Set", text))
  return { User, set, host: Layer.build(Layer.fresh(User.layerHost(behaviour))) }
}

const indexes = Effect.gen(function*() {
  const [old, indexed, guests] = [makeUsers("User", false), makeUsers("User", true), makeUsers("Guest", false)]
  yield* inProcess(indexed.host, indexed.set(1, "ada"))
  yield* inProcess(old.host, old.set(2, "ada"), old.set(3, "invalid"))
  yield* inProcess(indexed.host)
  yield* inProcess(old.host, old.set(4, "bob"), guests.host, guests.set(1, "eve"))
  yield* crashAfter("index/pending/backfill", makeUsers("Guest", true).host)
})

// --- jobs and tools ---

export const Parts = Jobs.make("parts", { data: Schema.Null })

/** One more than the transaction that ends their parent resolves. */
export const DEPENDENTS = Array.from({ length: 101 }, (_, id) => id)

const Sweeps = Jobs.make("sweeps", { data: Schema.Null, retention: { dead: "30 days" } })

const Backups = Jobs.make("backups", { data: Schema.Null })

/** Leaves a schedule with a value in every field. */
const schedules = Effect.andThen(
  inProcess(
    Layer.build(Backups.layerCron("full", { cron: "* * * * *", data: null })),
    Effect.flatMap(accept(Backups), (job) => transact(Effect.andThen(Backups.finish(job), Backups.resubmit(job.id))))
  ),
  inProcess(
    Layer.build(Backups.layerCron("full", { cron: "0 3 * * *", timeZone: "Europe/Rome", overlap: "skip", data: null })),
    transact(Admin.schedules.run("backups", "full"))
  )
)

const jobs = Effect.gen(function*() {
  yield* inProcess(
    Layer.build(Sweeps.layerCron("nightly", { cron: "0 3 * * *", data: null })),
    transact(Admin.schedules.pause("sweeps", "nightly")),
    Effect.andThen(transact(Sweeps.add("abandoned", null)), accept(Sweeps))
  )
  // The fixed duration keeps the later times independent of how long the short run takes.
  const shortRun = inProcess(
    Layer.build(Sweeps.layerWorker(() => Effect.void)),
    Tenant.runUntilIdle({ timeout: "1 second" })
  )
  yield* Effect.all([shortRun, Effect.sleep("10 seconds")], { concurrency: 2 })
  const dependsOn = [{ job: Parts, id: "plan" }]
  yield* inProcess(
    transact(Parts.add("plan", null)),
    transact(Effect.forEach(DEPENDENTS, (id) => Parts.add(id, null, { dependsOn })))
  )
  yield* crashAfter("j/outcome", Effect.flatMap(accept(Parts), (job) => transact(Parts.finish(job, null))))
})

const operator = { tool: "cli", user: "grace", host: "laptop" } as const

const auditTrail = inProcess(
  runMutation(auditOperations.setRetention, { retention: 86_400_000 }, operator),
  Effect.flip(runMutation(serverOperations.unlock, { definition: "Board", tuid: ["unknown"] }, operator)),
  recordDenial(serverOperations.kill, { definition: "Board", tuid: ["main"] }, { tool: "dashboard", user: "eve" })
)

export const copyTo = (name: string) =>
  Effect.flatMap(
    Backend.Backend,
    (backend) =>
      copy(
        { backend, path: ["source"], name: "source" },
        { backend, path: [name], name },
        { operator, restart: false, progress: () => Effect.void }
      )
  )

const tools = Effect.gen(function*() {
  // PostgreSQL has a separate table for long keys.
  const write = transact(Transaction.set(["x".repeat(3_000)], Uint8Array.of(1)))
  for (const name of ["source", "removed"]) yield* Effect.provide(write, Tenant.layer([name]))
  yield* Effect.provide(transact(Admin.tenants.pause()), Tenant.layer(["source"]))
  yield* Tenant.remove(["removed"])
  yield* crashAfter("1/copy", copyTo("target"))
  yield* crashAfter("p/probe", copyTo("source"))
})

/** Whether the library writes these rows depends on races, so the scenario writes them through their tables. */
const hints = inProcess(transact(Effect.map(CurrentAttempt, (tx) => {
  const keys = new ServerKeys(tx.prefix, ["main"], { name: "Board", hosted: true })
  tx.set(keys.backoff, Backoff.value.encode({ ticket: 1n, millis: 5, id: "crashed" }))
  ReconcilerCursor.in(tx.prefix, []).set(tx, [], keys.prefix)
  CleanerCursor.in(tx.prefix, ["parts"]).set(tx, ["dead"], { position: Uint8Array.of(0x14), passStartMillis: 1 })
  ResultReaders.in(tx.prefix, ["parts"]).set(tx, [digestOfId("plan"), "parts", 1], null)
})))

export const scenario = Effect.all([
  workflows,
  boards,
  indexes,
  jobs,
  tools,
  hints,
  auditTrail,
  schedules,
  stoppedExecutions,
  ending,
  places,
  mailboxes,
  calls,
  carriedCall,
  lockedKeys
])
