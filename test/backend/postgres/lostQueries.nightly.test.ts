/** One of two hosts is behind a network that loses large messages. The time limits of connections are real. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Logger, Schedule, Schema } from "effect"
import { Admin, DgenServer, PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { type Direction, scopedProxy } from "./proxy.ts"
import { freshSchema, server } from "./support.ts"

const MAX_BYTES = 4_000

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: { Get: DgenServer.call({ success: Schema.Int }) }
}) {}

const host = Counter.layerHost(
  Counter.behaviour({ init: Effect.succeed(0), handlers: { Get: (_, n) => DgenServer.reply(n, n) } })
)

const readAndWrite = Tenant.transact(
  Effect.andThen(Transaction.get(["large"]), Transaction.set(["large"], new Uint8Array(2 * MAX_BYTES)))
)

const poll = <E>(condition: Effect.Effect<boolean, E>) =>
  Effect.repeat(condition, { until: (holds) => holds, schedule: Schedule.spaced(200) })

const run = Effect.fnUntraced(function*(direction: Direction, fault: "silence" | "drop") {
  const proxy = yield* scopedProxy(server)
  let isFaulty = false
  let losses = 0
  proxy.onConnection((connection) =>
    connection.onData(direction, (chunk) => {
      if (!isFaulty || chunk.length < MAX_BYTES) return
      losses++
      connection[fault]()
    })
  )
  const schema = freshSchema()
  const start = (url: string) =>
    Layer.build(Layer.fresh(
      host.pipe(Layer.provideMerge(Tenant.layer(["lossy"])), Layer.provide(PostgresBackend.layer({ url, schema })))
    ))
  const inHealthy = Effect.provideContext(yield* start(server.url))
  const inFaulty = Effect.provideContext(yield* start(proxy.url))
  const problems = inHealthy(Effect.map(Admin.tenants.problems(), ({ items }) => items.map(({ _tag }) => _tag)))
  const isNamed = Effect.map(problems, (tags) => tags.includes("unreadyProcess"))
  const isReady = inFaulty(Effect.isSuccess(Tenant.ping))
  yield* inHealthy(readAndWrite)

  // The callers leave before the driver gives up, so no transaction sees an error.
  isFaulty = true
  const traffic = Effect.forever(Effect.delay(Effect.ignore(Effect.timeout(inFaulty(readAndWrite), 3_000)), 100))
  yield* Effect.raceFirst(poll(isNamed), traffic)
  yield* inHealthy(Tenant.ping)

  // Without traffic, only probes are lost. Three of them outlast the time after which a process is ready again.
  const before = losses
  yield* poll(Effect.map(isReady, (ready) => ready || losses >= before + 3))
  assert.isFalse(yield* isReady)

  isFaulty = false
  yield* poll(isReady)
  yield* poll(Effect.map(isNamed, (named) => !named))
  yield* inFaulty(readAndWrite)
}, Effect.provide(Logger.layer([])))

describe.concurrent("a host on PostgreSQL", () => {
  for (const direction of ["responses", "requests"] as const) {
    for (const [fault, verb] of [["silence", "stall"], ["drop", "reset"]] as const) {
      it.live(
        `is unready and named by the problems while large ${direction} ${verb} their connections`,
        () => run(direction, fault),
        180_000
      )
    }
  }
})
