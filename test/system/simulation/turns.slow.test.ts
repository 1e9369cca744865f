/** Tests that a busy server and another process that keeps writing its rows do not starve each other (rule T7). */
import { assert, describe, it } from "@effect/vitest"
import { Cause, Effect, Exit, Layer, Logger, Schema, Stream } from "effect"
import { Admin, DgenServer, Tenant, Transaction } from "effect-dgen"
import { Simulation } from "effect-dgen/testing"
import { inTenant, interceptedTenant } from "../../server/support.ts"
import { seed } from "../../support/seed.ts"
import { byTier } from "../../support/tier.ts"

class Session extends DgenServer.Service<Session>()("Session", {
  hosted: true,
  state: Schema.Struct({ touches: Schema.Int }),
  events: Schema.String,
  messages: { Touch: DgenServer.call({ transactional: true }), Expire: DgenServer.cast() }
}) {}

const address = { tuid: ["ada"] }
const timer = { id: "expiry", delay: "1 hour" } as const

const behaviour = Session.behaviour({
  init: Effect.succeed({ touches: 0 }),
  handlers: {
    Touch: Effect.fnUntraced(function*(_, { touches }) {
      yield* Session.castLaterSelfTx("Expire", timer)
      yield* Session.emitSelfTx("touched")
      return DgenServer.reply(undefined, { touches: touches + 1 })
    }),
    Expire: (_, state) => DgenServer.noReply(state)
  }
})

const client = Session.client(address)
const touch = Effect.flatMap(client, (session) => session.call("Touch"))

const WRITERS: Record<string, Effect.Effect<unknown, unknown, Tenant.Tenant>> = {
  "resets its timer": Effect.flatMap(client, (session) => session.castLater("Expire", timer)),
  "sets another timer": Effect.flatMap(client, (session) => session.castLater("Expire", { ...timer, id: "other" })),
  "cancels its timer": Effect.flatMap(client, (session) => session.cancelTimer(timer.id)),
  "casts to it": Effect.flatMap(client, (session) => session.cast("Expire")),
  "emits its events": Tenant.transact(Session.emitTx("outside", address)),
  "calls it in a transaction": Tenant.transact(behaviour.callTx("Touch", undefined, address)),
  "copies its state": Tenant.transact(Effect.andThen(Session.stateTx(address.tuid), Transaction.add(["copies"], 1))),
  "calls it as a guest": touch
}

/** The additional time that the commits of each process take, in milliseconds. */
const DELAYS = {
  "equally fast": { host: 0, writer: 0 },
  slower: { host: 0, writer: 150 },
  faster: { host: 150, writer: 0 }
}

const OPERATIONS = byTier({ quick: 150, full: 300 })

/** Starts 20 operations a second, whether or not the earlier ones have ended, and returns the failures. */
const offer = <R>(operation: Effect.Effect<unknown, unknown, R>) =>
  Effect.forEach(
    Array(OPERATIONS).keys(),
    (index) => Effect.delay(Effect.exit(Effect.timeout(operation, "5 seconds")), 1_000 + 50 * index),
    { concurrency: "unbounded" }
  ).pipe(Effect.map((exits) => exits.filter(Exit.isFailure).map(({ cause }) => String(Cause.squash(cause)))))

const inProcess = <A, E, R>(commitMillis: number, program: Effect.Effect<A, E, R>) =>
  Effect.gen(function*() {
    if (commitMillis === 0) return yield* program
    return yield* inTenant(yield* interceptedTenant({ before: () => Effect.sleep(commitMillis) }))(program)
  }).pipe(Effect.provide(Tenant.layer(["turns"])))

describe.each(Object.entries(DELAYS))("a server with 20 calls a second, and a process that is %s", (speed, delays) => {
  it.live.each(Object.keys(WRITERS))(
    `all calls and writes succeed while a process that is ${speed} %s 20 times a second`,
    (name) =>
      Simulation.run(
        { seed, faults: { latencyMillis: 40 } },
        Effect.fnUntraced(function*(world) {
          const hosting = Effect.tap(offer(touch), Effect.sleep("6 seconds"))
          const asHost = Effect.provide(hosting, Layer.fresh(Session.layerHost(behaviour)))
          const asWriter = Effect.provide(offer(WRITERS[name]!), Layer.fresh(Session.layerInline(behaviour)))
          const host = yield* world.spawn("host", inProcess(delays.host, asHost))
          const writer = yield* world.spawn("writer", inProcess(delays.writer, asWriter))
          const failures = { calls: yield* Effect.flatten(host.exit), writes: yield* Effect.flatten(writer.exit) }
          assert.deepStrictEqual(failures, { calls: [], writes: [] })
          const check = yield* world.spawn("check", inProcess(0, Stream.runCollect(Admin.tenants.check())))
          assert.deepStrictEqual(yield* Effect.flatten(check.exit), [])
        })
      ).pipe(Effect.provide(Logger.layer([])))
  )
})
