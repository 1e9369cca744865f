/** Tests that no public function reads or writes a key outside its tenant, whatever it is given. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger } from "effect"
import { Backend, DgenQueue, MemoryBackend, StateCodec, Tenant, Transaction, Tuple } from "effect-dgen"
import { RESERVED_PREFIX } from "../../../src/internal/backend/shared/directory.ts"
import { Heartbeats } from "../../../src/internal/store/keys/processTables.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { OPERATIONS } from "../../../src/internal/tools/admin/all/operations.ts"
import type * as Operation from "../../../src/internal/tools/admin/operation/operation.ts"
import { Cart, jobType, populate } from "../../tools/admin/populated.ts"

const inMemory = Effect.provide([MemoryBackend.layer, Logger.layer([])])

const ones = new Uint8Array(8).fill(0xff)

const TUPLES: ReadonlyArray<Tuple.Tuple> = [
  [],
  [[]],
  [null],
  [""],
  ["\0"],
  [ones],
  [new Tuple.Uuid(new Uint8Array(16))]
]

const CURSORS = ["", "00", "ff", "ffffffff", "0200ff", "15ffff"]

it("no public function takes the raw key of a state, or the raw bytes of a message", () => {
  assert.sameMembers(Object.keys(StateCodec), ["StateError", "assigns", "components", "term"])
  for (const name of ["pushAll", "consume", "watchPush", "deleteQueue"]) assert.notProperty(DgenQueue, name)
})

/** Calls an admin operation with each of the values as its arguments, and with forged cursors. */
const callsOf = ({ arguments: fields = [], call, options = {} }: Operation.Any) => {
  const existing: Record<string, unknown> = { definition: "Cart", tuid: ["ada"], type: "llm" }
  const given = (value: unknown) => fields.map(([name]) => existing[name] ?? value)
  return [
    ...["", ones, ...TUPLES].flatMap((value) => [call(...fields.map(() => value)), call(...given(value))]),
    ...CURSORS.flatMap((cursor) => "cursor" in options ? [call(...given("a"), { cursor })] : [])
  ]
}

it.live("empty tuples, raw bytes and forged cursors reach no key outside the tenant", () =>
  Effect.gen(function*() {
    yield* populate(["acme"])
    const backend = yield* Backend.Backend
    const keys: Array<Uint8Array> = []
    const begin = Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
      ...driver,
      get: (key) => (keys.push(key), driver.get(key)),
      getRange: (from, to, options) => (keys.push(from, to), driver.getRange(from, to, options)),
      commit: (request, onPreCommit) => {
        for (const each of [...request.mutations, ...request.watches]) {
          keys.push(..."key" in each ? [each.key] : [each.begin, each.end])
        }
        return driver.commit(request, onPreCommit)
      }
    }))
    const run = Effect.gen(function*() {
      const inTransaction = (effect: Effect.Effect<unknown, unknown, any>) => Effect.exit(Tenant.transact(effect))
      const Llm = jobType("llm")
      for (const tuple of TUPLES) {
        const effects = [
          Transaction.set(tuple, ones),
          Transaction.get(tuple),
          Transaction.add(tuple, 1),
          Transaction.watch(tuple),
          Transaction.setVersionstampedKey([...tuple, Tuple.Versionstamp.incomplete()], ones),
          ...[tuple, { begin: [], end: tuple }, { begin: tuple, end: [] }].flatMap((range) => [
            Transaction.getRange(range),
            Transaction.clearRange(range)
          ]),
          Effect.suspend(() => Cart.castTx("Add", { tuid: tuple })),
          Effect.suspend(() => DgenQueue.length(Cart.queue({ tuid: tuple }))),
          Llm.add(tuple, null, { concurrencyKey: tuple }),
          Llm.list({ prefix: tuple })
        ]
        yield* Effect.forEach(effects, inTransaction)
      }
      for (const cursor of CURSORS) {
        yield* inTransaction(Llm.list({ cursor }))
        yield* inTransaction(DgenQueue.peekDeadLetters(Cart.queue({ tuid: ["ada"] }), { cursor }))
      }
      // The queries go first, because the mutations remove what they would read.
      const operations = OPERATIONS as ReadonlyArray<Operation.Any>
      for (const operation of operations.toSorted((a, b) => +(a.kind === "mutation") - +(b.kind === "mutation"))) {
        for (const call of callsOf(operation)) {
          yield* operation.ownsTransactions ? Effect.exit(call as Effect.Effect<unknown>) : inTransaction(call)
        }
      }
      return (yield* CurrentTenant).prefix
    })
    const layer = Layer.provide(Tenant.layer(["acme"]), Layer.succeed(Backend.Backend, { ...backend, begin }))
    const prefix = yield* Effect.provide(run, layer)
    assert.isAbove(keys.length, 500)
    // A process has one heartbeat for all its tenants, which no argument chooses.
    const allowed = [prefix, Heartbeats.in(RESERVED_PREFIX, []).prefix]
    const isAllowed = (key: Uint8Array) =>
      allowed.some((start) => Tuple.equalsBytes(key.subarray(0, start.length), start))
    assert.deepStrictEqual(keys.filter((key) => !isAllowed(key)), [])
  }).pipe(inMemory), { tags: ["slow"] })

it.live("removing a tenant leaves those whose names only begin like its own, and an empty path is refused", () =>
  Effect.gen(function*() {
    const others = [["acme\0"], ["acme\0", "x"], ["acme/x"], ["acme\uffff"], ["acm"], ["\0"]]
    const inTenant = <A>(path: ReadonlyArray<string>, effect: Effect.Effect<A, never, Transaction.Transaction>) =>
      Effect.provide(Tenant.transact(effect), Tenant.layer(path))
    for (const path of [["acme"], ...others]) yield* inTenant(path, Transaction.set([], Tuple.pack(path)))
    for (const path of [[], [""], ["acme", ""]]) yield* Effect.flip(Tenant.remove(path))
    assert.isTrue(yield* Tenant.remove(["acme"]))
    assert.isUndefined(yield* inTenant(["acme"], Transaction.get([])))
    for (const path of others) assert.deepStrictEqual(yield* inTenant(path, Transaction.get([])), Tuple.pack(path))
  }).pipe(inMemory))
