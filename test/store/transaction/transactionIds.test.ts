/** Tests the ids of a process that has run more than 2^32 transactions, and of a transaction with very many attempts. */
import { assert, describe, it } from "@effect/vitest"
import { Clock, Effect, Layer, Schema } from "effect"
import { Backend, BackendError, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { makeClock } from "../../../src/internal/base/time/clock.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import {
  transactionCounter,
  transactionsSoFar
} from "../../../src/internal/store/transaction/retries/transactionState.ts"
import { itVirtual } from "../../support/itVirtual.ts"
import { NIGHTLY } from "../../support/tier.ts"

class Account extends DgenServer.Service<Account>()("Account", {
  hosted: true,
  state: Schema.Int,
  messages: { Withdraw: DgenServer.call({ transactional: true }) },
  actions: { Pay: DgenServer.durable() }
}) {}

const account = Account.behaviour({
  init: Effect.succeed(60),
  handlers: { Withdraw: (_, balance) => DgenServer.reply(undefined, balance - 1, [Account.action("Pay")]) }
})

const inMemory = Effect.provide(Tenant.layer(["ids"]).pipe(Layer.provideMerge(MemoryBackend.layer)))

describe("transaction ids", () => {
  itVirtual(
    "60 withdrawals make 60 payments if half of them come 2^32 transactions later",
    () =>
      Effect.gen(function*() {
        const counter = transactionCounter((yield* Backend.Backend).processId)
        for (const next of [1_000, 1_000 + 2 ** 32]) {
          counter.next = next
          yield* Effect.replicateEffect(Tenant.transact(account.callTx("Withdraw", undefined, { tuid: ["a"] })), 30)
        }
        const payments = new Set<string>()
        const actions = Account.layerActions({ Pay: (_, { id }) => Effect.sync(() => void payments.add(id)) })
        yield* Effect.provide(Tenant.runUntilIdle(), Layer.provide(Account.layerDurable(), actions))
        assert.strictEqual(payments.size, 60)
      }).pipe(inMemory)
  )

  itVirtual(
    "a recovery tells earlier transactions from later ones and from those of other processes",
    () =>
      Effect.gen(function*() {
        const backend = yield* Backend.Backend
        const nextId = Tenant.transact(Effect.map(CurrentAttempt, (tx) => tx.attemptId))
        for (const next of [2 ** 32 - 1, 2 ** 33, 2 ** 52]) {
          transactionCounter(backend.processId).next = next
          const earlier = yield* nextId
          const isEarlier = transactionsSoFar(backend)
          assert.isTrue(isEarlier(earlier))
          assert.isFalse(isEarlier(yield* nextId))
          assert.isFalse(isEarlier(earlier.with(0, earlier[0]! ^ 1)))
        }
      }).pipe(inMemory)
  )

  it.live(
    "a transaction ends before an attempt id repeats, even if a clock step has extended its retry budget",
    () =>
      Effect.gen(function*() {
        let nowMillis = 24 * 3_600_000
        const clock = makeClock(() => nowMillis, () => 0n, () => Effect.void)
        const ids: Array<string> = []
        const body = Effect.map(CurrentAttempt, (tx) => {
          nowMillis = 0
          ids.push(tx.attemptId.join())
          if (ids.length <= 2 ** 16) tx.fail(new BackendError.Conflict({ message: "injected" }))
        })
        const exit = yield* Effect.exit(Effect.provideService(Tenant.transact(body), Clock.Clock, clock))
        assert.strictEqual(new Set(ids).size, ids.length)
        assert.strictEqual(exit._tag, "Failure")
      }).pipe(inMemory),
    NIGHTLY
  )
})
