/** The CLI on a PostgreSQL store that an application is using. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { Admin, PostgresBackend, Tenant } from "effect-dgen"
import { allRows, populate } from "../../tools/admin/populated.ts"
import { run } from "../../tools/cli/run.ts"
import { Cart, paymentGateway, seedJobs, seedStuckCarts, test, until } from "../../tools/dashboard/support.ts"
import { backends, layer, server, uniqueName } from "./support.ts"

const GUEST_ROLE = uniqueName("guest")

const store = ["--store", server.url, "--tenant", "shop/1"]

const cli = (...args: ReadonlyArray<string>) => run([...args, ...store], { write: () => true })

const cliJson = (...args: ReadonlyArray<string>) =>
  Effect.map(cli(...args, "--json"), (text) => text.trim().split("\n").map((line): any => JSON.parse(line)))

const cartRow = (n: number) =>
  Effect.map(Tenant.transact(Admin.servers.list({ prefix: ["cart", n] })), ({ items }) => items[0])

describe("the CLI on PostgreSQL", () => {
  it.live("the sql command rejects a schema name that contains a dollar quote", () =>
    Effect.map(
      Effect.flip(run(["sql", "--schema", "a$$b"], { write: () => true })),
      (error) => assert.include(error.message, "schema must")
    ))

  it.live("the URL of an ORM puts no table into the ORM's schema, and the CLI finds the same store", () =>
    Effect.gen(function*() {
      const query = (text: string) => Effect.promise(() => server.run(text))
      const create = (name: string, options: PostgresBackend.Options) =>
        Effect.scoped(Layer.build(Layer.provide(Tenant.layer([name]), PostgresBackend.layer(options))))
      const list = (url: string) => run(["tenants", "list", "--store", url], { write: () => true })
      yield* query("CREATE SCHEMA orm; CREATE TABLE orm.meta (id int)")
      const parameters = [
        "schema=public&connection_limit=1&pool_timeout=0",
        "schema=orm",
        "currentSchema=orm&search_path=orm&options=-c%20search_path%3Dorm"
      ]
      for (const url of parameters.map((text) => `${server.url}?${text}`)) {
        yield* create("beside-orm", { url, listen: { url } })
        assert.include(yield* list(url), "beside-orm")
      }
      const tables = yield* query("SELECT tablename FROM pg_tables WHERE schemaname IN ('public', 'orm')")
      assert.deepStrictEqual(tables, [{ tablename: "meta" }])
      yield* create("elsewhere", { url: server.url, schema: "chosen" })
      assert.include(yield* list(`${server.url}?schema=chosen`), "elsewhere")
    }))

  it.live("a command with a misspelt PostgreSQL schema creates no store and names no other", () =>
    Effect.gen(function*() {
      yield* Effect.scoped(backends(1, "billing"))
      const misspelt = `${server.url}?dgen_schema=biling`
      const commands = [
        ["tenants", "list", "--store", misspelt],
        ["vacuum", "--store", misspelt],
        ["jobs", "pause", "llm", "--tenant", "app", "--store", misspelt],
        ["copy", "--tenant", "app", "--from", misspelt, "--to", `${server.url}?dgen_schema=biling_copy`]
      ]
      for (const args of commands) {
        const error = yield* Effect.flip(run(args, { write: () => true }))
        assert.include(error.message, "there is no store in schema biling")
        assert.notInclude(error.message, "billing")
      }
      assert.isEmpty(yield* Effect.promise(() => server.run("SELECT 1 FROM pg_namespace WHERE nspname LIKE 'biling%'")))
    }))

  it.live("a command with an unknown name changes no row of a PostgreSQL store", () =>
    Effect.gen(function*() {
      yield* populate(["shop"])
      const before = yield* allRows
      for (
        const command of [
          "jobs pause lmm --tenant shop",
          "servers kill Cart aad --yes --tenant shop",
          "tenants stats --tenant shpo"
        ]
      ) {
        const args = [...command.split(" "), "--store", `${server.url}?dgen_schema=names`]
        assert.include((yield* Effect.flip(run(args, { write: () => true }))).message, "there is no")
      }
      assert.deepStrictEqual(yield* allRows, before)
    }).pipe(Effect.provide(PostgresBackend.layer({ url: server.url, schema: "names" }))))

  it.live("PostgresBackend.vacuum refuses options that allow only reading", () =>
    Effect.gen(function*() {
      yield* Effect.scoped(backends(1, "only_read"))
      const error = yield* Effect.flip(PostgresBackend.vacuum({ url: server.url, schema: "only_read", readOnly: true }))
      assert.strictEqual(error.reason._tag, "ReadOnly")
    }))

  it.live("the vacuum command fails for a role whose VACUUM PostgreSQL would skip", () =>
    Effect.gen(function*() {
      yield* Effect.scoped(backends(1, "foreign_owner"))
      yield* Effect.promise(() => server.run(`CREATE ROLE ${GUEST_ROLE} LOGIN IN ROLE pg_read_all_data`))
      const url = `${server.url}?dgen_schema=foreign_owner&user=${GUEST_ROLE}`
      const error = yield* Effect.flip(run(["vacuum", "--store", url], { write: () => true }))
      assert.include(error.message, "may not vacuum")
    }))

  test(
    "the CLI inspects and repairs servers and jobs on PostgreSQL",
    Effect.gen(function*() {
      yield* seedStuckCarts()
      yield* seedJobs()
      yield* until(cartRow(1), (row) => row?.deadLetters === 1)
      yield* until(cartRow(2), (row) => row?.lock !== undefined && row.queueLength === 2)
      const stuck = yield* cliJson("servers", "list", "--stuck")
      assert.deepStrictEqual(stuck.map(({ tuid }) => tuid?.text), ["[\"cart\",1]", undefined])
      assert.deepInclude((yield* cliJson("servers", "get", "Cart", "[\"cart\",2]"))[0].lock, {
        tag: "Check",
        kind: "cast"
      })
      assert.strictEqual((yield* cliJson("servers", "queue", "Cart", "[\"cart\",2]")).length, 2)
      assert.include(yield* cli("dead-letters", "list", "Cart", "[\"cart\",1]"), "the gateway refused first")
      assert.match(yield* cli("tenants", "stats"), /^Cart +hosted .* 1$/m)
      assert.include(yield* cli("jobs", "types"), "letters")
      assert.include(yield* cli("tenants", "check"), "no problems found")
      paymentGateway.isUp = true
      yield* cli("dead-letters", "requeue-all", "Cart", "[\"cart\",1]")
      yield* cli("servers", "cast", "Cart", "[\"cart\",1]", "Add", "{\"note\":\"by hand\"}")
      yield* until(
        Effect.flatMap(Cart.client({ tuid: ["cart", 1] }), (cart) => cart.state),
        (state) => state?.notes.join() === "first,by hand"
      )
      yield* cli("servers", "unlock", "Cart", "[\"cart\",2]")
      yield* cli("servers", "kill", "Cart", "[\"cart\",2]", "--yes")
      const notFound = yield* Effect.flip(cli("servers", "get", "Cart", "[\"cart\",2]"))
      assert.deepInclude(notFound, { _tag: "NameNotFound", kind: "server" })
      yield* cli("jobs", "requeue-all", "letters")
      yield* cli("jobs", "remove-all", "letters", "--state", "finished", "--yes")
      assert.deepStrictEqual((yield* cliJson("jobs", "list", "letters")).map(({ state }) => state), [
        "pending",
        "pending",
        undefined
      ])
      assert.include(yield* run(["tenants", "list", "--store", server.url], { write: () => true }), "shop/1")
      assert.include(yield* run(["vacuum", "--store", server.url], { write: () => true }), "vacuumed")
      assert.include(yield* cli("tenants", "check"), "no problems found")
    }),
    layer
  )
})
