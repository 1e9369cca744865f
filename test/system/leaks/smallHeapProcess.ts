/** Fills the caches of a process with the default budget, and prints the megabytes that this has retained. Arguments: STORE COUNT CASE… */
import { DateTime, Effect, Layer, Logger, Schedule, Schema } from "effect"
import { DgenServer, DgenWorkflow, PostgresBackend, SqliteBackend, Tenant } from "effect-dgen"
import { Activity, DurableDeferred, Workflow } from "effect/workflow"
import { retainedBytes } from "./measure.ts"

const [store, count, ...cases] = process.argv.slice(2) as [string, string, ...Array<string>]

const text = (length: number) => Buffer.alloc(length, "x").toString()

/** Each takes 100 to 400 kB of heap. */
const SHAPES: Record<string, readonly [Schema.Codec<unknown, unknown>, () => unknown]> = {
  text: [Schema.String, () => text(100_000)],
  wideText: [Schema.String, () => `€${text(100_000)}`],
  nested: [Schema.Array(Schema.Array(Schema.Int)), () => Array.from({ length: 2_000 }, () => [1])],
  dates: [
    Schema.Array(Schema.DateTimeUtcFromMillis),
    () => Array.from({ length: 2_000 }, () => DateTime.makeUnsafe(1))
  ],
  list: [
    Schema.Array(Schema.Struct({ id: Schema.String, note: Schema.String })),
    () => Array.from({ length: 100 }, (_, n) => ({ id: `item ${n}`, note: text(500) }))
  ]
}

const forAll = <E, R>(use: (id: number) => Effect.Effect<unknown, E, R>) =>
  Effect.forEach(Array(Number(count)).keys(), use, { concurrency: 16, discard: true })

const fillStates = Effect.fnUntraced(function*(route: string, shape: string) {
  const [schema, makeData] = SHAPES[shape]!
  class Store extends DgenServer.Service<Store>()("Store", {
    hosted: (route !== "started") as true,
    state: Schema.Struct({ data: Schema.optional(schema) }),
    messages: {
      Fill: DgenServer.call({ transactional: true }),
      Put: DgenServer.cast(),
      Ping: DgenServer.call(),
      Crash: DgenServer.cast()
    }
  }) {}
  const behaviour = Store.behaviour({
    init: Effect.succeed({}),
    handlers: {
      Fill: () => DgenServer.reply(undefined, { data: makeData() }),
      Put: () => DgenServer.noReply({ data: makeData() }),
      Ping: (_, state) => DgenServer.reply(undefined, state),
      Crash: () => Effect.die(new Error("a bug"))
    }
  })
  if (route !== "started") yield* Layer.build(Store.layerHost(behaviour, { restart: Schedule.spaced("1 hour") }))
  yield* forAll(Effect.fnUntraced(function*(id) {
    const [tuid, timeout] = [[id], "1 minute"] as const
    if (route === "callTx") return yield* Tenant.transact(behaviour.callTx("Fill", undefined, { tuid }))
    if (route === "started") yield* ((Store as any).start(behaviour, { tuid }) as Effect.Effect<unknown>)
    const client = yield* Store.client({ tuid })
    if (route === "called") return yield* client.call("Fill", undefined, { timeout })
    yield* client.cast("Put")
    yield* client.call("Ping", undefined, { timeout })
    if (route === "crashing") yield* client.cast("Crash")
  }))
})

const fillRuns = Effect.fnUntraced(function*(shape: string) {
  const [success, makeData] = SHAPES[shape]!
  const Flow = Workflow.make("Flow", { payload: { id: Schema.Int }, idempotencyKey: ({ id }) => String(id) })
  const step = Activity.make({ name: "load", success, execute: Effect.sync(makeData) })
  const worker = Flow.toLayer(() => Effect.andThen(step, DurableDeferred.await(DurableDeferred.make("gate"))))
  const engine = yield* Layer.build(Layer.provideMerge(worker, DgenWorkflow.layer({ concurrency: 16 })))
  yield* Effect.provide(forAll((id) => Flow.execute({ id }, { discard: true })), engine)
  yield* Tenant.runUntilIdle({ timeout: "2 minutes" })
})

const backend = store.startsWith("postgres")
  ? PostgresBackend.layer({ url: store })
  : SqliteBackend.layer({ filename: store })

for (const name of cases) {
  const [route, shape] = name.split(" ") as [string, string]
  await Effect.gen(function*() {
    const before = yield* retainedBytes
    if (route === "workflow") yield* fillRuns(shape)
    else yield* fillStates(route, shape)
    process.stdout.write(`${Math.round(((yield* retainedBytes) - before) / 1e6)}\n`)
  }).pipe(
    Effect.scoped,
    Effect.provide(Tenant.layer([name]).pipe(Layer.provide(backend), Layer.provideMerge(Logger.layer([])))),
    Effect.runPromise
  )
}
