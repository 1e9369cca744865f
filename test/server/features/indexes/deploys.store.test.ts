/** Tests that uniqueness and queries hold while an index changes, and while single servers are faulty. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Fiber, Layer } from "effect"
import { Tenant, Transaction } from "effect-dgen"
import { Headers } from "../../../../src/internal/server/storage/layout/layout.ts"
import * as Header from "../../../../src/internal/server/storage/rows/header.ts"
import { inTable } from "../../../support/matchers.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import {
  captureLogs,
  conflict,
  inTenant,
  interceptedTenant,
  makeTests,
  overwrite,
  rowsUnder,
  serverKeys,
  until
} from "../../support.ts"
import { Current, emailIndex, findings, LowerCase, makeUsers, Newer, Unindexed, writes } from "./users.ts"

type Users = typeof Current

const Same = makeUsers({ email: emailIndex({ version: 2 }) })
const NotUnique = makeUsers({ email: emailIndex({ unique: false }) })
const Third = makeUsers({ email: emailIndex({ version: 3 }, (email) => email.toLowerCase().trim()) })

/** Creates the users `user10000` and so on. */
const populate = (users: Users, count: number) =>
  Effect.forEach(
    Array.from({ length: Math.ceil(count / 300) }, (_, i) => i * 300),
    (first) =>
      Tenant.transact(Effect.forEach(
        Array.from({ length: Math.min(300, count - first) }, (_, i) => `user${10_000 + first + i}`),
        (user) => users.behaviour.callTx("SetEmail", `${user}@`, { tuid: [user] })
      ))
  )

const insert = (users: Users, user: string, email: string) =>
  Effect.match(users.write(user, email), { onSuccess: () => "inserted", onFailure: ({ _tag }) => _tag })

/** Registers the indexes of a version. No host runs their backfill. */
const register = (users: Users) => users.write("first", null)

const untilProblems = (users: Users, expected: ReadonlyArray<string>) =>
  until(
    Effect.all([users.status, users.problems]),
    ([status, problems]) => status === "problems" && problems.join() === expected.join()
  )

const CHANGES: ReadonlyArray<readonly [title: string, before: Users, after: Users, email: string]> = [
  ["the same function", Current, Same, "zoe@"],
  ["a changed function", Current, LowerCase, "Zoe@"],
  ["an index that becomes unique", NotUnique, Same, "zoe@"],
  ["a new index", Unindexed, Same, "zoe@"]
]

