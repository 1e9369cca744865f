/** `callTx` in caller-managed transactions. */
import { assert, describe } from "@effect/vitest"
import { Effect } from "effect"
import { PostgresBackend, Tenant } from "effect-dgen"
import { Account, at, balances, makeBank } from "../../server/extensions/transactional/bank.ts"
import { emailIndex, makeUsers } from "../../server/features/indexes/users.ts"
import { until } from "../../support/until.ts"
import { client, ISOLATION_LEVELS, live } from "./userClient.ts"

const { transactWith } = PostgresBackend

describe.each(ISOLATION_LEVELS)("callTx in transactWith at %s", (level) => {
  live(`calls commit, roll back and conflict with the caller's transaction at ${level}`, () =>
    Effect.gen(function*() {
      const { account, actionIds, add, host } = makeBank()
      const { code, pg, run } = yield* client
      const begin = run(`BEGIN ISOLATION LEVEL ${level}`)
      const transfer = transactWith(pg, Effect.all([add("a", -10), Effect.ignore(add("b", -500)), add("b", 10)]))
      yield* host()
      yield* (yield* Account.client(at("a"))).call("Add", 1)

      yield* begin
      assert.deepStrictEqual(yield* transfer, [91, undefined, 110])
      yield* run("ROLLBACK")
      assert.deepStrictEqual(yield* balances("a", "b"), [101, undefined])

      yield* begin
      yield* transfer
      yield* Tenant.transact(add("a", 1))
      assert.strictEqual(yield* code("COMMIT"), "40001")

      yield* begin
      yield* transfer
      assert.deepStrictEqual(yield* transfer, [82, undefined, 120])
      for (let i = 0; i < 2; i++) yield* transactWith(pg, account.callTx("Mail", at("a")))
      yield* run("COMMIT")
      assert.deepStrictEqual(yield* Tenant.transact(Effect.all([add("a", 0), add("b", 0)])), [82, 120])
      assert.strictEqual(yield* (yield* Account.client(at("a"))).call("Add", 1), 83)
      yield* until(Effect.void, () => new Set(actionIds).size === 4)
    }))

  live(`a call can change the key of an index that is not unique at ${level}`, () =>
    Effect.gen(function*() {
      const { behaviour, emails, write } = makeUsers({ email: emailIndex({ unique: false }) })
      const { pg, run } = yield* client
      yield* write("ada", "old@")
      yield* run(`BEGIN ISOLATION LEVEL ${level}`)
      yield* transactWith(pg, behaviour.callTx("SetEmail", "new@", at("ada")))
      yield* run("COMMIT")
      assert.deepStrictEqual(yield* emails, ["new@ ada"])
    }))
})
