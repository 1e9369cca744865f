// @module-tag own-postgres because the tests change TLS and authentication.
/** Every setting of a PostgreSQL layer is used or rejected by name, and the settings of others change nothing. */
import { assert, describe, it } from "@effect/vitest"
import { Config, Context, Effect, Fiber, Layer, Redacted } from "effect"
import type { Backend, BackendError } from "effect-dgen"
import { FoundationDbBackend, PostgresBackend, SqliteBackend, Tenant, Transaction } from "effect-dgen"
import * as fs from "node:fs"
import * as path from "node:path"
import { inspect } from "node:util"
import { defaults, types } from "pg"
import { afterEach, beforeAll, vi } from "vitest"
import { toSettings } from "../../../src/internal/backend/postgres/connections/settings.ts"
import { runIfInstalled } from "../../support/installed.ts"
import { untilTrue } from "../../support/until.ts"
import { scopedProxy } from "./proxy.ts"
import { freshSchema, ownServer, run, untilRows } from "./support.ts"
import { asUser, scopedServer, setSetting, startServer, startStandby } from "./throwawayServer.ts"

const server = ownServer()

const SECRET = "hunter2"
const address = `127.0.0.1:${server.port}`
const url = `postgres://app@${address}/postgres`

/** The certificate is self-signed, so it is its own CA. */
const [certificate, key] = [path.join(server.folder, "server.crt"), path.join(server.folder, "server.key")]
const hasOpenSsl = runIfInstalled("openssl", [
  ..."req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    .split(" "),
  "-out",
  certificate,
  "-keyout",
  key
], asUser)

beforeAll(async () => {
  await server.run(
    `CREATE ROLE app LOGIN PASSWORD '${SECRET}'; CREATE ROLE rotated LOGIN PASSWORD 'first' IN ROLE app; ` +
      "CREATE ROLE secure LOGIN IN ROLE app; CREATE ROLE cleartext LOGIN; GRANT CREATE ON DATABASE postgres TO app"
  )
  await server.run("CREATE DATABASE other OWNER app")
  await server.run("CREATE DATABASE closed ALLOW_CONNECTIONS false")
  const rules = [
    "hostssl all secure all trust",
    "host all secure all reject",
    "host all app,rotated all scram-sha-256",
    "host all cleartext all password"
  ]
  const file = path.join(server.folder, "data", "pg_hba.conf")
  fs.writeFileSync(file, `${rules.join("\n")}\n${fs.readFileSync(file, "utf8")}`)
  await setSetting(server, "ssl_cert_file", certificate)
  await setSetting(server, "ssl_key_file", key)
})
afterEach(() => void vi.unstubAllEnvs())

type BackendLayer<R = never> = Layer.Layer<Backend.Backend, BackendError.BackendError | Config.ConfigError, R>

const value = Uint8Array.from({ length: 256 }, (_, i) => i)

const writeAndRead = Effect.gen(function*() {
  const { changed } = yield* Tenant.transact(Transaction.watch(["ü"]))
  yield* Tenant.transact(Effect.andThen(Transaction.get(["other"]), Transaction.set(["ü"], value)))
  yield* changed
  assert.deepStrictEqual(yield* Tenant.transact(Transaction.get(["ü"])), value)
  yield* Tenant.transact(Transaction.clear(["ü"]))
})

const tenantOn = <R>(backend: BackendLayer<R>) => Layer.build(Layer.provide(Tenant.layer(["t"]), backend))

const assertWorks = (options: PostgresBackend.Options, afterwards: Effect.Effect<unknown> = Effect.void) =>
  tenantOn(PostgresBackend.layer({ schema: freshSchema(), ...options })).pipe(
    Effect.flatMap((tenant) => Effect.provide(writeAndRead, tenant)),
    Effect.andThen(afterwards),
    Effect.scoped
  )

const assertFails = Effect.fnUntraced(function*(layer: BackendLayer, text: string, tag = "InvalidArgument") {
  const error = yield* Effect.flip(Effect.scoped(Layer.build(layer)))
  assert.include(error.message, `${tag}: `)
  assert.include(error.message, text)
  assert.notInclude(inspect(error, { depth: 10 }), SECRET)
})

