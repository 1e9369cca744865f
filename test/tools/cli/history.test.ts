/** Tests the commands that show a server's history and a tenant's activity. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { SqliteBackend, Tenant } from "effect-dgen"
import * as path from "node:path"
import { till } from "../../server/features/history/till.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { run } from "./run.ts"

/** `args` are not split, because the path of the temporary folder can contain spaces. */
const cli = (line: string, ...args: Array<string>) => run([...line.split(" "), ...args], { write: () => {} })

describe("history and activity on the command line", () => {
  it.live("history and activity show what an ended process has handled, also in a copy of its tenant", () =>
    Effect.gen(function*() {
      const [from, to] = ["from.db", "to.db"].map((name) => path.join(temporaryFolder(), name)) as [string, string]
      const { addTx } = till(2)
      yield* Effect.provide(
        Effect.forEach([1, 2, 3], (amount) => Tenant.transact(addTx(amount))),
        Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename: from }))
      )
      yield* cli("copy --tenant app --quiet", "--from", `sqlite:${from}`, "--to", `sqlite:${to}`)
      const store = ["--store", `sqlite:${to}`, "--tenant", "app"]
      assert.match(yield* cli("servers history Till ada", ...store), /^TIME .*\n.* Add +reply +1 .* 3\n.* 2\n$/)
      assert.match(yield* cli("tenants activity", ...store), /^FROM +MESSAGES\n(.*\n){25}$/)
      const lines = (yield* cli("tenants activity --definition Till --json", ...store)).trim().split("\n")
      assert.strictEqual(lines.reduce((sum, line) => sum + JSON.parse(line).messages, 0), 3)
    }))

  it.live.each([0, 2])(
    "servers history says whether no history is kept, with history: %i",
    (length) =>
      Effect.gen(function*() {
        const filename = path.join(temporaryFolder(), "till.db")
        const tenant = Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename }))
        yield* Effect.provide(Tenant.transact(till(length).addTx(1)), tenant)
        const command = ["servers", "history", "Till", "ada", "--store", `sqlite:${filename}`, "--tenant", "app"]
        for (const flags of [[], ["--json"]]) {
          let notes = ""
          yield* run([...command, ...flags], { write: (text) => notes += text })
          assert.strictEqual(/No history is kept.*option history/.test(notes), length === 0)
        }
      })
  )

  it.live("servers history does not blame the definition alone for a server that has yet to handle a message", () =>
    Effect.gen(function*() {
      const filename = path.join(temporaryFolder(), "till.db")
      const tenant = Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename }))
      yield* Effect.provide(Tenant.transact(till(2).Till.castTx("Put", 1, { tuid: ["ada"] })), tenant)
      const command = ["servers", "history", "Till", "ada", "--store", `sqlite:${filename}`, "--tenant", "app"]
      let notes = ""
      yield* run(command, { write: (text) => notes += text })
      assert.match(notes, /unless.*option history.*begins with the next message/)
    }))
})
