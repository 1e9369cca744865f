/** Tests the commands that read, copy and delete event logs. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { SqliteBackend, Tenant } from "effect-dgen"
import * as path from "node:path"
import { chats, eventRows, numbered } from "../../server/features/events/support.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { run } from "./run.ts"

const { append, read, texts } = chats()

/** `args` are not split, because the path of the temporary folder can contain spaces. */
const cli = (line: string, ...args: Array<string>) => run([...line.split(" "), ...args], { write: () => {} })

const inStore = (filename: string, tenant: string) =>
  Effect.provide(Layer.provideMerge(Tenant.layer([tenant]), SqliteBackend.layer({ filename })))

describe("event logs on the command line", () => {
  it.live("events lists a server's log, and kill deletes all of it before the command ends", () =>
    Effect.gen(function*() {
      const file = path.join(temporaryFolder(), "app.db")
      const server = ["Chat", "ada", "--store", `sqlite:${file}`, "--tenant", "app"]
      yield* inStore(file, "app")(append(numbered(2_500)))
      const [first] = (yield* cli("servers events", ...server, "--reverse", "--limit", "1", "--values", "--json"))
        .split("\n")
      assert.nestedPropertyVal(JSON.parse(first!), "event.value", "2499")
      yield* cli("servers kill", ...server, "--yes")
      assert.deepStrictEqual(yield* inStore(file, "app")(eventRows), [])
    }))

  it.live("an event cursor stays valid in a copy of its tenant", () =>
    Effect.gen(function*() {
      const [from, to] = ["from.db", "to.db"].map((name) => path.join(temporaryFolder(), name)) as [string, string]
      const { cursor } = yield* inStore(from, "app")(Effect.andThen(append(["a", "b"]), read({ limit: 1 })))
      yield* cli("copy --tenant app --to-tenant copy --quiet", "--from", `sqlite:${from}`, "--to", `sqlite:${to}`)
      assert.deepStrictEqual(yield* inStore(to, "copy")(Effect.andThen(append(["c"]), texts({ cursor }))), ["b", "c"])
    }))
})