const assertRejects = (options: object, text: string) => assertFails(PostgresBackend.layer(options), text)

describe("the options of a PostgreSQL layer", () => {
  it.live("an option beside a url replaces that part of the url, and the listen URL inherits it", () =>
    assertWorks(
      {
        url: "postgres://stranger:wrong@nowhere.invalid:1/missing?application_name=mine",
        host: "127.0.0.1",
        port: server.port,
        user: "app",
        password: Redacted.make(SECRET),
        database: "other",
        listen: { url: `postgres://${address}?application_name=listener` }
      },
      untilRows(
        "SELECT FROM pg_stat_activity WHERE datname = 'other' HAVING array_agg(application_name) @> '{mine,listener}'"
      )
    ))

  it.live("the environment supplies what the url leaves out", () => {
    const variables = {
      PGPORT: server.port,
      PGUSER: "app",
      PGPASSWORD: SECRET,
      PGDATABASE: "missing",
      PGAPPNAME: "env"
    }
    for (const [name, value] of Object.entries(variables)) vi.stubEnv(name, String(value))
    return assertWorks(
      { url: "postgres://127.0.0.1/other" },
      untilRows("SELECT FROM pg_stat_activity WHERE application_name = 'env' AND usename = 'app'")
    )
  })

  it.live("a setting that cannot be used is rejected by name, and no error shows the password", () =>
    Effect.gen(function*() {
      const withPassword = url.replace("app@", `app:${SECRET}@`)
      const parameters = {
        "sslmod=require": "parameter sslmod of url",
        "sslaccept=strict&sslmode=no-verify": "sslaccept=strict needs",
        "sslaccept=strict&sslmode=disable": "sslaccept needs TLS",
        "sslmode=always": "sslmode of url must be",
        "target_session_attrs=standby": "target_session_attrs",
        "channel_binding=require&sslmode=disable": "channel_binding needs TLS",
        "application_name=a%00user%00postgres": "url must have the form",
        "host=a:1,b:2": "must not include a port",
        "query_timeout=5": "query_timeout",
        "connect_timeout=soon": "connect_timeout",
        "sslrootcert=/missing": "sslrootcert",
        "port=1,2": "port",
        "options=-c%20missing=1": "options",
        [`password=a&${SECRET}=b`]: "parameter after password"
      }
      for (const [query, text] of Object.entries(parameters)) {
        yield* assertRejects({ url: `${withPassword}?${query}` }, text)
      }
      yield* assertRejects({ connectionString: withPassword }, "connectionString")
      yield* assertRejects({ url, password: () => SECRET }, "password must be")
      yield* assertRejects({ url, port: 0 }, "port")
      yield* assertRejects({ url, migrate: "false" }, "migrate")
      yield* assertRejects({ url: `${url}?sslmode=require`, ssl: false }, "ssl contradicts sslmode")
      yield* assertRejects({ url: `${url}?sslmode=disable`, ssl: { ca: "" } }, "ssl contradicts sslmode")
      yield* assertRejects({ url, ssl: { cert: SECRET, key: SECRET } }, "ssl is invalid")
      yield* assertRejects({ url, listen: { url, password: SECRET } }, "password in listen")
      yield* assertRejects({ url, listen: { url: `${url}?pool=1` } }, "pool of listen.url")
      yield* assertFails(
        SqliteBackend.layer({ filename: path.join(server.folder, "a.db"), readonly: true } as never),
        "readonly"
      )
      yield* assertFails(FoundationDbBackend.layer({ clusterfile: "fdb.cluster" } as never), "clusterfile")
      vi.stubEnv("PGSERVICE", "mine")
      yield* assertRejects({ url }, "PGSERVICE")
    }))

  it.live("an error of configuration is not Unavailable, and says what to do", () =>
    Effect.gen(function*() {
      yield* assertRejects({ url, password: `${SECRET}!` }, "check the user name and password")
      yield* assertRejects({ url }, "requires a password")
      yield* assertRejects({ url, password: SECRET, database: "missing" }, "Create it")
      yield* assertRejects({ url, password: SECRET, database: "closed" }, "does not accept connections")
      yield* assertRejects({ url, user: "secure" }, "Add sslmode=verify-full")
      yield* assertRejects({ url, ssl: true }, "enable TLS")
    }))

  const withTls = hasOpenSsl ? it.live : it.live.skip
  withTls("ssl.ca beside a url with an sslmode verifies the server", () =>
    Effect.gen(function*() {
      yield* Effect.promise(() => setSetting(server, "ssl", "on"))
      const secure = url.replace("app@", "secure@")
      const ssl = { ca: fs.readFileSync(certificate, "utf8") }
      yield* assertWorks({ url: `${secure}?sslmode=verify-full`, ssl })
      yield* assertWorks({ url: `${secure}?sslmode=no-verify` })
      yield* assertWorks({ url: `${url}?sslrootcert=${certificate}&channel_binding=prefer`, password: SECRET })
      yield* assertRejects({ url: `${secure}?sslmode=require` }, "ssl.ca")
      yield* assertRejects({ url: secure, host: "localhost", ssl }, "host name")
      yield* assertWorks({ url: `${secure}?sslmode=verify-ca&uselibpqcompat=true`, host: "localhost", ssl })
    }))

  withTls(
    "following the advice of each error leads to a server that requires TLS and has its own CA",
    () =>
      Effect.gen(function*() {
        yield* Effect.promise(() => setSetting(server, "ssl", "on"))
        const options = { url, user: "secure" }
        yield* assertRejects(options, "PGSSLMODE=verify-full")
        vi.stubEnv("PGSSLMODE", "verify-full")
        yield* assertRejects(options, "sslrootcert")
        yield* assertWorks({ ...options, url: `${url}?sslrootcert=${certificate}` })
        yield* assertRejects(options, "sslmode=no-verify")
        yield* assertWorks({ ...options, url: `${url}?sslmode=no-verify` })
      })
  )

  withTls(
    "channel_binding=require connects only with channel binding, and reveals no password otherwise",
    () =>
      Effect.gen(function*() {
        yield* Effect.promise(() => setSetting(server, "ssl", "on"))
        const options = { url: `${url}?sslmode=no-verify&channel_binding=require`, password: SECRET }
        yield* assertWorks(options)
        yield* assertRejects({ ...options, user: "secure" }, "channel_binding=require")
        yield* assertRejects({ ...options, user: "cleartext" }, "channel_binding=require")
        // The server logs this for any password that it receives, because the role has none.
        yield* assertRejects({ url: `${url}?sslmode=no-verify`, user: "cleartext", password: SECRET }, "28P01")
        const log = fs.readFileSync(path.join(server.folder, "server.log"), "utf8")
        assert.lengthOf(log.match(/authentication failed for user "cleartext"/g)!, 1)
      })
  )

  withTls("TLS is never weaker than the configuration asks for", () =>
    Effect.gen(function*() {
      yield* Effect.promise(() => setSetting(server, "ssl", "on"))
      const secure = url.replace("app@", "secure@")
      const libpq = `${secure}?uselibpqcompat=true`
      yield* assertRejects({ url: `${libpq}&sslmode=require&sslrootcert=system` }, "sslrootcert=system")
      yield* assertRejects({ url: `${secure}?sslmode=no-verify&sslrootcert=system` }, "sslrootcert=system")
      for (const ca of ["", certificate, []]) {
        yield* assertRejects({ url: `${libpq}&sslmode=verify-ca`, ssl: { ca } }, "must contain a certificate")
      }
      vi.stubEnv("NODE_TLS_REJECT_UNAUTHORIZED", "0")
      yield* assertRejects({ url: `${secure}?sslmode=verify-full` }, "ssl.ca")
      for (const variable of ["PGREQUIRESSL", "PGSSLMINPROTOCOLVERSION", "PGSSLCRLDIR", "PGREQUIREPEER"]) {
        vi.stubEnv(variable, "1")
        yield* assertRejects({ url: secure }, variable)
        vi.unstubAllEnvs()
      }
    }))

  withTls("ssl.servername is the name that the server's certificate must list", () =>
    Effect.gen(function*() {
      yield* Effect.promise(() => setSetting(server, "ssl", "on"))
      const ca = fs.readFileSync(certificate, "utf8")
      yield* assertWorks({ url, user: "secure", host: "localhost", ssl: { ca, servername: "test" } })
      yield* assertRejects({ url, user: "secure", host: "localhost", ssl: { ca, servername: "other" } }, "host name")
    }))

  it("the URLs that managed services hand out are accepted", () => {
    const hosts = {
      "u:p@ep-1.neon.tech/db?sslmode=require&channel_binding=require&options=endpoint%3Dep-1": "ep-1.neon.tech",
      "postgres.ref:p@pooler.supabase.com:6543/postgres?pgbouncer=true": "pooler.supabase.com",
      "postgres.ref:p@pooler.supabase.com:6543/postgres?sslmode=require&supa=base-pooler.x": "pooler.supabase.com",
      "u:p@/db?host=/cloudsql/project:region:name": "/cloudsql/project:region:name",
      "account@project.iam:p@%2Fcloudsql%2Fproject%3Aregion%3A1/db": "/cloudsql/project:region:1",
      "u%40name:p%2F@name.postgres.database.azure.com/db?ssl=true": "name.postgres.database.azure.com"
    }
    for (const [rest, host] of Object.entries(hosts)) {
      assert.strictEqual(toSettings({ url: `postgresql://${rest}` }).connection.addresses[0]!.host, host)
    }
  })
})

