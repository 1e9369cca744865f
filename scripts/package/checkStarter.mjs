// Generates the starter from the packed package, installs it, and runs it and its tests. `pack:check` does so on
// Node. To check other runtimes, name their executables:
//
//   npm run check:runtimes -- bun deno
import assert from "node:assert/strict"
import { spawn } from "node:child_process"
import { once } from "node:events"
import { readdirSync, readFileSync, renameSync, writeFileSync } from "node:fs"
import { basename, delimiter, join } from "node:path"
import { createInterface } from "node:readline"
import { fileURLToPath } from "node:url"
import { startServer } from "../../test/backend/postgres/throwawayServer.ts"
import { freePort } from "../../test/support/freePort.ts"
import { runCommand } from "../portable.mjs"
import { folder, install, pack, run } from "./tarball.mjs"

const TIMEOUT_MILLIS = 60_000

/** The arguments with which each runtime runs a file, and the tests. */
const ARGUMENTS = {
  node: { start: [], test: ["--test"] },
  bun: { start: [], test: ["test"] },
  deno: { start: ["run", "--allow-all"], test: ["test", "--allow-all", "--no-check"] }
}

/** A failed check leaves its application running. */
const children = []
process.on("exit", () => children.forEach((child) => child.kill("SIGKILL")))

/** Returns a function that waits for the next line of a stream that contains a text. */
const awaitLines = (input) => {
  const lines = createInterface({ input })[Symbol.asyncIterator]()
  return async (text) => {
    const seen = []
    for (let line; !(line = await lines.next()).done; seen.push(line.value)) if (line.value.includes(text)) return
    assert.fail(`the starter ended without logging "${text}":\n${seen.join("\n")}`)
  }
}

/** Starts the application, and waits until it listens. */
const start = async (project, runtime, store) => {
  const port = await freePort()
  const child = spawn(runtime, [...ARGUMENTS[basename(runtime)].start, "src/main.ts"], {
    cwd: project,
    env: { ...process.env, DATABASE_URL: store, PORT: port },
    stdio: ["ignore", "pipe", "inherit"],
    timeout: TIMEOUT_MILLIS,
    killSignal: "SIGKILL"
  })
  children.push(child)
  const logged = awaitLines(child.stdout)
  await logged("Listening on")
  const request = async (path, amount, headers) => {
    const post = {
      method: "POST",
      body: JSON.stringify({ amount }),
      headers: { "content-type": "application/json", ...headers }
    }
    const response = await fetch(`http://127.0.0.1:${port}/accounts/${path}`, amount === undefined ? {} : post)
    return `${response.status} ${await response.text()}`
  }
  const stop = async (signal) => {
    child.kill(signal)
    return (await once(child, "exit"))[1]
  }
  return { logged, request, stop }
}

/** Makes the requests of the starter's README, with a crash in between. */
const exercise = async (project, runtime, store) => {
  const account = crypto.randomUUID()
  const withdraw = (app) => app.request(`withdraw/${account}`, 30, { "idempotency-key": "rent" })
  const first = await start(project, runtime, store)
  assert.equal(await first.request(`deposit/${account}`, 100), "200 100")
  assert.equal(await withdraw(first), "200 70")
  await first.logged("a receipt for 30")
  await first.stop("SIGKILL")

  const second = await start(project, runtime, store)
  assert.equal(await withdraw(second), "200 70")
  assert.match(await second.request(`withdraw/${account}`, 71), /^402 .*InsufficientFunds/)
  assert.equal(await second.request(`balance/${account}`), "200 70")
  assert.notEqual(await second.stop("SIGTERM"), "SIGKILL", "the starter did not stop on SIGTERM")
}

/** Saves a file as many editors do, by renaming a new file over it. */
const replaceFile = (file, text) => {
  writeFileSync(`${file}.tmp`, text)
  renameSync(`${file}.tmp`, file)
}

/** Saves a change that breaks the stored accounts while `npm run dev` runs, and then resets the store. */
const develop = async (project) => {
  const PATH = [join(project, "node_modules", ".bin"), process.env.PATH].join(delimiter)
  const env = { ...process.env, PATH, DATABASE_URL: undefined, PORT: await freePort() }
  const production = { cwd: project, env: { ...env, DATABASE_URL: "sqlite:app.db" }, timeout: TIMEOUT_MILLIS }
  assert.equal(runCommand("npm", ["run", "dev"], production).status, 1, "npm run dev did not refuse DATABASE_URL")
  const [command, ...args] = JSON.parse(readFileSync(join(project, "package.json"), "utf8")).scripts.dev.split(" ")
  const child = spawn(command, args, { cwd: project, env, timeout: TIMEOUT_MILLIS })
  const logged = awaitLines(child.stdout)
  const file = join(project, "src", "account.ts")
  const edited = readFileSync(file, "utf8").replace("state: Schema.Struct({", "$& owner: Schema.String,")
  try {
    await logged("Listening on")
    replaceFile(file, edited)
    await awaitLines(child.stderr)(`Account: the state at "owner"`)
    assert.equal(runCommand("npm", ["run", "reset"], { cwd: project, env }).status, 0)
    replaceFile(file, edited)
    await logged("Listening on")
  } finally {
    child.kill()
  }
}

/** Removes the `yield*` before a job, which compiles, and expects the project's check to fail. */
const forgetYield = (project) => {
  const file = join(project, "src", "account.ts")
  const original = readFileSync(file, "utf8")
  writeFileSync(file, original.replace("yield* Receipts.add", "Receipts.add"))
  assert.throws(() => run("the check", "npm", ["run", "check"], project), /account\.ts.*floatingEffect/s)
  writeFileSync(file, original)
}

/** Checks the starter on each runtime, with SQLite and with PostgreSQL. Returns whether all passed. */
export const checkStarter = async (tarball, runtimes) => {
  const init = ["exec", "--yes", `--package=${tarball}`, "--", "effect-dgen", "init", "my-app"]
  run("effect-dgen init", "npm", init, folder)
  const project = join(folder, "my-app")
  const written = readdirSync(project)
  assert.ok([".gitignore", ".dockerignore", "Dockerfile"].every((name) => written.includes(name)), String(written))
  assert.match(runCommand("npm", init, { cwd: folder, encoding: "utf8" }).stderr, /is not empty/)
  install(project, tarball)
  run("compiling the starter", "npm", ["run", "check"], project)
  forgetYield(project)

  const postgres = await startServer()
  let passed = true
  for (const runtime of runtimes) {
    const version = run(runtime, runtime, ["--version"]).match(/[\d.]+/)[0]
    const checks = {
      tests: () => run("the starter's tests", runtime, ARGUMENTS[basename(runtime)].test, project),
      SQLite: () => exercise(project, runtime, "sqlite:dev.db"),
      PostgreSQL: () => exercise(project, runtime, postgres.url)
    }
    for (const [name, check] of Object.entries(checks)) {
      const error = await Promise.resolve().then(check).then(() => undefined, (error) => error)
      console.log(`The starter on ${basename(runtime)} ${version}, ${name}: ${error?.stack ?? "passed"}`)
      passed &&= error === undefined
    }
  }
  postgres.stop()
  if (passed) await develop(project)
  return passed
}

if (process.argv[1] === fileURLToPath(import.meta.url)) {
  const runtimes = process.argv.slice(2)
  assert.ok(
    runtimes.length > 0 && runtimes.every((runtime) => Object.hasOwn(ARGUMENTS, basename(runtime))),
    "Name one or more executables that are called node, bun or deno"
  )
  process.exit(await checkStarter(pack(), runtimes) ? 0 : 1)
}
