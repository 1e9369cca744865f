/** Runs the guide's adapters in the transactions of Drizzle, Kysely, Knex and Prisma. */
import { assert, describe, it } from "@effect/vitest"
import { drizzle } from "drizzle-orm/node-postgres"
import { pgTable, text } from "drizzle-orm/pg-core"
import { Effect, Schema } from "effect"
import { Jobs, PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { knex } from "knex"
import { CamelCasePlugin, Kysely, ParseJSONResultsPlugin, PostgresDialect } from "kysely"
import { inspect } from "node:util"
import { Pool } from "pg"
import { sqlStateOf } from "../../../src/internal/store/userTransaction/clientAdapter.ts"
import { run, server } from "../../backend/postgres/support.ts"
import { markdownBlocks, read } from "../../docs/documents.ts"
import { fromDrizzle, fromKnex, fromKysely, fromPrisma } from "./adapterRecipes.ts"
import { makePrismaClient } from "./prismaClient.ts"
import { clientOf, live } from "./userClient.ts"

/** A library's connection. `order` inserts a row in a transaction, and passes the transaction to `body`. */
interface Library {
  readonly order: (id: string, body: (client: PostgresBackend.Client) => Promise<unknown>) => Promise<unknown>
  readonly close: () => Promise<unknown>
}

const libraries: Record<string, () => Library> = {
  Drizzle: () => {
    const pool = new Pool({ connectionString: server.url })
    const orders = pgTable("orders", { id: text() })
    return {
      order: (id, body) =>
        drizzle(pool).transaction(async (tx) => {
          await tx.insert(orders).values({ id })
          await body(fromDrizzle(tx))
        }),
      close: () => pool.end()
    }
  },
  Kysely: () => {
    const db = new Kysely<{ orders: { id: string } }>({
      dialect: new PostgresDialect({ pool: new Pool({ connectionString: server.url }) }),
      plugins: [new ParseJSONResultsPlugin(), new CamelCasePlugin()]
    })
    return {
      order: (id, body) =>
        db.transaction().setIsolationLevel("serializable").execute(async (tx) => {
          await tx.insertInto("orders").values({ id }).execute()
          await body(fromKysely(tx))
        }),
      close: () => db.destroy()
    }
  },
  Knex: () => {
    const db = knex({ client: "pg", connection: server.url })
    return {
      order: (id, body) =>
        db.transaction(async (tx) => {
          await tx("orders").insert({ id })
          await body(fromKnex(tx))
        }, { isolationLevel: "repeatable read" }),
      close: () => db.destroy()
    }
  },
  Prisma: () => {
    const prisma = makePrismaClient(server.url)
    return {
      order: (id, body) =>
        prisma.$transaction(async (tx) => {
          await tx.$executeRawUnsafe("INSERT INTO orders VALUES ($1)", id)
          await body(fromPrisma(tx))
        }, { timeout: 60_000, maxWait: 60_000 }),
      close: () => prisma.$disconnect()
    }
  }
}

const Receipts = Jobs.make("receipts", { data: Schema.String })

describe("client adapters", () => {
  for (const [name, open] of Object.entries(libraries)) {
    live(
      `transactWith commits, rolls back and conflicts in a transaction of ${name}`,
      (schema) =>
        Effect.gen(function*() {
          yield* run("DROP TABLE IF EXISTS orders; CREATE TABLE orders (id text)")
          const library = yield* Effect.acquireRelease(Effect.sync(open), ({ close }) => Effect.promise(close))
          const runPromise = Effect.runPromiseWith(yield* Effect.context<Tenant.Tenant>())
          /** Returns "committed", or the error with its SQLSTATE. */
          const order = (id: string, after: Effect.Effect<unknown, unknown, Tenant.Tenant> = Effect.void) =>
            Effect.promise(() =>
              library.order(
                id,
                (client) =>
                  runPromise(Effect.andThen(PostgresBackend.transactWith(client, Receipts.add(id, "user")), after))
              ).then(() => "committed", (error) => `${error} ${error.cause} (${sqlStateOf(error)})`)
            )
          assert.strictEqual(yield* order("a?"), "committed")
          assert.include(yield* order("a?"), "JobExists")
          assert.include(yield* order("b", Effect.fail("cancelled")), "cancelled")
          assert.include(yield* order("c", Tenant.transact(Receipts.add("c", "other"))), "(40001)")
          assert.deepStrictEqual(yield* run("SELECT id FROM orders"), [{ id: "a?" }])
          assert.strictEqual((yield* Tenant.transact(Receipts.counts)).pending, 2)
          assert.strictEqual(yield* Tenant.transact(Receipts.getData("a?")), "user")
          yield* run(`DROP SCHEMA ${schema} CASCADE`)
          assert.include(yield* order("d"), "a different store")
        })
    )
  }

  for (const [name, open] of Object.entries(libraries)) {
    live(
      `a statement's serialization failure or deadlock in a transaction of ${name} is a Conflict`,
      () =>
        Effect.gen(function*() {
          yield* run("DROP TABLE IF EXISTS orders; CREATE TABLE orders (id text)")
          const library = yield* Effect.acquireRelease(Effect.sync(open), ({ close }) => Effect.promise(close))
          const runPromise = Effect.runPromiseWith(yield* Effect.context<Tenant.Tenant>())
          for (const condition of ["serialization_failure", "deadlock_detected"]) {
            const error = yield* Effect.promise(() =>
              library.order("a", (client) => {
                const { queryRows } = client as PostgresBackend.ClientAdapter
                const failing = { queryRows: () => queryRows(`DO $$ BEGIN RAISE ${condition}; END $$`, []) }
                return runPromise(PostgresBackend.transactWith(failing, Receipts.add("a", "user")))
              }).catch((error: unknown) => error)
            )
            assert.nestedPropertyVal(error, "reason._tag", "Conflict")
          }
        })
    )
  }

  for (const [name, open] of Object.entries(libraries)) {
    live(`no query text of transactWith shows data in a transaction of ${name}`, () =>
      Effect.gen(function*() {
        yield* run("DROP TABLE IF EXISTS orders; CREATE TABLE orders (id text)")
        const library = yield* Effect.acquireRelease(Effect.sync(open), ({ close }) => Effect.promise(close))
        const runPromise = Effect.runPromiseWith(yield* Effect.context<Tenant.Tenant>())
        const latestQueries = "SELECT query FROM this_database.sessions WHERE pid <> pg_backend_pid()"
        const shown: Array<string> = []
        const add = (client: PostgresBackend.Client) =>
          PostgresBackend.transactWith(client, Receipts.add("secret", "secret"))
        yield* Effect.promise(() =>
          library.order(
            "a",
            (client) =>
              runPromise(Effect.andThen(add(client), run(latestQueries))).then((rows) =>
                shown.push(...rows.map(({ query }) => query))
              )
          )
        )
        assert.include(shown.join(), "stage_call")
        assert.notInclude(shown.join(), Buffer.from("secret").toString("hex"))
      }))
  }

  live(
    "the error of a lost connection omits the parameters that Drizzle lists in its own",
    () =>
      Effect.gen(function*() {
        const { pg, run: query } = yield* clientOf(server.url)
        yield* query("BEGIN")
        const closeAndWrite = Effect.andThen(
          Effect.promise(() => pg.end()),
          Transaction.set(["secret"], Uint8Array.of(1))
        )
        const error = yield* Effect.flip(PostgresBackend.transactWith(fromDrizzle(drizzle(pg)), closeAndWrite))
        assert.strictEqual(error.reason._tag, "Unavailable")
        assert.notInclude(`${error.message} ${inspect(error, { depth: null })}`, Buffer.from("secret").toString("hex"))
      })
  )

  it("the guide shows the adapters that are tested", () => {
    const declarations = (code: string) => code.slice(code.indexOf("export ")).replaceAll(/\s/g, "")
    const { code } = markdownBlocks("docs/how-to/sql-transactions.md").find((block) =>
      block.code.includes("export const fromDrizzle")
    )!
    assert.strictEqual(declarations(code), declarations(read("test/store/userTransaction/adapterRecipes.ts")))
  })
})