describe("settings that are not the layer's", () => {
  it.live("the type parsers and defaults of pg change nothing", () =>
    Effect.gen(function*() {
      const [before, parseBool] = [{ ...defaults }, types.getTypeParser(16)]
      yield* Effect.addFinalizer(() =>
        Effect.sync(() => {
          Object.assign(defaults, { replication: undefined }, before)
          types.setTypeParser(16, parseBool)
        })
      )
      types.setTypeParser(16, (text) => text)
      Object.assign(defaults, {
        ssl: true,
        binary: true,
        database: "missing",
        password: SECRET,
        options: "-c missing=1",
        replication: "true",
        query_timeout: 1
      })
      yield* assertWorks({ url: `postgres://postgres@${address}` })
      yield* assertRejects({ url }, "requires a password")
    }))

  it.live("the settings of the role change nothing", () =>
    Effect.gen(function*() {
      const settings = {
        search_path: "''",
        bytea_output: "escape",
        DateStyle: "'German, DMY'",
        IntervalStyle: "iso_8601",
        TimeZone: "'Asia/Kathmandu'",
        extra_float_digits: "-15",
        client_encoding: "LATIN1",
        standard_conforming_strings: "off",
        backslash_quote: "off",
        array_nulls: "off",
        transform_null_equals: "on",
        quote_all_identifiers: "on",
        row_security: "off",
        default_transaction_isolation: "serializable",
        default_transaction_deferrable: "on",
        client_min_messages: "debug1",
        statement_timeout: "200",
        lock_timeout: "1",
        idle_in_transaction_session_timeout: "200"
      }
      yield* run("CREATE ROLE unusual LOGIN IN ROLE app")
      yield* run(Object.entries(settings).map(([name, value]) => `ALTER ROLE unusual SET ${name} = ${value}`).join(";"))
      const schema = `${freshSchema()} ü'`
      const tenant = yield* tenantOn(PostgresBackend.layer({ url, user: "unusual", schema }))
      yield* Effect.provide(writeAndRead, tenant)
      yield* run(
        `CREATE FUNCTION public.slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.25); RETURN NULL; END'; ` +
          `CREATE TRIGGER slow AFTER INSERT ON "${schema}".conflict_log EXECUTE FUNCTION public.slow()`
      )
      const slow = Effect.all([
        Transaction.get(["a"]),
        Effect.sleep(250),
        Transaction.get(["b"]),
        Transaction.add(["n"], 1)
      ])
      yield* Effect.provide(Tenant.transact(slow), tenant)
      yield* run("ALTER ROLE unusual SET default_transaction_read_only = on")
      yield* assertFails(
        PostgresBackend.layer({ url, user: "unusual", schema }),
        "default_transaction_read_only",
        "ReadOnly"
      )
    }))
})

