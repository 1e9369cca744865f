/** The CLI lists, drops and copies secondary indexes. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger } from "effect"
import { SqliteBackend, Tenant } from "effect-dgen"
import * as path from "node:path"
import { setKeys } from "../../server/features/indexes/products.ts"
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

it.live("the CLI finds the servers of a key, and explains an empty result", () => {
  const filename = path.join(temporaryFolder(), "indexes.db")
  let notes = ""
  const find = (...args: ReadonlyArray<string>) =>
    run(["indexes", "find", "User", ...args, "--store", `sqlite:${filename}`, "--tenant", "app"], {
      write: (text) => notes += text
    })
  return Effect.gen(function*() {
    yield* Effect.all([Current.write("ada", "ada@example.org"), Current.write("bob", "7"), Current.write("eve", "007")])
    const owners = { "ada@example.org": "ada", [`["ada@example.org"]`]: "ada", [`"7"`]: "bob", "007": "eve" }
    for (const [key, owner] of Object.entries(owners)) {
      assert.strictEqual(yield* find("email", "1", key), `TUID\n["${owner}"]\n`)
    }
    assert.notInclude(notes, "No server")
    assert.include((yield* Effect.flip(find("email", "1", "7"))).message, `write ["7"]`)
    assert.notInclude(yield* find("email", "1", "8"), "bob")
    assert.match(notes, /No key begins with these elements.*7 is a number/)
    for (const key of ["", `["ada`]) {
      assert.deepInclude(yield* Effect.flip(find("email", "1", key)), { _tag: "InvalidOption", option: "key" })
    }
  }).pipe(inStore(filename))
})

it.live("the CLI finds a key with a fraction, and a negative, large or infinite one", () => {
  const filename = path.join(temporaryFolder(), "indexes.db")
  const keys = [[4.5], [-1.5], [2 ** 60], [2n ** 60n + 1n], [Infinity], ["books", 1e21, "new"]]
  const owners = {
    "4.5": 0,
    "[4.50]": 0,
    "-1.5": 1,
    [String(2 ** 60)]: 2,
    [String(2n ** 60n)]: 2,
    [String(2n ** 60n + 1n)]: 3,
    "double(Infinity)": 4,
    [`["books",1e21]`]: 5,
    [`["books",${10n ** 21n}]`]: 5
  }
  return Effect.gen(function*() {
    yield* Effect.forEach(keys, (key, id) => setKeys(id, [key]))
    for (const [key, id] of Object.entries(owners)) {
      const found = yield* cli("indexes", "find", "Product", "keys", "1", key, "--store", `sqlite:${filename}`)
      assert.strictEqual(found, `TUID\n[${id}]\n`, key)
    }
  }).pipe(inStore(filename))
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
