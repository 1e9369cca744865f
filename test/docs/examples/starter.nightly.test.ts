/** Runs the starter with missing settings, with odd and repeated requests, and after a user's first edit. */
import { spawn, spawnSync } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as path from "node:path"
import { assert, expect, it, onTestFinished } from "vitest"
import { temporaryDatabase } from "../../backend/postgres/sharedServer.ts"
import { freePort } from "../../support/freePort.ts"
import { root } from "../documents.ts"
import { env, openProject } from "../readingPath.ts"

const database = temporaryDatabase()
const PATIENTLY = { timeout: 60_000 }

const openStarter = (databaseUrl?: string) => openProject("docs/operations/deploying.md", databaseUrl)

const stores = (cwd: string) => fs.globSync("*.db", { cwd })

/** Runs a file that must exit with an error, and returns its output. */
const failureOf = (cwd: string, file: string, DATABASE_URL: string | undefined) => {
  const options = { cwd, env: { ...env, DATABASE_URL }, encoding: "utf8", ...PATIENTLY } as const
  const { status, stderr, stdout } = spawnSync(process.execPath, [file], options)
  assert.strictEqual(status, 1, `${file} with ${DATABASE_URL}: ${stdout}${stderr}`)
  return stdout + stderr
}

const start = async (cwd: string, file: string, variables: NodeJS.ProcessEnv) => {
  const PORT = String(await freePort())
  const child = spawn(process.execPath, [file], { cwd, env: { ...env, PORT, ...variables } })
  onTestFinished(() => void child.kill("SIGKILL"))
  let output = ""
  for (const stream of [child.stdout, child.stderr]) stream.on("data", (data) => output += data)
  await expect.poll(() => output, PATIENTLY).toContain("Listening on")
  const request = async (route: string, init?: RequestInit) => {
    const response = await fetch(`http://127.0.0.1:${PORT}/accounts/${route}`, init)
    return `${response.status} ${await response.text()}`
  }
  const post = (route: string, amount: unknown, key: string = crypto.randomUUID()) => {
    const headers = { "content-type": "application/json", "idempotency-key": key }
    return request(route, { method: "POST", headers, body: JSON.stringify({ amount }) })
  }
  const stop = () => Promise.all([once(child, "close"), child.kill("SIGTERM")])
  return { output: () => output, post, request, stop }
}

it("the starter does not start unless DATABASE_URL names a store, and creates no file", () => {
  const { cwd } = openStarter()
  for (const url of [undefined, ""]) assert.include(failureOf(cwd, "src/main.ts", url), "DATABASE_URL")
  for (const url of ["sqlite:", "app.db", "mysql://ada:secret@host/bank", "postgres://ada:secret?@host/bank"]) {
    assert.notInclude(failureOf(cwd, "src/main.ts", url), "secret")
  }
  assert.sameMembers(fs.readdirSync(cwd), ["dev", "src"])
})

it("the starter logs its store without a password, and listens only on loopback if HOST is empty", async () => {
  const { cwd } = openStarter()
  const { host, pathname, username } = new URL(database.url)
  const DATABASE_URL = `postgres://${username}:a@secret@${host}${pathname}?password=b@secret`
  const { output } = await start(cwd, "src/main.ts", { DATABASE_URL, HOST: "" })
  assert.include(output(), `The store is postgres://${host}${pathname}\n`)
  assert.include(output(), "Listening on http://127.0.0.1:")
  assert.notInclude(output(), "secret")
})

it("the starter's development scripts refuse DATABASE_URL, and otherwise use their own file", async () => {
  const { cwd } = openStarter()
  for (const file of fs.globSync("dev/*.ts", { cwd })) {
    assert.include(failureOf(cwd, file, "sqlite:app.db"), "DATABASE_URL is set")
  }
  assert.isEmpty(stores(cwd))
  for (const DATABASE_URL of [undefined, ""]) {
    const { output, stop } = await start(cwd, "dev/start.ts", { DATABASE_URL })
    assert.include(output(), `The store is sqlite:${path.join(cwd, "dev.db")}\n`)
    await stop()
  }
  assert.deepStrictEqual(stores(cwd), ["dev.db"])
})

it("the deployment guide's script ends with the reason if DATABASE_URL is missing", async () => {
  const { shell, step } = openStarter()
  await expect(shell(step("ready()").script)).rejects.toMatchObject({ stdout: expect.stringContaining("DATABASE_URL") })
})

it("the starter's handlers keep an optional field that a user adds to the state", async () => {
  const { cwd, edit, shell } = openStarter()
  edit(
    "src/account.ts",
    ["state: Schema.Struct({", "$& owner: Schema.optional(Schema.String),"],
    ["{ balance: 0", `$&, owner: "Lovelace"`]
  )
  const { post } = await start(cwd, "dev/start.ts", {})
  assert.strictEqual(await post("deposit/ada", 100), "200 100")
  assert.strictEqual(await post("withdraw/ada", 30), "200 70")
  const cli = `node "${path.join(root, "src/internal/tools/cli/main.ts")}"`
  const { state } = JSON.parse(await shell(`${cli} servers get Account ada --json --store sqlite:dev.db --tenant app`))
  assert.deepStrictEqual(state.value, { balance: 70, owner: "Lovelace" })
})

it("the starter refuses odd amounts, names and keys, and a repeated request takes effect once", async () => {
  const { output, post, request } = await start(openStarter().cwd, "dev/start.ts", {})
  const twice = (route: string, amount: number, key: string) =>
    Promise.all([post(route, amount, key), post(route, amount, key)])
  assert.deepStrictEqual(await twice("deposit/ada", 1_000_000, "salary"), ["200 1000000", "200 1000000"])
  assert.deepStrictEqual(await twice("withdraw/ada", 1, "fee"), ["200 999999", "200 999999"])
  for (const operation of ["deposit", "withdraw"]) {
    for (const amount of [-1_000_000, 0, 0.5, 1_000_001, 2 ** 53, "1", "NaN", null, undefined, [1]]) {
      assert.match(await post(`${operation}/ada`, amount), /^400 /, `${operation} of ${amount}`)
    }
    for (const name of ["a%00", "a%0A", "a%2Fb", "%C3%A4", "a".repeat(41), "a".repeat(5_000)]) {
      assert.match(await post(`${operation}/${name}`, 1), /^40[04] /, name)
    }
    for (const key of ["", "k".repeat(5_000), "salary"]) assert.match(await post(`${operation}/ada`, 2, key), /^4/, key)
  }
  assert.strictEqual(await request("balance/ada"), "200 999999")

  // The accounts share neither idempotency keys nor the ids of their receipts.
  for (const name of ["__proto__", "-"]) {
    assert.strictEqual(await post(`deposit/${name}`, 1, "salary"), "200 1")
    assert.strictEqual(await post(`withdraw/${name}`, 1, "fee"), "200 0")
  }
  const receipts = () => output().match(/(?<=Sent )\S+(?= a receipt)/g)?.toSorted()
  await expect.poll(receipts, PATIENTLY).toEqual(["-", "__proto__", "ada"])
})
