/** Tests that `--full` shows the values that a command otherwise shortens. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger, Redacted, Schema } from "effect"
import { DgenServer, DgenWorkflow, Jobs, SqliteBackend, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import * as path from "node:path"
import { runTo } from "../../../src/internal/tools/cli/rootCommand.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until } from "../../support/until.ts"

const payload = { text: Schema.String, tree: Schema.Json, pin: Schema.Redacted(Schema.String) }
const Letter = Schema.Struct(payload)

const nest = (depth: number): Schema.Json => depth === 0 ? "the leaf" : [nest(depth - 1)]
const letter = { text: `${"x".repeat(30_000)}the end`, tree: nest(60), pin: Redacted.make("the secret") }

class Desk extends DgenServer.Service<Desk>()("Desk", {
  hosted: true,
  state: Letter,
  events: Letter,
  messages: { Open: DgenServer.call({}), Crash: DgenServer.cast({ payload }) },
  actions: { Send: DgenServer.durable({ payload }) }
}) {}

const behaviour = Desk.behaviour({
  init: Effect.succeed({ ...letter, text: "" }),
  handlers: {
    Open: () => DgenServer.reply(undefined, letter, [Desk.action("Send", letter)]),
    Crash: () => Effect.die("crashed")
  }
})

const Prints = Jobs.make("prints", { data: Letter })
const Post = Workflow.make("Post", { payload, success: Letter, idempotencyKey: () => "only" })

const application = Layer.merge(
  Desk.layerHost(behaviour, { deadLetterThreshold: 1, shutdownGrace: 0 }).pipe(
    Layer.provide(Desk.layerActions({ Send: () => Effect.never }))
  ),
  Post.toLayer(() => Activity.make({ name: "write", success: Letter, execute: Effect.succeed(letter) })).pipe(
    Layer.provideMerge(DgenWorkflow.layer({ shutdownGrace: 0 }))
  )
)

it.live("with --full, the commands show long and deep values whole, also on a terminal, and still hide secrets", () => {
  const filename = path.join(temporaryFolder(), "app.db")
  const cli = Effect.fnUntraced(function*(line: string) {
    const chunks: Array<string> = []
    const out = { write: (text: string) => chunks.push(text), isTTY: true, columns: 200 }
    yield* runTo([...line.split(" "), "--store", `sqlite:${filename}`, "--tenant", "app"], {
      out,
      err: { write: () => true }
    })
    return chunks.join("")
  })
  return Effect.gen(function*() {
    const desk = yield* Desk.client({ tuid: ["a"] })
    yield* Effect.provide(
      Effect.all([
        Post.execute(letter),
        desk.call("Open", undefined, { timeout: "1 minute" }),
        desk.cast("Crash", letter),
        until(cli("dead-letters list Desk a"), (text) => text.includes("Crash"))
      ]),
      application
    )
    yield* desk.cast("Crash", letter)
    yield* desk.castLater("Crash", letter, { delay: "1 day" })
    yield* desk.emit(letter)
    yield* Tenant.transact(Prints.add("a", letter))
    const letters = {
      "servers get Desk a": 1,
      "servers queue Desk a": 1,
      "servers timers Desk a": 1,
      "servers events Desk a": 1,
      "servers durable-actions Desk a": 1,
      "durable-actions list Desk": 1,
      "dead-letters list Desk a": 1,
      "jobs list prints": 1,
      "jobs get prints a": 1,
      [`workflows get Post ${yield* Post.executionId(letter)}`]: 3
    }
    for (const [command, count] of Object.entries(letters)) {
      assert.include(yield* cli(`${command} --json`), `"isTruncated":true`, command)
      for (const line of [`${command} --full --json`, `${command} --full`]) {
        const text = yield* cli(line)
        const found = [letter.text, "the leaf", "the secret"].map((part) => text.split(part).length - 1)
        assert.deepStrictEqual(found, [count, count, 0], line)
      }
    }
  }).pipe(Effect.provide([Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename })), Logger.layer([])]))
})
