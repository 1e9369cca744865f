/**
 * Tests that a terminated server leaves no row in its tenant. `test/server/api/terminated.slow.test.ts` covers retention
 * periods.
 */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Fiber, Stream } from "effect"
import { Admin, Tenant, type Tuple } from "effect-dgen"
import { storeSuite } from "../../support/storeSuite.ts"
import { makeTests, otherTenantLayer, until } from "../support.ts"
import { accounts, serverRows } from "./accounts.ts"
import { terminations } from "./terminations.ts"

const tuid = ["ada"]

storeSuite((store, backend) => {
  const test = makeTests(backend, "terminated")

  for (const [kind, hosted] of [["started", false], ["hosted", true]] as const) {
    describe(`${store}: terminated ${kind} servers`, () => {
      test(
        `${kind} servers leave no row in the store, however they terminate`,
        Effect.gen(function*() {
          const definition = accounts("Account", hosted, { idempotencyRetention: 1 })
          for (const [scenario, terminate] of Object.entries(terminations)) yield* terminate(definition, [scenario])
          yield* until(serverRows, (rows) => rows.length === 0)
        })
      )

      test(
        `a terminated ${kind} server that still has idempotency records passes the consistency check`,
        Effect.gen(function*() {
          const { open } = accounts("Account", hosted)
          const account = yield* open(tuid)
          yield* account.call("Close", { idempotencyKey: "close" })
          assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
          assert.strictEqual((yield* account.result("close"))._tag, "Done")
          yield* Admin.servers.kill("Account", tuid)
          assert.deepStrictEqual((yield* serverRows).map((key) => [key[2], key.at(-1)]), [["expiry", "close"]])
        })
      )

      test(
        `a state cached from an earlier incarnation of a ${kind} server is not used`,
        Effect.gen(function*() {
          const { open } = accounts("Account", hosted)
          const other = yield* otherTenantLayer
          const openElsewhere = (tuid: Tuple.Tuple) => Effect.provideContext(open(tuid), other)
          const stale = yield* open(tuid)
          assert.deepStrictEqual(yield* stale.priorityCall("Append", "old"), ["old"])
          yield* (yield* openElsewhere(tuid)).priorityCall("Close")
          // The new incarnation has the same number of commits as the cached incarnation.
          yield* (yield* openElsewhere(tuid)).priorityCall("Append", "new")
          const next = yield* Effect.catchTag(
            stale.priorityCall("Append", "next"),
            // The handle of a started server stops if its consumer detects the termination first.
            "ServerKilled",
            () => Effect.flatMap(open(tuid), (account) => account.priorityCall("Append", "next"))
          )
          assert.deepStrictEqual(next, ["new", "next"])
        })
      )

      test(
        `a lock owner from an earlier incarnation of a ${kind} server cannot commit under the lock of the new incarnation`,
        Effect.gen(function*() {
          const gates = { old: yield* Deferred.make<void>(), new: yield* Deferred.make<void>() }
          const acquireLock = Effect.fnUntraced(function*(gate: Deferred.Deferred<void>) {
            const started = yield* Deferred.make<void>()
            const locked = Effect.uninterruptible(
              Effect.andThen(Deferred.succeed(started, undefined), Deferred.await(gate))
            )
            const account = yield* Effect.provideContext(
              accounts("Account", hosted, { locked }).open(tuid),
              yield* otherTenantLayer
            )
            const call = yield* Effect.forkChild(account.priorityCall("Work"))
            yield* Deferred.await(started)
            return { account, call }
          })
          const first = yield* acquireLock(gates.old)
          assert.isTrue(yield* Tenant.transact(Admin.servers.unlock("Account", tuid)))
          yield* first.account.priorityCall("Close")
          const second = yield* acquireLock(gates.new)
          yield* Deferred.succeed(gates.old, undefined)
          assert.include(["LockFenced", "ServerKilled"], (yield* Effect.flip(Fiber.join(first.call)))._tag)
          assert.isTrue(yield* second.account.locked)
          yield* Deferred.succeed(gates.new, undefined)
          yield* Fiber.join(second.call)
          assert.deepStrictEqual(yield* second.account.state, ["worked"])
        })
      )
    })
  }
})
