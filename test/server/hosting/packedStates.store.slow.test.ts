/** Applies random changes to a state that is often rewritten in packs, and compares it with a model. */
import { assert, describe } from "@effect/vitest"
import { Effect, HashMap, Latch, Layer, Schema, Stream } from "effect"
import { Admin, Backend, DgenServer, StateCodec, Tenant, type Transaction, Tuple } from "effect-dgen"
import { pack, unpack } from "../../../src/internal/server/state/packs.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { STRINGS } from "../../support/strings.ts"
import { byTier } from "../../support/tier.ts"
import { fromStore, inTenant, makeTests, otherTenantLayer, serverKeys } from "../support.ts"

const Tags = Schema.Record(Schema.String, Schema.Int)
const Item = Schema.Struct({ id: Schema.String, text: Schema.String, tags: Tags })
const fields = {
  list: Schema.Array(Item),
  map: StateCodec.components(Schema.HashMap(Schema.String, Schema.String)),
  text: Schema.String
}
const State = Schema.Struct(fields)
type State = typeof State.Type

/** The schema of a newer application, with fields that the older one must preserve. */
const Newer = Schema.Struct({
  ...fields,
  list: Schema.Array(Schema.Struct({ ...Item.fields, note: Schema.optionalKey(Schema.String) })),
  extra: Schema.optionalKey(Tags)
})
type Newer = typeof Newer.Type

const makeRandom = (seed: number) => (bound: number) => {
  seed = Math.imul(seed ^ seed >>> 15, 0x2c1b3c6d) + 0x9e3779b9 | 0
  return (seed >>> 8) % bound
}

const NAMES = [...STRINGS.filter((text) => text.length < 100), "a", "a\0", "a\0b", "ab", "\xff"]

const change = <S extends State>(state: S, seed: number): S => {
  const random = makeRandom(seed)
  const name = () => NAMES[random(NAMES.length)]! + (random(3) === 0 ? "" : random(40))
  const text = () => name().padEnd([0, 0, 300, 3_000][random(4)]!, "x")
  const { list, map } = state
  const at = random(list.length + 1)
  const ids = [...new Set(Array.from({ length: 1 + random(40) }, name))]
  const added = ids.filter((id) => !list.some((item) => item.id === id)).map((id) => ({ id, text: text(), tags: {} }))
  const changes: ReadonlyArray<() => Partial<State>> = [
    () => ({ list: list.toSpliced(at, 0, ...added) }),
    () => ({ list: list.toSpliced(at, random(4), ...added) }),
    () => ({ list: list.filter(() => random(4) > 0) }),
    () => ({ list: random(3) === 0 ? added : list.toReversed() }),
    () => ({ list: [...list.slice(at), ...list.slice(0, at)] }),
    () => ({ list: list.map((item, i) => i === at ? { ...item, tags: { ...item.tags, [name()]: i } } : item) }),
    () => ({ list: list.map((item) => ({ ...item, text: text(), tags: { [name()]: 1 } })) }),
    () => ({ map: HashMap.setMany(map, ids.map((id) => [id, text()])) }),
    () => ({ map: random(4) === 0 ? HashMap.empty() : HashMap.removeMany(map, ids) }),
    () => ({ text: name().padEnd([0, 59_000, 70_000, 95_000, 200_000][random(5)]!, "y") })
  ]
  return { ...state, ...changes[random(changes.length)]!() }
}

const annotate = (state: Newer, seed: number): Newer => ({
  ...state,
  list: state.list.map((item, i) => (i + seed) % 3 === 0 ? { ...item, note: `${seed}` } : item),
  extra: { ...state.extra, [NAMES[seed % NAMES.length]!]: seed }
})

const migrate = (state: Newer): Newer => ({
  ...state,
  list: state.list.map((item) => ({ ...item, text: `${item.text}!` })),
  map: HashMap.set(state.map, "large", "z".repeat(600_000))
})

const messages = {
  Change: DgenServer.call({ payload: Schema.Int, transactional: true }),
  Annotate: DgenServer.call({ payload: Schema.Int, transactional: true }),
  SetText: DgenServer.call({ payload: Schema.String }),
  ChangeLocked: DgenServer.call({ payload: Schema.Int, locks: true })
}
const tuid = ["fuzz"]
const initial: Newer = { list: [], map: HashMap.empty(), text: "" }

