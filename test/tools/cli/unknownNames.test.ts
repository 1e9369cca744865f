/** Tests commands whose arguments name an object that does not exist. */
import { assert, describe, it } from "@effect/vitest"
import { Effect } from "effect"
import { SqliteBackend } from "effect-dgen"
import * as fs from "node:fs"
import * as path from "node:path"
import { DatabaseSync } from "node:sqlite"
import { exitCodeFor } from "../../../src/internal/tools/cli/errors.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { allRows, populate } from "../admin/populated.ts"
import { run } from "./run.ts"

const runFailing = (args: ReadonlyArray<string>) =>
  Effect.map(
    Effect.flip(run(args, { write: () => {} })),
    (error) => ({ code: exitCodeFor(error), message: error.message })
  )

const serverCommands = (address: string) => [
  ...["get", "queue", "timers", "idempotency-keys", "unlock", "kill"].map((command) => `servers ${command} ${address}`),
  `dead-letters list ${address}`,
  ...["requeue", "remove"].flatMap((
    command
  ) => [`dead-letters ${command}-all ${address}`, `dead-letters ${command} ${address} 0`]),
  `servers cancel-timer ${address} reminder`
]

const jobCommands = (job: string) => ["get", "requeue", "remove"].map((command) => `jobs ${command} ${job}`)

const scheduleCommands = (schedule: string) =>
  ["reset", "pause", "resume", "run", "remove"].map((change) => `schedules ${change} ${schedule}`)

/** Returns pairs of the name that the CLI must suggest, if any, and the commands that misspell that name. */
const misspellings = (
  letter: string
): ReadonlyArray<readonly [closest: string | undefined, commands: ReadonlyArray<string>]> => [
  [`"llm"`, [
    ...["jobs pause", "jobs resume", "jobs list", "schedules list"].map((command) => `${command} lmm`),
    "jobs requeue-all lmm",
    "jobs remove-all lmm",
    "jobs remove-all lmm --state dead --yes",
    ...jobCommands("lmm prompt-1"),
    ...scheduleCommands("lmm nightly")
  ]],
  [undefined, jobCommands("llm promt-1")],
  [undefined, scheduleCommands("llm nighty")],
  [`"Cart"`, [...serverCommands("Crat ada"), "servers list --definition Crat", "servers cast Crat ada Add"]],
  [undefined, [...serverCommands("Cart aad"), "servers cast Cart aad Add"]],
  [undefined, serverCommands(`Cart ["user:ada@example.com"]`)],
  [undefined, ["servers cast Counter page-views Add"]],
  [undefined, ["servers cancel-timer Cart ada remainder", "servers cancel-timer Cart ada remainder --yes"]],
  [undefined, [
    `dead-letters requeue Cart ada ${letter.slice(1)}`,
    `dead-letters remove Cart ada ${letter.slice(1)}`
  ]]
]

describe("unknown names on the command line", () => {
  it.live("every command rejects an unknown name with exit code 3 before prompting, and changes no row", () => {
    const folder = temporaryFolder()
    const filename = path.join(folder, "app.db")
    const store = `sqlite:${filename}`
    return Effect.gen(function*() {
      const letter = yield* populate(["shop", "carts"])
      const before = [yield* allRows, fs.readdirSync(folder)]
      const rejects = Effect.fnUntraced(function*(args: ReadonlyArray<string>, closest?: string) {
        const { code, message } = yield* runFailing(args)
        assert.strictEqual(code, 3, `${args.join(" ")}: ${message}`)
        assert.strictEqual(/The closest existing name is (.*)/.exec(message)?.[1], closest)
      })
      for (const [closest, commands] of misspellings(letter)) {
        for (const command of commands) {
          yield* rejects([...command.split(" "), "--store", store, "--tenant", "shop/carts"], closest)
        }
      }
      for (const tenant of ["shop/crats", "shpo/carts", "carts", "shop"]) {
        for (const command of ["tenants stats", "tenants check", "servers list", "dashboard", "jobs pause llm"]) {
          yield* rejects([...command.split(" "), "--store", store, "--tenant", tenant])
        }
        yield* rejects(["copy", "--from", store, "--to", `sqlite:${folder}/new.db`, "--tenant", tenant])
      }
      yield* rejects(["tenants", "list", "--store", store, "--under", "shpo"])
      assert.deepStrictEqual([yield* allRows, fs.readdirSync(folder)], before)
    }).pipe(Effect.provide(SqliteBackend.layer({ filename })))
  })

  it.live("the cast command does not echo a payload that is not valid JSON", () =>
    Effect.map(runFailing(["servers", "cast", "Cart", "ada", "Login", `{"pin":hunter2}`]), ({ code, message }) => {
      assert.strictEqual(code, 2)
      assert.include(message, "must be JSON")
      assert.notInclude(message, "hunter2")
    }))

  it.live("the CLI does not initialize a store in a misspelt, empty or unrelated SQLite file", () =>
    Effect.gen(function*() {
      const folder = temporaryFolder()
      const inFolder = (name: string) => path.join(folder, name)
      fs.writeFileSync(inFolder("empty.db"), "")
      const otherDatabase = new DatabaseSync(inFolder("other.db"))
      otherDatabase.exec("PRAGMA auto_vacuum = INCREMENTAL; CREATE TABLE t (a)")
      otherDatabase.close()
      const files = () => fs.readdirSync(folder).map((name) => [name, fs.readFileSync(inFolder(name), "hex")])
      const before = files()
      const messages = {
        "ohter.db": "does not exist. Check the path",
        "empty.db": "is empty",
        "other.db": "another application"
      }
      for (const [name, message] of Object.entries(messages)) {
        for (const command of ["tenants list", "vacuum", "tenants stats --tenant app"]) {
          assert.include(
            (yield* runFailing([...command.split(" "), "--store", `sqlite:${inFolder(name)}`])).message,
            message
          )
        }
      }
      assert.deepStrictEqual(files(), before)
    }))
})
