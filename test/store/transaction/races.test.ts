/** Tests transactions that a rival overtakes, or that read a commit which is not yet durable. */
import { assert } from "@effect/vitest"
import { Effect, Fiber, Latch } from "effect"
import { Backend, Tenant, Transaction, Tuple } from "effect-dgen"
import { libraryPrefix } from "../../../src/internal/store/keys/layout.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import type { Attempt } from "../../../src/internal/store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { encode } from "../../../src/internal/store/transaction/contention/backoffRequest.ts"
import { readExistence, removeRow } from "../../../src/internal/store/transaction/reads/existence.ts"
import { readDurably } from "../../../src/internal/tools/cli/maintenance/tenantScan.ts"
import { commitWith, controlledProcess, failWith, interceptCommits, overtake, setting } from "../../support/commits.ts"
import { race } from "../../support/races.ts"

const { transact } = Tenant
const pay = transact(Transaction.set(["paid"], Uint8Array.of(1)))

for (const reverse of [false, true]) {
  race(
    `two transactions do not both take the last row of a range read with a limit (reverse: ${reverse})`,
    function*() {
      yield* transact(Effect.forEach([1, 2], (seat) => Transaction.set(["seats", seat], Uint8Array.of(seat))))
      const takeSeat = transact(Effect.gen(function*() {
        const [row] = yield* Transaction.getRange(["seats"], { limit: 1, reverse })
        yield* Transaction.clear(row!.key)
        return row!.value[0]
      }))
      assert.sameMembers([...yield* overtake(takeSeat, takeSeat)], [1, 2])
    }
  )
}

for (const [end, finish] of [["succeeds", Effect.void], ["fails", Effect.fail("already paid")]] as const) {
  race(`a transaction without writes ${end} only when what it has read is durable`, function*() {
    const process = yield* controlledProcess
    const held = yield* process.holdDurability("paid")
    yield* Effect.andThen(Effect.forkChild(process.run(pay)), held.reached)
    const reader = yield* Effect.forkChild(process.run(transact(Effect.andThen(Transaction.get(["paid"]), finish))))
    yield* Effect.sleep(100)
    assert.isUndefined(reader.pollUnsafe())
    yield* Effect.andThen(held.release, Fiber.await(reader))
  })
}

race("a transaction whose reply was lost succeeds only when the commit that it finds is durable", function*() {
  const durable = Latch.makeUnsafe(true)
  const isPayment = commitWith(setting("paid"))
  const backend = interceptCommits(
    yield* Backend.Backend,
    (request, commit) =>
      isPayment(request)
        ? Effect.andThen(Effect.all([commit, durable.close]), failWith("CommitUnknown"))
        : durable.whenOpen(commit),
    { canLoseReplies: true, includesReadOnly: true }
  )
  const process = yield* Effect.provideService(controlledProcess, Backend.Backend, backend)
  const payer = yield* Effect.forkChild(process.run(pay))
  yield* Effect.sleep("1 second")
  const early = payer.pollUnsafe()
  yield* Effect.andThen(durable.open, Fiber.join(payer))
  assert.isUndefined(early)
})

race("the copy of a tenant reads only what is durable", function*() {
  const process = yield* controlledProcess
  const held = yield* process.holdDurability("paid")
  yield* Effect.andThen(Effect.forkChild(process.run(pay)), held.reached)
  const key = Tuple.pack(["paid"], (yield* CurrentTenant).userPrefix)
  const reader = yield* Effect.forkChild(readDurably(process.backend, (driver) => driver.get(key)))
  yield* Effect.sleep(100)
  assert.isUndefined(reader.pollUnsafe())
  assert.isDefined(yield* Effect.andThen(held.release, Fiber.join(reader)))
})

race("a transaction depends on each of two ranges, even if their bounds join to the same bytes", function*() {
  const key = (tx: Attempt, ...parts: Array<string>) =>
    Buffer.concat(parts.flatMap((part) => [tx.prefix, Buffer.from(part)]))
  const count = withAttempt((tx) => {
    const [first, second] = [[key(tx, "a ", "b"), key(tx, "c")], [key(tx, "a"), key(tx, "b ", "c")]]
    tx.set(key(tx, "z"), Uint8Array.of(1))
    tx.addReadConflict({ begin: first[0]!, end: first[1]! })
    return Effect.map(tx.getRange(second[0]!, second[1]!, {}), (rows) => rows.length)
  })
  const insert = withAttempt((tx) => Effect.sync(() => tx.set(key(tx, "a"), Uint8Array.of(1))))
  const [rows] = yield* overtake(transact(count), transact(insert))
  assert.strictEqual(rows, 1)
})

race("a transaction that asks whether a row exists conflicts with its creation and with its removal", function*() {
  const key = Tuple.pack(["row"], libraryPrefix((yield* CurrentTenant).prefix))
  const ask = transact(withAttempt((tx) => Effect.tap(readExistence(tx, key), Transaction.add(["asked"], 1))))
  const create = transact(withAttempt((tx) => Effect.sync(() => tx.set(key, Uint8Array.of(1)))))
  const remove = transact(withAttempt((tx) => Effect.sync(() => removeRow(tx, key))))
  assert.isDefined((yield* overtake(ask, create))[0])
  assert.isUndefined((yield* overtake(ask, remove))[0])
})

race("a request to back off also stops the writer of a server whose commit is in flight", function*() {
  const backoff = Tuple.pack(["backoff"], (yield* CurrentTenant).userPrefix)
  const writer = withAttempt((tx) => {
    tx.contendFor({ prefixString: "server", backoff }, "write")
    return Effect.as(Transaction.add(["state"], 1), tx.attemptNumber)
  })
  const request = Transaction.set(["backoff"], encode({ ticket: 0n, millis: 100, id: "starving" }))
  const [attempts] = yield* overtake(transact(writer), transact(request))
  assert.isAbove(attempts, 1)
})
