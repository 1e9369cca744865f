/**
 * The round trips and commits of calls between processes, counted over all connections of all processes. Each process
 * is a separate backend layer and tenant layer.
 *
 * The test clock stands still while a test counts. This keeps heartbeats out of the counts, and a call that waited for
 * one of Effect's timers would never complete.
 */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { Backend, DgenServer, PostgresBackend, Tenant } from "effect-dgen"
import { TestClock } from "effect/testing"
import { LocalNotifier } from "../../../src/internal/backend/shared/localNotifier.ts"
import { withoutListenerChecks, withoutTimersFrom } from "../../support/fallbackTimers.ts"
import { freezeTime } from "../../support/frozenTime.ts"
import { until, untilTrue } from "../../support/until.ts"
import { countingProxy } from "./countingProxy.ts"
import { trackListeners } from "./listening.ts"
import { freshSchema, server, session } from "./support.ts"

const MAX_ROUND_TRIPS_PER_CALL = 6
const READY_SERVERS = 500
const IDLE_TIMER_MILLIS = 100
const DELAY_MILLIS = 11

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: {
    /** Replies with the number of the process that handled it. */
    Add: DgenServer.call({ success: Schema.Int }),
    Note: DgenServer.cast()
  }
}) {}

const recordWriters = (schema: string) => `
  CREATE TABLE ${schema}.writers (id xid8 PRIMARY KEY);
  CREATE FUNCTION ${schema}.record_writer() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO ${schema}.writers VALUES (pg_current_xact_id()) ON CONFLICT DO NOTHING;
    RETURN NULL;
  END $$;
  CREATE TRIGGER record_writer AFTER INSERT OR UPDATE OR DELETE ON ${schema}.hot_values
    FOR EACH ROW EXECUTE FUNCTION ${schema}.record_writer();
  CREATE TRIGGER record_writer AFTER INSERT OR UPDATE OR DELETE ON ${schema}.data
    FOR EACH ROW EXECUTE FUNCTION ${schema}.record_writer()`

/** The backend layers of one process share a notifier, through which they would wake each other directly. */
const withOwnNotifier = Layer.effect(
  Backend.Backend,
  Effect.map(Backend.Backend, (backend) => ({ ...backend, notifier: new LocalNotifier() }))
)

const makeDeployment = Effect.gen(function*() {
  const advance = yield* freezeTime
  yield* withoutListenerChecks
  // The driver ends the snapshot of a connection that stays idle, which a slow machine would add to the counts.
  yield* withoutTimersFrom(IDLE_TIMER_MILLIS)
  const areListening = yield* trackListeners
  const proxy = yield* countingProxy(server)
  const schema = freshSchema()
  const query = yield* session
  yield* query(PostgresBackend.sql(schema))
  yield* query(recordWriters(schema))
  let [processes, notes] = [0, 0]

  const start = (role: "host" | "guest" | "caller") => {
    const process = processes++
    const backend = Layer.provide(withOwnNotifier, PostgresBackend.layer({ url: proxy.url, schema }))
    const tenant = Layer.provide(Tenant.layer(["wire"]), backend)
    const behaviour = Counter.behaviour({
      init: Effect.succeed(0),
      handlers: {
        Add: (_, count) => DgenServer.reply(process, count + 1),
        Note: (_, count) => {
          notes++
          return DgenServer.noReply(count + 1)
        }
      }
    })
    const layer: Layer.Layer<never, unknown, Tenant.Tenant> = role === "host"
      ? Counter.layerHost(behaviour)
      : role === "guest"
      ? Counter.layerInline(behaviour)
      : Layer.empty
    return Layer.build(Layer.fresh(Layer.provideMerge(layer, tenant)))
  }

  /** Waits until several polls in a row have seen no traffic, and returns the number of round trips so far. */
  const awaitQuiet = Effect.suspend(() => {
    let [seen, quietPolls] = [-1, 0]
    return until(Effect.sync(proxy.roundTrips), (roundTrips) => {
      quietPolls = roundTrips === seen && !proxy.isBusy() && areListening() ? quietPolls + 1 : 0
      seen = roundTrips
      return quietPolls >= 10
    })
  })

  /** Counts the transactions that have changed a key. A transaction that only notifies does not wait for the disk. */
  const writingCommits = Effect.map(query(`SELECT FROM ${schema}.writers`), ({ rowCount }) => rowCount!)

  const count = Effect.fnUntraced(function*<A, E, R>(effect: Effect.Effect<A, E, R>) {
    // Commits at one instant would be a series, whose notifications a timer sends and every listener answers with a poll.
    advance(DELAY_MILLIS)
    const [roundTrips, commits] = [yield* awaitQuiet, yield* writingCommits]
    yield* effect
    return { roundTrips: (yield* awaitQuiet) - roundTrips, commits: (yield* writingCommits) - commits }
  })

  /** Lets the hosts exchange heartbeats until they agree on the placement. */
  const settle = Effect.replicateEffect(Effect.andThen(TestClock.adjust("250 millis"), awaitQuiet), 16)

  return { start, count, settle, notes: () => notes }
})

const clients = (count: number) => Effect.forEach(Array(count).keys(), (id) => Counter.client({ tuid: [id] }))

