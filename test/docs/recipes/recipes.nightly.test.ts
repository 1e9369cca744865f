/**
 * Tests the recipes of docs/guides/migrations.md. The old and the new application version run in two processes on one SQLite
 * file, and then the new version is rolled back. Both processes host the server, so either can handle a message from
 * the other. A recipe that needs the new version uses servers that are placed on each of the two hosts.
 */
import { type ChildProcess, fork } from "node:child_process"
import * as path from "node:path"
import { setTimeout } from "node:timers/promises"
import { afterEach, assert, describe, it } from "vitest"
import { temporaryFolder } from "../../support/temporary.ts"

type Method = "call" | "cast" | "castLater" | "priorityCast" | "placement"

interface AppProcess {
  readonly child: ChildProcess
  readonly actionRuns: Array<any>
  /** The id of the server that receives the messages. */
  readonly server: number
  send(method: Method, tag?: string, ...args: ReadonlyArray<unknown>): Promise<any>
}

const children = new Set<ChildProcess>()

afterEach(() => {
  for (const child of children) child.kill("SIGKILL")
  children.clear()
})

/** Starts a process. A `sender` has the new version and no host. */
const start = (filename: string, recipe: string, version: "old" | "new" | "sender"): Promise<AppProcess> => {
  const child = fork(path.join(import.meta.dirname, "child.ts"), [filename, recipe, version], {
    execArgv: ["--conditions=effect-dgen-source"]
  })
  children.add(child)
  const actionRuns: Array<any> = []
  const waiting = new Map<number, { readonly done: (value: any) => void; readonly failed: (error: Error) => void }>()
  let lastRequestId = 0
  return new Promise((resolve, reject) => {
    child.once("exit", (code) => reject(new Error(`the ${version} version exited with code ${code}`)))
    child.on("message", (message: any) => {
      if (message.ready) {
        resolve({
          child,
          actionRuns,
          server: 0,
          send(this: AppProcess, method, tag, ...args) {
            return new Promise((done, failed) => {
              const requestId = ++lastRequestId
              waiting.set(requestId, { done, failed })
              child.send({ requestId, server: this.server, method, tag, args })
            })
          }
        })
      }
      if (message.actionRun) actionRuns.push(message.actionRun)
      const request = waiting.get(message.requestId)
      if ("failed" in message) request?.failed(new Error(message.failed))
      else request?.done(message.value)
    })
  })
}

const stop = ({ child }: AppProcess): Promise<void> =>
  new Promise((resolve) => {
    child.once("exit", () => resolve())
    child.kill("SIGKILL")
  })

const at = (app: AppProcess, server: number): AppProcess => ({ ...app, server })

/** Enough servers that some are placed on each of two hosts. They cover more than half of the shards. */
const SERVERS = Array.from({ length: 48 }, (_, server) => server)

/** Waits until two hosts know each other. Returns a server that is placed on the first and one on the second. */
const awaitPlacement = async (...apps: [AppProcess, AppProcess]): Promise<ReadonlyArray<number>> => {
  for (const app of apps) while ((await app.send("placement")).hosts !== 2) await setTimeout(10)
  const placed = await Promise.all(SERVERS.map((server) => at(apps[0], server).send("placement")))
  // A stalled machine can make a host expire, and then it has all servers for a moment.
  const servers = [true, false].map((isFirst) => placed.findIndex(({ isPreferred }) => isPreferred === isFirst))
  return servers.includes(-1) ? awaitPlacement(...apps) : servers
}

/** Call options that allow for a slow machine. */
const longTimeout = { timeout: "1 minute" }

const read = (app: AppProcess): Promise<any> => app.send("call", "Read", longTimeout)
const write = (app: AppProcess, text: string): Promise<any> => app.send("cast", "Add", { text })

const recipe = (name: string, test: (filename: string) => Promise<void>) =>
  it(
    `${name} works during a rolling deploy and after a rollback`,
    () => test(path.join(temporaryFolder(), "recipes.db")),
    120_000
  )

/**
 * Expected state of each recipe after the old version, the new version and the old version again have each added a
 * line.
 */
const states: { readonly [name: string]: unknown } = {
  "adding an optional state field": { name: "Ada Lovelace", lines: ["1", "2", "3"] },
  "adding a required state field": { name: "Ada Lovelace", lines: ["1", "2", "3"], currency: "EUR" },
  "removing a state field": { lines: ["1", "2", "3"] },
  "renaming a state field": { name: "Ada Lovelace", items: ["1", "2", "3"] },
  "splitting a state field": { first: "Ada", last: "Lovelace", lines: ["1", "2", "3"] },
  "changing the type of a state field": { name: "Ada Lovelace", lines: { 1: 1, 2: 1, 3: 1 } }
}

