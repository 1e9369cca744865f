/** Tests the audit trail with races, damage, and more records than one transaction handles. */
import { assert, describe } from "@effect/vitest"
import { Effect, Fiber } from "effect"
import { Admin, MemoryBackend, Tenant, Tuple } from "effect-dgen"
import * as Trail from "../../../src/internal/store/monitoring/auditRows.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { recordDenial, runMutation } from "../../../src/internal/tools/admin/audit/auditedMutation.ts"
import { jobOperations } from "../../../src/internal/tools/admin/jobs/operations.ts"
import type { Mutation } from "../../../src/internal/tools/admin/operation/operation.ts"
import { serverOperations } from "../../../src/internal/tools/admin/servers/operations.ts"
import { makeTests, type TestServices } from "../../server/support.ts"
import { controlledProcess, overtake } from "../../support/commits.ts"
import { idle } from "../../support/idle.ts"
import { withClockOffset } from "../../support/setClock.ts"
import { Cart } from "../dashboard/support.ts"

const { transact } = Tenant
const test = makeTests(MemoryBackend.layer, "audit")

const records = Effect.map(transact(Admin.audit.list({ limit: 1_000 })), ({ items }) => items.toReversed())
const recordedText = Effect.map(records, (rows) => JSON.stringify(rows))

/** Runs `body` as a mutation of the server `user-ada`. */
const mutate = (body: ReturnType<Mutation["run"]> = Effect.void) =>
  runMutation(
    { ...serverOperations.unlock as Mutation, run: () => body },
    { definition: "Cart", tuid: ["user-ada"] },
    { tool: "cli" }
  )

const appendMany = transact(withAttempt((tx) =>
  Effect.replicateEffect(
    Trail.appendRecord(tx, {
      tool: "cli",
      operation: "servers.kill",
      input: { definition: "Cart", tuid: `["user-ada"]` },
      server: Tuple.pack(["Cart", ["user-ada"]]),
      startedMillis: tx.timeMillis,
      outcome: "succeeded"
    }),
    Trail.RECORDS_PER_TRANSACTION + 2
  )
))

const yearsLater = <A, E, R>(effect: Effect.Effect<A, E, R>) =>
  withClockOffset({ aheadMillis: 1_000 * 86_400_000 }, effect)

const ERASURES: Record<string, Effect.Effect<unknown, unknown, Tenant.Tenant>> = {
  erase: Admin.audit.erase("user-ada"),
  purge: Cart.purge({ prefix: ["user-ada"] })
}

describe("the audit trail", () => {
  for (const [name, erase] of Object.entries(ERASURES)) {
    test(
      `${name} removes an id from more records than fit into one transaction`,
      Effect.gen(function*() {
        yield* Effect.andThen(appendMany, erase)
        assert.notInclude(yield* recordedText, "user-ada")
      })
    )

    test(
      `the outcome of a mutation does not bring back an id that ${name} has removed meanwhile`,
      Effect.gen(function*() {
        yield* overtake(mutate(), erase, "succeeded")
        assert.deepInclude((yield* records)[0], { outcome: "succeeded", input: { definition: "Cart" } })
      })
    )
  }

  test(
    "a purge erases a record that is added before the purge commits",
    Effect.gen(function*() {
      yield* overtake(ERASURES["purge"]!, mutate(), "fence")
      assert.notInclude(yield* recordedText, "user-ada")
    })
  )

  test(
    "a record does not replace one that another process adds at the same time",
    Effect.gen(function*() {
      yield* overtake(mutate(), mutate())
      assert.lengthOf(yield* records, 2)
    })
  )

  test(
    "a record has neither the result nor the defect of its mutation",
    Effect.gen(function*() {
      yield* Effect.exit(Effect.andThen(mutate(Effect.succeed("hunter2")), mutate(Effect.die("hunter2"))))
      const outcomes = (yield* records).map(({ error, outcome, result }) => [outcome, error ?? result])
      assert.deepStrictEqual(outcomes, [["succeeded", undefined], ["failed", "Defect"]])
    })
  )

  test(
    "a mutation that is interrupted is recorded as succeeded only if it has committed",
    Effect.gen(function*() {
      yield* Effect.timeoutOption(mutate(Effect.never), "1 second")
      const other = yield* controlledProcess
      const held = yield* other.holdDurability("succeeded")
      const fiber = yield* Effect.forkChild(other.run(mutate()))
      yield* Effect.all([
        held.reached,
        Effect.forkChild(Fiber.interrupt(fiber)),
        idle,
        held.release,
        Fiber.await(fiber)
      ])
      assert.deepStrictEqual((yield* records).map(({ outcome }) => outcome), ["interrupted", "succeeded"])
    })
  )

  test(
    "a denial is recorded even if its id is too long for any job",
    Effect.gen(function*() {
      const input = { type: "letters", id: "x".repeat(20_000) }
      yield* recordDenial(jobOperations.remove, input, { tool: "dashboard", user: "eve" })
      assert.deepInclude((yield* records)[0], { outcome: "denied", input: { type: `"letters"` } })
    })
  )

  test(
    "a shorter retention deletes more records than fit into one transaction",
    Effect.gen(function*() {
      yield* Effect.andThen(appendMany, yearsLater(Admin.audit.setRetention("1 day")))
      assert.lengthOf(yield* records, 1)
    })
  )

  test(
    "a damaged record blocks no later mutation, and a purge removes its index entry",
    Effect.gen(function*() {
      yield* mutate()
      yield* transact(
        withAttempt((tx) =>
          Effect.sync(() => tx.set(Trail.AuditRecords.in(tx.prefix, []).pack([1]), Uint8Array.of(0xc1)))
        )
      )
      yield* Effect.andThen(mutate(), ERASURES["purge"]!)
      assert.isFalse(yield* transact(withAttempt((tx) => Trail.AuditedServers.in(tx.prefix, []).has(tx, []))))
      yield* yearsLater(mutate())
      assert.deepStrictEqual((yield* records).map(({ number }) => number), [3])
    })
  )

  const damageRetention = transact(
    withAttempt((tx) => Effect.sync(() => tx.set(Trail.AuditRetention.in(tx.prefix, []).prefix, Uint8Array.of(0xc1))))
  )
  const KEEPS: Record<string, Effect.Effect<unknown, unknown, TestServices>> = {
    "the tenant is paused": Effect.andThen(transact(Admin.tenants.pause()), yearsLater(mutate())),
    "the stored retention is damaged": Effect.andThen(damageRetention, yearsLater(mutate())),
    "the retention is being extended": overtake(yearsLater(mutate()), Admin.audit.setRetention("2200 days"))
  }
  for (const [situation, mutateLater] of Object.entries(KEEPS)) {
    test(
      `a new record deletes no old one while ${situation}`,
      Effect.gen(function*() {
        yield* Effect.andThen(mutate(), mutateLater)
        assert.lengthOf(yield* records, 2)
      })
    )
  }
})
