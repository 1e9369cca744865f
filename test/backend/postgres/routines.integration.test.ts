// @module-tag own-postgres because a test stops a synchronous standby.
/** The revision of a store's routines: who replaces them, who only warns, and what running processes notice. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Layer } from "effect"
import { PostgresBackend, SqliteBackend, Tenant } from "effect-dgen"
import { execFileSync } from "node:child_process"
import * as path from "node:path"
import { ROUTINES_REVISION } from "../../../src/internal/backend/postgres/opening/schema.ts"
import { identifier, text } from "../../../src/internal/backend/postgres/sql/literals.ts"
import { captureLogs } from "../../server/support.ts"
import { client, get, ISOLATION_LEVELS, set, stored, tenantLayer } from "../../store/userTransaction/userClient.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { run as runCli } from "../../tools/cli/run.ts"
import { dropSchema, dump, restoreDump } from "./dump.ts"
import { isPgBouncerInstalled, startPooler } from "./pgBouncer.ts"
import { program } from "./programs.ts"
import { freshSchema, ownServer, run, session, untilRows } from "./support.ts"
import { assertSurvivesFaults } from "./survives.ts"
import { scopedServer, setSetting, startStandby } from "./throwawayServer.ts"

const server = ownServer()
const { url } = server
const as = (role: string) => url.replace("postgres@", `${role}@`)

const [OLDER, CURRENT, NEWER] = [ROUTINES_REVISION - 1, ROUTINES_REVISION, ROUTINES_REVISION + 1]

/** All releases take this lock, so it cannot change. */
const TAKE_CREATION_LOCK = `SELECT pg_advisory_xact_lock(${0x6566_6667_656e_0001n})`

const fromRoutines = (schema: string) =>
  `FROM pg_proc WHERE pronamespace = ${text(identifier(schema))}::regnamespace AND prosrc LIKE '%effect-dgen revision%'`

/** Installs the routines of another release. Its `apply_commit` and `stage_call` count their calls in `other_calls`. */
const installSql = (schema: string, revision: number) => `DO $install$ DECLARE r record; BEGIN
    FOR r IN SELECT proname, pg_get_functiondef(oid) AS source ${fromRoutines(schema)} LOOP
      IF r.proname IN ('apply_commit', 'stage_call') THEN
        r.source := regexp_replace(r.source, 'BEGIN', 'BEGIN PERFORM nextval(''public.other_calls'');');
      END IF;
      EXECUTE regexp_replace(r.source, 'revision [0-9]+', 'revision ${revision}');
    END LOOP;
  END $install$`

await server.run("CREATE SEQUENCE other_calls; GRANT ALL ON other_calls TO PUBLIC")
const otherCalls = Effect.map(run("SELECT last_value::int FROM other_calls"), ([row]) => row.last_value as number)

const storeOf = (revision: number, schema = freshSchema()) =>
  Effect.as(run(`${PostgresBackend.sql(schema)} ${installSql(schema, revision)}`), schema)

const assertRevision = (schema: string, revision: number) =>
  Effect.map(
    run(`SELECT DISTINCT substring(prosrc FROM 'revision ([0-9]+)')::int AS revision ${fromRoutines(schema)}`),
    (rows) => assert.deepStrictEqual(rows, [{ revision }])
  )

/** Changes whenever a routine or a view is replaced, even by the same text. */
const rowVersions = (schema: string) =>
  run(`SELECT xmin::text FROM pg_proc WHERE pronamespace = '${schema}'::regnamespace UNION ALL
    SELECT xmin::text FROM pg_class WHERE relnamespace = '${schema}'::regnamespace AND relkind = 'v' ORDER BY 1`)

