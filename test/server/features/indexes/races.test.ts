/** Tests queries and background work on indexes that a change of the server overtakes. */
import { assert } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { Admin, DgenServer, Tenant, Transaction } from "effect-dgen"
import { clearing, controlledProcess, overtake } from "../../../support/commits.ts"
import { backUp, race } from "../../../support/races.ts"
import { Current, emailIndex, LowerCase, makeUsers, Newer, State, Unindexed } from "./users.ts"

const EmailOnly = makeUsers({ email: emailIndex() })

race("dropping an index does not undo a change of the state", function*() {
  const { stop } = yield* EmailOnly.startHost
  yield* Effect.all([EmailOnly.write("ada", "old@"), EmailOnly.emailsWhenReady, stop])
  yield* overtake(Admin.indexes.drop("User", "email", 1), Unindexed.write("ada", "new@"), "header")
  assert.strictEqual((yield* (yield* Unindexed.client("ada")).state)?.email, "new@")
})

race("a backfill that cannot read a state does not undo the backfill of another index", function*() {
  const newerState = DgenServer.versions(State).to(State, (state) => state) as never
  const Reader = makeUsers({ email: emailIndex({ version: 2 }) }, newerState)
  yield* Newer.write("ada", "old@")
  // This registers the second index, which would otherwise make the slow backfill conflict.
  yield* Reader.write("bob", "bob@")
  yield* overtake(
    Layer.build(EmailOnly.layer()),
    Effect.tap(Effect.tap(Reader.startHost, Reader.emailsWhenReady), ({ stop }) => stop),
    "header"
  )
  yield* Newer.write("ada", "new@")
  assert.strictEqual(yield* Reader.lookUp("new@"), "ada")
})

race("a transaction finds a server that a version without the index writes before its commit", function*() {
  const { stop } = yield* EmailOnly.startHost
  yield* Effect.andThen(EmailOnly.emailsWhenReady, stop)
  const find = Tenant.transact(Effect.tap(EmailOnly.User.find("email"), Transaction.add(["searches"], 1)))
  const [{ items }] = yield* overtake(find, Unindexed.write("ada", "ada@"))
  assert.deepStrictEqual(items.map(({ tuid }) => tuid), [["ada"]])
})

const drop = Admin.indexes.drop("User", "email", 1)
const build = Effect.flatMap(EmailOnly.startHost, ({ stop }) => Effect.andThen(EmailOnly.emailsWhenReady, stop))

/** Stores the manifest, on which the first two writers would otherwise conflict. */
const publish = Effect.flatMap(Unindexed.startHost, ({ stop }) => stop)

race("of two concurrent insertions of a unique key, the later commit fails", function*() {
  const [error] = yield* Effect.andThen(
    build,
    overtake(Effect.flip(EmailOnly.write("ada", "x@")), EmailOnly.write("bob", "x@"))
  )
  assert.strictEqual(error._tag, "UniqueViolation")
})

race("an index covers a first server that is created during its registration", function*() {
  yield* publish
  yield* overtake(EmailOnly.write("bob", null), Unindexed.write("ada", "ada@"), "catalog")
  assert.strictEqual(yield* EmailOnly.lookUp("ada@"), "ada")
})

race("an index covers a server whose creation its registration overtakes", function*() {
  yield* publish
  yield* overtake(Unindexed.write("ada", "ada@"), build)
  assert.strictEqual(yield* EmailOnly.lookUp("ada@"), "ada")
})

race("a query of an unregistered version finds a server that is created before its commit", function*() {
  const find = Tenant.transact(Effect.tap(LowerCase.User.find("email"), Transaction.add(["searches"], 1)))
  const [{ items }] = yield* Effect.andThen(build, overtake(find, EmailOnly.write("ada", "ada@")))
  assert.deepStrictEqual(items.map(({ tuid }) => tuid), [["ada"]])
})

race("an insertion fails if a version that is registered before its commit takes the key", function*() {
  yield* Effect.andThen(build, EmailOnly.write("ada", null))
  const [error] = yield* overtake(Effect.flip(EmailOnly.write("ada", "x@")), LowerCase.write("bob", "x@"))
  assert.strictEqual(error._tag, "UniqueViolation")
})

race("a kill deletes an entry that was added before its commit", function*() {
  yield* EmailOnly.write("ada", null)
  yield* overtake(Effect.flatMap(EmailOnly.client("ada"), ({ kill }) => kill), EmailOnly.write("ada", "secret@"))
  assert.deepStrictEqual(yield* EmailOnly.emails, [])
})

