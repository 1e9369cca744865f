/** Tests `Admin.indexes`, and the consistency check of indexes. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Fiber } from "effect"
import { Admin, Tenant, Tuple } from "effect-dgen"
import { libraryPrefix } from "../../../../src/internal/store/keys/layout.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { conflict, inTenant, interceptedTenant, makeTests, overwrite, rowsUnder, until } from "../../support.ts"
import { Current, findings, Unindexed, writes } from "./users.ts"

const list = Tenant.transact(Admin.indexes.list("User"))

const statuses = Effect.map(list, (rows) => rows.map(({ name, status }) => `${name} ${status}`).join(", "))

/** The library's rows that contain a text in their key or value. */
const rowsWith = (text: string) =>
  Effect.map(
    Effect.flatMap(CurrentTenant, ({ prefix }) => rowsUnder(libraryPrefix(prefix))),
    (rows) => rows.filter(({ key, value }) => Buffer.concat([key, value]).includes(text))
  )

storeSuite((name, backend) => {
  const test = makeTests(backend, "index admin")

  describe(`${name}: administration of indexes`, () => {
    test(
      "Admin lists indexes and their problems without showing a key",
      Effect.gen(function*() {
        const emails = { ada: "secret@", bob: "secret@", eve: "throw" }
        for (const [user, email] of Object.entries(emails)) yield* Unindexed.write(user, email)
        yield* Current.startHost
        yield* until(statuses, (found) => found === "email problems, tags ready")
        assert.deepInclude((yield* list)[0], { version: 1, unique: true, problems: { count: 2, isAtLeast: false } })
        const page = (cursor?: string) =>
          Tenant.transact(Admin.indexes.problems("User", "email", 1, { limit: 1, cursor }))
        const first = yield* page()
        const second = yield* page(first.cursor)
        const [duplicate, invalid] = [first.items[0]!, second.items[0]!]
        assert.sameMembers([duplicate.tuid.text, duplicate.holder!.text], ["[\"ada\"]", "[\"bob\"]"])
        assert.deepStrictEqual([duplicate.kind, invalid.kind, second.cursor], ["duplicate", "invalidKeys", undefined])
        assert.notInclude(JSON.stringify([first, second]), "secret")
        const missing = yield* Effect.flip(Admin.indexes.drop("User", "email", 2))
        assert.include(missing.message, "[\"email\",1]")
        assert.deepInclude(yield* Effect.flip(Tenant.transact(Admin.indexes.list("Usr"))), {
          _tag: "NameNotFound",
          kind: "definition"
        })
      })
    )

    test(
      "an interrupted drop can be run again, and leaves no row of the index",
      Effect.gen(function*() {
        for (const user of ["ada", "bob", "eve"]) yield* Current.write(user, `${user}@`)
        yield* Unindexed.write("bob", "marked@")
        const stuck = yield* Deferred.make<void>()
        const reachesEve = writes("eve")
        const tenant = yield* interceptedTenant({
          before: (request) =>
            reachesEve(request) ?
              Effect.andThen(Deferred.succeed(stuck, undefined), Effect.fail(conflict))
              : Effect.void
        })
        const drop = Admin.indexes.drop("User", "email", 1)
        const fiber = yield* Effect.forkChild(inTenant(tenant)(drop))
        yield* Effect.andThen(Deferred.await(stuck), Fiber.interrupt(fiber))
        assert.deepStrictEqual(
          [yield* statuses, yield* Current.lookUp("ada@")],
          ["email dropping, tags unindexed", "not ready: unregistered"]
        )
        yield* Effect.all([Current.write("eve", "late@"), Current.write("new", "new@")])
        assert.deepStrictEqual(yield* findings, [])
        yield* Current.User.purge({ prefix: ["ada"] })
        assert.deepStrictEqual(yield* rowsWith("ada@"), [])
        yield* drop
        assert.deepStrictEqual([yield* statuses, yield* rowsWith("email@1")], ["tags unindexed", []])
        assert.deepStrictEqual(yield* findings, [])
      })
    )

    test(
      "a running host rebuilds an index that was dropped",
      Effect.gen(function*() {
        yield* Current.startHost
        for (const user of ["ada", "bob"]) yield* (yield* Current.client(user)).call("SetEmail", `${user}@`)
        yield* Effect.all(
          [Admin.indexes.drop("User", "email", 1), (yield* Current.client("ada")).call("SetEmail", "new@")],
          { concurrency: 2 }
        )
        assert.deepStrictEqual(yield* Current.emailsWhenReady, ["bob@ bob", "new@ ada"])
      })
    )

    test(
      "the consistency check finds a lost index entry, a lost index key and a lost mark",
      Effect.gen(function*() {
        for (const user of ["ada", "bob", "eve"]) yield* Current.write(user, `${user}-secret`)
        yield* Unindexed.write("eve", null)
        const lose = (...parts: ReadonlyArray<string>) =>
          Effect.flatMap(rowsWith("email@1"), (rows) =>
            overwrite(
              rows.filter(({ key }) =>
                parts.every((part) => Buffer.from(key).includes(Buffer.from(Tuple.pack([part]))))
              )
                .map(({ key }) => ({ op: "clear", key }))
            ))
        yield* Effect.all([lose("entry", "ada"), lose("indexKey", "bob"), lose("mark", "eve")])
        const found = yield* findings
        assert.deepStrictEqual(found.map(({ kind, subject }) => `${kind} ${subject}`), [
          "orphan User",
          "missing User [\"ada\"]",
          "missing User [\"eve\"]"
        ])
        assert.notInclude(JSON.stringify(found), "secret")
      })
    )

    test(
      "the consistency check reports a damaged key of an index without showing the index key",
      Effect.gen(function*() {
        yield* Current.write("ada", "ada-secret")
        const rows = (yield* rowsWith("email@1")).filter(({ key }) => Buffer.from(key).includes("secret"))
        yield* overwrite(rows.map(({ key, value }) => ({ op: "set", key: Tuple.pack(["stray"], key), value })))
        const found = yield* findings
        assert.deepStrictEqual(found.map(({ kind }) => kind), ["unreadable", "unreadable"])
        assert.notInclude(JSON.stringify(found), "secret")
      })
    )
  })
})
