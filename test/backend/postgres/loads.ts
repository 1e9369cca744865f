/** Workloads whose operations run one after the other, so that each takes the same commits under every schedule. */
import { Effect, Layer, Queue, Schema } from "effect"
import { DgenServer, DgenWorkflow, Jobs, PostgresBackend, StateCodec, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import type { Client } from "pg"

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Struct({ count: Schema.Int }),
  messages: { Add: DgenServer.call({ success: Schema.Int }), Bump: DgenServer.cast() },
  actions: { Report: Schema.Void }
}) {}

const Order = Schema.Struct({ id: Schema.String, text: Schema.String })

/** Few rows with this text fit on a page, so few dead rows show in the buffers. */
const TEXT = "x".repeat(1_500)

class Desk extends DgenServer.Service<Desk>()("Desk", {
  state: Schema.Struct({ open: StateCodec.components(Schema.Array(Order)) }),
  messages: { Set: DgenServer.call({ payload: { open: Schema.Array(Order) } }) }
}) {}

class Audited extends DgenServer.Service<Audited>()("Audited", {
  state: Schema.Int,
  history: 5,
  messages: { Note: DgenServer.call({ payload: { lines: Schema.Array(Schema.String) } }) }
}) {}

const Mail = Jobs.make("mail", { data: Schema.String, maxRunning: 10 })
const Flow = Workflow.make("Flow", { payload: { n: Schema.Int }, idempotencyKey: ({ n }) => String(n) })

/** Starts the hosts and workers in the current tenant. Returns one operation of each load, which takes its number. */
export const startLoads = Effect.fnUntraced(function*(pg: Client) {
  const ended = yield* Queue.unbounded<void>()
  const report = () => Effect.asVoid(Queue.offer(ended, undefined))
  const counter = Counter.behaviour({
    init: Effect.succeed({ count: 0 }),
    handlers: {
      Add: (_, { count }) => DgenServer.reply(count + 1, { count: count + 1 }),
      Bump: (_, { count }) => DgenServer.noReply({ count: count + 1 }, [Counter.action("Report", undefined)])
    }
  })
  const context = yield* Layer.build(Layer.mergeAll(
    Layer.provide(Counter.layerHost(counter), Counter.layerActions({ Report: report })),
    Mail.layerWorker(report),
    Layer.provideMerge(Flow.toLayer(() => Activity.make({ name: "only", execute: Effect.void })), DgenWorkflow.layer())
  ))
  const client = (tuid: number) => Effect.provideContext(Counter.client({ tuid: [tuid] }), context)
  const call = (tuid: number) => Effect.flatMap(client(tuid), (server) => server.call("Add"))
  const untilEnded = <E, R>(start: Effect.Effect<unknown, E, R>) => Effect.andThen(start, Queue.take(ended))
  const hot = yield* client(-1)
  const desk = yield* Desk.start(
    Desk.behaviour({
      init: Effect.succeed({ open: [] }),
      handlers: { Set: ({ open }) => DgenServer.reply(undefined, { open }) }
    }),
    { tuid: ["desk"] }
  )
  const audited = yield* Audited.start(
    Audited.behaviour({ init: Effect.succeed(0), handlers: { Note: (_, n) => DgenServer.reply(undefined, n + 1) } }),
    { tuid: ["audited"] }
  )
  const loads: Record<string, (n: number) => Effect.Effect<unknown, unknown, Tenant.Tenant>> = {
    "jobs": (n) => untilEnded(Tenant.transact(Mail.add(n, "hello"))),
    "jobs from REPEATABLE READ transactions": (n) =>
      untilEnded(Effect.all([
        Effect.promise(() => pg.query("BEGIN ISOLATION LEVEL REPEATABLE READ")),
        PostgresBackend.transactWith(pg, Mail.add(n, "hello")),
        Effect.promise(() => pg.query("COMMIT"))
      ])),
    "calls to one server": () => call(-2),
    "calls to 50 servers": (n) => call(n % 50),
    "calls with a history": () => audited.call("Note", { lines: [TEXT, TEXT, TEXT] }),
    "calls that empty a list": (n) => desk.call("Set", { open: n % 2 === 0 ? [{ id: String(n), text: TEXT }] : [] }),
    "casts": () => untilEnded(hot.cast("Bump")),
    "timers": () => untilEnded(hot.castLater("Bump", undefined, { id: "same", delay: 0 })),
    "workflows": (n) => Effect.provideContext(Flow.execute({ n }), context)
  }
  return loads
})
