/** Conformance tests that run against every backend. */
import { assert, describe, it } from "@effect/vitest"
import { Deferred, Effect, Exit, Fiber, Layer } from "effect"
import { type Backend, type BackendError, Tenant, Transaction, Tuple } from "effect-dgen"
import { storeSuite } from "../store.ts"

const bytes = (...values: ReadonlyArray<number>) => Uint8Array.from(values)
const num = (value: Uint8Array | undefined) =>
  value === undefined ? undefined : Number(new DataView(value.buffer, value.byteOffset).getBigInt64(0, true))

/** Increments a one-byte counter with a read and a write, and returns the new value. */
const increment = (key: Tuple.Tuple) =>
  Effect.gen(function*() {
    const value = (yield* Transaction.get(key))?.[0] ?? 0
    yield* Transaction.set(key, bytes(value + 1))
    return value + 1
  })

const failureReason = <A, E, R>(effect: Effect.Effect<A, E | BackendError.BackendError, R>) =>
  Effect.map(Effect.flip(effect), (error) => (error as BackendError.BackendError).reason._tag)

const rowKeys = (rows: ReadonlyArray<Transaction.KeyValue>) => rows.map((row) => row.key)

storeSuite((name, backend) => {
  let paths = 0
  // Each test has its own tenant, and therefore its own keys.
  const live = <E>(title: string, test: Effect.Effect<void, E, Tenant.Tenant | Backend.Backend>) =>
    it.live(title, () =>
      test.pipe(
        Effect.provide(Tenant.layer(["suite", String(++paths)]).pipe(Layer.provideMerge(backend)))
      ))

  describe(name, () => {
    describe("reads and writes", () => {
      live(
        "a value is readable after its commit and absent after a clear",
        Effect.gen(function*() {
          yield* Tenant.transact(Transaction.set(["a", 1], bytes(7)))
          assert.deepStrictEqual(yield* Tenant.transact(Transaction.get(["a", 1])), bytes(7))
          yield* Tenant.transact(Transaction.clear(["a", 1]))
          assert.strictEqual(yield* Tenant.transact(Transaction.get(["a", 1])), undefined)
        })
      )
      live(
        "mutating a buffer that was read or written does not change the store",
        Effect.gen(function*() {
          const written = bytes(7)
          yield* Tenant.transact(Effect.gen(function*() {
            yield* Transaction.set(["a"], written)
            written[0] = 0
            const readBack = yield* Transaction.get(["a"])
            readBack![0] = 1
          }))
          for (let i = 0; i < 3; i++) {
            const value = yield* Tenant.transact(Transaction.get(["a"]))
            const rows = yield* Tenant.transact(Transaction.getRange([]))
            assert.deepStrictEqual([value, rows[0]?.value], [bytes(7), bytes(7)])
            value![0] = 2
            rows[0]!.value[0] = 3
          }
        })
      )
      live(
        "a transaction reads its own writes merged with the stored values",
        Effect.gen(function*() {
          yield* Tenant.transact(Effect.forEach([1, 2, 3, 4, 5], (n) => Transaction.set([n], bytes(n))))
          const rows = yield* Tenant.transact(Effect.gen(function*() {
            yield* Transaction.clearRange({ begin: [2], end: [4] })
            yield* Transaction.set([3], bytes(33))
            yield* Transaction.set([6], bytes(66))
            yield* Transaction.clear([5])
            return {
              all: yield* Transaction.getRange([]),
              two: yield* Transaction.getRange([], { limit: 2 }),
              last: yield* Transaction.getRange([], { limit: 2, reverse: true }),
              middle: yield* Transaction.getRange({ begin: [2], end: [6] }),
              cleared: yield* Transaction.get([2]),
              written: yield* Transaction.get([3])
            }
          }))
          assert.deepStrictEqual(rowKeys(rows.all), [[1], [3], [4], [6]])
          assert.deepStrictEqual(rowKeys(rows.two), [[1], [3]])
          assert.deepStrictEqual(rowKeys(rows.last), [[6], [4]])
          assert.deepStrictEqual(rowKeys(rows.middle), [[3], [4]])
          assert.strictEqual(rows.cleared, undefined)
          assert.deepStrictEqual(rows.written, bytes(33))
          assert.deepStrictEqual(rowKeys(yield* Tenant.transact(Transaction.getRange([]))), [[1], [3], [4], [6]])
        })
      )
      live(
        "reads after random writes in several transactions match a sorted map",
        Effect.gen(function*() {
          const seed = Math.floor(Math.random() * 2 ** 31)
          let state = seed
          const random = (below: number) => {
            state = (Math.imul(state, 1_103_515_245) + 12_345) & 0x7fffffff
            return (state >> 8) % below
          }
          const model = new Map<number, number>()
          for (let round = 0; round < 40; round++) {
            const steps = Array.from(
              { length: 12 },
              () => ({ op: random(5), a: random(20), b: random(20), v: random(250) })
            )
            yield* Tenant.transact(Effect.forEach(steps, ({ a, b, op, v }) =>
              Effect.gen(function*() {
                const [low, high] = [Math.min(a, b), Math.max(a, b)]
                if (op === 0) {
                  yield* Transaction.set([a], bytes(v))
                  model.set(a, v)
                } else if (op === 1) {
                  yield* Transaction.clear([a])
                  model.delete(a)
                } else if (op === 2) {
                  yield* Transaction.clearRange({ begin: [low], end: [high] })
                  for (const key of Array.from(model.keys())) if (low <= key && key < high) model.delete(key)
                } else {
                  const limit = 1 + (v % 6)
                  const reverse = op === 3
                  const rows = yield* Transaction.getRange({ begin: [low], end: [high] }, { limit, reverse })
                  const expected = [...model].filter(([key]) => low <= key && key < high).sort((x, y) => x[0] - y[0])
                  if (reverse) expected.reverse()
                  assert.deepStrictEqual(
                    rows.map((row) => [row.key[0], row.value[0]]),
                    expected.slice(0, limit).map(([key, value]) => [key, value]),
                    `seed ${seed}, round ${round}`
                  )
                }
              })))
          }
        })
      )
      live(
        "atomic additions start from zero, accumulate, and are visible in their own transaction",
        Effect.gen(function*() {
          const inside = yield* Tenant.transact(Effect.gen(function*() {
            yield* Transaction.add(["n"], 5)
            yield* Transaction.add(["n"], -2)
            return num(yield* Transaction.get(["n"]))
          }))
          assert.strictEqual(inside, 3)
          yield* Tenant.transact(Transaction.add(["n"], 10))
          assert.strictEqual(num(yield* Tenant.transact(Transaction.get(["n"]))), 13)
        })
      )
    })

    describe("atomicity", () => {
      for (
        const [how, end] of [
          ["fails", Effect.fail("no")],
          ["dies", Effect.die(new Error("no"))],
          ["is interrupted", Effect.interrupt]
        ] as const
      ) {
        live(
          `a transaction that writes and then ${how} commits nothing`,
          Effect.gen(function*() {
            const exit = yield* Effect.exit(Tenant.transact(Effect.andThen(Transaction.set(["x"], bytes(1)), end)))
            assert.isTrue(Exit.isFailure(exit))
            assert.deepStrictEqual(yield* Tenant.transact(Transaction.getRange([])), [])
          })
        )
      }
      live(
        "a transaction that catches a store error commits nothing",
        Effect.gen(function*() {
          const swallow = Effect.gen(function*() {
            yield* Transaction.set(["before"], bytes(1))
            yield* Effect.exit(Transaction.set(["big"], new Uint8Array(100_001)))
            return "continued"
          })
          assert.strictEqual(yield* failureReason(Tenant.transact(swallow)), "ValueTooLarge")
          assert.deepStrictEqual(yield* Tenant.transact(Transaction.getRange([])), [])
        })
      )
      live(
        "two interleaved read-modify-write transactions on one key lose no update",
        Effect.gen(function*() {
          const both = yield* Deferred.make<void>()
          let arrived = 0
          const body = Effect.gen(function*() {
            const value = (yield* Transaction.get(["n"]))?.[0] ?? 0
            if (++arrived === 2) yield* Deferred.succeed(both, undefined)
            yield* Deferred.await(both)
            yield* Transaction.set(["n"], bytes(value + 1))
          })
          yield* Effect.all([Tenant.transact(body), Tenant.transact(body)], { concurrency: "unbounded" })
          assert.deepStrictEqual(yield* Tenant.transact(Transaction.get(["n"])), bytes(2))
          assert.isAtLeast(arrived, 3)
        })
      )
      live(
        "fifty concurrent increments that yield between the read and the write add up to fifty",
        Effect.gen(function*() {
          const body = Effect.gen(function*() {
            const value = (yield* Transaction.get(["n"]))?.[0] ?? 0
            yield* Effect.yieldNow
            yield* Transaction.set(["n"], bytes(value + 1))
          })
          yield* Effect.all(Array.from({ length: 50 }, () => Tenant.transact(body)), { concurrency: "unbounded" })
          assert.deepStrictEqual(yield* Tenant.transact(Transaction.get(["n"])), bytes(50))
        })
      )
    })

    describe("conflicts", () => {
      /**
       * Returns the number of attempts of a transaction that runs `read`, waits for `other` to commit, and then writes
       * an unrelated key.
       */
      const countAttempts = (
        read: Effect.Effect<unknown, never, Transaction.Transaction>,
        other: Effect.Effect<unknown, never, Transaction.Transaction>
      ) =>
        Effect.gen(function*() {
          let count = 0
          const hasRead = yield* Deferred.make<void>()
          const overtaken = yield* Deferred.make<void>()
          const fiber = yield* Effect.forkChild(Tenant.transact(Effect.gen(function*() {
            count++
            yield* read
            yield* Deferred.succeed(hasRead, undefined)
            yield* Deferred.await(overtaken)
            yield* Transaction.set(["elsewhere"], bytes(1))
          })))
          yield* Deferred.await(hasRead)
          yield* Tenant.transact(other)
          yield* Deferred.succeed(overtaken, undefined)
          yield* Fiber.join(fiber)
          return count
        })
      const cases: ReadonlyArray<
        readonly [
          string,
          number,
          Effect.Effect<unknown, never, Transaction.Transaction>,
          Effect.Effect<unknown, never, Transaction.Transaction>
        ]
      > = [
        ["a read and a concurrent write of the same key", 2, Transaction.get(["k"]), Transaction.set(["k"], bytes(9))],
        [
          "a snapshot read and a concurrent write of the same key",
          1,
          Transaction.get(["k"], { snapshot: true }),
          Transaction.set(["k"], bytes(9))
        ],
        ["a read and a concurrent write of another key", 1, Transaction.get(["k"]), Transaction.set(["l"], bytes(9))],
        ["two blind writes of the same key", 1, Effect.void, Transaction.set(["elsewhere"], bytes(9))],
        [
          "a range read and a concurrent insert into the range",
          2,
          Transaction.getRange(["r"]),
          Transaction.set(["r", 5], bytes(9))
        ],
        [
          "a limited range read and a concurrent insert after its last row",
          1,
          Transaction.getRange(["k"], { limit: 1 }),
          Transaction.set(["k", 9], bytes(9))
        ],
        [
          "a snapshot range read and a concurrent insert into the range",
          1,
          Transaction.getRange(["r"], { snapshot: true }),
          Transaction.set(["r", 5], bytes(9))
        ],
        [
          "a read and a concurrent clear of a range that contains the key",
          2,
          Transaction.get(["k", 1]),
          Transaction.clearRange(["k"])
        ],
        ["two atomic additions to the same key", 1, Transaction.add(["c"], 1), Transaction.add(["c"], 1)],
        [
          "a read and a concurrent atomic addition to the same key",
          2,
          Transaction.get(["c"]),
          Transaction.add(["c"], 1)
        ]
      ]
      for (const [title, expected, read, other] of cases) {
        live(
          `${title} ${expected === 1 ? "do not conflict" : "conflict"}`,
          Effect.gen(function*() {
            yield* Tenant.transact(Effect.forEach([1, 2], (n) => Transaction.set(["k", n], bytes(n))))
            assert.strictEqual(yield* countAttempts(read, other), expected)
          })
        )
      }
      live(
        "a transaction reads a consistent snapshot while other transactions commit",
        Effect.gen(function*() {
          yield* Tenant.transact(Effect.all([Transaction.set(["a"], bytes(1)), Transaction.set(["b"], bytes(1))]))
          const hasRead = yield* Deferred.make<void>()
          const changed = yield* Deferred.make<void>()
          const fiber = yield* Effect.forkChild(Tenant.transact(Effect.gen(function*() {
            const a = yield* Transaction.get(["a"])
            yield* Deferred.succeed(hasRead, undefined)
            yield* Deferred.await(changed)
            return [a, yield* Transaction.get(["b"]), (yield* Transaction.getRange([])).length]
          })))
          yield* Deferred.await(hasRead)
          yield* Tenant.transact(Effect.all([
            Transaction.set(["a"], bytes(2)),
            Transaction.set(["b"], bytes(2)),
            Transaction.set(["c"], bytes(2))
          ]))
          yield* Deferred.succeed(changed, undefined)
          assert.deepStrictEqual(yield* Fiber.join(fiber), [bytes(1), bytes(1), 2])
        })
      )
      live(
        "write skew is prevented",
        Effect.gen(function*() {
          const both = yield* Deferred.make<void>()
          let arrived = 0
          const body = (mine: string, theirs: string) =>
            Effect.gen(function*() {
              const other = yield* Transaction.get([theirs])
              if (++arrived === 2) yield* Deferred.succeed(both, undefined)
              yield* Deferred.await(both)
              if (other === undefined) yield* Transaction.set([mine], bytes(1))
            })
          yield* Effect.all([Tenant.transact(body("x", "y")), Tenant.transact(body("y", "x"))], {
            concurrency: "unbounded"
          })
          assert.strictEqual((yield* Tenant.transact(Transaction.getRange([]))).length, 1)
        })
      )
    })

    describe("versionstamps", () => {
      const stamped = (n: number) =>
        Transaction.setVersionstampedKey(["log", Tuple.Versionstamp.incomplete(n)], bytes(n))
      live(
        "versionstamped keys sort in commit order, and keep their order within one commit",
        Effect.gen(function*() {
          yield* Tenant.transact(Effect.all([stamped(0), stamped(1)]))
          yield* Effect.all([Tenant.transact(stamped(2)), Tenant.transact(stamped(3))])
          const rows = yield* Tenant.transact(Transaction.getRange(["log"]))
          assert.deepStrictEqual(rows.map((row) => row.value[0]), [0, 1, 2, 3])
        })
      )
      live(
        "a transaction cannot read its own versionstamped keys and values",
        Effect.gen(function*() {
          assert.strictEqual(
            yield* failureReason(Tenant.transact(Effect.andThen(stamped(0), Transaction.getRange(["log"])))),
            "AccessedUnreadable"
          )
          const value = Transaction.setVersionstampedValue(["v"], [Tuple.Versionstamp.incomplete(0)])
          assert.strictEqual(
            yield* failureReason(Tenant.transact(Effect.andThen(value, Transaction.get(["v"])))),
            "AccessedUnreadable"
          )
          assert.deepStrictEqual(yield* Tenant.transact(Transaction.getRange([])), [])
        })
      )
      live(
        "a transaction that wrote a versionstamped key can read the keys that sort before it",
        Effect.gen(function*() {
          yield* Tenant.transact(stamped(4))
          const rows = yield* Tenant.transact(Effect.andThen(stamped(5), Transaction.getRange(["log"], { limit: 1 })))
          assert.deepStrictEqual(rows.map((row) => row.value[0]), [4])
        })
      )
      live(
        "a versionstamped value contains the versionstamp of its commit",
        Effect.gen(function*() {
          yield* Tenant.transact(Effect.all([
            stamped(0),
            Transaction.setVersionstampedValue(["v"], [Tuple.Versionstamp.incomplete(0)])
          ]))
          const value = yield* Tenant.transact(Transaction.get(["v"]))
          const [row] = yield* Tenant.transact(Transaction.getRange(["log"]))
          assert.deepStrictEqual(Tuple.unpack(value!)[0], row!.key[1])
        })
      )
    })

    describe("watches", () => {
      live(
        "a watch fires when its key changes, and not earlier",
        Effect.gen(function*() {
          yield* Tenant.transact(Transaction.set(["w"], bytes(1)))
          const watch = yield* Tenant.transact(Transaction.watch(["w"]))
          const fiber = yield* Effect.forkChild(watch.changed, { startImmediately: true })
          yield* Tenant.transact(Transaction.set(["other"], bytes(1)))
          assert.strictEqual(fiber.pollUnsafe(), undefined)
          yield* Tenant.transact(Transaction.set(["w"], bytes(2)))
          yield* Fiber.join(fiber)
        })
      )
      live(
        "a watch fires for a change that was committed between the read and the watch",
        Effect.gen(function*() {
          const reading = yield* Deferred.make<void>()
          const changed = yield* Deferred.make<void>()
          const fiber = yield* Effect.forkChild(Tenant.transact(Effect.gen(function*() {
            yield* Transaction.get(["w"])
            yield* Deferred.succeed(reading, undefined)
            yield* Deferred.await(changed)
            return yield* Transaction.watch(["w"])
          })))
          yield* Deferred.await(reading)
          yield* Tenant.transact(Transaction.set(["w"], bytes(2)))
          yield* Deferred.succeed(changed, undefined)
          yield* (yield* Fiber.join(fiber)).changed
        })
      )
      live(
        "a watch of a transaction that adds to its key fires for an add that the transaction did not see",
        Effect.gen(function*() {
          const add = Transaction.add(["w"], 1)
          yield* Effect.replicateEffect(Tenant.transact(add), 2, { concurrency: 2 })
          for (const isSameGroup of [true, false]) {
            const [reading, changed] = [yield* Deferred.make<void>(), yield* Deferred.make<void>()]
            let attempts = 0
            const fiber = yield* Effect.forkChild(Tenant.transact(Effect.gen(function*() {
              attempts++
              yield* Transaction.get(["other"])
              yield* Effect.andThen(Deferred.succeed(reading, undefined), Deferred.await(changed))
              return yield* Effect.andThen(add, Transaction.watch(["w"]))
            })))
            yield* Deferred.await(reading)
            const adding = yield* Effect.forkChild(Tenant.transact(add), { startImmediately: true })
            if (!isSameGroup) yield* Fiber.join(adding)
            yield* Deferred.succeed(changed, undefined)
            const watch = yield* Fiber.join(fiber)
            yield* Fiber.join(adding)
            // On FoundationDB a watch adds a read conflict, so the transaction runs again and sees the add.
            if (attempts === 1) yield* watch.changed
          }
        })
      )
    })

    describe("limits and invalid input", () => {
      live(
        "a key of 9,936 bytes is accepted, and one more byte fails with KeyTooLarge",
        Effect.gen(function*() {
          // The tenant's user prefix takes one byte, and the encoding of a string takes two more.
          const key = (length: number) => ["k".repeat(length - 3)]
          yield* Tenant.transact(Transaction.set(key(9_936), bytes(1)))
          assert.strictEqual(
            yield* failureReason(Tenant.transact(Transaction.set(key(9_937), bytes(1)))),
            "KeyTooLarge"
          )
        })
      )
      live(
        "a value of 100,000 bytes is accepted, and one more byte fails with ValueTooLarge",
        Effect.gen(function*() {
          yield* Tenant.transact(Transaction.set(["v"], new Uint8Array(100_000)))
          assert.strictEqual(
            yield* failureReason(Tenant.transact(Transaction.set(["v"], new Uint8Array(100_001)))),
            "ValueTooLarge"
          )
          assert.strictEqual((yield* Tenant.transact(Transaction.get(["v"])))?.length, 100_000)
        })
      )
      live(
        "a transaction over 10,000,000 bytes fails with TransactionTooLarge and writes nothing",
        Effect.gen(function*() {
          const value = new Uint8Array(100_000)
          const many = Effect.forEach(Array.from({ length: 100 }, (_, i) => i), (i) => Transaction.set([i], value))
          assert.strictEqual(yield* failureReason(Tenant.transact(many)), "TransactionTooLarge")
          assert.deepStrictEqual(yield* Tenant.transact(Transaction.getRange([])), [])
        })
      )
      for (
        const [description, key] of [
          ["contains a lone surrogate", ["\ud800"]],
          ["contains an object", [{}]],
          ["is not an array", "key"]
        ] as const
      ) {
        live(
          `a key that ${description} fails with InvalidArgument`,
          Effect.gen(function*() {
            assert.strictEqual(
              yield* failureReason(Tenant.transact(Transaction.set(key as any, bytes(1)))),
              "InvalidArgument"
            )
          })
        )
      }
      live(
        "a value that is not a byte array fails with InvalidArgument",
        Effect.gen(function*() {
          assert.strictEqual(
            yield* failureReason(Tenant.transact(Transaction.set(["k"], "text" as any))),
            "InvalidArgument"
          )
        })
      )
      live(
        "a fiber that outlives its transaction cannot write",
        Effect.gen(function*() {
          const late = yield* Deferred.make<void>()
          const fiber = yield* Tenant.transact(
            Effect.forkDetach(Effect.andThen(Deferred.await(late), Transaction.set(["late"], bytes(1))))
          )
          yield* Deferred.succeed(late, undefined)
          assert.isTrue(Exit.isFailure(yield* Fiber.await(fiber)))
          assert.deepStrictEqual(yield* Tenant.transact(Transaction.getRange([])), [])
        })
      )
    })

    describe("tenants", () => {
      const inTenant = <A, E>(path: ReadonlyArray<string>, effect: Effect.Effect<A, E, Tenant.Tenant>) =>
        Effect.provide(effect, Layer.fresh(Tenant.layer(path)))
      live(
        "tenants are isolated even when nested, and removing a tenant removes its descendants",
        Effect.gen(function*() {
          const root = `t${paths}`
          for (const path of [[root], [root, "a"], [root, "b"]]) {
            yield* inTenant(path, Tenant.transact(increment(["n"])))
          }
          assert.deepStrictEqual(yield* inTenant([root, "a"], Tenant.transact(Transaction.get(["n"]))), bytes(1))
          assert.isTrue(yield* Tenant.remove([root, "a"]))
          assert.isFalse(yield* Tenant.remove([root, "a"]))
          assert.strictEqual(yield* inTenant([root, "a"], Tenant.transact(Transaction.get(["n"]))), undefined)
          assert.deepStrictEqual(yield* inTenant([root, "b"], Tenant.transact(Transaction.get(["n"]))), bytes(1))
          assert.isTrue(yield* Tenant.remove([root]))
          assert.strictEqual(yield* inTenant([root, "b"], Tenant.transact(Transaction.get(["n"]))), undefined)
        })
      )
      live(
        "a tenant path that is empty or contains an empty name fails with InvalidArgument",
        Effect.gen(function*() {
          for (const path of [[], [""], ["a", ""]]) {
            assert.strictEqual(yield* failureReason(inTenant(path, Effect.void)), "InvalidArgument")
          }
        })
      )
    })

    it.live("tenant layers with the same path on one backend layer see each other's commits", () =>
      Effect.gen(function*() {
        const incrementShared = Tenant.transact(increment(["shared"])).pipe(
          Effect.provide(Layer.fresh(Tenant.layer(["shared", name])))
        )
        assert.strictEqual(yield* incrementShared, 1)
        assert.strictEqual(yield* incrementShared, 2)
      }).pipe(Effect.provide(backend)))
  })
})
