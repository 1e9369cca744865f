/** The problem and the log line that name what blocks vacuum. */
import { assert, it } from "@effect/vitest"
import { type Duration, Effect, Layer, Logger } from "effect"
import { Admin, PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { Client } from "pg"
import { vi } from "vitest"
import { until, untilTrue } from "../../support/until.ts"
import { run as runCli } from "../../tools/cli/run.ts"
import { mountDashboard } from "../../tools/dashboard/support.ts"
import { scopedServer, setSetting, startServer, startStandby } from "./throwawayServer.ts"

const write = Tenant.transact(Transaction.set(["a"], Uint8Array.of(1)))

const blockers = (olderThan: Duration.Input = 0) =>
  Effect.map(
    Effect.andThen(write, Admin.tenants.problems({ olderThan })),
    ({ items }) => items.map(({ _tag, description, remedy }) => `${_tag}: ${description} ${remedy}`).join("\n")
  )

const untilBlocker = (pattern: RegExp) => until(blockers(), (text) => pattern.test(text))

const holdSnapshot = Effect.fnUntraced(function*(url: string) {
  const client = new Client({ connectionString: url, application_name: "pg_dump" })
  client.on("error", () => {})
  yield* Effect.acquireRelease(Effect.promise(() => client.connect()), () => Effect.promise(() => client.end()))
  yield* Effect.promise(() => client.query("BEGIN ISOLATION LEVEL REPEATABLE READ"))
  return (yield* Effect.promise(() => client.query("SELECT pg_backend_pid() AS pid"))).rows[0].pid as number
})

it.live("a problem and a log line name the session, prepared transaction, standby or slot that blocks vacuum", () =>
  Effect.gen(function*() {
    // A blocker affects all databases, so the test starts its own server.
    const server = yield* scopedServer(() => startServer())
    // A standby needs the same setting, and copies it only from the files.
    yield* Effect.promise(() =>
      server.run("ALTER SYSTEM SET max_prepared_transactions = 1").then(server.end).then(server.start)
    )
    const run = (text: string) => Effect.promise(() => server.run(text))
    yield* run("CREATE ROLE app LOGIN; GRANT CREATE ON DATABASE postgres TO app")
    const logged: Array<string> = []
    const application = Tenant.layer(["shop"]).pipe(
      Layer.provide(PostgresBackend.layer({ url: server.url.replace("postgres@", "app@") })),
      Layer.provide(Logger.layer([Logger.make(({ message }) => void logged.push(String(message)))]))
    )
    const cli = (...args: ReadonlyArray<string>) =>
      runCli(["tenants", "problems", "--store", server.url, "--tenant", "shop", ...args], { write: () => true })

    yield* Effect.provide(
      Effect.gen(function*() {
        yield* Effect.scoped(Effect.gen(function*() {
          const pid = yield* holdSnapshot(server.url)
          const named = new RegExp(
            `session \\(pid ${pid}, role postgres, application "pg_dump".*terminate_backend\\(${pid}\\)`,
            "s"
          )
          yield* untilBlocker(named)
          assert.strictEqual(yield* blockers("1 hour"), "")
          assert.match(yield* cli("--older-than", "0 seconds"), named)
          // The application's role cannot see when the session began, so the number of transactions decides.
          yield* run("DO $$ BEGIN FOR n IN 1..6000 LOOP PERFORM pg_current_xact_id(); COMMIT; END LOOP; END $$")
          const request = yield* mountDashboard({ path: "/ops", authorize: () => Effect.succeed(true) })
          const response = yield* request("/ops/api/problems")
          assert.include(yield* Effect.promise(() => response.text()), `pid ${pid}`)
          // A blocker is logged once it is known to have lasted.
          const now = performance.now.bind(performance)
          yield* Effect.acquireRelease(
            Effect.sync(() => vi.spyOn(performance, "now").mockImplementation(() => now() + 30_000)),
            (spy) => Effect.sync(() => spy.mockRestore())
          )
          yield* write
          yield* untilTrue(() => logged.some((line) => named.test(line)))
        }))
        yield* until(blockers(), (text) => text === "")

        yield* run("BEGIN; PREPARE TRANSACTION 'transfer-7'")
        yield* untilBlocker(
          /prepared transaction \('transfer-7' in database postgres\).*ROLLBACK PREPARED 'transfer-7'/
        )
        yield* run("ROLLBACK PREPARED 'transfer-7'")

        const standby = yield* scopedServer(() => startStandby(server, "asynchronous"))
        yield* Effect.promise(() => setSetting(standby, "wal_receiver_status_interval", "1s"))
        yield* Effect.promise(() => setSetting(standby, "hot_standby_feedback", "on"))
        yield* holdSnapshot(standby.url)
        yield* untilBlocker(/standby \(pid \d+, role postgres, application "standby_\d+".*hot_standby_feedback/)
        yield* run("SELECT pg_create_physical_replication_slot('reports')")
        yield* Effect.promise(() => setSetting(standby, "primary_slot_name", "reports"))
        yield* untilBlocker(/replication slot \(reports\).*pg_drop_replication_slot\('reports'\)/)

        // Some servers hide these views. The other problems must still be listed.
        yield* run("REVOKE SELECT ON pg_stat_replication FROM PUBLIC")
        yield* untilBlocker(/replication slot \(reports\)/)
        yield* run("REVOKE SELECT ON pg_replication_slots FROM PUBLIC")
        assert.strictEqual(yield* blockers(), "")
        yield* untilTrue(() => logged.some((line) => line.includes("may not look for what blocks vacuum")))
      }),
      application
    )
  }))
