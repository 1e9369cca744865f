/** Workloads whose operations run one after the other, so that each takes the same commits under every schedule. */
import { Effect, Layer, Queue, Schema } from "effect"
import { DgenServer, DgenWorkflow, Jobs, PostgresBackend, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import type { Client } from "pg"

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Struct({ count: Schema.Int }),
  messages: { Add: DgenServer.call({ success: Schema.Int }), Bump: DgenServer.cast() },
  actions: { Report: Schema.Void }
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
    "casts": () => untilEnded(hot.cast("Bump")),
    "timers": () => untilEnded(hot.castLater("Bump", undefined, { id: "same", delay: 0 })),
    "workflows": (n) => Effect.provideContext(Flow.execute({ n }), context)
  }
  return loads
})
