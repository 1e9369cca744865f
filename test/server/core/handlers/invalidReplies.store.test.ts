/** A caller that is told of a failure must not have been charged, also if only the reply was invalid. */
import { assert, describe } from "@effect/vitest"
import { Cause, Effect, Exit, Layer, Schema } from "effect"
import { DgenQueue, DgenServer, Jobs, Tenant, Transaction } from "effect-dgen"
import { storeSuite } from "../../../support/storeSuite.ts"
import { captureLogs, inTenant, makeTests, otherTenantLayer } from "../../support.ts"

const { transact } = Tenant
const tuid = ["ada"]
const Parcels = Jobs.make("parcels", { data: Schema.Null })

class Refused extends Schema.TaggedError<Refused>()("Refused", {}) {}

const buy = { payload: Schema.String, success: Schema.Int, error: Refused }

class Wallet extends DgenServer.Service<Wallet>()("Wallet", {
  hosted: true,
  state: Schema.Struct({ euros: Schema.Int }),
  messages: {
    Buy: DgenServer.call({ ...buy, transactional: true }),
    Pay: DgenServer.call({ ...buy, locks: true }),
    Empty: DgenServer.cast()
  }
}) {}

type State = { readonly euros: number }

const debit = ({ euros }: State) => ({ euros: euros - 20 })

/** The changes that a handler can make beside those of its state. */
const WRITES: Record<string, Effect.Effect<unknown, unknown, Transaction.Transaction>> = {
  job: Parcels.add("parcel", null),
  key: Transaction.set(["receipt"], Uint8Array.of(1)),
  cast: Wallet.castTx("Empty", undefined, { tuid }),
  timer: Wallet.castLaterTx("Empty", undefined, { tuid, delay: 1 })
}

/** The handlers reply with `price.cents`, which is no integer until a test repairs it. */
const startWallet = Effect.fnUntraced(function*(isRemote = false) {
  const price = { cents: 1 }
  const respond = (does: string, state: State) => {
    if (does === "fail") return Effect.fail("undeclared" as never)
    const next = does === "debit" ? debit(state) : does === "copy" ? { ...state } : state
    return Effect.as(Effect.orDie(WRITES[does] ?? Effect.void), DgenServer.reply(price.cents, next))
  }
  const behaviour = Wallet.behaviour({
    init: Effect.succeed({ euros: 120 }),
    handlers: {
      Buy: respond,
      Pay: (does, state) => does === "debit" ? respond(does, state) : Effect.succeed(DgenServer.lock(state)),
      Empty: () => DgenServer.noReply({ euros: 0 })
    }
  })
  const logs = captureLogs()
  const locked = Wallet.layerLocked({
    Pay: (does, state) =>
      does === "update"
        ? DgenServer.update((fresh) => DgenServer.reply(price.cents, debit(fresh)))
        : DgenServer.reply(price.cents, debit(state))
  })
  yield* Layer.build(Wallet.layerHost(behaviour, { lockTimeout: "1 minute" }).pipe(Layer.provide([locked, logs.layer])))
  const client = Wallet.client({ tuid })
  const wallet = yield* isRemote ? inTenant(yield* otherTenantLayer)(client) : client
  yield* wallet.call("Buy", "debit")
  price.cents = 19.99 * 100
  /** Returns the error of a call. An inline call logs in its caller's context. */
  const failure = <E>(call: Effect.Effect<unknown, E>) => Effect.provide(Effect.flip(call), logs.layer)
  const deadLetters = transact(DgenQueue.deadLetterCount(Wallet.queue({ tuid })))
  const summary = Effect.all([Effect.map(wallet.state, (state) => state!.euros), deadLetters])
  return { behaviour, failure, logs, price, summary, wallet }
})

const PROBLEM = "does not match its schema"

storeSuite((name, backend) => {
  const test = makeTests(backend, "invalid replies")

  describe(`${name}: a reply that does not match its schema`, () => {
    for (const route of ["inline", "queued"]) {
      test(
        `a call (${route}) that has changed something and has an invalid reply commits nothing, and is dead at once`,
        Effect.gen(function*() {
          const { failure, logs, summary, wallet } = yield* startWallet(route === "queued")
          for (const does of ["debit", ...Object.keys(WRITES)]) {
            assert.deepInclude(yield* failure(wallet.call("Buy", does)), { _tag: "DeadLettered", attempts: 1 }, does)
          }
          // This handler could lock, but replies without a side effect.
          assert.strictEqual((yield* failure(wallet.call("Pay", "debit")))._tag, "DeadLettered")
          yield* Effect.sleep(10)
          assert.deepStrictEqual(yield* summary, [100, 6])
          assert.isUndefined(yield* transact(Transaction.get(["receipt"])))
          assert.strictEqual((yield* transact(Parcels.counts)).pending, 0)
          assert.isAbove(logs.count(PROBLEM), 0)
        })
      )

      test(
        `a call (${route}) that has changed nothing leaves no dead letter, is logged, and frees its idempotency key`,
        Effect.gen(function*() {
          const { failure, logs, price, summary, wallet } = yield* startWallet(route === "queued")
          for (const does of ["read", "copy", "fail"]) {
            const error = yield* failure(wallet.call("Buy", does, { idempotencyKey: does }))
            assert.strictEqual(error._tag, "HandlerCrashed")
            assert.include(error.message, "Nothing was committed")
          }
          assert.deepStrictEqual(yield* summary, [100, 0])
          assert.isAbove(logs.count(`the reply of "Buy" ${PROBLEM}`), 0)
          price.cents = 1999
          assert.strictEqual(yield* wallet.call("Buy", "read", { idempotencyKey: "read" }), 1999)
        })
      )

      test(
        `a locked handler (${route}) with an invalid reply commits its state once, says so, and is logged`,
        Effect.gen(function*() {
          const { failure, logs, summary, wallet } = yield* startWallet(route === "queued")
          for (const does of ["return", "update", "return"]) {
            const error = yield* failure(wallet.call("Pay", does, { idempotencyKey: does }))
            assert.strictEqual(error._tag, "HandlerCrashed")
            assert.include(error.message, "its state was committed")
          }
          assert.deepStrictEqual(yield* summary, [60, 0])
          assert.isAbove(logs.count(`the reply of "Pay" ${PROBLEM}`), 0)
        })
      )
    }

    test(
      "a callTx with an invalid reply dies, is undone and is logged, even if its caller catches the defect",
      Effect.gen(function*() {
        const { behaviour, logs, summary } = yield* startWallet()
        const call = Effect.exit(behaviour.callTx("Buy", "debit", { tuid }))
        const exit = yield* Effect.provide(transact(call), logs.layer)
        assert(Exit.isFailure(exit) && Cause.hasDies(exit.cause))
        assert.deepStrictEqual(yield* summary, [100, 0])
        assert.strictEqual(logs.count(PROBLEM), 1)
      })
    )
  })
})