/** Opens a store, uses it, and returns the warnings. */
const open = (options: PostgresBackend.Options) =>
  Effect.suspend(() => {
    const logs = captureLogs()
    const backend = Layer.fresh(PostgresBackend.layer({ url, ...options }))
    const use = Effect.provide(Tenant.transact(set("opened", 1)), Layer.fresh(Tenant.layer(["opened"])))
    return Effect.provide(options.readOnly ? Effect.void : use, backend).pipe(
      Effect.provide(logs.layer),
      Effect.map(() => logs.lines.filter((line) => line.startsWith("Warn") && line.includes("routines")))
    )
  })

const assertWarns = (options: PostgresBackend.Options, reason: string) =>
  Effect.map(open(options), (warnings) => {
    assert.lengthOf(warnings, 1)
    for (const part of [`have revision ${OLDER},`, reason, "npx effect-dgen sql"]) assert.include(warnings[0], part)
    return warnings[0]!
  })

const assertSilent = (options: PostgresBackend.Options) => Effect.map(open(options), (lines) => assert.isEmpty(lines))

const holdCreationLock = Effect.tap(session, (holder) => holder(`BEGIN; ${TAKE_CREATION_LOCK}`))
const untilWaiting = untilRows("SELECT FROM pg_locks WHERE locktype = 'advisory' AND NOT granted")

