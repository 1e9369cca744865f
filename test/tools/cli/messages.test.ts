/** The CLI shows a failing message first, and repairs it. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger } from "effect"
import { SqliteBackend, Tenant } from "effect-dgen"
import * as path from "node:path"
import { deadLetters, failing, queued, startDesk } from "../../server/desk.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { run } from "./run.ts"

it.live("the CLI leads with a failing message's error, and retries, dead-letters or removes the message", () => {
  const filename = path.join(temporaryFolder(), "messages.db")
  const cli = (command: string, ...args: ReadonlyArray<string>) =>
    run([...command.split(" "), "Desk", `["Desk"]`, ...args, "--tenant", "app", "--store", `sqlite:${filename}`], {
      write: () => true
    })
  return Effect.gen(function*() {
    const { server } = yield* startDesk()
    yield* server.castAll([["Put", "crash 1"], ["Put", "crash 2"]])
    yield* cli("servers cast", "Put", `"last"`, "--time-to-live", "1 hour")
    const { id } = yield* failing()
    const shown = yield* cli("servers get")
    assert.match(shown, /^error +Error: crash 1 failed\n +at /)
    for (const command of ["messages retry", "messages dead-letter", "messages remove"]) {
      assert.include(shown, `effect-dgen ${command} Desk '["Desk"]' ${id}`)
    }
    assert.include(yield* cli("servers queue"), "crash 1 failed")
    assert.isDefined((yield* queued)[2]!.expiresAt)
    yield* Effect.andThen(cli("messages retry", id), failing(2))
    yield* cli("messages dead-letter", id)
    const second = yield* failing()
    assert.deepInclude(yield* Effect.flip(cli("messages remove", id)), { _tag: "NameNotFound", kind: "message" })
    assert.deepInclude(yield* Effect.flip(cli("messages remove", second.id)), { _tag: "NotConfirmed" })
    yield* cli("messages remove", second.id, "--yes")
    assert.deepStrictEqual([yield* server.call("Ids"), (yield* deadLetters).length], [["last"], 1])
  }).pipe(
    Effect.scoped,
    Effect.provide([Layer.provideMerge(Tenant.layer(["app"]), SqliteBackend.layer({ filename })), Logger.layer([])])
  )
})
