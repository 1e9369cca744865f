/** Tests that index entries follow the state, and that `find` reads them. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Fiber, Layer, Stream } from "effect"
import { type Backend, DgenServer, Tenant, Transaction } from "effect-dgen"
import type { FindOptions } from "../../../../src/internal/server/definition/types/queries.ts"
import { Catalogs, IndexSpace, ServerIndexKeys } from "../../../../src/internal/server/features/indexes/storage.ts"
import { containing, inTable } from "../../../support/matchers.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { atOnce } from "../../../support/within.ts"
import { startConsumer } from "../../startConsumer.ts"
import { conflict, defectOf, inTenant, interceptedTenant, makeTests, until } from "../../support.ts"
import { Current, emailIndex, findings, makeUsers, type State, Unindexed } from "./users.ts"

const { all, client, emails, User, write } = Current

const setTags = (name: string, tags: ReadonlyArray<readonly [string, number]>) =>
  Effect.flatMap(client(name), (user) => user.call("SetTags", tags))

const tags = (options?: FindOptions) =>
  Effect.map(all("tags", options), (entries) => entries.map(({ key, tuid }) => [...key, ...tuid].join(" ")))

const isIndexKey = inTable(IndexSpace, ServerIndexKeys, Catalogs)

storeSuite((name, backend) => {
  const test = makeTests(backend, "index entries")

  describe(`${name}: index entries`, () => {
    test(
      "index entries change in the commit that changes the state",
      Effect.gen(function*() {
        yield* Layer.build(Current.layer())
        assert.deepStrictEqual(yield* emails, [])
        const ada = yield* client("ada")
        yield* ada.call("SetEmail", "a@")
        assert.deepStrictEqual(yield* Tenant.transact(User.find("email")), {
          items: [{ tuid: ["ada"], key: ["a@"] }],
          cursor: undefined
        })
        yield* ada.call("LockedCall", "b@")
        assert.deepStrictEqual(yield* emails, ["b@ ada"])
        yield* setTags("ada", [["x", 1], ["y", 2], ["x", 1]])
        yield* setTags("ada", [["y", 2], ["z", 3], ["z", 3]])
        assert.deepStrictEqual(yield* tags(), ["y 2 ada", "z 3 ada"])
        yield* ada.call("SetEmail", null)
        assert.deepStrictEqual(yield* emails, [])
        assert.deepStrictEqual(yield* findings, [])
      })
    )

    test(
      "find selects by whole tuple elements, between an inclusive and an exclusive bound, in both directions",
      Effect.gen(function*() {
        yield* Layer.build(Current.layer())
        yield* setTags("ada", [["a", 1], ["a", 3], ["ab", 1], ["a\0", 1]])
        yield* setTags("bob", [["a", 1], ["a", 2], ["b", -1]])
        const withA = ["a 1 ada", "a 1 bob", "a 2 bob", "a 3 ada"]
        for (const limit of [1, 2, 100]) {
          assert.deepStrictEqual(yield* tags({ prefix: ["a"], limit }), withA)
          assert.deepStrictEqual(yield* tags({ prefix: ["a"], limit, reverse: true }), withA.toReversed())
        }
        assert.deepStrictEqual(yield* tags({ prefix: ["a", 1] }), withA.slice(0, 2))
        assert.deepStrictEqual(yield* tags({ prefix: ["a"], from: ["a", 2] }), withA.slice(2))
        assert.deepStrictEqual(yield* tags({ from: ["a"], to: ["a", 3], reverse: true }), withA.slice(0, 3).reverse())
        assert.deepStrictEqual(yield* tags({ from: ["ab"] }), ["ab 1 ada", "b -1 bob"])
        assert.deepStrictEqual(yield* tags({ from: ["b"], to: ["a"] }), [])
        assert.deepStrictEqual(yield* tags({ prefix: ["a".repeat(20_000)] }), [])
        assert.lengthOf(yield* tags({ prefix: [] }), 7)
        assert.isUndefined((yield* Tenant.transact(User.find("tags", { prefix: ["a"], limit: 4 }))).cursor)
        assert.deepStrictEqual(yield* Stream.runCollect(User.listAll({ limit: 1 })), [["ada"], ["bob"]])
      })
    )

    test(
      "find rejects a garbled or foreign cursor, and names an unknown index or invalid option",
      Effect.gen(function*() {
        yield* Layer.build(Current.layer())
        yield* setTags("ada", [["a", 1], ["a", 2]])
        const cursor = (yield* Tenant.transact(User.find("tags", { limit: 1 }))).cursor!
        const invalid = [
          User.find("email", { cursor }),
          User.find("tags", { cursor, prefix: ["b"] }),
          ...["", "x", cursor.slice(1), cursor.slice(0, -1), `${cursor}.`, 7 as never].map((garbled) =>
            User.find("tags", { cursor: garbled })
          )
        ]
        for (const find of invalid) assert.include((yield* Effect.flip(Tenant.transact(find))).message, "cursor")
        const mistakes = {
          emial: User.find("emial" as never),
          limit: User.find("tags", { limit: 0 }),
          prefix: User.find("tags", { prefix: "a" as never })
        }
        for (const [text, find] of Object.entries(mistakes)) {
          assert.include(defectOf(yield* Effect.exit(Tenant.transact(find))), text)
        }
        assert.strictEqual((yield* Effect.flip(all("emial" as never)))._tag, "InvalidOption")
      })
    )

    test(
      "a handler's find sees the earlier messages of its batch",
      Effect.gen(function*() {
        const ada = yield* client("ada")
        yield* ada.castAll([["CastEmail", "a@"], ["CountEmails"], ["CastEmail", null], ["CountEmails"]])
        yield* Layer.build(Current.layer())
        assert.strictEqual(yield* ada.call("Bump"), 2)
      })
    )

    test(
      "a transaction conflicts with a change to the page that find returned, and with no other change",
      Effect.gen(function*() {
        yield* Layer.build(Current.layer())
        for (const user of ["b", "c", "d"]) yield* write(user, `${user}@`)
        const runsWith = Effect.fnUntraced(function*(user: string) {
          const [reached, resume] = [yield* Deferred.make<void>(), yield* Deferred.make<void>()]
          const tenant = yield* interceptedTenant({
            before: ({ readConflicts }) =>
              readConflicts.some(({ begin }) => isIndexKey(begin))
                ? Effect.andThen(Deferred.succeed(reached, undefined), Deferred.await(resume))
                : Effect.void
          })
          let runs = 0
          const body = Effect.flatMap(User.find("email", { limit: 1 }), () => {
            runs++
            return Transaction.set(["seen"], new Uint8Array(1))
          })
          const fiber = yield* Effect.forkChild(inTenant(tenant)(Tenant.transact(body)))
          yield* Deferred.await(reached)
          yield* write(user, `${user}@`)
          yield* Effect.andThen(Deferred.succeed(resume, undefined), Fiber.join(fiber))
          return runs
        })
        assert.strictEqual(yield* runsWith("z"), 1)
        assert.isAbove(yield* runsWith("a"), 1)
      })
    )

    test(
      "a message that changes no key reads and writes no index row",
      Effect.gen(function*() {
        const touched: Array<Uint8Array> = []
        const written = (mutation: Backend.Mutation) => mutation.op === "clearRange" ? mutation.begin : mutation.key
        const tenant = yield* interceptedTenant({
          gets: (key) => void touched.push(key),
          reads: (key) => void touched.push(key),
          before: ({ mutations }) => Effect.sync(() => void touched.push(...mutations.map(written)))
        })
        yield* inTenant(tenant)(Layer.build(Current.layer()))
        const ada = yield* inTenant(tenant)(client("ada"))
        yield* ada.call("SetEmail", "a@")
        yield* ada.call("SetTags", [["a", 1], ["b", 2]])
        assert.isNotEmpty(touched.splice(0).filter(isIndexKey))
        yield* ada.call("Bump")
        yield* ada.call("SetEmail", "a@")
        yield* ada.call("SetTags", [["b", 2], ["a", 1]])
        assert.deepStrictEqual(touched.filter(isIndexKey), [])
      })
    )

    test.slow(
      "kill and terminate delete a server's entries without the index functions",
      Effect.gen(function*() {
        for (const user of ["ada", "bob", "eve", "joe"]) yield* write(user, `${user}@`)
        yield* (yield* Unindexed.client("ada")).kill
        // A kill that keeps conflicting takes two transactions. The first must already delete the entries.
        let conflicts = 0
        const isAgenda = containing("agenda")
        const second = yield* Deferred.make<void>()
        const tenant = yield* interceptedTenant({
          before: ({ readConflicts }) => {
            if (!readConflicts.some(({ begin }) => isAgenda(begin))) return Effect.void
            return conflicts++ < 16 ? Effect.fail(conflict) : Deferred.await(second)
          }
        })
        const kill = yield* Effect.forkChild((yield* inTenant(tenant)(Unindexed.client("bob"))).kill)
        yield* until(emails, (found) => found.length === 2)
        yield* Effect.andThen(Deferred.succeed(second, undefined), Fiber.join(kill))
        yield* Unindexed.write("eve", "marked@")
        yield* Layer.build(Unindexed.layer())
        yield* (yield* Unindexed.client("eve")).call("Terminate")
        assert.deepStrictEqual(yield* emails, ["joe@ joe"])
        assert.deepStrictEqual(yield* findings, [])
      })
    )

    test(
      "a message whose keys cannot be computed or stored is dead-lettered at once, with the name of the index",
      Effect.gen(function*() {
        const host = yield* Layer.build(Current.layer())
        const ada = yield* Effect.provide(User.hosted({ tuid: ["ada"] }), host)
        yield* ada.call("SetEmail", "a@")
        const invalid = ["throw", "garbage", "secret".repeat(1_000)]
        for (const email of invalid) {
          yield* ada.cast("CastEmail", email)
          const errors = [
            yield* atOnce(Effect.flip(ada.call("SetEmail", email))),
            yield* atOnce(Effect.flip(ada.call("LockedCall", email))),
            yield* Effect.flip(ada.priorityCall("SetEmail", email))
          ]
          assert.deepStrictEqual(errors.map(({ _tag }) => _tag), ["DeadLettered", "DeadLettered", "HandlerCrashed"])
          for (const { message } of errors) assert.isTrue(/index "email"/.test(message) && !/secret/.test(message))
        }
        const many = Array.from({ length: 300 }, (_, i) => ["tag".repeat(700), i] as const)
        assert.include((yield* Effect.flip(ada.call("SetTags", many))).message, "\"tags\" returned too many keys")
        assert.lengthOf(yield* Current.deadLetters("ada"), 3 * invalid.length + 1)
        assert.deepStrictEqual(yield* ada.state, { email: "a@", tags: [], count: 0 })
        assert.deepStrictEqual(yield* emails, ["a@ ada"])
      })
    )

    test(
      "an index function that reverses a list of the state in place is told what to write instead",
      Effect.gen(function*() {
        const tags = DgenServer.index((state: State) => (state.tags as Array<State["tags"][number]>).reverse())
        const host = yield* Layer.build(makeUsers({ tags }).layer())
        const ada = yield* Effect.provide(User.hosted({ tuid: ["ada"] }), host)
        const { message } = yield* Effect.flip(ada.call("SetTags", [["a", 1], ["b", 2]]))
        assert.match(
          message,
          /the index "tags" tried to change the state, which is frozen\. Use toSorted or toReversed/
        )
      })
    )

    test(
      "the indexes of a server share one size limit, and a new index cannot invalidate the keys of the others",
      Effect.gen(function*() {
        const tags = DgenServer.index((state: State) => state.tags)
        const [one, two] = [makeUsers({ tags }), makeUsers({ email: tags, tags })]
        const large = Array.from({ length: 100 }, (_, i) => ["x".repeat(3_000), i] as const)
        const { stop } = yield* one.startHost
        yield* (yield* one.client("ada")).call("SetTags", large)
        yield* Effect.andThen(stop, two.startHost)
        yield* until(two.status, (status) => status === "problems")
        yield* (yield* two.client("ada")).call("Bump")
        assert.lengthOf(yield* two.all("tags"), 100)
        const error = yield* Effect.flip((yield* two.client("bob")).call("SetTags", large))
        assert.include(error.message, "too many keys")
      })
    )

    test(
      "a server that is created by a deferred reply or by a consumer has the entries of its initial state",
      Effect.gen(function*() {
        const start = (user: string) =>
          Effect.provide(Effect.scoped(startConsumer(User, Current.behaviour, { tuid: [user] })), Current.locked)
        yield* start("twin")
        assert.include((yield* Effect.flip(start("twin2"))).message, "unique index \"email\"")
        yield* (yield* client("twin")).kill
        yield* Layer.build(Current.layer())
        yield* Effect.forkChild((yield* client("twin2")).call("Defer"))
        assert.deepStrictEqual(yield* until(emails, (found) => found.length > 0), ["twin@ twin2"])
      })
    )

    test(
      "a host cannot change whether an index is unique without raising its version",
      Effect.gen(function*() {
        yield* Current.startHost
        const error = yield* Effect.flip(makeUsers({ email: emailIndex({ unique: false }) }).startHost)
        assert.include(error.message, "Raise its version")
      })
    )
  })
})