/** Returns one version of the application, with its own tenant layer. */
const deploy = Effect.fnUntraced(function*(schema: typeof Newer, version: number) {
  let state: any = DgenServer.versions(schema)
  for (let i = 1; i < version; i++) state = state.to(schema, migrate)
  const options = { state: (version === 1 ? schema : state) as typeof Newer, messages, hosted: true } as const
  class Fuzz extends DgenServer.Service<Fuzz>()("Fuzz", options) {}
  const behaviour = Fuzz.behaviour({
    init: Effect.succeed(initial),
    handlers: {
      Change: (seed, state) => DgenServer.reply(undefined, change(state, seed)),
      Annotate: (seed, state) => DgenServer.reply(undefined, annotate(state, seed)),
      SetText: (text, state) => DgenServer.reply(undefined, { ...state, text }),
      ChangeLocked: (_, state) => DgenServer.lock(state)
    }
  })
  /** Starts a host, and changes the state under a lock while a priority call sets its text. */
  const merge = Effect.fnUntraced(function*(seed: number) {
    const [entered, released] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
    const locked = Fuzz.layerLocked({
      ChangeLocked: (seed, state) =>
        Effect.as(
          Effect.andThen(entered.open, released.await),
          DgenServer.reply(undefined, { ...change(state, seed), text: state.text })
        )
    })
    const host = Layer.fresh(Fuzz.layerHost(behaviour, { lockTimeout: "1 minute" }).pipe(Layer.provide(locked)))
    const server = yield* Effect.provide(Fuzz.hosted({ tuid }), yield* Layer.build(host))
    const setText = Effect.all([entered.await, server.priorityCall("SetText", `${seed}`), released.open])
    yield* Effect.all([server.call("ChangeLocked", seed), setText], { concurrency: 2 })
    yield* server.call("Change", seed + 1)
  }, Effect.scoped)
  const inProcess = inTenant(yield* otherTenantLayer)
  return {
    call: (tag: "Change" | "Annotate", seed: number) => behaviour.callTx(tag, seed, { tuid }),
    transact: <A, E>(body: Effect.Effect<A, E, Transaction.Transaction>) => inProcess(Tenant.transact(body)),
    merge: (seed: number) => inProcess(merge(seed)),
    state: fromStore(Effect.flatMap(Fuzz.client({ tuid }), ({ state }) => state))
  }
})

const deployBoth = (version: number) => Effect.all([deploy(Newer, version), deploy(State as never, version)])

/** Makes the transaction appear full until the state's rows are written, so that they are packed if that is cheaper. */
const crowd = Effect.map(CurrentAttempt, (tx) => {
  const [set, clear, clearRange] = [tx.set.bind(tx), tx.clear.bind(tx), tx.clearRange.bind(tx)]
  tx.size += Backend.TRANSACTION_LIMIT_BYTES - 200_000
  const reset = () => tx.size %= Backend.TRANSACTION_LIMIT_BYTES - 200_000
  tx.set = (key, value) => (reset(), set(key, value))
  tx.clear = (key) => (reset(), clear(key))
  tx.clearRange = (begin, end) => (reset(), clearRange(begin, end))
})

/** Moves all rows into packs, which invalidates the cached states. */
const repack = Effect.fnUntraced(function*(prefix: Uint8Array) {
  const tx = yield* CurrentAttempt
  const { begin, end } = Tuple.range([], prefix)
  const { rows } = unpack(yield* tx.getRange(begin, end), prefix)
  tx.clearRange(begin, end)
  for (const { key, value } of pack(rows, prefix).rows) tx.set(key, value)
})

const toPlain = ({ map, ...rest }: Newer) => ({ ...rest, map: Object.fromEntries(map) })

storeSuite((name, backend) => {
  const test = makeTests(backend, "packed")

  describe(`${name}: packed states`, () => {
    for (let run = 1; run <= byTier({ quick: 2, full: 8 }); run++) {
      test.slow(
        `random changes, rollbacks, merges, restarts and migrations lose no data (${run})`,
        Effect.gen(function*() {
          const random = makeRandom(run * 7919)
          const keys = yield* serverKeys(tuid, "Fuzz")
          let [model, version] = [annotate(initial, 0), 1]
          let [newer, older] = yield* deployBoth(version)
          yield* newer.transact(newer.call("Annotate", 0))
          for (let step = 0; step < 40; step++) {
            const [seed, kind] = [random(1e6), random(12)]
            const { call, merge, transact } = random(2) === 0 ? newer : older
            if (step % 8 === 7) {
              yield* Tenant.transact(repack(keys.state))
              ;[newer, older] = yield* deployBoth(version)
            } else if (kind < 4) {
              yield* transact(Effect.all([crowd, call("Change", seed), call("Change", seed + 1)]))
              model = change(change(model, seed), seed + 1)
            } else if (kind < 7) {
              yield* transact(call("Change", seed))
              model = change(model, seed)
            } else if (kind === 7) {
              yield* Effect.flip(transact(Effect.all([crowd, call("Change", seed), Effect.fail("rollback")])))
            } else if (kind === 8) {
              yield* newer.transact(newer.call("Annotate", seed))
              model = annotate(model, seed)
            } else if (kind === 9 && step > 20) {
              ;[newer, older] = yield* deployBoth(++version)
              yield* newer.transact(newer.call("Change", seed))
              model = change(migrate(model), seed)
            } else {
              yield* merge(seed)
              model = change({ ...change(model, seed), text: `${seed}` }, seed + 1)
            }
            const stored = yield* newer.state
            assert.deepStrictEqual(toPlain(stored!), toPlain(model), `step ${step}, kind ${kind}`)
          }
          const findings = yield* Stream.runCollect(Admin.tenants.check())
          assert.deepStrictEqual(findings.filter((item) => "kind" in item), [])
        })
      )
    }
  })
})
