/** The CLI says how many problems of each kind it has left out. */
import { assert, it } from "@effect/vitest"
import { Array as Arr, Effect, Layer } from "effect"
import { SqliteBackend, Tenant } from "effect-dgen"
import * as path from "node:path"
import { inBatches } from "../../support/inBatches.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { Bank, leaveDeadLetter } from "../admin/bank.ts"
import { run } from "./run.ts"

it.live("a limited list of problems or of stuck servers ends with the totals of all kinds", () => {
  const filename = path.join(temporaryFolder(), "shares.db")
  const cli = Effect.fnUntraced(function*(command: string) {
    const notes: Array<string> = []
    const args = [...command.split(" "), "--tenant", "app", "--store", `sqlite:${filename}`]
    return { out: yield* run(args, { write: (text: string) => notes.push(text) }), notes: notes.join("") }
  })
  return Effect.gen(function*() {
    yield* inBatches(Arr.range(1, 5), (n) => Bank.castTx("Crash", undefined, { tuid: [`a-${n}`] }))
    yield* leaveDeadLetter("zoe")

    const problems = yield* cli("tenants problems --limit 2")
    assert.match(problems.out, /Bank \["zoe"]\n {2}deadLetters/)
    assert.include(problems.notes, "  noHost in Bank: 2 shown, and 3 more\n  deadLetters in Bank: 1\n")
    const summary = JSON.parse((yield* cli("tenants problems --limit 2 --json")).out.trimEnd().split("\n").at(-1)!)
    assert.deepInclude(summary, { problems: 3, isTruncated: true })
    assert.deepInclude(summary.totals[0], { _tag: "noHost", count: 5, omitted: 3, isAtLeast: false })

    const firstPage = yield* cli("servers list --stuck --limit 2")
    assert.notInclude(firstPage.out, "zoe")
    assert.include(firstPage.notes, "  noHost in Bank: 5\n  deadLetters in Bank: 1\n")
    assert.notInclude((yield* cli("servers list --stuck")).notes, "by kind")
  }).pipe(Effect.provide(Layer.provide(Tenant.layer(["app"]), SqliteBackend.layer({ filename }))))
})
