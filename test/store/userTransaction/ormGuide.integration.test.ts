/** Runs the programs of docs/how-to/sql-transactions.md. */
import { execFile } from "node:child_process"
import * as path from "node:path"
import { promisify } from "node:util"
import { assert, it } from "vitest"
import { server } from "../../backend/postgres/support.ts"
import { markdownBlocks, root } from "../../docs/documents.ts"

const blocks = markdownBlocks(path.join("docs", "how-to", "sql-transactions.md"))

const runProgram = async (code: string) => {
  const { stdout } = await promisify(execFile)(
    process.execPath,
    ["--input-type=module-typescript", "--eval", code],
    { cwd: root, env: { ...process.env, DATABASE_URL: server.url } }
  )
  return stdout
}

it.each(["Loyalty", "Invoice", "Relay"])(
  "the ORM guide's program with the server %s prints the documented output",
  async (name) => {
    const [program, output] = blocks.slice(blocks.findIndex(({ code }) => code.includes(`class ${name} `)))
    assert.strictEqual(await runProgram(program!.code), output!.code)
  }
)

/** The first attempt fails in `transactWith`, the second loses its commit to a rival, and the third commits. */
const RETRY_USAGE = `
  import { Layer, ManagedRuntime, Schema } from "effect"
  import { Jobs, PostgresBackend, Tenant } from "effect-dgen"
  import { Client } from "pg"

  const url = process.env.DATABASE_URL
  const runtime = ManagedRuntime.make(Layer.provide(Tenant.layer(["retries"]), PostgresBackend.layer({ url })))
  const client = new Client(url)
  await client.connect()
  await client.query("CREATE TEMPORARY TABLE attempts (number integer PRIMARY KEY)")
  const add = Jobs.make("mails", { data: Schema.Null }).add("a", null, { ifExists: "ignore" })
  const conflicting = { queryRows: () => client.query("DO $$ BEGIN RAISE serialization_failure; END $$") }

  let attempts = 0
  const outcome = await inTransaction(client, async () => {
    await client.query("INSERT INTO attempts VALUES ($1)", [++attempts])
    const outcome = await runtime.runPromise(PostgresBackend.transactWith(attempts === 1 ? conflicting : client, add))
    if (attempts === 2) await runtime.runPromise(Tenant.transact(add))
    return outcome
  })
  const duplicate = () => client.query("INSERT INTO attempts VALUES ($1)", [attempts++])
  const code = await inTransaction(client, duplicate).catch((error) => error.code)
  const { rows } = await client.query("SELECT number FROM attempts")
  console.log(JSON.stringify({ attempts, code, outcome, rows }))
  await Promise.all([runtime.dispose(), client.end()])`

it("the ORM guide's loop retries both kinds of conflict, and no other error", async () => {
  const loop = blocks.find(({ code }) => code.includes("const inTransaction"))!
  const uniqueViolation = "23505"
  assert.deepStrictEqual(JSON.parse(await runProgram(loop.code + RETRY_USAGE)), {
    attempts: 4,
    code: uniqueViolation,
    outcome: "ignored",
    rows: [{ number: 3 }]
  })
})

const CAUGHT_ERROR_USAGE = `
  import { Client } from "pg"

  const client = new Client(process.env.DATABASE_URL)
  await client.connect()
  const body = () => client.query("SELECT 1 / 0").catch(() => "returned")
  console.log(await inTransaction(client, body).catch((error) => error.message))
  await client.end()`

it("the ORM guide's loop fails if its body has caught an SQL error, which aborts the transaction", async () => {
  const loop = blocks.find(({ code }) => code.includes("const inTransaction"))!
  assert.match(await runProgram(loop.code + CAUGHT_ERROR_USAGE), /^Nothing was committed/)
})

/** Each transaction calls two of four servers, and half of them name the two in descending order. */
const LOCK_USAGE = `
  import { Effect, Layer, ManagedRuntime, Schema } from "effect"
  import { DgenServer, PostgresBackend, Tenant } from "effect-dgen"
  import { Client } from "pg"

  class Account extends DgenServer.Service<Account>()("Account", {
    hosted: true,
    state: Schema.Int,
    messages: { Add: DgenServer.call({ success: Schema.Int, transactional: true }) }
  }) {}
  const account = Account.behaviour({ init: Effect.succeed(0), handlers: { Add: (_, n) => DgenServer.reply(n + 1, n + 1) } })
  const add = (id) => account.callTx("Add", undefined, { tuid: [id] })

  const url = process.env.DATABASE_URL
  const runtime = ManagedRuntime.make(Layer.provide(Tenant.layer(["locks"]), PostgresBackend.layer({ url })))
  const addToAll = () => runtime.runPromise(Tenant.transact(Effect.forEach([0, 1, 2, 3], add)))
  await addToAll()
  await Promise.all(Array.from({ length: 16 }, async (_, connection) => {
    const client = new Client(url)
    await client.connect()
    for (let round = 0; round < 4; round++) {
      const ids = [round, (round + (connection % 2 === 0 ? 1 : 3)) % 4]
      await client.query("BEGIN")
      await lockServers(client, ...ids.map((id) => "Account/" + id))
      await runtime.runPromise(PostgresBackend.transactWith(client, Effect.forEach(ids, add)))
      await client.query("COMMIT")
    }
    await client.end()
  }))
  console.log(JSON.stringify(await addToAll()))
  await runtime.dispose()`

it("with the ORM guide's locks, 16 connections that call four servers need no retry", async () => {
  const locks = blocks.find(({ code }) => code.includes("const lockServers"))!
  const callsOfEach = 16 * 4 * 2 / 4 + 2
  assert.deepStrictEqual(JSON.parse(await runProgram(locks.code + LOCK_USAGE)), Array(4).fill(callsOfEach))
})

const DEBIT_USAGE = `
  import { PgClient } from "@effect/sql-pg"
  import { Effect, Layer, Redacted, Schema } from "effect"
  import { DgenWorkflow, PostgresBackend, Tenant } from "effect-dgen"
  import { Workflow } from "effect/workflow"

  const Debit = Workflow.make("Debit", {
    payload: { cents: Schema.Int },
    success: Schema.Int,
    error: Schema.String,
    idempotencyKey: ({ cents }) => String(cents)
  })
  const url = process.env.DATABASE_URL
  const App = Debit.toLayer(({ cents }) => debit("ada", cents)).pipe(
    Layer.provideMerge(DgenWorkflow.layer()),
    Layer.provide(Layer.provide(Tenant.layer(["debits"]), PostgresBackend.layer({ url }))),
    Layer.provideMerge(PgClient.layer({ url: Redacted.make(url) }))
  )
  await Effect.runPromise(Effect.provide(Effect.gen(function*() {
    const sql = yield* SqlClient.SqlClient
    yield* sql.unsafe("CREATE TABLE accounts AS SELECT 'ada' AS id, 100 AS cents")
    const outcomeOf = (cents) => Effect.catch(Debit.execute({ cents }), Effect.succeed)
    console.log(JSON.stringify(yield* Effect.forEach([-1_000_000, 0, 101, 30], outcomeOf)))
    yield* sql.unsafe("DROP TABLE accounts")
  }), App))`

it("the ORM guide's debit refuses an amount that is not positive, or that the account does not have", async () => {
  const debit = blocks.find(({ code }) => code.includes("const debit"))!
  const outcomes = JSON.parse(await runProgram(debit.code + DEBIT_USAGE))
  assert.deepStrictEqual(outcomes, ["invalid amount", "invalid amount", "insufficient funds", 70])
})
