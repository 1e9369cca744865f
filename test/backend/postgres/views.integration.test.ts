// @module-tag own-postgres because a test gives the server a standby.
/** The SQL views, their functions and their page of queries, and the CLI for a role that may only read. */
import { assert, describe, it } from "@effect/vitest"
import { type DateTime, Effect, Fiber, Layer, Logger, Result, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, Jobs, PostgresBackend, Tenant, Transaction, Tuple } from "effect-dgen"
import { DurableDeferred } from "effect/workflow"
import { readText } from "../../../scripts/portable.mjs"
import { VIEW_NAMES } from "../../../src/internal/backend/postgres/sql/views.ts"
import type { ElementRow } from "../../../src/internal/tools/admin/display/tupleSyntax.ts"
import { buildTuple } from "../../base/encoding/tuple/arbitrary.ts"
import { hex } from "../../base/encoding/tuple/support.ts"
import { asOlderRelease } from "../../jobs/cancelHints.ts"
import { acceptNow, inOtherProcess } from "../../jobs/support.ts"
import { seed } from "../../support/seed.ts"
import { run as runCli } from "../../tools/cli/run.ts"
import {
  Cart,
  cartHostLayer,
  cast,
  Letters,
  mountDashboard,
  seedJobs,
  seedStuckCarts,
  until
} from "../../tools/dashboard/support.ts"
import { define, Gate, openGate, untilResult } from "../../workflows/support.ts"
import { freshSchema, layer, ownServer, run, session, sessionOn } from "./support.ts"
import { scopedServer, startStandby } from "./throwawayServer.ts"

const server = ownServer()

const SECRET = "hunter2"

class Ledger extends DgenServer.Service<Ledger>()("Lédger", {
  state: Schema.String,
  messages: { Put: DgenServer.cast({ payload: { items: Schema.Array(Schema.Json) } }), Crash: DgenServer.cast() },
  actions: { Mail: DgenServer.durable({ payload: { to: Schema.String } }) }
}) {}

const ledger = Ledger.behaviour({
  init: Effect.succeed(SECRET),
  handlers: {
    Put: (_, state) => DgenServer.noReply(state, [1, 2, 3].map(() => Ledger.action("Mail", { to: SECRET }))),
    Crash: () => Effect.die(new Error(SECRET))
  }
})

const Flow = define("Flow")
const Reports = Jobs.make(["reports", 7], { data: Schema.String })

const inTenant = (...path: ReadonlyArray<string>) => <A, E, R>(effect: Effect.Effect<A, E, R>) =>
  Effect.provide(Effect.scoped(effect), [Layer.provideMerge(Layer.fresh(Tenant.layer(path)), layer), Logger.layer([])])

const serverRow = (definition: string, tuid: Tuple.Tuple) => Tenant.transact(Admin.servers.get(definition, tuid))

const addServers = Effect.gen(function*() {
  yield* seedStuckCarts()
  yield* until(serverRow("Cart", ["cart", 1]), (row) => row.deadLetters === 1)
  yield* until(serverRow("Cart", ["cart", 2]), (row) => row.lock !== undefined && row.queueLength === 2)
  yield* (yield* Cart.client({ tuid: ["cart", 2] })).castLater("Add", { note: SECRET }, { delay: "1 hour" })
  yield* Layer.build(Ledger.layerActions({ Mail: () => Effect.never })).pipe(
    Effect.flatMap((actions) => Effect.provide(Ledger.start(ledger, { tuid: ["failing"], shutdownGrace: 0 }), actions))
  )
  yield* Tenant.transact(Ledger.castTx("Put", { items: [] }, { tuid: ["failing"] }))
  yield* Tenant.transact(Ledger.castTx("Crash", undefined, { tuid: ["failing"] }))
  yield* until(serverRow("Lédger", ["failing"]), (row) => row.attempts > 0)
  // Keys on both sides of the limit of the index, and a message of two chunks.
  const items = [SECRET.repeat(20_000), { a: [0.5, -70_000, null, true], b: "\ud800" }, Array(70).fill("x".repeat(300))]
  for (const tuid of [["a\0b", null, 0.5], ["x".repeat(1_975)], ["x".repeat(3_000), 1], ["x".repeat(3_000), 2]]) {
    yield* Tenant.transact(Ledger.castTx("Put", { items }, { tuid }))
  }
})

