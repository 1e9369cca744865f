/** Caller-managed transactions at each isolation level, while other transactions use the same queues and counters. */
import { assert, describe, it } from "@effect/vitest"
import { Deferred, Effect, Fiber, Layer, Random, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, Jobs, PostgresBackend, Tenant, Transaction, Tuple } from "effect-dgen"
import { MAX_BACKLOG } from "../../../src/internal/backend/postgres/commits/pendingCommits.ts"
import { freshSchema, holdPartitionLock, run as runAsAdmin, server, untilRows } from "../../backend/postgres/support.ts"
import { withoutFallbackTimers } from "../../support/fallbackTimers.ts"
import { seed } from "../../support/seed.ts"
import { until } from "../../support/until.ts"
import { define } from "../../workflows/support.ts"
import { client, get, ISOLATION_LEVELS, live, record, set, start, stored, tenantLayer } from "./userClient.ts"

const { transactWith } = PostgresBackend
const Mails = Jobs.make("mails", { data: Schema.String })
const pendingMails = Tenant.transact(Effect.map(Mails.counts, ({ pending }) => pending))

class Inbox extends DgenServer.Service<Inbox>()("Inbox", {
  hosted: true,
  state: Schema.Struct({ items: Schema.Array(Schema.String) }),
  messages: {
    Put: DgenServer.cast({ payload: { item: Schema.String } }),
    Items: DgenServer.call({ success: Schema.Array(Schema.String) })
  }
}) {}
const inboxHost = Inbox.layerHost(Inbox.behaviour({
  init: Effect.succeed({ items: [] }),
  handlers: {
    Put: ({ item }, { items }) => DgenServer.noReply({ items: [...items, item] }),
    Items: (_, state) => DgenServer.reply(state.items, state)
  }
}))

class Seat extends DgenServer.Service<Seat>()("Seat", {
  hosted: true,
  state: Schema.Boolean,
  messages: { Take: DgenServer.call({ transactional: true }) }
}) {}
const seat = Seat.behaviour({
  init: Effect.succeed(false),
  handlers: { Take: () => DgenServer.reply(undefined, true) }
})

const address = { tuid: ["inbox"] }