describe("a layer that opens a store", () => {
  it.live("a layer replaces the older routines of its own store, and neither the views nor another store's", () =>
    Effect.gen(function*() {
      const [schema, other] = [yield* storeOf(OLDER), yield* storeOf(OLDER)]
      yield* run(`DROP VIEW ${schema}.jobs`)
      yield* assertSilent({ schema })
      yield* Effect.all([assertRevision(schema, CURRENT), assertRevision(other, OLDER)])
      assert.deepStrictEqual(yield* run(`SELECT to_regclass('${schema}.jobs') AS view`), [{ view: null }])
    }))

  it.live("a layer neither changes routines of its own or a newer revision, nor waits for the creation lock", () =>
    Effect.gen(function*() {
      const schemas = [yield* storeOf(CURRENT), yield* storeOf(NEWER)]
      yield* holdCreationLock
      for (const schema of schemas) {
        const before = yield* rowVersions(schema)
        for (const migrate of [true, false]) yield* assertSilent({ schema, migrate })
        assert.deepStrictEqual(yield* rowVersions(schema), before)
      }
    }))

  it.live("a layer replaces a single routine that was restored from an older release", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      yield* run(`${PostgresBackend.sql(schema)} ${installSql(schema, OLDER).replace(" LOOP", " LIMIT 1 LOOP")}`)
      yield* Effect.andThen(assertSilent({ schema }), assertRevision(schema, CURRENT))
    }))

  it.live("layers that start together replace the routines without a warning", () =>
    Effect.gen(function*() {
      const schema = yield* storeOf(OLDER)
      yield* Effect.replicateEffect(assertSilent({ schema }), 5, { concurrency: "unbounded" })
      yield* assertRevision(schema, CURRENT)
    }))

  it.live("a layer keeps a newer revision that was installed while it waited for the lock", () =>
    Effect.gen(function*() {
      const schema = yield* storeOf(OLDER)
      const holder = yield* holdCreationLock
      yield* holder(installSql(schema, NEWER))
      const opening = yield* Effect.forkChild(open({ schema }))
      yield* Effect.all([untilWaiting, holder("COMMIT"), Fiber.join(opening), assertRevision(schema, NEWER)])
    }))

  it.live("a layer continues with a warning while the creation lock is held, and a later one replaces the routines", () =>
    Effect.gen(function*() {
      const schema = yield* storeOf(OLDER)
      const holder = yield* holdCreationLock
      yield* Effect.andThen(assertWarns({ schema }, "lock timeout"), assertRevision(schema, OLDER))
      yield* Effect.all([holder("COMMIT"), assertSilent({ schema }), assertRevision(schema, CURRENT)])
    }))

  it.live("a role that owns only some routines replaces none, and warns", () =>
    Effect.gen(function*() {
      const schema = yield* storeOf(OLDER)
      yield* run(`CREATE ROLE app LOGIN; GRANT ALL ON SCHEMA ${schema} TO app;
        GRANT ALL ON ALL TABLES IN SCHEMA ${schema} TO app; GRANT ALL ON ALL SEQUENCES IN SCHEMA ${schema} TO app;
        ALTER FUNCTION ${schema}.verify_incarnation OWNER TO app`)
      yield* Effect.andThen(assertWarns({ schema, url: as("app") }, "must be owner"), assertRevision(schema, OLDER))
    }))

  it.live("a layer continues with a warning if the replacement ends its connection", () =>
    Effect.gen(function*() {
      const schema = yield* storeOf(OLDER)
      yield* Effect.acquireRelease(
        run(`CREATE FUNCTION quit() RETURNS event_trigger LANGUAGE plpgsql
          AS 'BEGIN PERFORM pg_terminate_backend(pg_backend_pid()); END';
          CREATE EVENT TRIGGER quit ON ddl_command_end EXECUTE FUNCTION quit()`),
        () => run("DROP EVENT TRIGGER quit")
      )
      yield* Effect.andThen(assertWarns({ schema }, "could not replace"), assertRevision(schema, OLDER))
    }))

  it.live("with migrate false, the warning has a command that replaces the routines, whatever the schema's name", () =>
    Effect.gen(function*() {
      skipUnless("bash")
      const schema = yield* storeOf(OLDER, "-My \"own\" $store; it's")
      const warning = yield* assertWarns({ schema, migrate: false }, "may not replace")
      yield* assertRevision(schema, OLDER)
      const command = /npx effect-dgen .*OWNER_URL/.exec(warning)![0]
        .replace("npx effect-dgen", `"$NODE" --conditions=effect-dgen-source src/internal/tools/cli/main.ts`)
        .replace("| psql", `| "$PSQL"`)
        .replace("OWNER_URL", url)
      execFileSync("bash", ["-c", command], { env: { ...process.env, NODE: process.execPath, PSQL: program("psql") } })
      yield* Effect.andThen(assertRevision(schema, CURRENT), assertSilent({ schema, migrate: false }))
    }))

  it.live("the revision of a restored dump is that of its routines, with or without its comments and rows", () =>
    Effect.gen(function*() {
      const schema = yield* storeOf(OLDER)
      const [whole, rows] = [yield* dump(schema, "--no-comments"), yield* dump(schema, "--data-only", "--table=*.meta")]
      yield* Effect.all([assertSilent({ schema }), run(`DELETE FROM ${schema}.meta`)])
      yield* Effect.andThen(restoreDump(rows, `--schema=${schema}`), assertSilent({ schema, migrate: false }))
      yield* Effect.all([dropSchema(schema), restoreDump(whole), assertWarns({ schema, migrate: false }, "may not")])
      yield* Effect.andThen(assertSilent({ schema }), assertRevision(schema, CURRENT))
    }))

  it.live("a layer refuses a renamed schema, whose routines would use the store that has its former name", () =>
    Effect.gen(function*() {
      const [schema, renamed] = [yield* storeOf(CURRENT), freshSchema()]
      yield* Effect.provide(Tenant.transact(set("balance", 1)), tenantLayer(schema))
      const backup = yield* dump(schema)
      yield* Effect.andThen(run(`ALTER SCHEMA ${schema} RENAME TO ${renamed}`), restoreDump(backup))
      for (const readOnly of [false, true]) {
        const { message } = yield* Effect.flip(open({ schema: renamed, readOnly }))
        for (const part of ["was renamed", `npx effect-dgen sql --schema=${renamed}`]) assert.include(message, part)
      }
      yield* run(PostgresBackend.sql(renamed))
      yield* Effect.provide(Tenant.transact(set("balance", 2)), tenantLayer(renamed))
      const balanceIn = (name: string) => Effect.provide(stored("balance"), tenantLayer(name))
      assert.deepStrictEqual([yield* balanceIn(schema), yield* balanceIn(renamed)], [1, 2])
    }))

  it.live("a read-only layer only warns, and a replacement does not wait for a synchronous standby", () =>
    Effect.gen(function*() {
      const schema = yield* storeOf(OLDER)
      // A new incarnation would wait for the standby.
      yield* open({ schema, migrate: false })
      const standby = yield* scopedServer(() => startStandby(server))
      yield* Effect.addFinalizer(() => Effect.promise(() => setSetting(server, "synchronous_standby_names", "")))
      for (const to of [standby, server]) yield* assertWarns({ schema, url: to.url, readOnly: true }, "may not replace")
      yield* Effect.promise(standby.disconnect)
      yield* Effect.scoped(Layer.build(PostgresBackend.layer({ url, schema })))
      yield* assertRevision(schema, CURRENT)
      yield* Effect.andThen(
        Effect.promise(standby.reconnect),
        assertSilent({ schema, url: standby.url, readOnly: true })
      )
    }))

  it.live("the CLI's commands warn once and never replace the routines, not even those of a copy's target", () =>
    Effect.gen(function*() {
      const [schema, filename] = [yield* storeOf(OLDER), path.join(temporaryFolder(), "source.db")]
      const source = Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename }))
      yield* Effect.provide(Tenant.transact(set("a", 1)), source)
      const store = `${url}?dgen_schema=${schema}`
      for (
        const command of [
          ["copy", "--from", `sqlite:${filename}`, "--to", store, "--tenant", "app"],
          ["tenants", "list", "--json", "--store", `${url}?schema=${schema}`],
          ["vacuum", "--store", store]
        ]
      ) {
        const logs = captureLogs()
        assert.notInclude(yield* Effect.provide(runCli(command, { write: () => {} }), logs.layer), "routines")
        assert.strictEqual(logs.count("npx effect-dgen sql"), 1, command[0])
        yield* assertRevision(schema, OLDER)
      }
    }))
})