const addExecutions = Effect.gen(function*() {
  for (const n of [1, 2]) {
    yield* Flow.execute({ n }, { discard: true })
    yield* untilResult(Flow, n, "Suspended")
  }
  yield* openGate(Flow, 2, SECRET)
  yield* untilResult(Flow, 2, "Complete")
}).pipe(Effect.provide(Layer.provideMerge(Flow.toLayer(() => DurableDeferred.await(Gate)), DgenWorkflow.layer())))

/** No process runs afterwards, so the rows do not change. */
const populated = Effect.runPromise(Effect.gen(function*() {
  yield* inTenant("shop")(Effect.gen(function*() {
    yield* addServers
    yield* seedJobs()
    yield* addExecutions
    yield* Tenant.transact(Effect.all([
      Reports.add(7, SECRET.repeat(20_000), { priority: -100, delay: "1 hour" }),
      Reports.add("y".repeat(3_000), SECRET, { priority: 3, concurrencyKey: SECRET }),
      Jobs.make("reminders", { data: Schema.Null }).add(1, null, { delay: "1 hour", concurrencyKey: SECRET }),
      Effect.andThen(Reports.add("cancelled", SECRET), Reports.cancel("cancelled")),
      Reports.add("not cancelled", "cancel"),
      Transaction.set([SECRET], Uint8Array.of(1))
    ]))
    // A claim holds the paused key, and none follows after the pause has ended.
    const Held = Jobs.make("held", { data: Schema.Null })
    const pausedUntil = Date.now() + 1_000
    yield* Tenant.transact(Held.add(1, null, { concurrencyKey: SECRET }))
    yield* Tenant.transact(Held.setLimits({ concurrencyKey: SECRET, pausedUntil }))
    yield* Held.accept({ timeout: 0 })
    yield* Effect.sleep(Math.max(0, pausedUntil + 1 - Date.now()))
  }))
  yield* inTenant("shop", "eu")(Effect.andThen(cast("Add", SECRET), Tenant.transact(Letters.add(1, { text: SECRET }))))
  yield* inTenant("a/b", "ü")(Effect.void)
  yield* run(
    "CREATE ROLE grafana LOGIN; CREATE ROLE auditor LOGIN; GRANT USAGE ON SCHEMA effect_dgen TO grafana, auditor; " +
      `GRANT SELECT ON ${VIEW_NAMES.map((name) => `effect_dgen.${name}`)} TO grafana; ` +
      "GRANT SELECT ON ALL TABLES IN SCHEMA effect_dgen TO auditor"
  )
}))

const test = (title: string, body: () => Effect.Effect<unknown, unknown, any>) =>
  it.live(title, () => Effect.andThen(Effect.promise(() => populated), inTenant("shop")(body())) as Effect.Effect<void>)

const as = (role: string, url = server.url) => url.replace("postgres@", `${role}@`)

const millis = (time: DateTime.Utc | undefined) => time === undefined ? null : Math.floor(time.epochMilliseconds)

const plain = ({ json, text }: ElementRow) => typeof json === "string" ? json : text

/** Asserts that the columns of a view, as a role that may read nothing else, are those of `expected`. */
const assertView = Effect.fnUntraced(function*(view: string, expected: ReadonlyArray<Record<string, unknown>>) {
  assert.isNotEmpty(expected)
  const { fields, rows } = yield* (yield* sessionOn(as("grafana")))(
    `SELECT ${Object.keys(expected[0]!)} FROM effect_dgen.${view} WHERE tenant = 'shop'`
  )
  const BIGINT = 20
  const toValue = (value: unknown, type: number) =>
    value instanceof Date ? value.getTime() : type === BIGINT && value !== null ? Number(value) : value
  assert.sameDeepMembers(
    rows.map((row) => Object.fromEntries(fields.map(({ dataTypeID, name }) => [name, toValue(row[name], dataTypeID)]))),
    [...expected]
  )
})