describe.each(ISOLATION_LEVELS)("transactWith at %s", (level) => {
  /** Begins a transaction and takes its snapshot. */
  const BEGIN = `BEGIN ISOLATION LEVEL ${level}; SELECT 1`

  live(`nothing commits to a tenant that another process has removed, at ${level}`, (schema) =>
    Effect.gen(function*() {
      const [before, after] = yield* Effect.all([client, client])
      yield* Effect.all([before.run(BEGIN), after.run(BEGIN)])
      yield* transactWith(before.pg, set("early", 1))
      yield* Effect.provide(Tenant.remove(["app"]), PostgresBackend.layer({ url: server.url, schema }))
      assert.strictEqual((yield* Effect.flip(transactWith(after.pg, set("late", 1)))).reason._tag, "Closed")
      assert.strictEqual(yield* before.code("COMMIT"), "40001")
    }))

  live(`a tenant that is created after the snapshot can be used at ${level}`, (schema) =>
    Effect.gen(function*() {
      const connection = yield* client
      yield* connection.run(BEGIN)
      const created = yield* Layer.build(Layer.fresh(tenantLayer(schema, "new")))
      yield* Effect.provide(transactWith(connection.pg, set("first", 1)), created)
      yield* connection.run("COMMIT")
      assert.strictEqual(yield* Effect.provide(stored("first"), created), 1)
    }))

  live(`concurrent transactions that send, add and set timers all commit at ${level}`, () =>
    Effect.gen(function*() {
      yield* Layer.build(inboxHost)
      const inbox = yield* Inbox.client(address)
      const clients = yield* Effect.replicateEffect(client, 4)
      const work = (name: string) =>
        Effect.all([
          Inbox.castTx("Put", { item: name }, { ...address, idempotencyKey: name }),
          Mails.add(name, "text", { concurrencyKey: "key" }),
          Mails.add(`${name} child`, "text", { dependsOn: { job: Mails, id: name } }),
          Inbox.castLaterTx("Put", { item: "late" }, { tuid: [name], delay: "1 hour", id: "timer" })
        ])
      for (const { run } of clients) yield* run(BEGIN)
      yield* Tenant.transact(work("before"))
      for (const [i, { pg }] of clients.entries()) yield* transactWith(pg, work(`user ${i}`))
      yield* Tenant.transact(work("between"))
      for (const { code } of clients) assert.strictEqual(yield* code("COMMIT"), "none")
      assert.strictEqual(yield* pendingMails, 12)
      assert.deepStrictEqual(yield* inbox.call("Items"), ["before", "between", "user 0", "user 1", "user 2", "user 3"])
    }))

  live(
    `transactions at ${level} that create servers and executions do not conflict, and their commits count`,
    () =>
      Effect.gen(function*() {
        const create = (n: number) =>
          Effect.all([seat.callTx("Take", undefined, { tuid: [n] }), DgenWorkflow.startTx(define("Flow"), { n })])
        yield* Tenant.transact(create(0))
        const clients = yield* Effect.replicateEffect(client, 3)
        yield* Effect.forEach(
          clients,
          ({ pg, run }, index) => Effect.andThen(run(BEGIN), transactWith(pg, create(1 + index)))
        )
        yield* Tenant.transact(create(4))
        yield* Effect.all([clients[0]!.run("COMMIT"), clients[1]!.run("ROLLBACK")])
        const hasCommitted = (yield* clients[2]!.code("COMMIT")) === "none"
        // At SERIALIZABLE, PostgreSQL itself can fail one of two transactions that have read the library's rows.
        assert.isTrue(hasCommitted || level === "SERIALIZABLE")
        const expected = hasCommitted ? 4 : 3
        const [stats, workflows] = yield* Tenant.transact(Effect.all([Admin.tenants.stats(), Admin.workflows.types()]))
        assert.deepStrictEqual(
          [stats.definitions[0]!.servers, workflows.items[0]!.counts.running],
          [expected, expected]
        )
      })
  )

  live(`of two transactions that add the same job at ${level}, only the first commits`, () =>
    Effect.gen(function*() {
      const [first, second] = [yield* client, yield* client]
      // The other transaction is caller-managed and not yet applied, caller-managed and applied, or the library's.
      for (const other of ["unread", "read", "library"]) {
        yield* second.run(BEGIN)
        yield* transactWith(second.pg, Mails.add(other, "second"))
        if (other === "library") yield* Tenant.transact(Mails.add(other, "first"))
        else {
          yield* first.run(BEGIN)
          yield* transactWith(first.pg, Mails.add(other, "first"))
          yield* first.run("COMMIT")
          if (other === "read") yield* pendingMails
        }
        assert.strictEqual(yield* second.code("COMMIT"), "40001", other)
        yield* second.run(BEGIN)
        assert.strictEqual((yield* Effect.flip(transactWith(second.pg, Mails.add(other, "second"))))._tag, "JobExists")
        yield* second.run("ROLLBACK")
        assert.strictEqual(yield* Tenant.transact(Mails.getData(other)), "first")
      }
      assert.strictEqual(yield* pendingMails, 3)
    }))

  live(
    `of two COMMITs at ${level} that wait for the lock to change a key that both read, one fails`,
    (schema) =>
      Effect.gen(function*() {
        const clients = yield* Effect.replicateEffect(client, 2)
        yield* Tenant.transact(set("n", 1))
        for (const { pg, run } of clients) {
          yield* Effect.andThen(run(BEGIN), transactWith(pg, Effect.andThen(get("n"), set("n", 2))))
        }
        const releaseLock = yield* holdPartitionLock(schema)
        const commits = yield* Effect.forEach(clients, ({ code }) => Effect.forkChild(code("COMMIT")))
        yield* untilRows(
          "SELECT FROM this_database.sessions WHERE wait_event = 'advisory' AND query = 'COMMIT' HAVING count(*) = 2"
        )
        yield* releaseLock
        assert.sameMembers(yield* Fiber.joinAll(commits), ["none", "40001"])
      })
  )

  live(`the first long key of a tenant can be written at ${level}`, () =>
    Effect.gen(function*() {
      const { pg, run } = yield* client
      const key = "k".repeat(2_100)
      yield* Effect.all([run(BEGIN), transactWith(pg, set(key, 1)), run("COMMIT")])
      yield* Tenant.transact(Transaction.add([key], 1))
      assert.strictEqual(yield* stored(key), 2)
    }))

  live(`a commit at ${level} fails after every kind of change to a key that it read`, () =>
    Effect.gen(function*() {
      const [reader, writer] = [yield* client, yield* client]
      type Write = Effect.Effect<unknown, never, Transaction.Transaction>
      const pending = (write: Write) =>
        Effect.all([
          writer.run("BEGIN ISOLATION LEVEL REPEATABLE READ"),
          transactWith(writer.pg, write),
          writer.run("COMMIT")
        ])
      const changes: ReadonlyArray<Write> = [
        set("n", 2),
        Transaction.add(["n"], 1),
        Transaction.clear(["n"]),
        Transaction.clearRange([])
      ]
      for (const before of [Tenant.transact, pending]) {
        for (const after of [Tenant.transact, pending]) {
          for (const change of changes) {
            yield* before(set("n", 1))
            yield* reader.run(BEGIN)
            assert.strictEqual(yield* transactWith(reader.pg, get("n")), 1)
            yield* after(change)
            assert.strictEqual(yield* reader.code("COMMIT"), "40001")
          }
        }
      }
    }))

  live(
    `timers with one due time fire in the order in which the calls at ${level} set them`,
    () =>
      Effect.gen(function*() {
        const { pg, run } = yield* client
        const at = new Date()
        const timer = (item: string) => Inbox.castLaterTx("Put", { item }, { ...address, at })
        yield* run(BEGIN)
        yield* transactWith(pg, Effect.all([timer("a"), timer("b")]))
        yield* transactWith(pg, timer("c"))
        yield* run("COMMIT")
        yield* Layer.build(inboxHost)
        const inbox = yield* Inbox.client(address)
        assert.deepStrictEqual(yield* until(inbox.call("Items"), (items) => items.length === 3), ["a", "b", "c"])
      })
  )

  live(
    `a COMMIT at ${level} that waits in a deferred constraint blocks no other commit`,
    (schema) =>
      Effect.gen(function*() {
        const [first, second] = [yield* client, yield* client]
        const [parents, children] = [`public.${schema}_parents`, `public.${schema}_children`]
        yield* first.run(`CREATE TABLE ${parents} (id int PRIMARY KEY); INSERT INTO ${parents} VALUES (1);
        CREATE TABLE ${children} (parent int REFERENCES ${parents} DEFERRABLE INITIALLY DEFERRED)`)
        const [{ pid }] = yield* second.run("SELECT pg_backend_pid() pid")
        yield* first.run(`BEGIN; SELECT FROM ${parents} FOR UPDATE`)
        yield* second.run(BEGIN)
        yield* transactWith(second.pg, Transaction.add(["n"], 1))
        yield* second.run(`INSERT INTO ${children} VALUES (1)`)
        const waiting = yield* Effect.forkChild(second.code("COMMIT"))
        yield* untilRows(`SELECT FROM this_database.locks WHERE pid = ${pid} AND NOT granted`)
        yield* transactWith(first.pg, Transaction.add(["n"], 1))
        assert.deepStrictEqual([yield* first.code("COMMIT"), yield* Fiber.join(waiting)], ["none", "none"])
        assert.strictEqual(yield* stored("n"), 2)
        assert.isEmpty(yield* runAsAdmin(`SELECT FROM ${schema}.staged_writes`))
      })
  )

  live(`a commit at ${level} wakes a worker of another layer`, (schema) =>
    Effect.gen(function*() {
      yield* withoutFallbackTimers
      const { pg, run } = yield* client
      const ran = yield* Effect.replicateEffect(Deferred.make<void>(), 3)
      const worker = Mails.layerWorker(({ id }) => Effect.asVoid(Deferred.succeed(ran[id as number]!, undefined)))
      yield* Layer.build(Layer.provide(worker, tenantLayer(schema)))
      for (const [id, done] of ran.entries()) {
        yield* Effect.all([run(BEGIN), transactWith(pg, Mails.add(id, "text")), run("COMMIT")])
        yield* Deferred.await(done)
      }
    }))

  live(`an inline call does not overtake a cast that was committed at ${level}`, () =>
    Effect.gen(function*() {
      const { pg, run } = yield* client
      const running = yield* start
      const sent: Array<string> = []
      for (const item of ["a", "b"]) {
        // After these calls the next one assumes that the queue is empty.
        yield* Effect.repeat(running.call("Append", { item: "warm" }), { times: 11 })
        yield* Effect.all([run(BEGIN), transactWith(pg, record(item)), run("COMMIT")])
        sent.push(item)
        assert.deepStrictEqual((yield* running.call("Items")).filter((other) => other !== "warm"), sent)
      }
    }))

  live(
    `a library transaction conflicts with a write that was committed at ${level} after its read`,
    () =>
      Effect.gen(function*() {
        const { pg, run } = yield* client
        const tenant = yield* Effect.context<Tenant.Tenant>()
        const write = Effect.all([run(BEGIN), transactWith(pg, set("n", 7)), run("COMMIT")])
        const [hasRead, hasWritten] = [yield* Deferred.make<void>(), yield* Deferred.make<void>()]
        const copy = Tenant.transact(Effect.gen(function*() {
          const n = yield* get("n")
          yield* Effect.andThen(Deferred.succeed(hasRead, undefined), Deferred.await(hasWritten))
          yield* set("copy", n ?? 0)
        }))
        const writer = Effect.all([Deferred.await(hasRead), write, Deferred.succeed(hasWritten, undefined)])
        yield* Effect.provide(Effect.all([copy, writer], { concurrency: "unbounded" }), tenant)
        assert.strictEqual(yield* stored("copy"), 7)
      })
  )
})