const REPLACERS: Record<string, (schema: string, url: string) => Effect.Effect<unknown, unknown>> = {
  "a layer": (schema, url) => assertSilent({ schema, url }),
  "the script": (schema) => run(PostgresBackend.sql(schema))
}

describe.each(Object.entries(REPLACERS))("a replacement by %s", (name, replace) => {
  it.live(`${name} keeps the owners and grants of the routines, and gives them the definitions of a new store`, () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const describeAll = run(
        `SELECT oid, proowner, proacl, pg_get_functiondef(oid) ${fromRoutines(schema)} ORDER BY 1`
      )
      yield* run(
        `${PostgresBackend.sql(schema)} CREATE ROLE ${schema}; ALTER FUNCTION ${schema}.read OWNER TO ${schema};
        REVOKE ALL ON ALL ROUTINES IN SCHEMA ${schema} FROM PUBLIC; GRANT ALL ON ALL TABLES IN SCHEMA ${schema} TO ${schema};
        GRANT EXECUTE ON ALL ROUTINES IN SCHEMA ${schema} TO ${schema}`
      )
      const before = yield* describeAll
      yield* run(`${installSql(schema, OLDER)}; ALTER FUNCTION ${schema}.apply_commit RESET search_path`)
      yield* replace(schema, url)
      assert.deepStrictEqual(yield* describeAll, before)
    }))

  it.live(`${name} does not wait for open transactions, and running sessions then use the new routines`, () =>
    Effect.gen(function*() {
      const schema = yield* storeOf(CURRENT)
      yield* Effect.gen(function*() {
        for (const [n, level] of ISOLATION_LEVELS.entries()) {
          yield* run(installSql(schema, OLDER))
          const [user, vacuum] = [yield* client, yield* session]
          yield* Tenant.transact(set("before", n))
          yield* user.run(`BEGIN ISOLATION LEVEL ${level}`)
          yield* PostgresBackend.transactWith(user.pg, set("first", n))
          yield* vacuum(`BEGIN; LOCK ${schema}.data IN SHARE UPDATE EXCLUSIVE MODE`)
          // The call's cursor is open during the replacement, which must not inherit the call's transaction.
          const outside = Effect.promise(() => Effect.runPromise(replace(schema, url)))
          const replacing = Effect.all([get("before"), outside, get("other"), set("second", n)])
          yield* PostgresBackend.transactWith(user.pg, replacing)
          yield* Effect.all([user.run("COMMIT"), vacuum("COMMIT"), assertRevision(schema, CURRENT)])
          assert.deepStrictEqual([yield* stored("first"), yield* stored("second")], [n, n])
          const calls = yield* otherCalls
          yield* Effect.all([user.run("BEGIN"), PostgresBackend.transactWith(user.pg, set("a", n)), user.run("COMMIT")])
          yield* Tenant.transact(set("after", n))
          assert.strictEqual(yield* otherCalls, calls)
        }
      }).pipe(Effect.provide(tenantLayer(schema)))
    }))

  for (const isPooled of [false, true]) {
    const live = isPooled && !isPgBouncerInstalled ? it.live.skip : it.live
    const where = !isPooled ? "" : ` behind PgBouncer${isPgBouncerInstalled ? "" : " (pgbouncer is not installed)"}`
    live(
      `no call fails, is lost or is repeated while ${name} replaces the routines${where}`,
      () =>
        Effect.gen(function*() {
          const options = { schema: yield* storeOf(CURRENT), url: isPooled ? (yield* startPooler(server)).url : url }
          const { schema } = options
          const change = Effect.all([run(installSql(schema, OLDER)), replace(schema, options.url)])
          yield* assertSurvivesFaults(options, 400, Array.from({ length: 4 }, () => Effect.orDie(change)))
          yield* assertRevision(schema, CURRENT)
        }),
      120_000
    )
  }
})

