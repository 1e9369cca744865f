/** Copying a tenant into and out of PostgreSQL with the CLI. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { PostgresBackend, SqliteBackend, Tenant, Transaction } from "effect-dgen"
import { statSync } from "node:fs"
import * as path from "node:path"
import { Ledger, ledger, ledgerActions } from "../../server/ledger.ts"
import { deadPort } from "../../support/deadPort.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { run } from "../../tools/cli/run.ts"
import { server } from "./support.ts"

const silent = { write: () => {} }

describe("the copy and sql commands on PostgreSQL", () => {
  it.live("copy moves a tenant into and out of PostgreSQL, and its server then handles the queued messages", () =>
    Effect.gen(function*() {
      const folder = temporaryFolder()
      const [first, last] = [path.join(folder, "first.db"), path.join(folder, "last.db")]
      const tenant = Tenant.layer(["app"])
      const items = Array.from({ length: 40 }, (_, i) => `item ${i}`)
      yield* Effect.forEach(items, (item) => Tenant.transact(Ledger.castTx("Record", { item })), { discard: true })
        .pipe(
          Effect.andThen(Tenant.transact(Transaction.set(["long", "k".repeat(3_000)], new Uint8Array(50_000)))),
          Effect.provide(Layer.provide(tenant, SqliteBackend.layer({ filename: first })))
        )
      const url = server.url.replace("postgres@", "postgres:secret@")
      const importOutput = yield* run(
        ["copy", "--from", `sqlite:${first}`, "--to", `${url}?dgen_schema=copied`, "--tenant", "app", "--quiet"],
        silent
      )
      const exportOutput = yield* run(
        ["copy", "--from", `${url}?dgen_schema=copied`, "--to", `sqlite:${last}`, "--tenant", "app", "--quiet"],
        silent
      )
      if (process.platform !== "win32") assert.strictEqual(statSync(last).mode & 0o777, 0o600)
      // The first copy has added its audit record.
      const verifiedRows = (output: string) => Number(/^copied and verified (\d+) rows/.exec(output)![1])
      assert.strictEqual(verifiedRows(exportOutput), verifiedRows(importOutput) + 1)
      const recorded = yield* Effect.gen(function*() {
        const running = yield* Ledger.start(ledger(), { tuid: ["Ledger"] }).pipe(Effect.provide(ledgerActions()))
        yield* running.cast("Record", { item: "new" })
        return yield* running.call("Items")
      }).pipe(
        Effect.scoped,
        Effect.provide(Layer.provide(tenant, PostgresBackend.layer({ url, schema: "copied" })))
      )
      assert.deepStrictEqual(recorded, [...items, "new"])
    }))

  it.live(
    "copy recognises one PostgreSQL schema under another URL, and distinguishes two schemas",
    () =>
      Effect.gen(function*() {
        const inSchema = (schema: string) =>
          Effect.provide(
            Layer.provide(Tenant.layer(["app", "old"]), PostgresBackend.layer({ url: server.url, schema }))
          )
        for (const schema of ["effect_dgen", "other"]) {
          yield* inSchema(schema)(Tenant.transact(Transaction.set([schema], Uint8Array.of(1))))
        }
        const copyTo = (url: string, tenant: string) =>
          run(
            [
              "copy",
              "--from",
              server.url,
              "--to",
              url,
              "--tenant",
              "app/old",
              "--to-tenant",
              tenant,
              "--restart",
              "--yes"
            ],
            silent
          )
        const alias = server.url.replace("postgres:", "postgresql:").replace("127.0.0.1", "localhost")
        for (const tenant of ["app", "app/old", "app/old/below"]) {
          assert.include((yield* Effect.flip(copyTo(`${alias}?dgen_schema=effect_dgen`, tenant))).message, "overlap")
        }
        yield* copyTo(`${alias}?dgen_schema=other`, "app/old")
        for (const schema of ["effect_dgen", "other"]) {
          const rows = yield* inSchema(schema)(Tenant.transact(Transaction.getRange([])))
          assert.deepStrictEqual(rows.map(({ key }) => key), [["effect_dgen"]])
        }
      }),
    60_000
  )

  it.effect("the sql command prints the schema creation script", () =>
    Effect.gen(function*() {
      assert.strictEqual(yield* run(["sql", "--schema", "mine"], silent), PostgresBackend.sql("mine"))
      assert.include(PostgresBackend.sql("mine"), "CREATE SCHEMA IF NOT EXISTS \"mine\"")
    }))

  it.effect("a copy error does not show the password of a PostgreSQL URL", () =>
    Effect.gen(function*() {
      const url = `postgres://me:secret@127.0.0.1:${yield* Effect.promise(deadPort)}/app`
      const error = yield* Effect.flip(
        run(["copy", "--from", url, "--to", url, "--tenant", ""], silent)
      )
      assert.notInclude(error.message, "secret")
    }))
})
