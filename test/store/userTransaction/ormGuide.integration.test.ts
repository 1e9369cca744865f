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