storeSuite((name, backend) => {
  const test = makeTests(backend, "index deploys")

  describe(`${name}: changing a unique index`, () => {
    for (const [title, before, after, email] of CHANGES) {
      test(
        `before the backfill reaches the owner of a key, find returns the owner and no other server can insert the key (${title})`,
        Effect.gen(function*() {
          yield* Effect.all([populate(before, 5), before.write("zoe", email)])
          assert.strictEqual(yield* insert(after, "abe", "zoe@"), "UniqueViolation")
          assert.strictEqual(yield* insert(after, "abe", "abe@"), "inserted")
          assert.strictEqual(yield* insert(after, "user10000", "zoe@"), "UniqueViolation")
          assert.strictEqual(yield* after.status, "backfill")
          assert.deepStrictEqual(yield* Effect.forEach(["zoe@", "abe@", "free@"], after.lookUp), ["zoe", "abe", ""])
          const listed = yield* after.emails
          yield* after.startHost
          assert.deepStrictEqual(yield* after.emailsWhenReady, listed)
          assert.deepStrictEqual([listed.length, yield* after.problems, yield* findings], [7, [], []])
        })
      )
    }

    test(
      "the old and the new version protect and find each other's keys, also after a rollback and a second change",
      Effect.gen(function*() {
        yield* Current.write("old", "Old@")
        assert.strictEqual(yield* LowerCase.lookUp("old@"), "old")
        yield* LowerCase.write("new", "New@")
        yield* Third.write("third", " Third@")
        const versions = [Current, LowerCase, Third]
        for (const users of versions) {
          for (const email of ["Old@", "New@", " Third@"]) {
            assert.strictEqual(yield* insert(users, "abe", email), "UniqueViolation")
          }
        }
        assert.deepStrictEqual(yield* Effect.forEach(versions, (users) => users.emails), [
          [" Third@ third", "New@ new", "Old@ old"],
          [" third@ third", "new@ new", "old@ old"],
          ["new@ new", "old@ old", "third@ third"]
        ])
        yield* LowerCase.write("old", "moved@")
        assert.deepStrictEqual([yield* Current.lookUp("Old@"), yield* insert(Current, "abe", "Old@")], ["", "inserted"])
        for (const users of versions) yield* Effect.andThen(users.startHost, users.emailsWhenReady)
        assert.deepStrictEqual(yield* findings, [])
      })
    )

    for (const [first, second] of [[Current, LowerCase], [LowerCase, Current]] as const) {
      test(
        `of two concurrent insertions in two versions, one fails (the ${
          first === Current ? "old" : "new"
        } one commits first)`,
        Effect.gen(function*() {
          yield* Effect.all([register(Current), register(LowerCase)])
          const [reached, resume] = [yield* Deferred.make<void>(), yield* Deferred.make<void>()]
          const isInsertion = writes("abe")
          const slow = yield* interceptedTenant({
            before: (request) =>
              isInsertion(request)
                ? Effect.andThen(Deferred.succeed(reached, undefined), Deferred.await(resume))
                : Effect.void
          })
          const fiber = yield* Effect.forkChild(inTenant(slow)(insert(second, "abe", "Zoe@")))
          yield* Effect.all([Deferred.await(reached), first.write("zoe", "Zoe@"), Deferred.succeed(resume, undefined)])
          assert.strictEqual(yield* Fiber.join(fiber), "UniqueViolation")
        })
      )
    }

    for (const owner of ["older than the index", "inserted", "written by an old process"]) {
      test(
        `if an old process that cannot enforce the index duplicates a key, its server is the duplicate (a key ${owner})`,
        Effect.gen(function*() {
          if (owner === "older than the index") yield* Current.write("zoe", "zoe@")
          yield* register(LowerCase)
          if (owner !== "older than the index") yield* (owner === "inserted" ? LowerCase : Current).write("zoe", "zoe@")
          yield* Current.write("abe", "ZOE@")
          yield* Tenant.transact(LowerCase.behaviour.callTx("SetEmail", "ZOE@", { tuid: ["abe"] }))
          const host = yield* LowerCase.startHost
          yield* untilProblems(LowerCase, ["abe duplicate"])
          // The owner remains the owner when it is indexed again.
          yield* Effect.all([host.stop, Current.write("zoe", "zoe@"), LowerCase.startHost])
          yield* untilProblems(LowerCase, ["abe duplicate"])
          assert.deepStrictEqual([yield* LowerCase.lookUp("zoe@"), yield* findings], ["abe,zoe", []])
        })
      )
    }

    test(
      "pages are complete and in order while entries are missing or out of date",
      Effect.gen(function*() {
        yield* populate(Current, 6)
        for (const i of [0, 1, 2, 4]) yield* Unindexed.write(`user1000${i}`, i === 1 ? null : `${9 - i}@`)
        const expected = ["5@", "7@", "9@", "user10003@", "user10005@"]
        for (const [limit, reverse] of [[1, false], [1, true], [2, false], [2, true]] as const) {
          const keys = (yield* Current.all("email", { limit, reverse })).map(({ key }) => key[0])
          assert.deepStrictEqual(keys, reverse ? expected.toReversed() : expected)
        }
        const { items } = yield* Tenant.transact(Current.User.find("email", { from: ["u"], limit: 1 }))
        assert.deepStrictEqual(items, [{ key: ["user10003@"], tuid: ["user10003"] }])
      })
    )

    test(
      "a handler's find sees the earlier messages of its batch before the backfill has reached its server",
      Effect.gen(function*() {
        yield* Current.write("ada", "old@")
        const ada = yield* Same.client("ada")
        yield* ada.castAll([["CastEmail", null], ["CountEmails"], ["CastEmail", "new@"], ["CountEmails"]])
        const [writesOld, writesNew] = [writes("old@"), writes("new@")]
        // The backfill writes the old key, and is refused. The batch writes the new one, and commits only after that.
        const refused = yield* Deferred.make<void>()
        const refuse = Effect.andThen(Deferred.succeed(refused, undefined), Effect.fail(conflict))
        const tenant = yield* interceptedTenant({
          before: (request) => writesNew(request) ? Deferred.await(refused) : writesOld(request) ? refuse : Effect.void
        })
        yield* inTenant(tenant)(Layer.build(Same.layer()))
        assert.strictEqual(yield* ada.call("Bump"), 2)
      })
    )

    test(
      "a transaction conflicts with a change to a server whose keys its find has computed",
      Effect.gen(function*() {
        yield* Effect.all([Unindexed.write("ada", "a@"), register(Same)])
        const [reached, resume] = [yield* Deferred.make<void>(), yield* Deferred.make<void>()]
        const storesResult = writes("seen")
        const slow = yield* interceptedTenant({
          before: (request) =>
            storesResult(request)
              ? Effect.andThen(Deferred.succeed(reached, undefined), Deferred.await(resume))
              : Effect.void
        })
        const body = Effect.tap(Same.User.find("email"), () => Transaction.set(["seen"], new Uint8Array(1)))
        const fiber = yield* Effect.forkChild(inTenant(slow)(Tenant.transact(body)))
        yield* Effect.all([Deferred.await(reached), Unindexed.write("ada", "b@"), Deferred.succeed(resume, undefined)])
        assert.deepStrictEqual((yield* Fiber.join(fiber)).items, [{ key: ["b@"], tuid: ["ada"] }])
      })
    )

    // The limit does not depend on the store.
    if (name !== "MemoryBackend") return

    test.nightly(
      "with too many servers left to read, taken keys are still found and protected, and other insertions wait",
      Effect.gen(function*() {
        yield* Effect.all([populate(Current, 5_100), Current.write("zoe", "Zoe@"), register(LowerCase)])
        const page = yield* Tenant.transact(LowerCase.User.find("email", { prefix: ["user15000@"] }))
        assert.deepStrictEqual(page.items, [{ key: ["user15000@"], tuid: ["user15000"] }])
        assert.strictEqual(yield* insert(LowerCase, "abe", "user15000@"), "UniqueViolation")
        assert.strictEqual(yield* LowerCase.lookUp("zoe@"), "not ready: backfill")
        assert.strictEqual(yield* insert(LowerCase, "abe", "zoe@"), "IndexNotReady")
        assert.deepStrictEqual([yield* Current.lookUp("Zoe@"), yield* Current.lookUp("free@")], ["zoe", ""])
        const logs = captureLogs()
        const [abe, bob] = [yield* LowerCase.client("abe"), yield* LowerCase.client("bob")]
        yield* Effect.all([abe.cast("CastEmail", "zoe@"), bob.cast("CastEmail", "bob@")])
        const resume = yield* Deferred.make<void>()
        const indexesUser = writes("user1")
        const tenant = yield* interceptedTenant({
          before: (request) => indexesUser(request) ? Deferred.await(resume) : Effect.void
        })
        yield* Effect.provide(inTenant(tenant)(Layer.build(LowerCase.layer({ deadLetterThreshold: 1 }))), logs.layer)
        yield* until(Effect.sync(() => logs.count("blocked by an index")), (count) => count > 1)
        yield* Deferred.succeed(resume, undefined)
        yield* Effect.forEach([abe, bob], (user) => user.call("Bump", undefined, { timeout: "10 minutes" }))
        assert.deepStrictEqual(yield* Effect.forEach(["zoe@", "bob@"], LowerCase.lookUp), ["zoe", "bob"])
        assert.include((yield* LowerCase.deadLetters("abe"))[0]!.cause, "unique index")
        const rest = yield* Tenant.transact(
          LowerCase.User.find("email", { prefix: ["user15000@"], cursor: page.cursor! })
        )
        assert.deepStrictEqual(rest, { items: [], cursor: undefined })
      })
    )
  })

  describe(`${name}: indexes with faulty servers`, () => {
    const withBadKey = (key: () => string) =>
      makeUsers({ email: emailIndex({ version: 2 }, (email) => email === "bad@" ? key() : email) })
    const damage = (row: "header" | "state") =>
      Effect.gen(function*() {
        const { key, value } = (yield* rowsUnder((yield* serverKeys(["bad"], "User")).header))[0]!
        const withoutState = Header.encode({ ...Header.tryDecode(value)!, packedState: undefined })
        yield* overwrite([{ op: "set", key, value: row === "header" ? new Uint8Array(1) : withoutState }])
      })
    const FAULTS = [
      ["its function throws", withBadKey(() => assert.fail("no such luck")), Effect.void],
      ["its key is too large", withBadKey(() => "x".repeat(5_000)), Effect.void],
      ["its state is damaged", Same, damage("state")],
      ["its header is damaged", Same, damage("header")],
      ["its state is newer", Same, Newer.write("bad", "bad@")]
    ] as const

    for (const [title, after, fault] of FAULTS) {
      test(
        `a server is a named problem, and only the lookup of its own key fails, if ${title}`,
        Effect.gen(function*() {
          yield* Effect.all([Current.write("ada", "a@"), Current.write("bad", "bad@"), fault, after.startHost])
          yield* until(Same.status, (status) => status === "problems")
          assert.match((yield* Same.problems).join(), /^bad (invalidKeys|unreadableState)$/)
          assert.strictEqual(yield* insert(after, "bob", "b@"), "inserted")
          const found = yield* Effect.forEach(["a@", "b@", "free@", "bad@"], after.lookUp)
          assert.deepStrictEqual(found, ["ada", "bob", "", "not ready: problems"])
          if (after === Same) assert.strictEqual(yield* insert(after, "eve", "bad@"), "UniqueViolation")
          if (title !== "its state is newer") assert.deepStrictEqual(yield* after.emails, ["a@ ada", "b@ bob"])
          yield* (yield* after.client("bad")).kill
          assert.deepStrictEqual([yield* Same.emailsWhenReady, yield* findings], [["a@ ada", "b@ bob"], []])
        })
      )
    }

    test(
      "duplicates are listed under their key, and add no read to the lookups of other keys",
      Effect.gen(function*() {
        yield* Effect.forEach(
          ["ada", "bob", "eve", "joe"],
          (user) => Unindexed.write(user, user === "joe" ? "j@" : "a@")
        )
        const host = yield* Same.startHost
        yield* until(
          Effect.all([Same.status, Same.problems]),
          ([status, all]) => status === "problems" && all.length === 2
        )
        yield* host.stop
        let headerReads = 0
        const tenant = yield* interceptedTenant({
          gets: (key) => void (inTable(Headers)(key) && headerReads++)
        })
        assert.deepStrictEqual(yield* inTenant(tenant)(Effect.forEach(["a@", "j@"], Same.lookUp)), [
          "ada,bob,eve",
          "joe"
        ])
        assert.strictEqual(headerReads, 0)
        for (const problem of yield* Same.problems) yield* Same.write(problem.split(" ")[0]!, null)
        assert.deepStrictEqual([yield* Same.status, yield* findings], ["ready", []])
      })
    )
  })
})