describe("pending commits", () => {
  live(
    "a process that only runs caller-managed transactions keeps few commits pending, and they stay in order",
    (schema) =>
      Effect.gen(function*() {
        const { pg, run } = yield* client
        const count = MAX_BACKLOG + 5
        for (let i = 0; i < count; i++) {
          const push = Transaction.setVersionstampedKey(["q", Tuple.Versionstamp.incomplete()], Uint8Array.of(i))
          yield* Effect.all([run("BEGIN ISOLATION LEVEL REPEATABLE READ"), transactWith(pg, push), run("COMMIT")])
        }
        // A transaction skips its check of the backlog while an earlier check is in flight, so each poll runs another one.
        const pending = Effect.andThen(
          Effect.all([run("BEGIN ISOLATION LEVEL REPEATABLE READ"), transactWith(pg, Effect.void), run("COMMIT")]),
          runAsAdmin(`SELECT FROM ${schema}.pending_commits`)
        )
        yield* until(pending, (rows) => rows.length < MAX_BACKLOG)
        const rows = yield* Tenant.transact(Transaction.getRange(["q"]))
        assert.deepStrictEqual(rows.map(({ value }) => value[0]), Array.from({ length: count }, (_, i) => i))
      })
  )

  live(
    "a transaction that reads the versionstamp of a pending commit conflicts, and succeeds when retried",
    () =>
      Effect.gen(function*() {
        const { pg, run } = yield* client
        const push = Transaction.setVersionstampedKey(["q", Tuple.Versionstamp.incomplete()], Uint8Array.of(1))
        yield* Effect.all([run("BEGIN ISOLATION LEVEL REPEATABLE READ"), transactWith(pg, push), run("COMMIT")])
        yield* run("BEGIN")
        const read = transactWith(pg, Transaction.getRange(["q"]))
        assert.strictEqual((yield* Effect.flip(read)).reason._tag, "Conflict")
        yield* until(Effect.orElseSucceed(read, () => []), (rows) => rows.length === 1)
      })
  )
})

