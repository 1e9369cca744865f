/** Tests that the password in a store string never appears in output or errors, whichever argument contains it. */
import { assert, describe, it } from "@effect/vitest"
import { Cause, ConfigProvider, Effect, Exit, Layer } from "effect"
import { FoundationDbBackend, PostgresBackend, SqliteBackend, Tenant } from "effect-dgen"
import * as fs from "node:fs"
import * as path from "node:path"
import { inspect } from "node:util"
import { runTo } from "../../../src/internal/tools/cli/rootCommand.ts"
import { parseStore } from "../../../src/internal/tools/cli/stores.ts"
import { temporaryFolder } from "../../support/temporary.ts"

const folder = temporaryFolder()
const filename = path.join(folder, "app.db")
const store = `sqlite:${filename}`

const createStore = Effect.scoped(Layer.build(Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename }))))

/** PostgreSQL URLs in which a lenient parser would read all or part of the password as another component. */
const AMBIGUOUS_URLS = [
  "postgres:host=h password=hunter2",
  "postgres:me:hunter2@h/db",
  "postgres://me:hunter2",
  "postgres://me:hunter2@h:99999/db",
  "postgres://me:1/hunter2@h/db",
  "postgres://me:1?hunter2@h/db",
  "postgres://me:1?a=hunter2@h/db",
  "postgres://me:1#hunter2@h/db",
  "postgres://me:p@hunter2/x@h/db",
  "postgres://me%3Ahunter2@h/db",
  "postgres://h;password=hunter2/db",
  "postgres://h/db&password=hunter2",
  "postgres://h/db password=hunter2",
  "postgres://h/db?dgen_schema=app?password=hunter2",
  "postgres://h/db?host=h password=hunter2",
  "postgres://h/db?sslcert=/a;password=hunter2",
  "postgres:///me:hunter2@h/db"
]

const INVALID_STORE_STRINGS = [
  ...AMBIGUOUS_URLS,
  "host=h password=hunter2",
  "Host=h;Pwd=hunter2",
  " postgres://h/db?password=hunter2",
  "POSTGRES://me:hunter2@h/db",
  "postgress://h/db?password=hunter2",
  "jdbc:postgresql://h/db?password=hunter2",
  "sqlite:host=h password=hunter2",
  "sqlite://me:hunter2@h/db",
  `sqlite:${folder}/other.db?password=hunter2`,
  "foundationdb:cluster:hunter2@10.0.0.1:4500"
]

/** Runs a command that must fail. Returns its output, followed by its error with the stack and causes. */
const failureOutput = Effect.fnUntraced(function*(args: ReadonlyArray<string>, env: Record<string, string> = {}) {
  const texts: Array<string> = []
  const stream = { write: (text: string) => texts.push(text) }
  const exit = yield* runTo(args, { out: stream, err: stream }).pipe(
    Effect.provide(ConfigProvider.layer(ConfigProvider.fromEnv({ env }))),
    Effect.exit
  )
  assert.isTrue(Exit.isFailure(exit), args.join(" "))
  return `${texts.join("")}${formatFailure(exit)}`
})

const formatFailure = (exit: Exit.Exit<unknown, unknown>): string =>
  Exit.isFailure(exit) ? `${Cause.pretty(exit.cause)}${inspect(Cause.squash(exit.cause), { depth: 10 })}` : ""

describe("store strings", () => {
  it.effect("an invalid store string is never echoed and creates no file", () =>
    Effect.gen(function*() {
      yield* createStore
      const files = fs.readdirSync(folder)
      for (
        const text of [...INVALID_STORE_STRINGS, "hunter2", "redis:hunter2", `sqlite:${folder}/other.db?key=hunter2`]
      ) {
        const outputs = yield* Effect.all([
          failureOutput(["tenants", "list"], { EFFECT_DGEN_STORE: text }),
          failureOutput(["tenants", "stats", "--json", "--tenant", "app", "--store", text]),
          failureOutput(["vacuum", `--store=${text}`]),
          failureOutput(["dashboard", "--tenant", "app", "--store", text]),
          failureOutput(["copy", "--tenant", "app", "--from", text, "--to", store]),
          failureOutput(["copy", "--tenant", "app", "--from", store, "--to", text])
        ])
        for (const output of outputs) {
          assert.notInclude(output, "hunter2", text)
          assert.include(output, "UsageError", text)
        }
      }
      assert.deepStrictEqual(fs.readdirSync(folder), files)
    }))

  it.effect("a store string passed as a different argument is never echoed", () =>
    Effect.gen(function*() {
      yield* createStore
      const storeArgs = ["--store", store, "--tenant", "app"]
      for (const text of ["postgres://me:hunter2@h/db", "host=h password=hunter2", "mysql://h/db?pass=hunter2"]) {
        const outputs = yield* Effect.all([
          failureOutput([text]),
          failureOutput(["tenants", "stats", text]),
          failureOutput(["tenants", "stats", "--stor", text]),
          failureOutput(["tenants", "stats", `--stor=${text}`]),
          failureOutput(["tenants", "stats", `--store ${text}`]),
          failureOutput(["tenants", "stats", `--${text}`]),
          failureOutput(["tenants", "stats", "--store", ...`x ${text}`.split(" ")]),
          failureOutput(["tenants", "stats", "--store", store, "--tenant", text]),
          failureOutput(["tenants", "stats", "--store", store], { EFFECT_DGEN_TENANT: text }),
          failureOutput(["jobs", "types", "--limit", text, ...storeArgs]),
          failureOutput(["jobs", "types", "--cursor", text, ...storeArgs]),
          failureOutput(["jobs", "get", text, "1", ...storeArgs]),
          failureOutput(["--completions", text])
        ])
        for (const output of outputs) assert.notInclude(output, "hunter2", text)
      }
      assert.notInclude(yield* failureOutput(["tenants", "stats", "--store", "postgres://me:a", "hunter2"]), "hunter2")
    }))

  it.effect("the display name of a valid store omits the password", () =>
    Effect.gen(function*() {
      const names = {
        "postgres://me:hunter2@h:5/db": "postgres://me@h:5/db",
        "postgres://me:a@b:hunter2@h/db\n": "postgres://me@h/db",
        "postgresql://[::1]/db?password=a=@hunter2&sslpassword=hunter2&dgen_schema=s":
          "postgresql://[::1]/db, schema s",
        "postgres://me:hunter2@/db?host=/run/postgresql": "postgres://me@/db"
      }
      for (const [text, name] of Object.entries(names)) {
        assert.strictEqual((yield* parseStore("store", text, { mustExist: true })).name, name)
      }
    }))

  it.effect("a backend layer rejects a misplaced or ambiguous connection string without echoing it", () =>
    Effect.gen(function*() {
      const url = "postgres://me:hunter2@h/db"
      const layers = [
        ...INVALID_STORE_STRINGS.map((url) => PostgresBackend.layer({ url })),
        ...AMBIGUOUS_URLS.map((url) => PostgresBackend.layer({ listen: { url } })),
        ...["host", "database", "user", "schema"].map((option) => PostgresBackend.layer({ [option]: url })),
        SqliteBackend.layer({ filename: url }),
        FoundationDbBackend.layer({ clusterFile: url })
      ]
      for (const layer of layers) {
        const output = formatFailure(yield* Effect.exit(Effect.scoped(Layer.build(layer))))
        assert.include(output, "InvalidArgument")
        assert.notInclude(output, "hunter2")
      }
    }))
})