describe("a password effect", () => {
  class Vault extends Context.Service<Vault, { token: string }>()("Vault") {}

  it.live("a password effect runs with its services for each new connection", () =>
    Effect.gen(function*() {
      const vault = { token: "first" }
      const password = Effect.map(Vault, ({ token }) => Redacted.make(token))
      const backend = PostgresBackend.layerConfig({ url: Config.succeed(url.replace("app@", "rotated@")), password })
      const tenant = yield* tenantOn(Layer.provide(backend, Layer.succeed(Vault, vault)))
      yield* Effect.provide(writeAndRead, tenant)
      yield* run(`ALTER ROLE rotated PASSWORD '${vault.token = "second"}'`)
      yield* run("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'rotated'")
      yield* Effect.provide(writeAndRead, tenant)
    }))

  it.live("a password effect that fails, dies or returns an expired password is run again", () => {
    const failures = [Effect.fail("sealed"), Effect.die("broken"), Effect.succeed("expired")]
    return assertWorks({ url, password: Effect.suspend(() => failures.shift() ?? Effect.succeed(SECRET)) })
  })

  it.live("a password effect that keeps failing or never ends fails the layer with a typed error", () =>
    Effect.gen(function*() {
      const layer = (password: Effect.Effect<string, string>) =>
        PostgresBackend.layer({ url, password, connectTimeout: 50 })
      yield* assertFails(layer(Effect.fail("sealed")), "password failed: sealed", "Unavailable")
      yield* assertFails(layer(Effect.uninterruptible(Effect.never)), "did not finish within 50 ms", "Unavailable")
      yield* assertRejects({ url, password: Effect.succeed({ token: SECRET }) }, "must return a string")
      yield* assertRejects({ url, password: Effect.succeed(`${SECRET}!`) }, "check the user name and password")
    }))
})

