/** Tests the commands that show a server's state. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Redacted, Schema } from "effect"
import { DgenServer, Jobs, SqliteBackend, Tenant } from "effect-dgen"
import * as path from "node:path"
import { temporaryFolder } from "../../support/temporary.ts"
import { run } from "./run.ts"

class Book extends DgenServer.Service<Book>()("Book", {
  state: Schema.Struct({ title: Schema.String, pages: Schema.Array(Schema.String) }),
  messages: {}
}) {}

const init = Effect.succeed({
  title: "cut \ud83d",
  pages: Array.from({ length: 300 }, (_, n) => `${n}`.padEnd(10_000))
})

describe("states on the command line", () => {
  it.live("server reports the size of a large state, state shows it in parts, and --full as a whole", () =>
    Effect.gen(function*() {
      const filename = path.join(temporaryFolder(), "app.db")
      yield* Book.start(Book.behaviour({ init, handlers: {} }), { tuid: ["b"] }).pipe(
        Effect.scoped,
        Effect.provide(Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename })))
      )
      const cli = (line: string) =>
        run([...line.split(" "), "--store", `sqlite:${filename}`, "--tenant", "app"], { write: () => {} })
      assert.match(yield* cli("servers get Book b"), /3,00\d,\d+ of at most 8,000,000 bytes/)
      assert.match(yield* cli("servers state Book b"), /pages +\(array with 300 entries\)\ntitle +"cut \\ud83d"/)
      assert.match(yield* cli("servers state Book b pages 299"), /^"299 +"\n$/)
      const { state } = JSON.parse(yield* cli("servers get Book b --json --full"))
      assert.deepStrictEqual([state.isTruncated, state.value], [false, yield* init])
      const rows = (yield* cli("servers state Book b pages --all --json")).trim().split("\n").map((line) =>
        JSON.parse(line)
      )
      assert.deepStrictEqual([rows.length, rows[299].key, rows[300]], [301, "299", { cursor: null }])
    }))

  it.live("--full shows all of a job's long data, except its secrets", () =>
    Effect.gen(function*() {
      const filename = path.join(temporaryFolder(), "app.db")
      const Prints = Jobs.make("prints", {
        data: Schema.Struct({ text: Schema.String, pin: Schema.Redacted(Schema.String) })
      })
      const text = "x".repeat(250_000)
      yield* Tenant.transact(Prints.add("a", { text, pin: Redacted.make("1234") })).pipe(
        Effect.provide(Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename })))
      )
      const args = [..."jobs get prints a --json --full --tenant app".split(" "), "--store", `sqlite:${filename}`]
      const { data } = JSON.parse(yield* run(args, { write: () => {} }))
      assert.deepStrictEqual(data.value, { text, pin: "<redacted>" })
    }))
})
