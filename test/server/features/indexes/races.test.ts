/** Tests queries and background work on indexes that a change of the server overtakes. */
import { assert } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { Admin, DgenServer, Tenant, Transaction } from "effect-dgen"
import { overtake } from "../../../support/commits.ts"
import { race } from "../../../support/races.ts"
import { emailIndex, makeUsers, Newer, State, Unindexed } from "./users.ts"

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
