// @module-tag own-postgres because the tests restore the server and fail over.
/** Servers and hosts on a PostgreSQL server that loses commits or is not the primary. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Layer, Schema } from "effect"
import { Backend, DgenServer, PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { LocalNotifier } from "../../../src/internal/backend/shared/localNotifier.ts"
import { bytes, text } from "../../support/driver.ts"
import { until, untilTrue } from "../../support/until.ts"
import { countingProxy } from "./countingProxy.ts"
import { dropSchema, dump, restoreDump } from "./dump.ts"
import { scopedProxy } from "./proxy.ts"
import { freshSchema, ownServer } from "./support.ts"
import { scopedServer, startStandby } from "./throwawayServer.ts"

const server = ownServer()

/** A process counts as idle when it has sent no query for this long. */
const QUIET_MILLIS = 500
const MAX_QUERIES_UNTIL_IDLE = 150

class Notes extends DgenServer.Service<Notes>()("Notes", {
  hosted: true,
  state: Schema.Array(Schema.String),
  messages: {
    Add: DgenServer.cast({ payload: Schema.String }),
    List: DgenServer.call({ success: Schema.Array(Schema.String) })
  }
}) {}

/** The backend layers of one process share a notifier, through which they would wake each other directly. */
const withOwnNotifier = Layer.effect(
  Backend.Backend,
  Effect.map(Backend.Backend, (backend) => ({ ...backend, notifier: new LocalNotifier() }))
)

const tenant = (url: string, schema: string) =>
  Layer.fresh(
    Tenant.layer(["app"]).pipe(Layer.provide(withOwnNotifier), Layer.provide(PostgresBackend.layer({ url, schema })))
  )

/** Starts a host, and returns the list of the notes that it has handled. */
const startHost = Effect.fnUntraced(function*(url: string, schema: string) {
  const handled: Array<string> = []
  const behaviour = Notes.behaviour({
    init: Effect.succeed([]),
    handlers: {
      Add: (note, notes) => {
        handled.push(note)
        return DgenServer.noReply([...notes, note])
      },
      List: (_, notes) => DgenServer.reply(notes, notes)
    }
  })
  yield* Layer.build(Layer.provide(Notes.layerHost(behaviour), tenant(url, schema)))
  return handled
})

const startCaller = (url: string, schema: string) =>
  Effect.flatMap(
    Layer.build(tenant(url, schema)),
    (context) => Effect.provide(Notes.client({ tuid: ["one"] }), context)
  )

describe("hosts on a PostgreSQL server that changes", () => {
  it.live("after a failover to a lagging standby, the lost casts are lost and a running host handles new ones", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const standby = yield* scopedServer(() => startStandby(server, "asynchronous"))
      const proxy = yield* scopedProxy(server)
      const handled = yield* startHost(proxy.url, schema)
      const notes = yield* startCaller(proxy.url, schema)
      yield* notes.cast("Add", "kept")
      yield* notes.call("List")
      yield* Effect.promise(standby.disconnect)
      for (const note of ["lost 1", "lost 2", "lost 3"]) yield* notes.cast("Add", note)
      assert.lengthOf(yield* notes.call("List"), 4)

      yield* Effect.promise(standby.promote)
      proxy.redirect(standby.port)
      const later = yield* startCaller(proxy.url, schema)
      yield* later.cast("Add", "new")
      yield* untilTrue(() => handled.includes("new"))
      assert.deepStrictEqual(yield* notes.call("List"), ["kept", "new"])
    }))

  it.live("after a point-in-time restore, an idle host sends only a few queries", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const proxy = yield* countingProxy(server)
      const handled = yield* startHost(proxy.url, schema)
      const notes = yield* startCaller(server.url, schema)
      yield* notes.call("List")
      const backup = yield* Effect.promise(server.backUp)
      for (let i = 0; i < 10; i++) yield* Effect.andThen(notes.cast("Add", "lost"), notes.call("List"))

      proxy.refuse()
      yield* Effect.promise(() => server.restore(backup))
      const before = proxy.roundTrips()
      const queries = () => proxy.roundTrips() - before
      proxy.resume()
      yield* notes.cast("Add", "new")
      yield* untilTrue(() => handled.includes("new"))
      const isQuiet = Effect.flatMap(
        Effect.sync(queries),
        (count) => Effect.map(Effect.sleep(QUIET_MILLIS), () => queries() === count)
      )
      yield* until(isQuiet, (quiet) => quiet || queries() > MAX_QUERIES_UNTIL_IDLE)
      assert.isAtMost(queries(), MAX_QUERIES_UNTIL_IDLE)
    }))

  it.live("a host whose schema is dropped handles messages again after pg_restore", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const proxy = yield* scopedProxy(server)
      const handled = yield* startHost(proxy.url, schema)
      const notes = yield* startCaller(server.url, schema)
      yield* Effect.andThen(notes.cast("Add", "kept"), notes.call("List"))
      const saved = yield* dump(schema)
      yield* Effect.andThen(notes.cast("Add", "lost"), notes.call("List"))

      yield* dropSchema(schema)
      let connections = 0
      proxy.onConnection(() => connections++)
      proxy.drop()
      yield* untilTrue(() => connections >= 5)
      assert.include((yield* Effect.flip(notes.cast("Add", "refused"))).message, "ForeignDatabase")
      yield* restoreDump(saved)
      yield* notes.cast("Add", "new")
      yield* untilTrue(() => handled.includes("new"))
      assert.deepStrictEqual(yield* notes.call("List"), ["kept", "new"])
    }))

  it.live("while the address points at a standby nothing stale is read, and afterwards writes resume", () =>
    Effect.gen(function*() {
      const standby = yield* scopedServer(() => startStandby(server, "asynchronous"))
      const proxy = yield* scopedProxy(server)
      const context = yield* Layer.build(tenant(proxy.url, freshSchema()))
      const set = (key: string, value: string) =>
        Effect.provide(Tenant.transact(Transaction.set([key], bytes(value))), context)
      const get = (key: string) => Effect.provide(Effect.map(Tenant.transact(Transaction.get([key])), text), context)
      yield* set("a", "stale")
      yield* Effect.promise(standby.disconnect)
      yield* set("a", "current")

      let closedConnections = 0
      proxy.onConnection((connection) => connection.onClose(() => closedConnections++))
      proxy.redirect(standby.port)
      const [reading, writing] = [yield* Effect.forkChild(get("a")), yield* Effect.forkChild(set("b", "written"))]
      yield* untilTrue(() => closedConnections >= 5)
      proxy.redirect(server.port, "keep")
      assert.strictEqual(yield* Fiber.join(reading), "current")
      yield* Fiber.join(writing)
      assert.strictEqual(yield* get("b"), "written")
    }))
})
