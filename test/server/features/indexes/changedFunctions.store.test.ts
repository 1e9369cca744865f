/** Tests that a host notices an index function that has changed without a new version, and still starts. */
import { assert, describe } from "@effect/vitest"
import { Effect } from "effect"
import { Admin } from "effect-dgen"
import { storeSuite } from "../../../support/storeSuite.ts"
import { captureLogs, makeTests, until } from "../../support.ts"
import { Current, emailIndex, findings, LowerCase, makeUsers, Unindexed } from "./users.ts"

const Forgotten = makeUsers({ email: emailIndex({}, (email) => email.toLowerCase()) })

const readChanged = Effect.map(
  Admin.tenants.problems(),
  ({ items }) => items.filter(({ _tag }) => _tag === "changedIndex")
)

const untilChanged = (count: number) => until(readChanged, (problems) => problems.length === count)

/** Stores users with the first function, and starts a host with the changed one. */
const deployForgotten = Effect.gen(function*() {
  yield* Effect.all([Current.write("abe", "abe@"), Current.write("zoe", "Zoe@")])
  const host = yield* Forgotten.startHost
  const [problem] = yield* untilChanged(1)
  return { host, problem: problem! }
})

storeSuite((name, backend) => {
  const test = makeTests(backend, "changed index functions")

  describe(`${name}: an index function that has changed without a new version`, () => {
    test(
      "a host with a changed index function serves calls, and lists and logs a problem that shows no key",
      Effect.gen(function*() {
        const logs = captureLogs()
        const { problem } = yield* Effect.provide(deployForgotten, logs.layer)
        assert.deepStrictEqual(problem.subject, { _tag: "Index", definition: "User", name: "email", version: 1 })
        assert.include(problem.description, `User ["zoe"]`)
        assert.strictEqual(yield* (yield* Forgotten.client("abe")).call("Bump"), 1)
        const warning = yield* until(
          Effect.sync(() => logs.lines.find((line) => line.includes("Raise the index's version"))),
          Boolean
        )
        assert.notMatch(`${warning} ${JSON.stringify(problem)}`, /zoe@/i)
        assert.deepStrictEqual(yield* findings, [])
      })
    )

    test(
      "the problem of a changed index function outlasts its host, and ends with a rollback",
      Effect.gen(function*() {
        yield* (yield* deployForgotten).host.stop
        assert.lengthOf(yield* readChanged, 1)
        yield* Current.startHost
        yield* untilChanged(0)
      })
    )

    test(
      "the problem of a changed index function ends when a new version has replaced it in all hosts",
      Effect.gen(function*() {
        const { host } = yield* deployForgotten
        yield* LowerCase.startHost
        yield* LowerCase.emailsWhenReady
        assert.lengthOf(yield* readChanged, 1)
        yield* host.stop
        yield* untilChanged(0)
      })
    )

    test(
      "an unchanged index function has no problem, even if code without the index has changed a server",
      Effect.gen(function*() {
        yield* Effect.all([Current.write("abe", "abe@"), Current.write("zoe", "Zoe@"), Unindexed.write("zoe", "z@")])
        yield* Current.startHost
        yield* Effect.andThen(Current.emailsWhenReady, Effect.sleep("1 second"))
        assert.deepStrictEqual(yield* readChanged, [])
      })
    )
  })
})