live("a serialization failure during a call is a conflict, and not an outage", () =>
  Effect.gen(function*() {
    const { pg, run } = yield* client
    const failing = {
      queryRows: async () => (await pg.query("DO $$ BEGIN RAISE serialization_failure; END $$")).rows
    }
    yield* run("BEGIN ISOLATION LEVEL SERIALIZABLE")
    assert.strictEqual((yield* Effect.flip(transactWith(failing, get("a")))).reason._tag, "Conflict")
  }))

it.live(`random calls, savepoints and isolation levels read and write like a map (seed ${seed})`, () =>
  Effect.gen(function*() {
    const { code, pg, run } = yield* client
    const number = (limit: number) => Random.nextIntBetween(0, limit - 1)
    type Model = Map<string, number>
    const entries = (model: Model) => [...model].sort(([a], [b]) => a < b ? -1 : 1)
    const scan = (options: { readonly limit?: number; readonly reverse?: boolean }) =>
      Effect.map(
        Transaction.getRange([], { ...options, snapshot: true }),
        (rows) => rows.map(({ key, value }) => [key.join(""), value[0]])
      )
    const step = Effect.fnUntraced(function*(model: Model) {
      const key = [yield* number(2), yield* number(3)]
      const [name, value, kind] = [key.join(""), 1 + (yield* number(9)), yield* number(7)]
      if (kind === 0) model.set(name, value)
      if (kind === 0) return yield* Transaction.set(key, Uint8Array.of(value))
      if (kind <= 2) model.set(name, ((model.get(name) ?? 0) + value) % 256)
      if (kind <= 2) return yield* Transaction.add(key, value)
      if (kind === 3) model.delete(name)
      if (kind === 3) return yield* Transaction.clear(key)
      if (kind === 4) { for (const other of [0, 1, 2]) model.delete(`${key[0]}${other}`) }
      if (kind === 4) return yield* Transaction.clearRange([key[0]!])
      if (kind === 5) return assert.strictEqual((yield* Transaction.get(key))?.[0], model.get(name))
      const [limit, reverse] = [1 + value % 4, value > 4]
      const expected = reverse ? entries(model).reverse() : entries(model)
      assert.deepStrictEqual(yield* scan({ limit, reverse }), expected.slice(0, limit))
    })
    const call = (model: Model) => transactWith(pg, Effect.repeat(step(model), { times: 2 }))
    let committed: Model = new Map()
    for (let round = 0; round < 25;) {
      const model = new Map(committed)
      yield* run(`BEGIN ISOLATION LEVEL ${ISOLATION_LEVELS[yield* number(3)]}`)
      yield* call(model)
      yield* Effect.all([run("SAVEPOINT here"), call(new Map(model)), run("ROLLBACK TO here")])
      yield* Effect.repeat(call(model), { times: 2 })
      // A background transaction of the layer can apply a pending commit that this transaction has read.
      const result = yield* code("COMMIT")
      if (result === "40001") continue
      assert.strictEqual(result, "none")
      committed = model
      if (round++ % 4 === 0) assert.deepStrictEqual(yield* Tenant.transact(scan({})), entries(model))
    }
  }).pipe(Random.withSeed(seed), Effect.scoped, Effect.provide(tenantLayer(freshSchema()))))
