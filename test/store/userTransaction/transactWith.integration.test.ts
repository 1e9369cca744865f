/** Library operations in a caller-managed transaction commit together with the application's tables, or not at all. */
import { PgClient } from "@effect/sql-pg"
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Exit, Fiber, Layer, Redacted, Schema, Stream } from "effect"
import { Admin, DgenServer, Jobs, MemoryBackend, PostgresBackend, Tenant, Transaction, Tuple } from "effect-dgen"
import { type Client, Pool } from "pg"
import { ServerKeys } from "../../../src/internal/server/storage/layout/layout.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { trackListeners, untilWatching } from "../../backend/postgres/listening.ts"
import { server, session } from "../../backend/postgres/support.ts"
import { Ledger } from "../../server/ledger.ts"
import { address, HOUR, makeReminders } from "../../server/storage/timers/reminders.ts"
import { withoutFallbackTimers } from "../../support/fallbackTimers.ts"
import { until, untilTrue } from "../../support/until.ts"
import { client, get, live, record, set, start, stored, tenantLayer, untilItems } from "./userClient.ts"

const { transactWith } = PostgresBackend

describe("PostgresBackend.transactWith", () => {
  live(
    "the jobs of several transactWith calls in one transaction start in the order of their adds",
    () =>
      Effect.gen(function*() {
        const { pg, run } = yield* client
        const Work = Jobs.make("ordered", { data: Schema.Null })
        const calls = [["m", "c"], ["x"], ["b", "z", "a"]]
        for (const options of [{}, { concurrencyKey: "key" }, { scheduledAt: 0 }]) {
          yield* run("BEGIN")
          for (const ids of calls) yield* transactWith(pg, Effect.forEach(ids, (id) => Work.add(id, null, options)))
          yield* run("COMMIT")
          const jobs = yield* Effect.replicateEffect(Effect.flatMap(Work.accept(), Effect.fromOption), 6)
          assert.deepStrictEqual(jobs.map(({ id }) => id), calls.flat())
          yield* Work.removeAll()
        }
      })
  )

  live("transactWith commits and rolls back together with the application's tables", () =>
    Effect.gen(function*() {
      const { create, insert, orders, pg, run } = yield* client
      yield* create
      const running = yield* start
      for (const [id, end] of [["a", "COMMIT"], ["b", "ROLLBACK"], ["c", "COMMIT"]] as const) {
        yield* run("BEGIN")
        yield* insert(id)
        yield* transactWith(pg, record(id))
        assert.strictEqual(yield* stored(id), undefined)
        yield* transactWith(pg, set(id, 1))
        yield* run(end)
      }
      assert.deepStrictEqual(yield* untilItems(running, 2), ["a", "c"])
      assert.deepStrictEqual(yield* orders, ["a", "c"])
      assert.deepStrictEqual(yield* Effect.all([stored("a"), stored("b"), stored("c")]), [1, undefined, 1])
    }))

  live(
    "a cast in a caller-managed transaction wakes an idle server in another layer when it commits",
    (schema) =>
      Effect.gen(function*() {
        yield* withoutFallbackTimers
        const { pg, run } = yield* client
        const done = yield* Deferred.make<void>()
        class Waiter extends DgenServer.Service<Waiter>()("Waiter", {
          state: Schema.Struct({ count: Schema.Int }),
          messages: { Ping: DgenServer.cast() },
          actions: { Done: Schema.Struct({}) }
        }) {}
        const behaviour = Waiter.behaviour({
          init: Effect.succeed({ count: 0 }),
          handlers: {
            Ping: (_, { count }) => DgenServer.noReply({ count: count + 1 }, [Waiter.action("Done", {})])
          }
        })
        const actions = Waiter.layerActions({ Done: () => Effect.asVoid(Deferred.succeed(done, undefined)) })
        const remote = yield* Layer.build(tenantLayer(schema))
        const { push } = new ServerKeys((yield* CurrentTenant).prefix, ["remote"], { name: "Waiter", hosted: false })
        // The server would find the cast without a notification until it watches its queue and its layer listens.
        yield* untilWatching(
          push,
          Waiter.start(behaviour, { tuid: ["remote"] }).pipe(Effect.provide(actions), Effect.provide(remote))
        )
        yield* run("BEGIN")
        yield* transactWith(pg, Waiter.castTx("Ping", undefined, { tuid: ["remote"] }))
        assert.isFalse(yield* Deferred.isDone(done))
        yield* run("COMMIT")
        yield* Deferred.await(done)
      })
  )

  live(
    "a caller-managed transaction fails with a serialization failure after a conflict, and succeeds when retried",
    () =>
      Effect.gen(function*() {
        const { code, create, insert, orders, pg, run } = yield* client
        yield* create
        yield* Tenant.transact(set("n", 1))
        const attempt = (between: Effect.Effect<unknown, unknown, Tenant.Tenant>) =>
          Effect.gen(function*() {
            yield* run("BEGIN")
            yield* insert("a")
            const n = yield* transactWith(pg, get("n"))
            yield* transactWith(pg, set("copy", n!))
            yield* between
            return yield* code("COMMIT")
          })
        assert.strictEqual(yield* attempt(Tenant.transact(set("n", 2))), "40001")
        assert.deepStrictEqual(yield* orders, [])
        assert.strictEqual(yield* stored("copy"), undefined)
        assert.strictEqual(yield* attempt(Tenant.transact(set("other", 2))), "none")
        assert.deepStrictEqual([yield* stored("copy"), yield* orders], [2, ["a"]])
      })
  )

  live(
    "two caller-managed transactions that each read what the other writes do not both commit",
    () =>
      Effect.gen(function*() {
        const [clientA, clientB] = [yield* client, yield* client]
        for (const { run } of [clientA, clientB]) yield* run("BEGIN")
        const either = Effect.zipWith(get("x"), get("y"), (x, y) => x ?? y)
        assert.isUndefined(yield* transactWith(clientA.pg, Effect.tap(either, () => set("x", 1))))
        assert.isUndefined(yield* transactWith(clientB.pg, Effect.tap(either, () => set("y", 1))))
        const codes = [yield* clientA.code("COMMIT"), yield* clientB.code("COMMIT")]
        assert.deepStrictEqual(codes, ["none", "40001"])
      })
  )

  live(
    "transactWith calls see the writes of earlier calls in order, except those rolled back to a savepoint",
    () =>
      Effect.gen(function*() {
        const { pg, run } = yield* client
        yield* Tenant.transact(Effect.andThen(set("old", 1), Transaction.add(["sum"], 5)))
        yield* run("BEGIN")
        yield* transactWith(pg, Effect.all([set("a", 1), Transaction.clear(["old"]), Transaction.add(["sum"], 1)]))
        yield* transactWith(pg, record("1"))
        yield* run("SAVEPOINT here")
        yield* transactWith(pg, Effect.all([set("a", 2), set("b", 2), record("gone")]))
        assert.deepStrictEqual(yield* transactWith(pg, Effect.all([get("a"), get("b")])), [2, 2])
        yield* run("ROLLBACK TO SAVEPOINT here")
        yield* transactWith(pg, record("2"))
        const seen = yield* transactWith(
          pg,
          Effect.all([
            get("a"),
            get("b"),
            get("old"),
            get("sum"),
            Effect.map(Transaction.getRange([]), (rows) => rows.length)
          ])
        )
        assert.deepStrictEqual(seen, [1, undefined, undefined, 6, 2])
        yield* run("RELEASE SAVEPOINT here")
        yield* transactWith(pg, record("3"))
        yield* run("COMMIT")
        assert.deepStrictEqual(yield* Effect.all([stored("a"), stored("b"), stored("old"), stored("sum")]), [
          1,
          undefined,
          undefined,
          6
        ])
        assert.deepStrictEqual(yield* untilItems(yield* start, 3), ["1", "2", "3"])
      })
  )

  live("a failed transactWith effect leaves the caller-managed transaction unchanged", () =>
    Effect.gen(function*() {
      const { create, insert, orders, pg, run } = yield* client
      yield* create
      yield* run("BEGIN")
      yield* transactWith(pg, set("kept", 1))
      yield* insert("a")
      const failing = Effect.andThen(set("kept", 2), Effect.fail("no" as const))
      assert.strictEqual(yield* Effect.flip(transactWith(pg, failing)), "no")
      assert.isTrue(
        Exit.hasDies(yield* Effect.exit(transactWith(pg, Effect.andThen(set("kept", 3), Effect.die("bug")))))
      )
      yield* run("COMMIT")
      assert.deepStrictEqual([yield* stored("kept"), yield* orders], [1, ["a"]])
    }))

  live(
    "jobs are added, changed and rolled back in a caller-managed transaction, and run after it commits",
    () =>
      Effect.gen(function*() {
        yield* withoutFallbackTimers
        const { pg, run } = yield* client
        const Mails = Jobs.make("mails", { data: Schema.Struct({ to: Schema.String }) })
        const ran: Array<string> = []
        const all = yield* Deferred.make<void>()
        yield* Layer.build(Mails.layerWorker((job) =>
          Effect.andThen(
            Effect.sync(() => ran.push(job.data.to)),
            job.id === 2 ? Effect.asVoid(Deferred.succeed(all, undefined)) : Effect.void
          ), { concurrency: 1 }))
        yield* run("BEGIN")
        yield* transactWith(pg, Mails.add(1, { to: "a" }))
        assert.deepStrictEqual(yield* transactWith(pg, Mails.getData(1)), { to: "a" })
        yield* transactWith(pg, Mails.resubmit(1, { data: { to: "b" } }))
        yield* run("SAVEPOINT here")
        yield* transactWith(pg, Mails.add(3, { to: "rolled back" }))
        yield* run("ROLLBACK TO SAVEPOINT here")
        yield* transactWith(pg, Mails.add(2, { to: "c" }))
        assert.strictEqual(yield* Tenant.transact(Effect.map(Mails.counts, ({ pending }) => pending)), 0)
        yield* run("COMMIT")
        yield* Deferred.await(all)
        assert.deepStrictEqual(ran, ["b", "c"])
      })
  )

  live(
    "a deferred reply in a caller-managed transaction is delivered only when it commits",
    () =>
      Effect.gen(function*() {
        yield* withoutFallbackTimers
        const areListening = yield* trackListeners
        const { pg, run } = yield* client
        class Deferrer extends DgenServer.Service<Deferrer>()("Deferrer", {
          state: Schema.Struct({ from: Schema.NullOr(DgenServer.From) }),
          messages: {
            Wait: DgenServer.call({ success: Schema.Int }),
            GetCaller: DgenServer.call({ success: DgenServer.From })
          }
        }) {}
        const deferrer = yield* Deferrer.start(
          Deferrer.behaviour({
            init: Effect.succeed({ from: null }),
            handlers: {
              Wait: (_, _state, { from }) => DgenServer.noReply({ from: from! }),
              GetCaller: (_, state) => DgenServer.reply(state.from!, state)
            }
          }),
          { tuid: ["Deferrer"] }
        )
        const waiting = yield* Effect.forkChild(deferrer.call("Wait", undefined, { timeout: "10 minutes" }))
        yield* until(deferrer.state, (state) => state?.from !== null)
        const from = yield* deferrer.call("GetCaller")
        // A layer polls until it listens, and would then find the reply without a notification.
        yield* untilTrue(areListening)
        yield* run("BEGIN")
        yield* transactWith(pg, Deferrer.replyTo(from, Exit.succeed(7)))
        assert.isUndefined(waiting.pollUnsafe())
        yield* run("COMMIT")
        assert.strictEqual(yield* Fiber.join(waiting), 7)
      })
  )

  live(
    "two caller-managed transactions that write to two tenants in opposite order both commit",
    (schema) =>
      Effect.gen(function*() {
        const [clientA, clientB] = [yield* client, yield* client]
        const second = yield* Layer.build(tenantLayer(schema, "second"))
        const local = (pg: Client) => transactWith(pg, Transaction.add(["n"], 1))
        const remote = (pg: Client) => Effect.provide(local(pg), second)
        for (let round = 0; round < 20; round++) {
          for (const { run } of [clientA, clientB]) yield* run("BEGIN")
          yield* local(clientA.pg)
          yield* remote(clientB.pg)
          yield* remote(clientA.pg)
          yield* local(clientB.pg)
          const codes = yield* Effect.all([clientA.code("COMMIT"), clientB.code("COMMIT")], {
            concurrency: "unbounded"
          })
          assert.deepStrictEqual(codes, ["none", "none"])
        }
        assert.deepStrictEqual([yield* stored("n"), yield* Effect.provide(stored("n"), second)], [40, 40])
      })
  )

  live(
    "versionstamps increase in commit order across caller-managed and library transactions",
    (schema) =>
      Effect.gen(function*() {
        const secondLayer = yield* Layer.build(tenantLayer(schema))
        const push = Transaction.setVersionstampedKey(["q", Tuple.Versionstamp.incomplete()], Uint8Array.of(1))
        const keys = Tenant.transact(
          Effect.map(
            Transaction.getRange(["q"], { snapshot: true }),
            (rows) => rows.map(({ key }) => JSON.stringify(key))
          )
        )
        const userTransactions = Effect.scoped(Effect.flatMap(client, ({ pg, run }) =>
          Effect.repeat(
            Effect.andThen(run("BEGIN"), Effect.andThen(transactWith(pg, push), run("COMMIT"))),
            { times: 29 }
          )))
        const end = { isDone: false }
        const reader = yield* Effect.forkChild(Effect.gen(function*() {
          let seen: ReadonlyArray<string> = []
          while (!end.isDone) {
            const now = yield* keys
            assert.deepStrictEqual(now.slice(0, seen.length), seen)
            seen = now
          }
        }))
        const others = Effect.provide(Effect.repeat(Tenant.transact(push), { times: 29 }), secondLayer)
        yield* Effect.all([
          userTransactions,
          userTransactions,
          others,
          Effect.repeat(Tenant.transact(push), { times: 29 })
        ], {
          concurrency: "unbounded"
        })
        end.isDone = true
        yield* Fiber.join(reader)
        assert.strictEqual((yield* keys).length, 120)
      })
  )

  live(
    "a caller-managed transaction that outlives the conflict log commits unless what it read has changed",
    (schema) =>
      Effect.gen(function*() {
        const { code, pg, run } = yield* client
        const Mails = Jobs.make("mails", { data: Schema.String })
        for (
          const [effect, expected] of [
            [record("late"), "none"],
            [Mails.add(1, "a"), "none"],
            [Ledger.castLaterTx("Record", { item: "timer" }, { delay: "1 hour", tuid: ["Ledger"] }), "none"],
            [Transaction.getRange(["none"]), "none"],
            [get("other"), "40001"]
          ] as const
        ) {
          yield* run("BEGIN")
          yield* transactWith<unknown, unknown>(pg, effect)
          // Simulates the pruning of the conflict log, which normally takes minutes.
          yield* Tenant.transact(Transaction.add(["other"], 1))
          yield* Tenant.transact(Transaction.add(["other"], 1))
          yield* Effect.promise(() =>
            server.run(
              `DELETE FROM ${schema}.conflict_log l WHERE version < (SELECT max(version) FROM ${schema}.conflict_log WHERE partition = l.partition)`
            )
          )
          assert.strictEqual(yield* code("COMMIT"), expected)
        }
        assert.deepStrictEqual(yield* untilItems(yield* start, 1), ["late"])
      })
  )

  for (const kind of ["hosted", "started"]) {
    for (const [age, ids] of [["a new", ""], ["an existing", "a"]] as const) {
      live(
        `${age} ${kind} server that overtakes a caller-managed timer does not overtake all its retries`,
        () =>
          Effect.gen(function*() {
            const { code, pg, run } = yield* client
            const { Reminders, run: runServer } = makeReminders({ hosted: kind === "hosted" })
            const server = yield* runServer
            for (const id of ids) yield* server.call("Postpone", { id, delay: HOUR })
            let calls = 0
            const setTimer = Effect.gen(function*() {
              yield* run("BEGIN")
              yield* transactWith(pg, Reminders.castLaterTx("Ring", { text: "a" }, { ...address, id: "a", delay: 0 }))
              yield* server.call("Postpone", { id: "own", delay: HOUR }, { idempotencyKey: `${++calls}` })
              return yield* code("COMMIT")
            })
            assert.strictEqual(yield* setTimer, "40001")
            assert.strictEqual(yield* until(setTimer, (result) => result !== "40001"), "none")
            yield* until(server.state, (state) => state?.rung.join() === "a")
            assert.deepStrictEqual((yield* server.timers).map(({ id }) => id), ["own"])
            assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
          })
      )
    }

    live(
      `consecutive caller-managed transactions that set the timers of an idle ${kind} server all commit`,
      () =>
        Effect.gen(function*() {
          const { code, pg, run } = yield* client
          const { Reminders, run: runServer } = makeReminders({ hosted: kind === "hosted" })
          yield* runServer
          for (let round = 0; round < 10; round++) {
            yield* run("BEGIN")
            for (const id of "ab") {
              yield* transactWith(pg, Reminders.castLaterTx("Tick", { ...address, id, delay: HOUR }))
            }
            assert.strictEqual(yield* code("COMMIT"), "none")
          }
        })
    )
  }

  live(
    "a server that overtakes a caller-managed cancellation of a timer does not overtake all its retries",
    () =>
      Effect.gen(function*() {
        const { code, pg, run } = yield* client
        const reminders = makeReminders()
        const server = yield* reminders.run
        yield* server.call("Postpone", { id: "a", delay: HOUR })
        const cancel = Effect.gen(function*() {
          yield* run("BEGIN")
          assert.isTrue(yield* transactWith(pg, reminders.Reminders.cancelTimerTx("a", address)))
          yield* server.call("Postpone", { id: "own", delay: HOUR })
          return yield* code("COMMIT")
        })
        yield* until(cancel, (result) => result === "none")
        assert.deepStrictEqual((yield* server.timers).map(({ id }) => id), ["own"])
      })
  )

  live("a caller-managed transaction loses no timer to the packing of its agenda", () =>
    Effect.gen(function*() {
      const { code, pg, run } = yield* client
      const { client: connect, Reminders } = makeReminders({ hosted: false })
      const outside = yield* connect
      // A large timer splits the agenda, and its cancellation packs it again.
      yield* outside.castLater("Ring", { text: "".padEnd(5_000) }, { id: "large", delay: HOUR })
      yield* run("BEGIN")
      yield* transactWith(pg, Reminders.castLaterTx("Tick", { ...address, id: "a", delay: HOUR }))
      yield* outside.cancelTimer("large")
      const hasCommitted = (yield* code("COMMIT")) === "none"
      assert.strictEqual(yield* outside.cancelTimer("a"), hasCommitted)
    }))

  for (const [changed, expected, remaining] of [["f", "none", "fbcde"], ["a", "40001", "abcde"]] as const) {
    live(
      `caller-managed changes of existing timers in a split agenda depend only on those (the server sets ${changed})`,
      () =>
        Effect.gen(function*() {
          const { code, pg, run } = yield* client
          const { Reminders, run: runServer } = makeReminders()
          const server = yield* runServer
          for (const id of "abcde") yield* server.call("Postpone", { id, delay: 2 * HOUR })
          yield* run("BEGIN")
          assert.isTrue(yield* transactWith(pg, Reminders.cancelTimerTx("a", address)))
          yield* transactWith(pg, Reminders.castLaterTx("Tick", { ...address, id: "b", delay: 0, ifExists: "ignore" }))
          // This moves the alarm, which is in the agenda's row.
          yield* server.call("Postpone", { id: changed, delay: HOUR })
          assert.strictEqual(yield* code("COMMIT"), expected)
          assert.strictEqual((yield* server.timers).map(({ id }) => id).join(""), remaining)
        })
    )
  }

  for (const [name, text] of [["small", ""], ["large", "x".repeat(150_000)]] as const) {
    live(
      `a busy server does not starve a caller-managed transaction that sets a ${name} timer and cancels another`,
      () =>
        Effect.gen(function*() {
          const { code, pg, run } = yield* client
          const { Reminders, run: runServer } = makeReminders()
          const server = yield* runServer
          yield* server.call("Postpone", { id: "a", delay: HOUR })
          const replace = Effect.gen(function*() {
            yield* run("BEGIN")
            yield* transactWith(pg, Reminders.castLaterTx("Ring", { text }, { ...address, delay: HOUR }))
            yield* transactWith(pg, Reminders.cancelTimerTx("a", address))
            yield* server.call("Postpone", { id: "own", delay: HOUR })
            return yield* code("COMMIT")
          })
          yield* until(replace, (result) => result === "none")
        })
    )
  }

  describe("invalid uses", () => {
    const testRejection = (
      title: string,
      expectedText: string,
      begin: string,
      use: (pg: Client) => Effect.Effect<unknown, unknown, Tenant.Tenant>
    ) =>
      live(title, () =>
        Effect.gen(function*() {
          const { pg, run } = yield* client
          yield* run(begin)
          const error = yield* Effect.flip(use(pg)) as Effect.Effect<any, unknown, Tenant.Tenant>
          assert.strictEqual(error.reason?._tag, "InvalidArgument", String(error))
          assert.include(error.message, expectedText)
          yield* run("ROLLBACK")
          assert.isUndefined(yield* stored("n"))
        }))
    const write = (pg: Client) => transactWith(pg, set("n", 1))
    testRejection(
      "transactWith rejects a client that has no open transaction",
      "begin a transaction",
      "SELECT 1",
      write
    )
    for (const level of ["REPEATABLE READ", "SERIALIZABLE"]) {
      testRejection(
        `transactWith explains why it cannot depend on a range at ${level}`,
        `a range of keys, which cannot be checked at ${level}. The transaction does not see rows that others insert`,
        `BEGIN ISOLATION LEVEL ${level}`,
        (pg) => transactWith(pg, Effect.andThen(Transaction.getRange([]), set("n", 1)))
      )
    }
    testRejection(
      "transactWith explains why it cannot depend on a long key at REPEATABLE READ",
      "a key of more than 2000 bytes",
      "BEGIN ISOLATION LEVEL REPEATABLE READ",
      (pg) => transactWith(pg, Effect.andThen(get("k".repeat(3_000)), set("n", 1)))
    )
    testRejection("transactWith rejects a READ ONLY transaction", "READ ONLY", "BEGIN READ ONLY", write)
    testRejection(
      "transactWith rejects a watch",
      "watches are not supported",
      "BEGIN",
      (pg) => transactWith(pg, Transaction.watch(["n"]))
    )
    testRejection(
      "transactWith rejects an argument that is not a client",
      "expected a pg client",
      "BEGIN",
      () => transactWith({} as any, set("n", 1))
    )
    testRejection(
      "transactWith rejects an argument that is not an Effect",
      "must be an Effect",
      "BEGIN",
      (pg) => transactWith(pg, 1 as any)
    )
    testRejection(
      "transactWith rejects concurrent calls on one client",
      "before starting the next",
      "BEGIN",
      (pg) => Effect.all([write(pg), write(pg)], { concurrency: "unbounded" })
    )
    testRejection(
      "transactWith rejects a call after SET CONSTRAINTS has applied the staged writes",
      "SET CONSTRAINTS",
      "BEGIN",
      (pg) =>
        write(pg).pipe(
          Effect.andThen(Effect.promise(() => pg.query("SET CONSTRAINTS ALL IMMEDIATE"))),
          Effect.andThen(write(pg))
        )
    )
    testRejection(
      "transactWith rejects a transaction that has already failed",
      "Roll it back",
      "BEGIN",
      (pg) => Effect.andThen(Effect.promise(() => pg.query("SELECT 1 / 0").catch(() => {})), write(pg))
    )
    testRejection(
      "transactWith rejects a tenant whose store is not PostgreSQL",
      "not PostgreSQL",
      "BEGIN",
      (pg) => Effect.provide(write(pg), Layer.provide(Tenant.layer(["app"]), MemoryBackend.layer))
    )
    live("transactWith rejects a pool, because its statements can go to any client", () =>
      Effect.gen(function*() {
        const pool = yield* Effect.acquireRelease(
          Effect.sync(() => new Pool({ connectionString: server.url })),
          (resource) => Effect.promise(() => resource.end())
        )
        yield* Effect.promise(() => pool.query("BEGIN"))
        // Keeps the client with the open transaction busy, so that the pool uses another one.
        const blocker = yield* session
        yield* blocker("BEGIN; SELECT pg_advisory_xact_lock(1)")
        const other = pool.query("SELECT pg_advisory_xact_lock(1)")
        const error = yield* Effect.flip(transactWith(pool as unknown as Client, set("n", 1)))
        yield* blocker("COMMIT")
        yield* Effect.promise(() => other)
        assert.include(error.message, "not a pool")
      }))
  })

  live("transactWith works in a transaction whose constraints are already immediate", () =>
    Effect.gen(function*() {
      const { pg, run } = yield* client
      yield* run("BEGIN")
      yield* run("SET CONSTRAINTS ALL IMMEDIATE")
      yield* transactWith(pg, set("a", 1))
      assert.strictEqual(yield* transactWith(pg, get("a")), 1)
      yield* run("COMMIT")
      assert.strictEqual(yield* stored("a"), 1)
    }))

  live("transactWith commits and rolls back with Effect's SqlClient", () =>
    Effect.gen(function*() {
      const sql = yield* PgClient.PgClient
      yield* sql`CREATE TABLE effect_orders (id text PRIMARY KEY)`
      const order = (id: string, after: Effect.Effect<unknown, unknown, Tenant.Tenant>) =>
        sql.withTransaction(Effect.gen(function*() {
          yield* sql`INSERT INTO effect_orders ${sql.insert({ id })}`
          const n = (yield* transactWith(sql, get("n"))) ?? 0
          yield* transactWith(sql, Effect.andThen(set("n", n + 1), record(id)))
          yield* after
        }))
      yield* order("a", Effect.void)
      assert.strictEqual(yield* Effect.flip(order("b", Effect.fail("no"))), "no")
      const error: any = yield* Effect.flip(order("c", Tenant.transact(set("n", 9))))
      assert.strictEqual(error._tag, "SqlError")
      assert.strictEqual(error.reason._tag, "SerializationError")
      yield* order("d", Effect.void)
      assert.deepStrictEqual(yield* sql`SELECT id FROM effect_orders ORDER BY id`, [{ id: "a" }, { id: "d" }])
      assert.strictEqual(yield* stored("n"), 10)
      assert.deepStrictEqual(yield* untilItems(yield* start, 2), ["a", "d"])
      const outside: any = yield* Effect.flip(transactWith(sql, set("n", 1)))
      assert.include(outside.message, "begin a transaction")
    }).pipe(Effect.provide(PgClient.layer({ url: Redacted.make(server.url) }))))
})