describe("several hosts", () => {
  it("a url lists hosts as libpq does", () => {
    const addresses = (url: string) =>
      toSettings({ url }).connection.addresses.map(({ host, port }) => `${host} ${port}`)
    assert.deepStrictEqual(addresses("postgresql://u:p@a:1,[::1]:2,b,%2Frun/db"), [
      "a 1",
      "::1 2",
      "b 5432",
      "/run 5432"
    ])
    assert.deepStrictEqual(addresses("postgres:///db?host=a,::1&port=1,2&target_session_attrs=primary"), [
      "a 1",
      "::1 2"
    ])
    assert.deepStrictEqual(addresses("postgres://a,b/db?port=7"), ["a 7", "b 7"])
  })

  it.live(
    "a layer skips dead, silent and standby hosts, and after a failover also a host with another store",
    () =>
      Effect.gen(function*() {
        const primary = yield* scopedServer(() => startServer())
        const standby = yield* scopedServer(() => startStandby(primary))
        const silent = yield* scopedProxy(server)
        silent.silence("all")
        const schema = freshSchema()
        yield* run(PostgresBackend.sql(schema))
        // With this timeout, the test ends only if the layer does not wait for the silent host.
        const layer = (...ports: ReadonlyArray<number>) =>
          PostgresBackend.layer({
            url: `postgres://postgres@${
              ports.map((port) => `127.0.0.1:${port}`)
            }/postgres?target_session_attrs=read-write`,
            schema,
            connectTimeout: "1 hour"
          })
        yield* assertFails(layer(standby.port, standby.port), "standby", "ReadOnly")
        const foreign = yield* scopedProxy(server)
        foreign.refuse()
        const toStandby = yield* scopedProxy(standby)
        const tenant = yield* tenantOn(layer(1, foreign.port, silent.port, toStandby.port, primary.port))
        yield* Effect.provide(Tenant.transact(Transaction.set(["kept"], value)), tenant)
        foreign.resume()
        yield* Effect.promise(primary.kill)
        // The standby is promoted only after the layer has found it to be one.
        let isRejected = false
        toStandby.onConnection(({ onClose }) => onClose(() => isRejected = true))
        const writing = yield* Effect.forkChild(Effect.provide(writeAndRead, tenant))
        yield* untilTrue(() => isRejected)
        yield* Effect.promise(standby.promote)
        yield* Fiber.join(writing)
        assert.deepStrictEqual(yield* Effect.provide(Tenant.transact(Transaction.get(["kept"])), tenant), value)
        yield* untilTrue(() => foreign.connections().length === 0)
        assert.isEmpty(yield* run(`SELECT FROM ${schema}.data`))
      }),
    120_000
  )
})