describe("state migration recipes", () => {
  for (const [name, expected] of Object.entries(states)) {
    recipe(name, async (filename) => {
      const isCompatible = name.startsWith("adding an optional")
      const old = await start(filename, name, "old")
      await Promise.all(SERVERS.map((server) => write(at(old, server), "1")))
      for (const server of SERVERS) {
        assert.deepStrictEqual(await read(at(old, server)), { name: "Ada Lovelace", lines: ["1"] })
      }
      const newer = await start(filename, name, "new")
      const servers = await awaitPlacement(old, newer)
      for (const server of servers) {
        // A priority message runs in its sender's process, so the new version writes the state.
        await at(newer, server).send("priorityCast", "Add", { text: "2" })
        await write(at(old, server), "3")
        for (const app of [old, newer]) {
          const both = await read(at(app, server))
          if (isCompatible) assert.deepInclude(both, expected as object)
          else assert.deepStrictEqual(both, expected)
        }
      }
      // Rollback: the old version continues if it can decode the state. Otherwise the message waits for the new
      // version.
      await stop(newer)
      for (const server of servers) {
        await write(at(old, server), "4")
        if (isCompatible) assert.deepInclude(await read(at(old, server)), { lines: ["1", "2", "3", "4"] })
      }
      const restarted = await start(filename, name, "new")
      for (const server of await awaitPlacement(old, restarted)) {
        await at(restarted, server).send("priorityCast", "Add", { text: "5" })
        assert.include(JSON.stringify(await read(at(old, server))), "5")
      }
      for (const server of servers) assert.include(JSON.stringify(await read(at(old, server))), "4")
      await Promise.all([stop(old), stop(restarted)])
    })
  }
})

describe("message migration recipes", () => {
  recipe("adding a message", async (filename) => {
    const name = "adding a message"
    const [old, newer] = [await start(filename, name, "old"), await start(filename, name, "new")]
    const servers = await awaitPlacement(old, newer)
    for (const server of servers) {
      await write(at(old, server), "1")
      await at(newer, server).send("cast", "Clear")
      await write(at(old, server), "2")
      assert.deepInclude(await read(at(old, server)), { lines: ["2"] })
    }
    // A message that only the new version declares waits for that version, and so do the messages behind it.
    await stop(newer)
    const sender = await start(filename, name, "sender")
    for (const server of servers) {
      await at(sender, server).send("cast", "Clear")
      await write(at(old, server), "3")
    }
    await start(filename, name, "new")
    for (const server of servers) assert.deepInclude(await read(at(old, server)), { lines: ["3"] })
  })
  recipe("removing a message", async (filename) => {
    const name = "removing a message"
    const old = await start(filename, name, "old")
    await write(old, "1")
    await old.send("cast", "Clear")
    // From here on, no process sends `Clear` and no `Clear` is queued.
    assert.deepInclude(await read(old), { lines: [] })
    const newer = await start(filename, name, "new")
    await write(newer, "2")
    await write(old, "3")
    assert.deepInclude(await read(newer), { lines: ["2", "3"] })
    // After the rollback, the old version still handles `Clear`.
    await stop(newer)
    await old.send("cast", "Clear")
    await write(old, "4")
    assert.deepInclude(await read(old), { lines: ["4"] })
  })
  for (
    const [name, payload, lines] of [
      ["adding a payload field", { text: "2", times: 2 }, ["1", "2"]],
      ["renaming a payload field", { text: "2", line: "2" }, ["1", "2"]]
    ] as const
  ) {
    recipe(name, async (filename) => {
      const old = await start(filename, name, "old")
      await write(old, "1")
      // A timer that the old version sets can fire while the new version is running.
      await old.send("castLater", "Add", { text: "later" }, { delay: "1 second" })
      const newer = await start(filename, name, "new")
      await newer.send("cast", "Add", payload)
      const both = (await read(newer)).lines
      assert.deepStrictEqual([...new Set(both.filter((line: string) => line !== "later"))], [...lines])
      await stop(newer)
      await write(old, "3")
      assert.include((await read(old)).lines, "3")
      while (!(await read(old)).lines.includes("later")) await new Promise((resolve) => setImmediate(resolve))
    })
  }
  recipe("adding a reply field", async (filename) => {
    const name = "adding a reply field"
    const old = await start(filename, name, "old")
    await write(old, "1")
    const newer = await start(filename, name, "new")
    await write(newer, "2")
    for (const app of [old, newer]) {
      assert.strictEqual((await app.send("call", "Count", longTimeout)).lines, 2)
    }
    await stop(newer)
    assert.deepStrictEqual(await old.send("call", "Count", longTimeout), { lines: 2 })
  })
})

describe("durable action migration recipes", () => {
  recipe("adding a durable action", async (filename) => {
    const name = "adding a durable action"
    const old = await start(filename, name, "old")
    await write(old, "1")
    const newer = await start(filename, name, "new")
    // Only the new version requests the action, so the server must be placed on its host.
    const [, server] = await awaitPlacement(old, newer)
    while (newer.actionRuns.length === 0) await write(at(newer, server!), "2")
    assert.deepStrictEqual(newer.actionRuns[0], { tag: "Notify", payload: { text: "2" } })
    await stop(newer)
    await write(at(old, server!), "3")
    assert.include((await read(at(old, server!))).lines, "3")
    assert.deepStrictEqual(old.actionRuns, [])
  })
  recipe("removing a durable action", async (filename) => {
    const name = "removing a durable action"
    const old = await start(filename, name, "old")
    await write(old, "1")
    // Waits until the pending action has run.
    while (old.actionRuns.length === 0) await read(old)
    const newer = await start(filename, name, "new")
    await write(newer, "2")
    await write(old, "3")
    // Either version can handle these messages. The old version runs any action that it requested.
    assert.deepInclude(await read(newer), { lines: ["1", "2", "3"] })
    await stop(newer)
    await write(old, "4")
    while (!old.actionRuns.some(({ payload }) => payload.text === "4")) await read(old)
    assert.deepInclude(await read(old), { lines: ["1", "2", "3", "4"] })
  })
})
