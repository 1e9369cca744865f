/** A sentence keeps the operations that it names, while programs and the CLI get a plain string. */
import { assert, it } from "vitest"
import { publish, wordingOf } from "../../../src/internal/tools/admin/display/publish.ts"
import {
  command,
  flag,
  lines,
  partsOf,
  run,
  say,
  type Text
} from "../../../src/internal/tools/admin/display/wording.ts"

const operationsIn = (text: Text) =>
  partsOf(text).flatMap((part) => typeof part === "object" && part._tag === "Operation" ? [part.operation] : [])

it("the CLI's text has commands, and a capital letter where a command's verb begins a sentence", () => {
  const force = say`${run("deadLetters.requeueAll", "--force")}`
  const text = lines([
    say`${force}. ${run("jobs.list")}, or else
      ${force}.`,
    undefined,
    say`${force} with ${flag("workflows.retry", "--from", "{ from }")}.`
  ])
  assert.strictEqual(
    String(text),
    "Run `dead-letters requeue-all --force`. Run `jobs list`, or else run `dead-letters requeue-all --force`. " +
      "Run `dead-letters requeue-all --force` with --from or { from }."
  )
})

it("text of the application names no operation, and keeps its line breaks", () => {
  const error = "run `jobs remove`\n  at handler"
  const text = say`${error}. Use ${command("jobs.requeue")}.`
  assert.deepStrictEqual(operationsIn(text), ["jobs.requeue"])
  assert.include(String(text), error)
})

it("a published object has only strings, and its wording is still known", () => {
  const problem = publish({ _tag: "deadJobs", remedy: say`Use ${command("jobs.requeue")}.` })
  assert.deepStrictEqual(problem, { _tag: "deadJobs", remedy: "Use `jobs requeue`." })
  assert.deepStrictEqual(Reflect.ownKeys(problem), ["_tag", "remedy"])
  assert.deepStrictEqual(operationsIn(wordingOf(problem, "remedy")), ["jobs.requeue"])
})
