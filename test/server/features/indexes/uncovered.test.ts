/** Tests queries and insertions while an index does not cover many of the servers. */
import { assert } from "@effect/vitest"
import { Effect, Layer } from "effect"
import type { Transaction } from "effect-dgen"
import { ServerList } from "../../../../src/internal/queue/readyIndex.ts"
import { IndexMarks, readCatalog } from "../../../../src/internal/server/features/indexes/storage.ts"
import { controlledProcess } from "../../../support/commits.ts"
import { backgroundStep, race } from "../../../support/races.ts"
import { Current, emailIndex, LowerCase, makeUsers, Unindexed } from "./users.ts"

/** Runs a body like an attempt after three timeouts, which reads at most five servers instead of 5,000. */
const withSmallPages = <A, E>(body: Effect.Effect<A, E, Transaction.Transaction>) =>
  backgroundStep((tx) => {
    tx.pageSize = (size) => Math.ceil(size / 1_000)
    return body
  })

const find = (email: string) => withSmallPages(LowerCase.User.find("email", { prefix: [email] }))
const insert = (email: string) => withSmallPages(LowerCase.behaviour.callTx("SetEmail", email, { tuid: ["new"] }))
const errorOf = <A, E extends { readonly _tag: string }, R>(effect: Effect.Effect<A, E, R>) =>
  Effect.map(Effect.flip(effect), ({ _tag }): string => _tag)

race("with too many servers to read, a key that no entry shows is neither reported as free nor inserted", function*() {
  yield* Effect.forEach("ABC", (name) => Current.write(name, `${name}@`))
  assert.strictEqual(yield* errorOf(insert("c@")), "UniqueViolation")
  yield* Effect.forEach("DEFGH", (name) => Current.write(name, `${name}@`))
  assert.strictEqual(yield* errorOf(find("h@")), "IndexNotReady")
  assert.strictEqual(yield* errorOf(insert("h@")), "IndexNotReady")
  // The old version has an entry for this key, but no server has it in the new version.
  assert.strictEqual(yield* errorOf(find("H@")), "IndexNotReady")
})

race("with too many servers to read, a key that the old version shows is found and protected", function*() {
  yield* Effect.forEach("abcdefgh", (name) => Current.write(name, `${name}@`))
  const { cursor, items } = yield* find("h@")
  assert.deepStrictEqual(items, [{ key: ["h@"], tuid: ["h"] }])
  assert.isDefined(cursor, "an unread server may have a longer key with this prefix")
  assert.strictEqual(yield* errorOf(insert("h@")), "UniqueViolation")
})

race("a unique key is protected behind many out-of-date entries", function*() {
  for (const name of "abcdefghi") yield* Effect.andThen(Current.write(name, "x@"), Unindexed.write(name, null))
  yield* Current.write("zoe", "x@")
  assert.strictEqual(yield* errorOf(Current.write("new", "x@")), "UniqueViolation")
})

race("the old version of a server's only index finds a key that the new version has written", function*() {
  const Old = makeUsers({ email: emailIndex() })
  yield* Effect.andThen(Old.write("ada", "old@"), LowerCase.write("ada", "new@"))
  assert.deepStrictEqual(yield* Old.emails, ["new@ ada"])
})

race("a host visits more marked servers than one page holds", function*() {
  yield* Effect.andThen(LowerCase.write("zoe", "old@"), Unindexed.write("zoe", "new@"))
  yield* backgroundStep((tx) =>
    Effect.map(readCatalog(tx, "User"), ([index]) => {
      for (let user = 0; user < 260; user++) IndexMarks.in(tx.prefix, ["User", index!.id]).set(tx, [[`${user}`]], 0)
    })
  )
  yield* LowerCase.startHost
  assert.strictEqual(yield* Effect.delay(LowerCase.status, 1_000), "ready")
})

/** Lists more servers than one page holds. */
const fillers = (write: "set" | "clear") =>
  backgroundStep((tx) =>
    Effect.sync(() => {
      for (let user = 0; user < 260; user++) ServerList.in(tx.prefix, ["User"])[write](tx, [[`${user}`]], "stored")
    })
  )

race("a backfill visits more servers than one page holds", function*() {
  yield* Effect.all([fillers("set"), Unindexed.write("zoe", "zoe@"), LowerCase.startHost])
  assert.deepStrictEqual(yield* LowerCase.emailsWhenReady, ["zoe@ zoe"])
  yield* fillers("clear")
})

race("a slow host does not reopen a backfill that another host has finished", function*() {
  yield* Effect.all([fillers("set"), LowerCase.write("zoe", null)])
  const slow = yield* controlledProcess
  const page = yield* slow.hold("backfill")
  yield* Effect.all([slow.run(Layer.build(LowerCase.layer())), page.reached, fillers("clear")])
  yield* Effect.scoped(Effect.andThen(LowerCase.startHost, LowerCase.emailsWhenReady))
  assert.strictEqual(yield* slow.whileAsleep(Effect.andThen(page.release, LowerCase.status)), "ready")
})

race("a write that changes no key replaces the out-of-date entries of its server", function*() {
  yield* Effect.all([Current.write("ada", "old@"), Unindexed.write("ada", "new@"), Current.write("ada", "new@")])
  assert.deepStrictEqual(yield* Current.emails, ["new@ ada"])
})
