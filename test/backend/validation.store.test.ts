/**
 * Tests invalid arguments that untyped code can pass to a tenant and its transactions. Each must fail with a typed
 * error and write nothing.
 */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Exit, Layer, Schema } from "effect"
import { Backend, type BackendError, DgenQueue, DgenServer, Jobs, Tenant, Transaction, Tuple } from "effect-dgen"
import { userPrefix } from "../../src/internal/store/keys/layout.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { CurrentAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { overwrite } from "../server/support.ts"
import { storeSuite } from "../support/storeSuite.ts"

const bytes = (...values: ReadonlyArray<number>) => Uint8Array.from(values)

const untypedTransaction: any = Transaction

class Log extends DgenServer.Service<Log>()("Log", { state: Schema.Int, messages: { Add: DgenServer.cast() } }) {}

const Work = Jobs.make("work", { data: Schema.String })

/**
 * Returns the reason for which a transaction is rejected, and asserts that an earlier write of the transaction was not
 * applied.
 */
const rejectionReason = (transaction: Effect.Effect<unknown, never, Transaction.Transaction>) =>
  Effect.gen(function*() {
    const body = Effect.andThen(Transaction.set(["never"], bytes(1)), Effect.exit(transaction))
    const { reason } = yield* Effect.flip(Tenant.transact(body))
    assert.strictEqual(yield* Tenant.transact(Transaction.get(["never"])), undefined)
    return (reason as unknown) as BackendError.Reason
  })

/** A sparse array of length 1. */
const hole: ReadonlyArray<never> = Object.assign([], { length: 1 })

const tuples: { readonly [name: string]: unknown } = {
  undefined: undefined,
  null: null,
  string: "key",
  number: 5,
  object: {},
  "nested object": [{}],
  hole,
  symbol: [Symbol("x")],
  surrogate: ["\ud800"]
}