race("a kill deletes the problem of an index that was registered before its commit", function*() {
  yield* Unindexed.write("ada", "throw")
  const report = Effect.flatMap(EmailOnly.startHost, ({ stop }) => Effect.delay(stop, 500))
  yield* overtake(Effect.flatMap(Unindexed.client("ada"), ({ kill }) => kill), report)
  assert.deepStrictEqual(yield* EmailOnly.problems, [])
})

race("a backfill does not undo a change of the state", function*() {
  yield* Unindexed.write("ada", "old@")
  yield* overtake(Layer.build(EmailOnly.layer()), Unindexed.write("ada", "new@"), "header")
  assert.deepStrictEqual(yield* EmailOnly.emailsWhenReady, ["new@ ada"])
})

for (const [step, choice] of [["first", "catalog"], ["last", clearing("catalog")]] as const) {
  race(`the ${step} commit of a drop keeps an index that was registered meanwhile`, function*() {
    yield* Effect.andThen(build, overtake(drop, LowerCase.write("ada", "ada@"), choice))
    assert.strictEqual(yield* LowerCase.lookUp("ada@"), "ada")
  })
}

for (const [server, Writer] of [["an indexed", EmailOnly], ["a marked", Unindexed]] as const) {
  race(`a slow drop keeps the entries of ${server} server after the index was dropped and built again`, function*() {
    yield* Effect.all([EmailOnly.write("ada", "ada@"), Writer.write("ada", null), Writer.write("ada", "ada@")])
    yield* overtake(drop, Effect.andThen(drop, build), clearing("entry"))
    assert.strictEqual(yield* EmailOnly.lookUp("ada@"), "ada")
  })
}

race("a slow backfill does not end the backfill of the same index after a drop", function*() {
  yield* Unindexed.write("ada", "ada@")
  yield* overtake(
    Layer.build(EmailOnly.layer()),
    Effect.andThen(drop, EmailOnly.write("bob", null)),
    clearing("backfill")
  )
  assert.deepStrictEqual(yield* EmailOnly.emailsWhenReady, ["ada@ ada"])
})

race("a backfill visits a server again if a restore has lost its visit", function*() {
  const [, , { restore }] = yield* Effect.all([Unindexed.write("ada", "ada@"), EmailOnly.write("bob", null), backUp])
  yield* overtake(Layer.build(EmailOnly.layer()), restore, clearing("backfill"))
  assert.deepStrictEqual(yield* EmailOnly.emailsWhenReady, ["ada@ ada"])
})

race("a backfill does not index a server that a drop has passed", function*() {
  yield* Unindexed.write("ada", "ada@")
  const [host, operator] = [yield* controlledProcess, yield* controlledProcess]
  const [visit, end] = [yield* host.hold("header"), yield* operator.hold(clearing("catalog"))]
  yield* Effect.andThen(host.run(Layer.build(EmailOnly.layer())), visit.reached)
  yield* Effect.all([Effect.forkChild(operator.run(drop)), end.reached, visit.release, Effect.sleep(500), end.release])
  assert.deepStrictEqual(yield* EmailOnly.emailsWhenReady, ["ada@ ada"])
})

race("a host tries a marked server again after its visit has kept conflicting", function*() {
  yield* Effect.andThen(build, Unindexed.write("ada", "ada@"))
  const host = yield* controlledProcess
  yield* Effect.replicateEffect(host.fail("Conflict", "header"), 8)
  yield* host.run(Layer.build(EmailOnly.layer()))
  assert.strictEqual(yield* Effect.delay(EmailOnly.status, 5_000), "ready")
})

race("the backfill of another index does not index a server that a drop has passed", function*() {
  yield* Effect.andThen(Unindexed.write("ada", "ada@"), Current.write("bob", null))
  yield* overtake(drop, Effect.andThen(Current.startHost, Effect.sleep(500)), ({ op }) => op === "clearRange")
  assert.deepStrictEqual(yield* Current.emailsWhenReady, ["ada@ ada"])
})

race("an insertion fails if a server takes back the key of its out-of-date entry before the commit", function*() {
  yield* Effect.all([EmailOnly.write("ada", "x@"), EmailOnly.write("bob", null), Unindexed.write("ada", null)])
  const [error] = yield* overtake(Effect.flip(EmailOnly.write("bob", "x@")), EmailOnly.write("ada", "x@"))
  assert.strictEqual(error._tag, "UniqueViolation")
})
