// @module-tag slow
/**
 * Tests the recipes of docs/MIGRATIONS.md. The old and the new application version run in two processes on one SQLite
 * file, and then the new version is rolled back. Both processes host the server, so either can handle a message from
 * the other.
 */
import { type ChildProcess, fork } from "node:child_process"
import * as path from "node:path"
import { afterEach, assert, describe, it } from "vitest"
import { temporaryFolder } from "../support/temporary.ts"

interface Program {
  readonly child: ChildProcess
  readonly acted: Array<any>
  readonly ask: (does: "call" | "cast" | "castLater", tag: string, ...args: ReadonlyArray<unknown>) => Promise<any>
}

const programs = new Set<ChildProcess>()

afterEach(() => {
  for (const child of programs) child.kill("SIGKILL")
  programs.clear()
})

const start = (filename: string, recipe: string, version: "old" | "new"): Promise<Program> => {
  const child = fork(path.join(import.meta.dirname, "child.ts"), [filename, recipe, version], {
    execArgv: ["--conditions=effect-dgen-source", "--disable-warning=ExperimentalWarning"]
  })
  programs.add(child)
  const acted: Array<any> = []
  const waiting = new Map<number, { readonly done: (value: any) => void; readonly failed: (error: Error) => void }>()
  let numbers = 0
  return new Promise((resolve, reject) => {
    child.once("exit", (code) => reject(new Error(`the ${version} version exited with code ${code}`)))
    child.on("message", (message: any) => {
      if (message.ready) {
        resolve({
          child,
          acted,
          ask: (does, tag, ...args) =>
            new Promise((done, failed) => {
              const number = ++numbers
              waiting.set(number, { done, failed })
              child.send({ number, does, tag, args })
            })
        })
      }
      if (message.acted) acted.push(message.acted)
      const waits = waiting.get(message.number)
      if ("failed" in message) waits?.failed(new Error(message.failed))
      else waits?.done(message.value)
    })
  })
}

const stop = ({ child }: Program): Promise<void> =>
  new Promise((resolve) => {
    child.once("exit", () => resolve())
    child.kill("SIGKILL")
  })

/** Call options that allow enough time for one version to back off and the other to take over the server. */
const patient = { timeout: "1 minute" }

const read = ({ ask }: Program): Promise<any> => ask("call", "Read", patient)
const write = ({ ask }: Program, text: string): Promise<any> => ask("cast", "Add", { text })

const recipe = (name: string, test: (filename: string) => Promise<void>) =>
  it(`${name} works during a rolling deploy and after a rollback`, () => test(path.join(temporaryFolder(), "recipes.db")), 120_000)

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
      const old = await start(filename, name, "old")
      await write(old, "1")
      assert.deepStrictEqual(await read(old), { name: "Ada Lovelace", lines: ["1"] })
      // Rolling deploy: the old version backs off from a state that it cannot decode.
      const young = await start(filename, name, "new")
      await write(young, "2")
      await write(old, "3")
      const both = await read(young)
      if (name.startsWith("adding an optional")) assert.deepInclude(both, expected as object)
      else assert.deepStrictEqual(both, expected)
      // Rollback: the old version continues if it can decode the state. Otherwise the message waits for the new
      // version.
      await stop(young)
      await write(old, "4")
      if (name.startsWith("adding an optional")) assert.deepInclude(await read(old), { lines: ["1", "2", "3", "4"] })
      const again = await start(filename, name, "new")
      const last = await read(again)
      assert.include(JSON.stringify(last), "4")
      await Promise.all([stop(old), stop(again)])
    })
  }
})

describe("message migration recipes", () => {
  recipe("adding a message", async (filename) => {
    const name = "adding a message"
    const old = await start(filename, name, "old")
    await write(old, "1")
    const young = await start(filename, name, "new")
    await young.ask("cast", "Clear")
    await write(old, "2")
    assert.deepInclude(await read(old), { lines: ["2"] })
    // A message that only the new version declares waits for that version, and so do the messages behind it.
    await young.ask("cast", "Clear")
    await stop(young)
    await write(old, "3")
    const again = await start(filename, name, "new")
    assert.deepInclude(await read(again), { lines: ["3"] })
  })
  recipe("removing a message", async (filename) => {
    const name = "removing a message"
    const old = await start(filename, name, "old")
    await write(old, "1")
    await old.ask("cast", "Clear")
    // From here on, no process sends `Clear` and no `Clear` is queued.
    assert.deepInclude(await read(old), { lines: [] })
    const young = await start(filename, name, "new")
    await write(young, "2")
    await write(old, "3")
    assert.deepInclude(await read(young), { lines: ["2", "3"] })
    // After the rollback, the old version still handles `Clear`.
    await stop(young)
    await old.ask("cast", "Clear")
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
      await old.ask("castLater", "Add", { text: "later" }, { delay: "1 second" })
      const young = await start(filename, name, "new")
      await young.ask("cast", "Add", payload)
      const both = (await read(young)).lines
      assert.deepStrictEqual([...new Set(both.filter((line: string) => line !== "later"))], [...lines])
      await stop(young)
      await write(old, "3")
      assert.include((await read(old)).lines, "3")
      while (!(await read(old)).lines.includes("later")) await new Promise((resolve) => setImmediate(resolve))
    })
  }
  recipe("adding a reply field", async (filename) => {
    const name = "adding a reply field"
    const old = await start(filename, name, "old")
    await write(old, "1")
    const young = await start(filename, name, "new")
    await write(young, "2")
    for (const program of [old, young]) {
      assert.strictEqual((await program.ask("call", "Count", patient)).lines, 2)
    }
    await stop(young)
    assert.deepStrictEqual(await old.ask("call", "Count", patient), { lines: 2 })
  })
})

describe("durable action migration recipes", () => {
  recipe("adding a durable action", async (filename) => {
    const name = "adding a durable action"
    const old = await start(filename, name, "old")
    await write(old, "1")
    const young = await start(filename, name, "new")
    // Either version can handle the message, but only the new version requests the action.
    while (young.acted.length === 0) await write(young, "2")
    assert.deepStrictEqual(young.acted[0], { tag: "Tell", payload: { text: "2" } })
    await stop(young)
    await write(old, "3")
    assert.include((await read(old)).lines, "3")
    assert.deepStrictEqual(old.acted, [])
  })
  recipe("removing a durable action", async (filename) => {
    const name = "removing a durable action"
    const old = await start(filename, name, "old")
    await write(old, "1")
    // Waits until the pending action has run.
    while (old.acted.length === 0) await read(old)
    const young = await start(filename, name, "new")
    await write(young, "2")
    await write(old, "3")
    // Either version can handle these messages. The old version runs any action that it requested.
    assert.deepInclude(await read(young), { lines: ["1", "2", "3"] })
    await stop(young)
    await write(old, "4")
    while (!old.acted.some(({ payload }) => payload.text === "4")) await read(old)
    assert.deepInclude(await read(old), { lines: ["1", "2", "3", "4"] })
  })
})
