/** Tests backfills, and application versions with different indexes that run side by side. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Exit, Layer, Schema, Scope, Stream } from "effect"
import { Admin, Deployment, DgenServer, Tenant } from "effect-dgen"
import { chunksOf } from "effect/Array"
import { withoutFallbackTimers } from "../../../support/fallbackTimers.ts"
import { idle } from "../../../support/idle.ts"
import { containing } from "../../../support/matchers.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { atOnce } from "../../../support/within.ts"
import {
  captureLogs,
  conflict,
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  until
} from "../../support.ts"
import { Current, emailIndex, findings, LowerCase, makeUsers, Newer, State, Unindexed, writes } from "./users.ts"

const { client, emailsWhenReady, status } = Current

const populate = (count: number) =>
  Effect.forEach(
    chunksOf(Array.from({ length: count }, (_, i) => `user${1_000 + i}`), 50),
    (users) =>
      Tenant.transact(Effect.forEach(
        users,
        (user) => Effect.as(Unindexed.behaviour.callTx("SetEmail", `${user}@`, { tuid: [user] }), `${user}@ ${user}`)
      ))
  ).pipe(Effect.map((batches) => batches.flat()))

const untilStatus = (expected: string) => until(status, (found) => found === expected)

storeSuite((name, backend) => {
  const test = makeTests(backend, "index backfill")

  describe(`${name}: backfills`, () => {
    test(
      "an index function gets the decoded tuid in a write, a query before the backfill, the backfill and a deployment check",
      Effect.gen(function*() {
        const options = {
          hosted: true,
          tuid: Schema.Tuple([Schema.FiniteFromString, Schema.String]),
          state: Schema.String,
          messages: { Name: DgenServer.call({ payload: Schema.String, transactional: true }) }
        } as const
        class Old extends DgenServer.Service<Old>()("Space", options) {}
        class Space extends DgenServer.Service<Space>()("Space", {
          ...options,
          indexes: { name: DgenServer.index((name, { tuid }) => [[tuid[0] + 1, name]], { unique: true }) }
        }) {}
        const code = {
          init: Effect.succeed(""),
          handlers: { Name: (name: string) => DgenServer.reply(undefined, name) }
        }
        const [old, space] = [Old.behaviour(code), Space.behaviour(code)]
        const keys = Effect.map(Tenant.transact(Space.find("name")), ({ items }) => items.map(({ key }) => key))
        yield* Tenant.transact(old.callTx("Name", "docs", { tuid: [1, "a"] }))
        yield* Tenant.transact(space.callTx("Name", "docs", { tuid: [2, "a"] }))
        assert.deepStrictEqual(yield* keys, [[2, "docs"], [3, "docs"]])
        yield* Layer.build(Space.layerHost(space))
        yield* until(Tenant.transact(Admin.indexes.list("Space")), ([index]) => index?.status === "ready")
        assert.deepStrictEqual(yield* keys, [[2, "docs"], [3, "docs"]])
        const duplicate = Tenant.transact(space.callTx("Name", "docs", { tuid: [1, "b"] }))
        assert.strictEqual((yield* Effect.flip(duplicate))._tag, "UniqueViolation")
        assert.deepStrictEqual((yield* Deployment.check(Space.layerHost(space))).findings, [])
      })
    )

    test.slow(
      "find fails with IndexNotReady until a new index is registered, and a backfill resumes after a crash",
      Effect.gen(function*() {
        const expected = yield* populate(300)
        assert.strictEqual(yield* Current.lookUp("user1000@"), "not ready: unregistered")
        let commits = 0
        const crashed = yield* Deferred.make<void>()
        const writesEntry = writes("entry")
        const tenant = yield* interceptedTenant({
          before: (request) =>
            writesEntry(request) && ++commits > 280
              ? Effect.andThen(Deferred.succeed(crashed, undefined), Effect.fail(conflict))
              : Effect.void
        })
        const Emails = makeUsers({ email: emailIndex() })
        const scope = yield* Scope.make()
        yield* inTenant(tenant)(Layer.buildWithScope(Emails.layer(), scope))
        yield* Effect.andThen(Deferred.await(crashed), Scope.close(scope, Exit.void))
        assert.include(["backfill", "unindexed"], yield* status)
        assert.deepStrictEqual(yield* Current.emails, expected)
        let headerReads = 0
        const isHeader = containing("header")
        const next = yield* interceptedTenant({
          gets: (key) => void (isHeader(key) && headerReads++)
        })
        yield* inTenant(next)(Layer.build(Emails.layer()))
        assert.deepStrictEqual(yield* emailsWhenReady, expected)
        assert.isBelow(headerReads, 200)
      })
    )

    test(
      "two hosts backfill an index while servers are created, changed and killed",
      Effect.gen(function*() {
        const expected = (yield* populate(40)).slice(2)
        yield* Effect.all([
          Current.startHost,
          Current.startHost,
          Unindexed.write("user1000", "changed@"),
          Effect.flatMap(client("user1001"), (user) => user.kill),
          Unindexed.write("new", "new@")
        ], { concurrency: "unbounded" })
        assert.deepStrictEqual(yield* emailsWhenReady, ["changed@ user1000", "new@ new", ...expected])
        assert.deepStrictEqual(yield* findings, [])
      })
    )

    test(
      "a server whose backfill keeps conflicting delays no other server",
      Effect.gen(function*() {
        const expected = yield* populate(5)
        let isBusy = true
        const indexesUser = writes("user1000@")
        const tenant = yield* interceptedTenant({
          before: (request) => isBusy && indexesUser(request) ? Effect.fail(conflict) : Effect.void
        })
        yield* inTenant(tenant)(Layer.build(Current.layer()))
        yield* atOnce(untilStatus("unindexed"))
        assert.strictEqual((yield* Effect.flip(Current.write("new", "user1004@")))._tag, "UniqueViolation")
        isBusy = false
        assert.deepStrictEqual(yield* emailsWhenReady, expected)
      })
    )

    for (const fix of ["ada", "bob", "kill"]) {
      test(
        `a backfill reports duplicates, and the index becomes ready as soon as they are fixed (${fix})`,
        Effect.gen(function*() {
          yield* withoutFallbackTimers
          const logs = captureLogs()
          yield* Effect.all([Unindexed.write("ada", "secret@"), Unindexed.write("bob", "secret@")])
          yield* Effect.provide(Current.startHost, logs.layer)
          yield* untilStatus("problems")
          yield* until(Effect.sync(() => logs.count("same key in the unique index \"email\"")), (count) => count === 1)
          // Both servers still handle messages, and their key is still protected.
          for (const user of ["ada", "bob"]) yield* (yield* client(user)).call("Bump")
          assert.strictEqual((yield* Effect.flip(Current.write("eve", "secret@")))._tag, "UniqueViolation")
          yield* idle
          assert.strictEqual(yield* status, "problems")
          yield* fix === "kill" ? (yield* client("ada")).kill : Current.write(fix, null)
          assert.deepStrictEqual(yield* atOnce(emailsWhenReady), [fix === "bob" ? "secret@ ada" : "secret@ bob"])
          assert.strictEqual(logs.count("secret@"), 0)
          assert.deepStrictEqual(yield* findings, [])
        })
      )
    }

    test(
      "a backfill reports a state whose keys cannot be computed, and the server keeps handling messages",
      Effect.gen(function*() {
        const logs = captureLogs()
        yield* Unindexed.write("ada", "throw")
        yield* Effect.provide(Current.startHost, logs.layer)
        yield* untilStatus("problems")
        assert.strictEqual(yield* (yield* client("ada")).call("Bump"), 1)
        yield* until(Effect.sync(() => logs.count("no such luck")), (count) => count > 0)
        assert.strictEqual(logs.count("no such luck"), 1)
        yield* Unindexed.write("ada", "a@")
        assert.deepStrictEqual(yield* emailsWhenReady, ["a@ ada"])
      })
    )

    test(
      "a handler that does not catch IndexNotReady is blocked without a failed delivery attempt",
      Effect.gen(function*() {
        const logs = captureLogs()
        yield* Effect.all([Current.write("ada", "a@"), Current.write("bob", "b@"), Newer.write("bob", "b@")])
        yield* Effect.provide(Layer.build(Current.layer({ deadLetterThreshold: 1 })), logs.layer)
        const eve = yield* client("eve")
        yield* eve.cast("CountEmails")
        yield* until(Effect.sync(() => logs.count("blocked by an index")), (count) => count > 1)
        yield* (yield* client("bob")).kill
        assert.strictEqual((yield* until(eve.state, (state) => state !== undefined))!.count, 1)
      })
    )
  })

  describe(`${name}: indexes during a rolling deploy`, () => {
    test(
      "a writer that lacks an index marks the server in the same commit, and a host is woken to index it",
      Effect.gen(function*() {
        yield* withoutFallbackTimers
        yield* Current.write("ada", "a@")
        yield* Unindexed.write("ada", "b@")
        assert.strictEqual(yield* status, "unindexed")
        yield* Current.write("ada", "c@")
        assert.strictEqual(yield* status, "ready")
        yield* Unindexed.write("bob", "b@")
        assert.strictEqual(yield* status, "unindexed")
        yield* Current.startHost
        assert.deepStrictEqual(yield* emailsWhenReady, ["b@ bob", "c@ ada"])
        yield* idle
        yield* Unindexed.write("ada", "d@")
        assert.deepStrictEqual(yield* emailsWhenReady, ["b@ bob", "d@ ada"])
      })
    )

    for (const reset of [false, true]) {
      test(
        `a process that lacks an index marks a server that it ${reset ? "resets" : "creates"} with start`,
        Effect.gen(function*() {
          yield* Current.write(reset ? "twin" : "ada", reset ? "old@" : null)
          assert.strictEqual(yield* status, "ready")
          const Started = DgenServer.Service<unknown>()("User", { state: State, messages: { Peek: DgenServer.cast() } })
          const behaviour = Started.behaviour({
            init: Effect.succeed({ email: "twin@", tags: [], count: 0 }),
            handlers: { Peek: (_, state) => DgenServer.noReply(state) }
          })
          yield* Effect.scoped(inTenant(yield* otherTenantLayer)(Started.start(behaviour, { tuid: ["twin"], reset })))
          assert.strictEqual(yield* status, "unindexed")
          yield* Current.startHost
          assert.deepStrictEqual([yield* emailsWhenReady, yield* findings], [["twin@ twin"], []])
        })
      )
    }

    test(
      "a host that lacks an index marks a server that it creates for the message of a cancelled timer",
      Effect.gen(function*() {
        yield* Current.write("ada", "a@")
        yield* Layer.build(Unindexed.layer())
        const twin = yield* Unindexed.client("twin")
        // `init` cancels this timer, so no handler runs.
        yield* twin.castLater("CastEmail", "late@", { delay: 0, id: "late" })
        yield* until(twin.state, (state) => state !== undefined)
        assert.deepStrictEqual([yield* status, yield* Current.lookUp("twin@")], ["unindexed", "twin"])
      })
    )

    test(
      "a marked server protects a unique key exactly as long as its state has it",
      Effect.gen(function*() {
        yield* Effect.all([Current.write("ada", "a@"), Unindexed.write("ada", "a@")])
        assert.strictEqual((yield* Effect.flip(Current.write("bob", "a@")))._tag, "UniqueViolation")
        yield* Unindexed.write("ada", "b@")
        yield* Current.write("bob", "a@")
        assert.strictEqual((yield* Effect.flip(Current.write("ada", "a@")))._tag, "UniqueViolation")
        yield* Current.startHost
        assert.deepStrictEqual(yield* emailsWhenReady, ["a@ bob", "b@ ada"])
      })
    )

    test(
      "two versions of an index work side by side, and a retired version does not block the new one",
      Effect.gen(function*() {
        const old = yield* Current.startHost
        yield* Current.write("ada", "A@")
        yield* LowerCase.startHost
        yield* LowerCase.write("bob", "B@")
        yield* Current.write("eve", "E@")
        assert.deepStrictEqual(yield* LowerCase.emailsWhenReady, ["a@ ada", "b@ bob", "e@ eve"])
        assert.deepStrictEqual(yield* emailsWhenReady, ["A@ ada", "B@ bob", "E@ eve"])
        yield* old.stop
        yield* LowerCase.write("ada", "Z@")
        assert.deepStrictEqual(yield* LowerCase.emails, ["b@ bob", "e@ eve", "z@ ada"])
        assert.strictEqual(yield* status, "unindexed")
        assert.deepStrictEqual(yield* findings, [])
      })
    )

    test(
      "a backfill indexes migrated states, and leaves a newer state to a newer host",
      Effect.gen(function*() {
        const V1 = Schema.Struct({ name: Schema.String })
        const messages = { Set: DgenServer.call({ payload: Schema.String, transactional: true }) }
        const indexes = { name: DgenServer.index((state: typeof V1.Type) => [[state.name]]) }
        const state = DgenServer.versions(V1).to(V1, ({ name }) => ({ name: name.toUpperCase() }))
        const define = (options: object) => {
          class Pet
            extends DgenServer.Service<Pet>()("Pet", { hosted: true, state: V1, messages, indexes, ...options })
          {}
          const behaviour = Pet.behaviour({
            init: Effect.succeed({ name: "" }),
            handlers: { Set: (name, pet) => DgenServer.reply(undefined, { name: pet.name + name }) }
          })
          const set = (id: number, name: string) => Tenant.transact(behaviour.callTx("Set", name, { tuid: [id] }))
          const names = Effect.match(Stream.runCollect(Pet.findAll("name")), {
            onSuccess: (entries) => entries.map(({ key }) => key[0]).join(),
            onFailure: (error) => error._tag === "IndexNotReady" ? error.reason : error._tag
          })
          const host = Effect.flatMap(
            interceptedTenant({}),
            (it) => inTenant(it)(Layer.build(Pet.layerHost(behaviour)))
          )
          return { set, names, host }
        }
        const [old, newer] = [define({}), define({ state })]
        yield* old.set(1, "rex")
        // The migration changes the key, and the message does not change it any further.
        yield* newer.set(1, "")
        assert.strictEqual(yield* newer.names, "REX")
        yield* define({ state, indexes: {} }).set(2, "tom")
        yield* old.host
        yield* until(old.names, (found) => found === "problems")
        yield* newer.host
        yield* until(old.names, (found) => found === "REX,tom")
      })
    )
  })
})
