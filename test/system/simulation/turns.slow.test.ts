/** Tests that a busy server and other processes that keep writing its rows do not starve each other (rule T7). */
import { assert, it } from "@effect/vitest"
import { Array, Cause, Effect, Exit, Layer, Logger, Schema, Stream, Struct } from "effect"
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
const touch = Effect.flatMap(
  client,
  (session) => session.call("Touch").pipe(Effect.catchTag("ServerKilled", () => Effect.void))
)

const WRITERS: Record<string, Effect.Effect<unknown, unknown, Tenant.Tenant>> = {
  "resets its timer": Effect.flatMap(client, (session) => session.castLater("Expire", timer)),
  "sets another timer": Effect.flatMap(client, (session) => session.castLater("Expire", { ...timer, id: "other" })),
  "cancels its timer": Effect.flatMap(client, (session) => session.cancelTimer(timer.id)),
  "casts to it": Effect.flatMap(client, (session) => session.cast("Expire")),
  "emits its events": Tenant.transact(Session.emitTx("outside", address)),
  "calls it in a transaction": Tenant.transact(behaviour.callTx("Touch", undefined, address)),
  "copies its state": Tenant.transact(Effect.andThen(Session.stateTx(address.tuid), Transaction.add(["copies"], 1))),
  "calls it as a guest": touch,
  "cancels its timer as an operator": Effect.catchTag(
    Tenant.transact(Admin.servers.cancelTimer("Session", address.tuid, timer.id)),
    "NameNotFound",
    () => Effect.void
  ),
  "kills it": Admin.servers.kill("Session", address.tuid).pipe(Effect.catchTag("NameNotFound", () => Effect.void))
}

/** The latency of the store, and the additional time that the commits of each process take, in milliseconds. */
const SPEEDS = {
  "an equally fast process": { latency: 40, host: 0, writer: 0 },
  "a faster process": { latency: 40, host: 150, writer: 0 },
  // The host is idle most of the time, so a backoff request rarely arrives during one of its attempts.
  "a slower process": { latency: 1, host: 0, writer: 200 }
}

const CASES = byTier({
  quick: [
    ["an equally fast process", "resets its timer"],
    ["a faster process", "resets its timer"],
    ["a faster process", "calls it in a transaction"],
    ["a faster process", "calls it as a guest"],
    ["a slower process", "resets its timer"],
    ["a slower process", "copies its state"]
  ] as const,
  full: Array.cartesian(Struct.keys(SPEEDS), Object.keys(WRITERS))
})

const OPERATIONS = byTier({ quick: 150, full: 300 })

/**
 * A kill that hides events cannot share a commit, and takes over 100 ms here. At 20 a second, kills therefore keep up only
 * while the host is too starved to create the server again.
 */
const strideOf = (name: string) => name === "kills it" ? 10 : 1

/** Starts 20 operations a second, or every `stride`-th of them, without waiting for earlier ones. Returns the failures. */
const offer = <R>(operation: Effect.Effect<unknown, unknown, R>, stride = 1) =>
  Effect.forEach(
    Array.range(1, OPERATIONS).filter((index) => index % stride === 0),
    (index) => Effect.delay(Effect.exit(Effect.timeout(operation, "5 seconds")), 1_000 + 50 * index),
    { concurrency: "unbounded" }
  ).pipe(Effect.map((exits) => exits.filter(Exit.isFailure).map(({ cause }) => String(Cause.squash(cause)))))

const inProcess = <A, E, R>(commitMillis: number, program: Effect.Effect<A, E, R>) =>
  Effect.gen(function*() {
    if (commitMillis === 0) return yield* program
    return yield* inTenant(yield* interceptedTenant({ before: () => Effect.sleep(commitMillis) }))(program)
  }).pipe(Effect.provide(Tenant.layer(["turns"])))

/** A process that writes the server: the additional time that its commits take, its key in `WRITERS`, and its stride. */
type Writer = readonly [commitMillis: number, name: string, stride?: number]

type Failures = Record<"calls" | "writes", unknown>

const assertNone = (failures: Failures) => assert.deepStrictEqual(failures, { calls: [], writes: [] })

const simulate = (latencyMillis: number, hostMillis: number, writers: ReadonlyArray<Writer>, assertOn = assertNone) =>
  Simulation.run(
    { seed, faults: { latencyMillis } },
    Effect.fnUntraced(function*(world) {
      const hosting = Effect.tap(offer(touch), Effect.sleep("6 seconds"))
      const asHost = Effect.provide(hosting, Layer.fresh(Session.layerHost(behaviour)))
      const host = yield* world.spawn("host", inProcess(hostMillis, asHost))
      const others = yield* Effect.forEach(writers, ([commitMillis, name, stride], index) => {
        const asWriter = Effect.provide(offer(WRITERS[name]!, stride), Layer.fresh(Session.layerInline(behaviour)))
        return world.spawn(`writer ${index}`, inProcess(commitMillis, asWriter))
      })
      const calls = yield* Effect.flatten(host.exit)
      const writes = yield* Effect.forEach(others, ({ exit }) => Effect.flatten(exit))
      assertOn({ calls, writes: writes.flat() })
      const check = yield* world.spawn("check", inProcess(0, Stream.runCollect(Admin.tenants.check())))
      assert.deepStrictEqual(yield* Effect.flatten(check.exit), [])
    })
  ).pipe(Effect.provide(Logger.layer([])))

/**
 * A faster process cancels each new timer at once, so the host needs three slow commits for each batch. That is at the edge
 * of its capacity: with about one seed in twenty, it rejects up to 6% of the calls, which then have no effect.
 */
const assertFewRejected = ({ calls, writes }: Failures) => {
  const failures = calls as ReadonlyArray<string>
  assertNone({ calls: failures.filter((failure) => !failure.includes("Overloaded")), writes })
  assert.isBelow(failures.length, OPERATIONS / 10)
}

for (const [speed, name] of CASES) {
  const { host, latency, writer } = SPEEDS[speed]
  const isAtCapacity = speed === "a faster process" && name.startsWith("cancels its timer")
  it.live(`20 calls a second and the writes succeed while ${speed} ${name}`, () =>
    simulate(latency, host, [[writer, name, strideOf(name)]], isAtCapacity ? assertFewRejected : assertNone))
}

it.live("more kills than a slower process can commit fail no call", () =>
  simulate(1, 0, [[200, "kills it"]], ({ calls }) => assert.deepStrictEqual(calls, [])))

const RESET = "resets its timer"
const CALL = "calls it in a transaction"

const CROWDS: Record<string, { latency: number; writers: ReadonlyArray<Writer> }> = {
  "two slow writers": { latency: 1, writers: [[200, RESET], [200, CALL]] },
  "writers of three speeds": { latency: 10, writers: [[0, RESET], [100, CALL], [200, RESET]] },
  ...byTier({
    quick: {},
    full: {
      "three writers on a distant store": { latency: 40, writers: Array.replicate([0, RESET] as const, 3) },
      "six writers": { latency: 10, writers: Array.replicate([0, RESET] as const, 6) }
    }
  })
}

for (const [crowd, { latency, writers }] of Object.entries(CROWDS)) {
  it.live(`a host and ${crowd} each complete 20 operations a second`, () => simulate(latency, 0, writers))
}
