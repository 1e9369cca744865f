/** The CLI lists, drops and copies secondary indexes. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger } from "effect"
import { SqliteBackend, Tenant } from "effect-dgen"
import * as path from "node:path"
import { Current, Unindexed } from "../../server/features/indexes/users.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until } from "../../support/until.ts"
import { run } from "./run.ts"

const cli = (...args: ReadonlyArray<string>) => run([...args, "--tenant", "app"], { write: () => true })

const inStore = (filename: string) =>
  Effect.provide([Layer.provideMerge(Tenant.layer(["app"]), SqliteBackend.layer({ filename })), Logger.layer([])])

it.live("the CLI shows indexes and their problems without their keys, and drops one only after confirmation", () => {
  const filename = path.join(temporaryFolder(), "indexes.db")
  const indexes = (...args: ReadonlyArray<string>) => cli("indexes", ...args, "--store", `sqlite:${filename}`)
  return Effect.gen(function*() {
    yield* Effect.all([Unindexed.write("ada", "secret@"), Unindexed.write("bob", "secret@")])
    const host = yield* Current.startHost
    yield* Effect.andThen(until(Current.status, (status) => status === "problems"), host.stop)
    assert.match(yield* indexes("list", "--definition", "User"), /email +1 +yes +problems +0 +1/)
    const problems = yield* indexes("problems", "User", "email", "1")
    assert.isTrue(/\["\w+"] +duplicate +\["\w+"]/.test(problems) && !problems.includes("secret"), problems)
    for (const list of [["list"], ["problems", "User", "email", "1"]]) {
      assert.include((yield* Effect.flip(indexes(...list, "--cursor", "zz"))).message, "cursor of a previous page")
    }
    assert.deepInclude(yield* Effect.flip(indexes("drop", "User", "email", "1")), { _tag: "NotConfirmed" })
    assert.deepInclude(yield* Effect.flip(indexes("drop", "User", "emial", "1")), { _tag: "NameNotFound" })
    assert.deepInclude(yield* Effect.flip(indexes("drop", "User", "email")), { _tag: "UsageError" })
    yield* indexes("drop", "User", "email", "1", "--yes")
    assert.notInclude(yield* indexes("list", "--definition", "User", "--json"), "email")
  }).pipe(Effect.scoped, inStore(filename))
})

it.live("a copy of a tenant has its indexes, and accepts the cursors of the original", () =>
  Effect.gen(function*() {
    const [from, to] = [path.join(temporaryFolder(), "from.db"), path.join(temporaryFolder(), "to.db")]
    const find = (cursor?: string) => Tenant.transact(Current.User.find("email", { limit: 1, cursor }))
    const [, , { cursor }] = yield* inStore(from)(
      Effect.all([Current.write("ada", "a@"), Current.write("bob", "b@"), find()])
    )
    yield* cli("copy", "--from", `sqlite:${from}`, "--to", `sqlite:${to}`)
    const [page, error] = yield* inStore(to)(Effect.all([find(cursor), Effect.flip(Current.write("eve", "a@"))]))
    assert.deepStrictEqual([page.items, error._tag], [[{ tuid: ["bob"], key: ["b@"] }], "UniqueViolation"])
  }))