/** The first process is the caller. */
const QUEUED_SHAPES = {
  "one caller process and one host": ["caller", "host"],
  "one caller process and three hosts": ["caller", "host", "host", "host"]
} as const

const INLINE_SHAPES = {
  "layerInline and one host": ["guest", "host"],
  "two replicas": ["host", "host"],
  "four replicas": ["host", "host", "host", "host"]
} as const

describe("round trips between processes on PostgreSQL", () => {
  for (const [shape, roles] of Object.entries(INLINE_SHAPES)) {
    it.effect(`with ${shape}, a lone call takes one read and one commit`, () =>
      Effect.gen(function*() {
        const { count, settle, start } = yield* makeDeployment
        const [caller, other] = yield* Effect.forEach(roles, start)
        yield* settle
        const [first, ...all] = yield* Effect.provide(clients(17), caller!)
        yield* first!.call("Add")
        const assertCosts = Effect.fnUntraced(function*(servers: string, limit = 2) {
          const counts = yield* Effect.forEach(
            all,
            (client) => count(Effect.map(client.call("Add"), (process) => assert.strictEqual(process, 0, servers)))
          )
          assert.deepStrictEqual(
            new Set(counts.map(({ commits }) => commits)),
            new Set([1]),
            servers
          )
          // The upper quartile, because single calls occasionally have more.
          const roundTrips = counts.map((call) => call.roundTrips).sort((a, b) => b - a)
          assert.isAtMost(roundTrips[all.length / 4]!, limit, `${servers}: ${roundTrips}`)
        })
        yield* assertCosts("new servers")
        yield* assertCosts("cached servers")
        yield* Effect.forEach(yield* Effect.provide(clients(17), other!), (client) => client.call("Add"))
        // A server's own host expects that its cached state is current, and reads it only after the header.
        yield* assertCosts("servers that another process has changed", roles[0] === "guest" ? 2 : 3)
      }))
  }

  for (const [shape, roles] of Object.entries(QUEUED_SHAPES)) {
    it.effect(`with ${shape}, a lone queued call takes two commits and at most six round trips`, () =>
      Effect.gen(function*() {
        const { count, settle, start } = yield* makeDeployment
        const [caller] = yield* Effect.forEach(roles, start)
        yield* settle
        const all = yield* Effect.provide(clients(24), caller!)
        const remote = yield* Effect.filter(all, (client) => Effect.map(client.call("Add"), (process) => process !== 0))
        assert.isNotEmpty(remote)
        const callEach = Effect.forEach(remote, (client) => count(client.call("Add")))
        const busy = yield* callEach
        yield* settle
        const idle = yield* callEach
        yield* settle
        const keyed = yield* Effect.forEach(
          remote,
          (client) => count(client.call("Add", undefined, { idempotencyKey: "k" }))
        )
        for (const [servers, counts] of Object.entries({ busy, idle })) {
          const [commits, roundTrips] = [
            counts.map((call) => call.commits),
            counts.map((call) => call.roundTrips)
          ]
          assert.deepStrictEqual(new Set(commits), new Set([2]), `commits to ${servers} servers`)
          // The mean, because on a busy machine a single call occasionally has one or two more.
          const mean = roundTrips.reduce((sum, count) => sum + count) / roundTrips.length
          assert.isAtMost(mean, MAX_ROUND_TRIPS_PER_CALL, `to ${servers} servers: ${roundTrips}`)
        }
        // A call with an idempotency key is at the limit, so one slow call would raise the mean above it.
        const median = keyed.map((call) => call.roundTrips).sort((a, b) => a - b)[Math.floor(keyed.length / 2)]!
        assert.isAtMost(median, MAX_ROUND_TRIPS_PER_CALL, "to idle servers with an idempotency key")
      }))
  }

  it.effect("a host that finds 500 ready servers shares round trips among them", () =>
    Effect.gen(function*() {
      const { count, notes, start } = yield* makeDeployment
      const all = yield* Effect.provide(clients(READY_SERVERS), yield* start("caller"))
      yield* Effect.forEach(all, (client) => client.cast("Note"), { concurrency: "unbounded" })
      const { roundTrips } = yield* count(Effect.andThen(start("host"), untilTrue(() => notes() >= READY_SERVERS)))
      const states = yield* Effect.forEach(all, (client) => client.state, { concurrency: "unbounded" })
      assert.deepStrictEqual(new Set(states), new Set([1]))
      assert.isAtMost(roundTrips, READY_SERVERS / 4)
    }))

  it.effect("concurrent calls to 500 servers in another process share round trips", () =>
    Effect.gen(function*() {
      const { count, settle, start } = yield* makeDeployment
      const all = yield* Effect.provide(clients(READY_SERVERS), yield* start("caller"))
      yield* start("host")
      yield* settle
      const callAll = Effect.forEach(all, (client) => client.call("Add"), { concurrency: "unbounded" })
      // The first calls create the servers, and the second ones find their states cached.
      for (const servers of ["new servers", "cached servers"]) {
        const { roundTrips } = yield* count(callAll)
        assert.isAtMost(roundTrips, READY_SERVERS / 4, servers)
      }
    }))
})
