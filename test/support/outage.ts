/** An application with one of each component, for tests of time limits while the store is away. */
import { Context, Effect, Layer, Schema, type Scope } from "effect"
import { Admin, DgenServer, Jobs, Tenant, Transaction } from "effect-dgen"

export const TIMEOUT_MILLIS = 1_000
export const GRACE_MILLIS = 1_000

const definition = {
  state: Schema.Int,
  messages: {
    Add: DgenServer.call({ success: Schema.Int }),
    Note: DgenServer.cast(),
    Work: DgenServer.cast()
  },
  actions: { Write: {} }
}

export class Started extends DgenServer.Service<Started>()("Started", definition) {}
export class Hosted extends DgenServer.Service<Hosted>()("Hosted", { ...definition, hosted: true }) {}

const handlers = {
  Add: (_: unknown, state: number) => DgenServer.reply(state + 1, state + 1),
  Note: (_: unknown, state: number) => DgenServer.noReply(state + 1)
}

const started = Started.behaviour({
  init: Effect.succeed(0),
  handlers: { ...handlers, Work: (_, state) => DgenServer.noReply(state, [Started.action("Write", {})]) }
})

const hosted = Hosted.behaviour({
  init: Effect.succeed(0),
  handlers: { ...handlers, Work: (_, state) => DgenServer.noReply(state, [Hosted.action("Write", {})]) }
})

export const Tasks = Jobs.make("tasks", { data: Schema.Int })

export const write = Tenant.transact(Transaction.set(["key"], Uint8Array.of(1)))

/** Application code that uses the store until it is interrupted, and calls `onStart` first. */
const keepWriting = (onStart: () => void) =>
  Effect.andThen(Effect.sync(onStart), Effect.forever(Effect.delay(Effect.ignore(write), 100)))

const options = { shutdownGrace: GRACE_MILLIS }

/** The number of actions and job handlers that `startBusyApplication` leaves running. */
export const BUSY_HANDLERS = 5

/** Starts servers, a host, workers and a schedule. `onStart` is called for each handler, none of which ends. */
export const startBusyApplication = Effect.fnUntraced(function*(onStart: () => void) {
  const actions = { Write: () => keepWriting(onStart) }
  const context = yield* Layer.build(Layer.merge(Started.layerActions(actions), Hosted.layerActions(actions)))
  for (const name of ["a", "b"]) {
    const server = yield* Effect.provideContext(Started.start(started, { ...options, tuid: [name] }), context)
    yield* server.cast("Work")
    const Type = Jobs.make(name, { data: Schema.Int })
    yield* Layer.build(Type.layerWorker(() => keepWriting(onStart), options))
    yield* Tenant.transact(Type.add("job", 1))
  }
  yield* Effect.provideContext(Layer.build(Hosted.layerHost(hosted, options)), context)
  yield* (yield* Hosted.client({ tuid: ["a"] })).cast("Work")
  yield* Layer.build(Tasks.layerCron("hourly", { cron: "0 * * * *", data: 1 }))
})

type Operations = Record<string, Effect.Effect<unknown, unknown, Tenant.Tenant | Scope.Scope>>

/** Starts an idle application. Returns operations that time out by themselves, and operations without a timeout. */
export const startOperations = Effect.gen(function*() {
  const actions = { Write: () => Effect.void }
  const context = yield* Layer.build(Layer.merge(Started.layerActions(actions), Hosted.layerActions(actions)))
  const start = (name: string, more = {}) =>
    Effect.provideContext(Started.start(started, { ...options, ...more, tuid: [name] }), context)
  const [inline, queued, sender] = [
    yield* start("inline"),
    yield* start("queued", { consumeK: 2 }),
    yield* start("queued", { consume: false })
  ]
  const host = Context.merge(
    context,
    yield* Effect.provideContext(Layer.build(Hosted.layerHost(hosted, options)), context)
  )
  const local = yield* Effect.provideContext(Hosted.hosted({ tuid: ["a"] }), host)
  const client = yield* Started.client({ tuid: ["queued"] })
  yield* Tenant.transact(Effect.all([Tasks.add("ended", 1), Tasks.add("due", 1)]))
  const job = yield* Effect.flatMap(Tasks.accept(), Effect.fromOption)
  yield* Tenant.transact(Tasks.finish(job))
  const subscription = yield* Tasks.subscribe(job.id)
  const timeout = TIMEOUT_MILLIS
  const timed: Operations = {
    "an inline call": inline.call("Add", undefined, { timeout }),
    "a priority call": inline.priorityCall("Add", undefined, { timeout }),
    "a queued call": queued.call("Add", undefined, { timeout }),
    "a call without a consumer": sender.call("Add", undefined, { timeout }),
    "a client's call": client.call("Add", undefined, { timeout }),
    "a call with an idempotency key": client.call("Add", undefined, { timeout, idempotencyKey: "key" }),
    "concurrent calls": Effect.replicateEffect(Effect.exit(client.call("Add", undefined, { timeout })), 5, {
      concurrency: 5
    }),
    "a hosted call": local.call("Add", undefined, { timeout }),
    "a hosted priority call": local.priorityCall("Add", undefined, { timeout }),
    "accept": Tasks.accept({ timeout }),
    "wait": Jobs.wait(subscription, { state: "running", timeout })
  }
  const untimed: Operations = {
    "call": client.call("Add"),
    "cast": client.cast("Note"),
    "castAll": Effect.replicateEffect(client.castAll([["Note"], ["Note"]]), 3, { concurrency: 3 }),
    "castLater": client.castLater("Note", undefined, { delay: "1 hour" }),
    "priorityCast": inline.priorityCast("Note"),
    "state": client.state,
    "result": client.result("key"),
    "start": start("other"),
    "kill": local.kill,
    "transact": write,
    "concurrent transactions": Effect.replicateEffect(write, 20, { concurrency: 20 }),
    "adding a job": Tenant.transact(Tasks.add("added", 1)),
    "accept without a timeout": Tasks.accept(),
    "subscribe": Tasks.subscribe(job.id),
    "removeAll": Tasks.removeAll({ state: "dead" }),
    "Admin.servers.cast": Tenant.transact(Admin.servers.cast("Started", ["queued"], "Note")),
    "Admin.servers.kill": Admin.servers.kill("Started", ["other"])
  }
  const interrupted = Object.entries(untimed).map(([name, run]) => [name, Effect.timeout(run, timeout)] as const)
  return { operations: [...Object.entries(timed), ...interrupted], recovered: queued.call("Add") }
})

/** Runs an effect, and returns the milliseconds that it took to succeed or fail. */
export const measure = <R>(effect: Effect.Effect<unknown, unknown, R>): Effect.Effect<number, never, R> =>
  Effect.clockWith((clock) => {
    const startMillis = clock.currentTimeMillisUnsafe()
    return Effect.map(Effect.result(effect), () => clock.currentTimeMillisUnsafe() - startMillis)
  })
