/** Fixtures for the tests of caller-managed transactions. */
import { it } from "@effect/vitest"
import { Effect, Layer, type Scope } from "effect"
import { PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { Client } from "pg"
import { freshSchema, server } from "../../backend/postgres/support.ts"
import { Ledger, ledger, ledgerActions } from "../../server/ledger.ts"
import { until } from "../../support/until.ts"

export const ISOLATION_LEVELS = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"] as const

type Services = Tenant.Tenant | Scope.Scope

let tables = 0

/**
 * An application's `pg` client with its own table. `code` runs a statement and returns its SQLSTATE, or "none" on
 * success.
 */
export const clientOf = (url: string) =>
  Effect.map(
    Effect.acquireRelease(
      Effect.promise(async () => {
        const pg = new Client({ connectionString: url })
        pg.on("error", () => {})
        await pg.connect()
        return pg
      }),
      (pg) => Effect.promise(() => pg.end())
    ),
    (pg) => {
      const table = `orders_${++tables}`
      const run = (text: string) => Effect.promise(async () => (await pg.query(text)).rows as Array<any>)
      const code = (text: string) =>
        Effect.promise(() => pg.query(text).then(() => "none", (error: { code: string }) => error.code))
      return {
        pg,
        run,
        code,
        create: run(`CREATE TABLE ${table} (id text PRIMARY KEY)`),
        insert: (id: string) => run(`INSERT INTO ${table} VALUES ('${id}')`),
        orders: Effect.map(run(`SELECT id FROM ${table} ORDER BY id`), (rows) => rows.map(({ id }) => id as string))
      }
    }
  )

export const client = clientOf(server.url)

export const tenantLayer = (schema: string, path = "app", url = server.url) =>
  Layer.provide(Tenant.layer([path]), Layer.fresh(PostgresBackend.layer({ url, schema })))

export const live = (title: string, test: (schema: string) => Effect.Effect<void, unknown, Services>) =>
  it.live(title, () => {
    const schema = freshSchema()
    return test(schema).pipe(Effect.scoped, Effect.provide(tenantLayer(schema)))
  })

export const set = (name: string, byte: number) => Transaction.set([name], Uint8Array.of(byte))
export const get = (name: string) => Effect.map(Transaction.get([name]), (value) => value?.[0])
export const stored = (name: string) => Tenant.transact(get(name))
export const start = Ledger.start(ledger(), { tuid: ["Ledger"] }).pipe(Effect.provide(ledgerActions()))
export const record = (item: string) => Ledger.castTx("Record", { item }, { tuid: ["Ledger"] })
/** Calls the server until it has at least `count` items. */
export const untilItems = (running: Effect.Success<typeof start>, count: number) =>
  until(running.call("Items"), (items) => items.length >= count)