const QUERIES = /```sql\n(.*?)```/s.exec(readText("docs/operations/sql-views.md"))![1]!.split("\n\n")

describe("the SQL views", () => {
  test("the view tenants shows each tenant under the name that the CLI lists", () =>
    Effect.gen(function*() {
      const rows = yield* run("SELECT tenant, path::json FROM effect_dgen.tenants")
      assert.deepStrictEqual(rows.map(({ path }) => path), [...(yield* Admin.tenants.list()).items])
      const listed = yield* runCli(["tenants", "list", "--store", server.url], { write: () => true })
      assert.deepStrictEqual(rows.map(({ tenant }) => tenant), listed.trim().split("\n"))
    }))

  test("the views servers and dead_letters agree with Admin", () =>
    Effect.gen(function*() {
      yield* Layer.build(cartHostLayer)
      yield* until(serverRow("Cart", ["cart", 2]), (row) => row.lock?.process?.isAlive === true)
      const { items } = yield* Tenant.transact(Admin.servers.list())
      yield* assertView(
        "servers",
        items.map((row) => ({
          definition: row.definition,
          tuid: row.tuid.text,
          queue_length: row.queueLength,
          oldest_at: millis(row.oldestAt),
          attempts: row.attempts,
          locked_at: millis(row.lock?.acquiredAt),
          dead_letters: row.deadLetters,
          timers: row.timers,
          state_bytes: row.stateSize ?? null
        }))
      )
      const letters = yield* Tenant.transact(Admin.deadLetters.list("Cart", ["cart", 1]))
      yield* assertView(
        "dead_letters",
        letters.items.map(({ attempts, deadLetteredAt, id, tag }) => ({
          definition: "Cart",
          tuid: "[\"cart\",1]",
          id,
          tag,
          attempts,
          dead_lettered_at: millis(deadLetteredAt)
        }))
      )
      const [{ bytes }] = yield* run("SELECT max(size_bytes)::int AS bytes FROM effect_dgen.servers")
      assert.closeTo(bytes, 170_000, 10_000)
    }))

  test("the views jobs, job_counts and workflow_executions agree with Admin", () =>
    Effect.gen(function*() {
      assert.deepStrictEqual(yield* run("SELECT workflow, oldest_due_at FROM effect_dgen.workflows"), [
        { workflow: "Flow", oldest_due_at: null }
      ])
      const types = (yield* Tenant.transact(Admin.jobs.types())).items
      assert.isTrue(types.some(({ cancelled }) => cancelled === 1))
      assert.isTrue(types.some(({ action }) => action?.waiting === 2))
      yield* assertView(
        "job_counts",
        types.map(({ cancelled = 0, counts: { delayed: _delayed, due: _due, ...counts }, oldestDueAt, type }) => ({
          type: plain(type),
          ...counts,
          cancelled,
          oldest_due_at: millis(oldestDueAt)
        }))
      )
      const pages = yield* Effect.forEach(
        types,
        ({ type }) => Tenant.transact(Admin.jobs.list(Result.getOrThrow(Admin.parseElement(type.text))))
      )
      yield* assertView(
        "jobs",
        pages.flatMap(({ items }) => items).map((job) => ({
          type: plain(job.type),
          id: plain(job.id),
          state: job.state,
          priority: job.priority,
          attempts: job.attempts,
          added_at: millis(job.addedAt),
          scheduled_at: millis(job.scheduledAt),
          ended_at: millis(job.endedAt),
          data_bytes: job.data.bytes,
          is_cancelled: job.isCancelled === true
        }))
      )
      yield* assertView(
        "workflow_executions",
        (yield* Tenant.transact(Admin.workflows.list())).items.map((
          { id, startedAt, status, updatedAt, workflow }
        ) => ({
          workflow,
          id,
          status,
          started_at: millis(startedAt),
          updated_at: millis(updatedAt)
        }))
      )
    }))

  test("job_counts hides no dead job behind a cancelled one that an older release has requeued or removed", () =>
    inTenant("shop", "eu")(Effect.gen(function*() {
      const Copies = Jobs.make("copies", { data: Schema.Null, maxAttempts: 1 })
      const counts = Effect.map(
        run("SELECT dead::int, cancelled::int FROM effect_dgen.job_counts WHERE type = 'copies'"),
        ([{ cancelled, dead }]) => `${dead} dead, ${cancelled} cancelled`
      )
      const failNext = Effect.flatMap(acceptNow(Copies), (job) => Tenant.transact(Copies.fail(job!, "broken")))
      // A layer that accepts a job also repairs the hints, so it must be closed before they become stale.
      yield* Effect.andThen(Tenant.transact(Copies.add("broken", null)), inOtherProcess(failNext))
      yield* Tenant.transact(
        Effect.forEach([0, 1, 2, 3, 4], (id) => Effect.andThen(Copies.add(id, null), Copies.cancel(id)))
      )
      yield* Tenant.transact(Copies.remove(4))
      assert.strictEqual(yield* counts, "1 dead, 4 cancelled")

      yield* asOlderRelease(Copies, Effect.all([Copies.requeue(0), Copies.remove(1)]))
      assert.strictEqual(yield* counts, "1 dead, 2 cancelled")

      // The view cannot tell that this job was not a cancelled one.
      yield* asOlderRelease(Copies, Copies.remove("broken"))
      assert.strictEqual(yield* counts, "1 dead, 1 cancelled")
      yield* Layer.build(Copies.layerWorker(() => Effect.void))
      yield* until(counts, (text) => text === "0 dead, 2 cancelled")
    })))

  test("no view shows a payload, a state, an error or another key, and a role with the views cannot read a table", () =>
    Effect.gen(function*() {
      const query = yield* sessionOn(as("grafana"))
      for (const view of VIEW_NAMES) {
        const { rows } = yield* query(`SELECT v::text FROM effect_dgen.${view} v`)
        assert.notMatch(JSON.stringify(rows), new RegExp(`${SECRET}|${hex(Buffer.from(SECRET))}|secret|gateway`))
      }
      assert.include(String(yield* Effect.exit(query("SELECT FROM effect_dgen.data"))), "permission denied")
      assert.isEmpty(
        yield* run("SELECT FROM information_schema.views WHERE table_schema = 'effect_dgen' AND is_updatable = 'YES'")
      )
    }))

  test("every table and view of a store has a comment, and the SQL script restores a dropped view", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      yield* run(`${PostgresBackend.sql(schema)} DROP VIEW ${schema}.jobs; ${PostgresBackend.sql(schema)}`)
      const rows = yield* run(
        `SELECT relname, obj_description(oid) AS comment FROM pg_class
          WHERE relnamespace = '${schema}'::regnamespace AND relkind IN ('r', 'v')`
      )
      assert.includeMembers(rows.map(({ relname }) => relname), ["data", ...VIEW_NAMES])
      assert.deepStrictEqual(rows.filter(({ comment }) => comment === null), [])
    }))

  test("on a standby, the documented queries find rows and the reading commands work", () =>
    Effect.gen(function*() {
      yield* run("ALTER ROLE auditor SET default_transaction_isolation = serializable")
      const standby = yield* scopedServer(() => startStandby(server, "asynchronous"))
      const query = yield* sessionOn(as("grafana", standby.url))
      for (const text of QUERIES) assert.isNotEmpty((yield* query(text)).rows, text)
      const args = ["tenants", "stats", "--tenant", "shop", "--store", as("auditor", standby.url)]
      assert.include(yield* runCli(args, { write: () => true }), "Lédger")
    }))

  test("a role with only SELECT can use the reading commands after a restart, and a repair fails", () =>
    Effect.gen(function*() {
      const cli = (command: string, url = as("auditor")) =>
        runCli([...command.split(" "), "--store", url, "--tenant", "shop"], { write: () => true })
      const [{ id }] = yield* run("SELECT id FROM effect_dgen.workflow_executions")
      const commands = [
        "servers list",
        "servers list --stuck",
        "servers get Cart [\"cart\",1]",
        "servers state Cart [\"cart\",1]",
        "servers queue Cart [\"cart\",2]",
        "servers timers Cart [\"cart\",2]",
        "servers history Cart [\"cart\",1]",
        "dead-letters list Cart [\"cart\",1]",
        "durable-actions list Lédger",
        "jobs types",
        "jobs list letters",
        "workflows list",
        "workflows types",
        `workflows get Flow ${id}`,
        "schedules list",
        "projections list",
        "indexes list",
        "processes list",
        "tenants stats",
        "tenants problems",
        "tenants check",
        "tenants activity",
        "tenants search cart"
      ]
      yield* run("DELETE FROM effect_dgen.incarnation")
      for (const command of commands) yield* cli(command)
      assert.strictEqual(yield* cli("jobs list letters --json"), yield* cli("jobs list letters --json", server.url))
      assert.include((yield* Effect.flip(cli("jobs pause letters"))).message, "only for reading")
      const refused = yield* Effect.flip(Layer.build(PostgresBackend.layer({ url: as("auditor") })))
      assert.strictEqual(refused.reason._tag, "ReadOnly")
    }))

  test("the dashboard of a store that is opened only for reading is read-only", () =>
    Effect.gen(function*() {
      const request = yield* mountDashboard({ path: "/ops", authorize: () => Effect.succeed(true) })
      const about = yield* request("/ops/api/about")
      assert.isTrue((yield* Effect.promise((): Promise<any> => about.json())).readOnly)
      for (const page of ["overview", "problems"]) assert.strictEqual((yield* request(`/ops/api/${page}`)).status, 200)
    }).pipe(
      Effect.provide(Layer.fresh(Tenant.layer(["shop"]))),
      Effect.provide(PostgresBackend.layer({ url: as("auditor"), readOnly: true }))
    ))

  test("decode_tuple formats any tuple so that the CLI parses it, and gives NULL for other bytes", () =>
    Effect.gen(function*() {
      let state = seed
      const recipe = () => Array.from({ length: 60 }, () => (state = (state * 48_271) % 2_147_483_647) & 255)
      const tuples = Array.from({ length: 400 }, () => buildTuple(recipe(), false))
      const packed = tuples.map((tuple) => hex(Tuple.pack(tuple)))
      const invalid = ["0261", "05", "0515", "16ff", "ff", "2100", "3300", "05".repeat(5_000)]
      const rows = yield* run(
        `SELECT effect_dgen.decode_tuple(decode(h, 'hex')) AS text FROM unnest('{${
          [...packed, ...invalid].map((h) => `"${h}"`)
        }}'::text[]) h`
      )
      tuples.forEach((_, n) => {
        const parsed = Result.getOrThrow(Admin.parseElement(rows[n].text)) as Tuple.Tuple
        assert.strictEqual(hex(Tuple.pack(parsed)), packed[n], `seed ${seed}: ${rows[n].text}`)
      })
      assert.deepStrictEqual(rows.slice(tuples.length), invalid.map(() => ({ text: null })))
    }))

  test("the documented statements rebuild the indexes while a process commits", () =>
    Effect.gen(function*() {
      const statements = readText("docs/operations/postgresql.md").match(/^REINDEX .*/gm)!
      const increment = Tenant.transact(Transaction.add(["n"], 1))
      let count = 0
      const writer = yield* Effect.forkChild(
        Effect.forever(Effect.uninterruptible(Effect.map(increment, () => count++)))
      )
      for (const text of statements) yield* Effect.andThen(run(text), Effect.map(increment, () => count++))
      yield* Fiber.interrupt(writer)
      assert.strictEqual(Number(Buffer.from((yield* Tenant.transact(Transaction.get(["n"])))!).readBigInt64LE()), count)
    }))

  test("after the documented statements, a large value is compressed with lz4", () =>
    Effect.gen(function*() {
      const [statements] = readText("docs/operations/postgresql.md").match(/^SET lock_timeout[^`]*COMPRESSION.*/m)!
      const value = new Uint8Array(10_000).fill(7)
      const query = yield* session
      yield* Effect.andThen(query(statements), Tenant.transact(Transaction.set(["large"], value)))
      assert.deepStrictEqual(Array.from((yield* Tenant.transact(Transaction.get(["large"])))!), Array.from(value))
      const rows = yield* run(
        `SELECT pg_column_compression(value) AS method FROM effect_dgen.data WHERE value = '\\x${hex(value)}'`
      )
      assert.deepStrictEqual(rows, [{ method: "lz4" }])
    }))

  test("damaged keys and values fail no view", () =>
    Effect.gen(function*() {
      const query = yield* session
      const digest = "sha256(key || int4send(n))"
      for (
        const value of [
          "''",
          digest,
          `substr(value, 1, length(value) / 2)`,
          `overlay(value PLACING substr(${digest}, 1, 3) FROM 2 + n)`
        ]
      ) {
        for (let n = 0; n < 30; n += 6) {
          const damage = value.replaceAll(/\bn\b/g, String(n))
          yield* query(
            `BEGIN; INSERT INTO effect_dgen.data SELECT DISTINCT substr(key, 1, ${
              10 + n
            }) || sha256(key), '\\x01'::bytea FROM effect_dgen.data;
              UPDATE effect_dgen.data SET value = ${damage} WHERE key < '\\xfe';
              ${VIEW_NAMES.map((view) => `SELECT count(v::text) FROM effect_dgen.${view} v;`).join(" ")} ROLLBACK`
          )
        }
      }
    }))

  test("the views read key ranges and not the table, and stats shows the sizes", () =>
    Effect.gen(function*() {
      const before = yield* Tenant.transact(Admin.tenants.stats())
      const [{ bytes }] = yield* run(
        "SELECT sum(size_bytes)::int AS bytes FROM effect_dgen.servers WHERE definition = 'Lédger'"
      )
      assert.closeTo(before.definitions.find(({ name }) => name === "Lédger")!.sizeBytes!, bytes + 2_000, 2_000)
      assert.isAbove(before.sizeBytes!, bytes + 140_000)
      // 100,000 keys of the application, on more pages than the sample has.
      yield* run(
        `INSERT INTO effect_dgen.data SELECT p.value || '\\x14'::bytea || int4send(n), decode(repeat('00', 188), 'hex')
          FROM effect_dgen.data p, generate_series(1, 100000) n WHERE p.key = '\\xfe${
            hex(Tuple.pack(["path", "shop"]))
          }'; ANALYZE`
      )
      const after = yield* Tenant.transact(Admin.tenants.stats())
      assert.closeTo(after.sizeBytes!, 20_000_000, 3_000_000)
      const query = yield* session
      const counters =
        "SELECT seq_scan, idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relid = 'effect_dgen.data'::regclass"
      for (const view of VIEW_NAMES) {
        yield* query("BEGIN")
        const start = (yield* query(counters)).rows[0]
        const { rows } = yield* query(`EXPLAIN (ANALYZE, FORMAT JSON) SELECT * FROM effect_dgen.${view}`)
        const end = (yield* query(counters)).rows[0]
        yield* query("ROLLBACK")
        assert.strictEqual(end.seq_scan, start.seq_scan, view)
        assert.isBelow(end.idx_tup_fetch - start.idx_tup_fetch, 1_000, view)
        assert.isBelow(rows[0]["QUERY PLAN"][0].Plan["Total Cost"], 100_000, `${view} would be compiled`)
      }
    }))
})