describe("PostgresBackend.sql in an existing store", () => {
  it.live("the script of an older release changes nothing and warns", () =>
    Effect.gen(function*() {
      const [schema, owner, notices] = [yield* storeOf(NEWER), yield* session, [] as Array<unknown>]
      const before = yield* rowVersions(schema)
      owner.client.on("notice", ({ message }) => notices.push(message))
      yield* owner(PostgresBackend.sql(schema))
      assert.deepStrictEqual(yield* rowVersions(schema), before)
      assert.match(notices.join(), /has the routines of a newer effect-dgen/)
    }))

  it.live("the script keeps a newer revision that its transaction's snapshot does not show", () =>
    Effect.gen(function*() {
      const [schema, owner] = [yield* storeOf(OLDER), yield* session]
      const holder = yield* holdCreationLock
      yield* holder(installSql(schema, NEWER))
      yield* owner(`BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_get_functiondef(oid) ${fromRoutines(schema)}`)
      const script = yield* Effect.forkChild(owner(`${PostgresBackend.sql(schema)} COMMIT`))
      yield* Effect.all([untilWaiting, holder("COMMIT"), Fiber.join(script), assertRevision(schema, NEWER)])
    }))

  it.live("the script repairs a dropped routine, and leaves the lock timeout of its caller", () =>
    Effect.gen(function*() {
      const [schema, owner] = [yield* storeOf(CURRENT), yield* client]
      yield* owner.run(`DROP FUNCTION ${schema}.apply_commit; BEGIN; SET LOCAL lock_timeout = '1min'`)
      yield* owner.run(PostgresBackend.sql(schema))
      assert.deepStrictEqual(yield* owner.run("SHOW lock_timeout"), [{ lock_timeout: "1min" }])
      yield* Effect.andThen(owner.run("COMMIT"), assertSilent({ schema }))
    }))

  it.live("the script gives up, and changes nothing, while a query keeps a view locked", () =>
    Effect.gen(function*() {
      const [schema, reader, owner] = [yield* storeOf(OLDER), yield* session, yield* client]
      yield* reader(`BEGIN; TABLE ${schema}.tenants`)
      assert.strictEqual(yield* owner.code(PostgresBackend.sql(schema)), "55P03")
      yield* assertRevision(schema, OLDER)
    }))
})