storeSuite((name, backend) => {
  let paths = 0
  const live = <E>(title: string, test: Effect.Effect<void, E, Tenant.Tenant | Backend.Backend>) =>
    it.live(title, () =>
      test.pipe(
        Effect.provide(Tenant.layer(["validation", String(++paths)]).pipe(Layer.provideMerge(backend)))
      ))

  describe(`${name}: argument validation`, () => {
    live(
      "every operation on a transaction that has ended fails",
      Effect.gen(function*() {
        const ended = yield* Tenant.transact(CurrentAttempt)
        const operations: { readonly [name: string]: Effect.Effect<unknown, unknown, Transaction.Transaction> } = {
          get: Transaction.get(["k"]),
          "snapshot get": Transaction.get(["k"], { snapshot: true }),
          getRange: Transaction.getRange(["k"]),
          set: Transaction.set(["k"], bytes(1)),
          clear: Transaction.clear(["k"]),
          clearRange: Transaction.clearRange(["k"]),
          add: Transaction.add(["k"], 1),
          setVersionstampedKey: Transaction.setVersionstampedKey(["k", Tuple.Versionstamp.incomplete()], bytes(1)),
          setVersionstampedValue: Transaction.setVersionstampedValue(["k"], [Tuple.Versionstamp.incomplete()]),
          watch: Transaction.watch(["k"]),
          currentTimeMillis: Transaction.currentTimeMillis,
          "DgenQueue.length": DgenQueue.length(Log.queue()),
          "castTx": Log.castTx("Add"),
          "job add": Work.add("a", "data")
        }
        for (const [operation, effect] of Object.entries(operations)) {
          const exit = yield* Effect.exit(Effect.provideService(effect, CurrentAttempt, ended))
          assert.isTrue(Exit.isFailure(exit), operation)
        }
        assert.deepStrictEqual(yield* Tenant.transact(Transaction.getRange([])), [])
      })
    )
    for (const [kind, tuple] of Object.entries(tuples)) {
      live(
        `an invalid key (${kind}) fails with an InvalidArgument that names the operation`,
        Effect.gen(function*() {
          const operations: { readonly [operation: string]: ReadonlyArray<unknown> } = {
            get: [tuple],
            getRange: [tuple],
            set: [tuple, bytes(1)],
            clear: [tuple],
            clearRange: [tuple],
            add: [tuple, 1],
            setVersionstampedKey: [tuple, bytes(1)],
            setVersionstampedValue: [["v"], tuple],
            watch: [tuple]
          }
          for (const [operation, args] of Object.entries(operations)) {
            const reason = yield* rejectionReason(untypedTransaction[operation](...args))
            assert.deepStrictEqual(
              [reason._tag, reason.message.split(":")[0]],
              ["InvalidArgument", `Transaction.${operation}`]
            )
          }
          const inside = yield* rejectionReason(untypedTransaction.getRange({ begin: ["a"], end: tuple }))
          assert.strictEqual(inside._tag, "InvalidArgument")
        })
      )
    }
    live(
      "invalid read options fail with InvalidArgument",
      Effect.gen(function*() {
        for (const options of [null, 5, "snapshot", { limit: NaN }, { limit: "5" }, { limit: -1 }, { limit: 1.5 }]) {
          const reason = yield* rejectionReason(untypedTransaction.getRange(["a"], options))
          assert.strictEqual(reason._tag, "InvalidArgument", JSON.stringify(options))
        }
        for (const options of [null, { snapshot: "yes" }]) {
          for (const operation of ["get", "getRange"]) {
            assert.strictEqual(
              (yield* rejectionReason(untypedTransaction[operation](["a"], options)))._tag,
              "InvalidArgument"
            )
          }
        }
        assert.strictEqual(
          (yield* rejectionReason(untypedTransaction.getRange(["a"], { reverse: 1 })))._tag,
          "InvalidArgument"
        )
      })
    )
    live(
      "a transaction body that is not an Effect fails with InvalidArgument",
      Effect.gen(function*() {
        for (const body of [undefined, 5, () => 1, Promise.resolve(1), { __proto__: null }]) {
          const { reason } = (yield* Effect.flip(Tenant.transact(body as any))) as BackendError.BackendError
          assert.deepStrictEqual([reason._tag, reason.message.split(":")[0]], ["InvalidArgument", "Tenant.transact"])
        }
      })
    )
    live(
      "a tenant path that is invalid or too long for a key is rejected",
      Effect.gen(function*() {
        // Other files create tenants in a shared cluster meanwhile, but outside this file's root directory.
        const tenants = (yield* Backend.Backend).directory.list!([])
        const before = yield* tenants
        const many = Array.from({ length: 5_000 }, () => "p")
        for (const path of [undefined, null, "a", 5, {}, [], [""], [5], hole, ["\ud800"], many] as Array<any>) {
          const built = yield* Effect.flip(Effect.scoped(Layer.build(Tenant.layer(path))))
          assert.strictEqual(built.reason._tag, "InvalidArgument")
          assert.include(built.message, "Tenant.layer")
          const removed = yield* Effect.flip(Tenant.remove(path))
          assert.strictEqual(removed.reason._tag, "InvalidArgument")
        }
        const long = yield* Effect.flip(Effect.scoped(Layer.build(Tenant.layer(["x".repeat(10_000)]))))
        assert.include(long.message, "10002 bytes")
        assert.deepStrictEqual(yield* tenants, before)
      })
    )
  })

  describe(`${name}: stored data`, () => {
    for (const buffer of [Buffer.from([7]), bytes(7)]) {
      live(
        `a stored value does not change when the ${buffer.constructor.name} that it came from is mutated`,
        Effect.gen(function*() {
          yield* Tenant.transact(Effect.gen(function*() {
            yield* Transaction.set(["set"], buffer)
            yield* Transaction.setVersionstampedKey(["stamped", Tuple.Versionstamp.incomplete()], buffer)
            buffer[0] = 0
          }))
          const values = () =>
            Effect.map(Tenant.transact(Transaction.getRange([])), (rows) => rows.map((row) => row.value))
          assert.deepStrictEqual(yield* values(), [bytes(7), bytes(7)])
          buffer[0] = 1
          assert.deepStrictEqual(yield* values(), [bytes(7), bytes(7)])
        })
      )
    }
    live(
      "a range read that includes a key that is not a tuple fails with Corrupt",
      Effect.gen(function*() {
        const tenant = yield* CurrentTenant
        yield* Tenant.transact(Transaction.set(["a"], bytes(1)))
        yield* overwrite([{ op: "set", key: Buffer.concat([userPrefix(tenant.prefix), bytes(3)]), value: bytes(1) }])
        const { reason } = yield* Effect.flip(Tenant.transact(Transaction.getRange([])))
        assert.strictEqual(reason._tag, "Corrupt")
        assert.deepStrictEqual(yield* Tenant.transact(Transaction.get(["a"])), bytes(1))
      })
    )
  })
})
