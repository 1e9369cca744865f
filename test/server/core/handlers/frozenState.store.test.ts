/** A change of a state in place would be lost. So a pure handler gets a frozen state, and a side effect gets a copy. */
import { assert, describe } from "@effect/vitest"
import { BigDecimal, Chunk, DateTime, Effect, Exit, HashMap, Layer, Option, Redacted, Schema } from "effect"
import { StateCodec } from "effect-dgen"
import { inspect } from "node:util"
import { countWork } from "../../../support/countWork.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import * as DgenServer from "../../hostable.ts"
import { makeTests, until } from "../../support.ts"

class Line extends Schema.Class<Line>("Line")({ cents: Schema.Int }) {
  readonly #currency = "EUR"
  get label(): string {
    return `${this.cents} ${this.#currency}`
  }
}

const Item = Schema.Struct({ id: Schema.String, n: Schema.Int })

/** A class that freezes itself, but not its parts. */
class Receipt extends Schema.Class<Receipt>("Receipt")({ item: Item }) {
  constructor(props: { readonly item: typeof Item.Type }, options?: Schema.MakeOptions) {
    super(props, options)
    Object.freeze(this)
  }
}

const State = Schema.Struct({
  count: Schema.Int,
  order: Schema.Struct({ id: Schema.String, note: Schema.optionalKey(Schema.String) }),
  items: Schema.Array(Item),
  tags: Schema.Array(Schema.String),
  stock: Schema.Record(Schema.String, Schema.Int),
  line: Line,
  due: Schema.Date,
  map: Schema.ReadonlyMap(Schema.String, Item),
  set: Schema.ReadonlySet(Schema.Int),
  option: Schema.Option(Item),
  chunk: Schema.Chunk(Item),
  secret: Schema.Redacted(Item),
  byId: StateCodec.components(Schema.HashMap(Schema.String, Item)),
  json: Schema.Json,
  receipt: Receipt,
  exit: Schema.Exit(Item, Schema.String, Schema.Defect()),
  flags: Schema.Option(Schema.Uint8Array),
  link: Schema.URL,
  price: Schema.BigDecimal,
  at: Schema.DateTimeUtc
})

const item = (id: string | number) => ({ id: String(id), n: 0 })

const makeState = (size = 2): typeof State.Type => {
  const items = Array.from({ length: size }, (_, index) => item(index))
  return {
    count: 0,
    order: { id: "7" },
    items,
    tags: ["b", "a"],
    stock: { pen: 1 },
    line: new Line({ cents: 1 }),
    due: new Date(0),
    map: new Map([["0", item(0)]]),
    set: new Set([1]),
    option: Option.some(item(0)),
    chunk: Chunk.make(item(0)),
    secret: Redacted.make(item(0)),
    byId: HashMap.fromIterable(items.map(({ id }) => [id, item(id)])),
    json: { list: [1] },
    receipt: new Receipt({ item: item(0) }),
    exit: Exit.succeed(item(0)),
    flags: Option.some(Uint8Array.of(0)),
    link: new URL("https://example.com/"),
    price: BigDecimal.fromStringUnsafe("1.5"),
    at: DateTime.makeUnsafe(0)
  }
}

const toJson = Schema.encodeSync(Schema.toCodecJson(State))

const MUTATIONS: Record<string, (state: any) => unknown> = {
  "Object.assign": (state) => Object.assign(state, { count: 5 }),
  "a new optional field": (state) => state.order.note = "new",
  "a deleted entry": (state) => delete state.stock.pen,
  "a new entry": (state) => state.stock.ink = 5,
  "a pushed item": (state) => state.items.push(item("new")),
  "a field of an item": (state) => state.items[0].n++,
  "a sorted array": (state) => state.tags.sort(),
  "a field of a class": (state) => state.line.cents++,
  "a date": (state) => state.due.setUTCFullYear(2030),
  "a map": (state) => state.map.set("new", item("new")),
  "a value of a map": (state) => state.map.get("0").n++,
  "a set": (state) => state.set.add(2),
  "the value of an Option": (state) => state.option.value.n++,
  "an element of a Chunk": (state) => Chunk.headUnsafe<any>(state.chunk).n++,
  "a redacted value": (state) => Redacted.value<any>(state.secret).n++,
  "a value of a HashMap": (state) => HashMap.getUnsafe(state.byId as HashMap.HashMap<string, any>, "1").n++,
  "JSON": (state) => state.json.list.push(2),
  "a part of a class that freezes itself": (state) => state.receipt.item.n++,
  "the value of an Exit": (state) => state.exit.value.n++,
  "a byte": (state) => state.flags.value[0]++,
  "a URL": (state) => state.link.searchParams.set("page", "2")
}

class Shop extends DgenServer.Service<Shop>()("Shop", {
  state: State,
  messages: {
    Pure: DgenServer.call({ payload: Schema.Json, error: Schema.String }),
    Locked: DgenServer.call({ payload: Schema.Json, locks: true }),
    Act: DgenServer.call(),
    Json: DgenServer.call({ success: Schema.Json })
  },
  actions: { Run: {} }
}) {}

type Code = (state: any, payload: any) => any

/** Starts a server whose handlers run the functions in `code`, which a test can replace. */
const startShop = Effect.fnUntraced(function*(tuid: string, options: { size?: number; cache?: boolean } = {}) {
  const keep: Code = (state) => DgenServer.reply(undefined, { ...state, count: state.count + 1 })
  const code = { pure: keep, locked: keep, action: (context: { readonly state: any }): unknown => context }
  const behaviour = Shop.behaviour({
    init: Effect.sync(() => makeState(options.size)),
    handlers: {
      Pure: (payload, state) => code.pure(state, payload) as never,
      Locked: (json, state) => DgenServer.lock(json === null ? state : { ...state, json }),
      Act: (_, state) => DgenServer.reply(undefined, state, [Shop.action("Run", {})]),
      Json: (_, state) => DgenServer.reply(toJson(state), state)
    }
  })
  const effects = Layer.merge(
    Shop.layerLocked({ Locked: (payload, state) => code.locked(state, payload) as never }),
    Shop.layerActions({ Run: (_, context) => Effect.sync(() => void code.action(context)) })
  )
  const start = Shop.start(behaviour, { tuid: [tuid], deadLetterThreshold: 1, cache: options.cache ?? true })
  const shop = yield* Effect.provide(start, yield* Layer.build(effects))
  yield* shop.call("Pure", null)
  /** Asserts that both the next handler and a read from the store see `expected`. */
  const assertState = Effect.fnUntraced(function*(expected: typeof State.Type) {
    assert.deepStrictEqual(yield* shop.call("Json"), toJson(expected))
    assert.deepStrictEqual(toJson((yield* shop.state)!), toJson(expected))
  })
  return { assertState, code, shop }
})

/** The state after the first call of `startShop`, and after `change`. */
const started = (change: (state: any) => unknown = () => {}) => {
  const state = { ...makeState(), count: 1 }
  change(state)
  return state
}

/** Adds a property that refers to its own argument, as an SDK may. */
const sdk = (argument: object) => Object.assign(argument, { response: { request: argument } })

storeSuite((name, backend) => {
  const test = makeTests(backend, "frozen state")

  describe(`${name}: a state that is changed in place`, () => {
    for (const cache of [true, false]) {
      test(
        `a handler that changes a ${cache ? "cached" : "loaded"} state in place crashes, and commits nothing`,
        Effect.gen(function*() {
          const { assertState, code, shop } = yield* startShop("shop", { cache })
          for (const [name, mutate] of Object.entries(MUTATIONS)) {
            // A crash empties the cache, and this call fills it with the result of a write.
            code.pure = () => DgenServer.reply(undefined, started())
            yield* shop.call("Pure", null)
            code.pure = (state) => (mutate(state), DgenServer.reply(undefined, { ...state, count: 9 }))
            const message = String(yield* Effect.flip(shop.priorityCall("Pure", null)))
            assert.match(message, /handler of "Pure" was mutated in place.*Return a new state/s, name)
          }
          yield* assertState(started())
        })
      )
    }

    test(
      "a byte that is changed before a declared error is not seen by the next message",
      Effect.gen(function*() {
        const { assertState, code, shop } = yield* startShop("shop")
        code.pure = (state) => (state.flags.value[0]++, Effect.fail("declined"))
        assert.propertyVal(yield* Effect.flip(shop.call("Pure", null)), "_tag", "DeadLettered")
        yield* assertState(started())
      })
    )

    test(
      "the function of DgenServer.update cannot change its state in place",
      Effect.gen(function*() {
        const { assertState, code, shop } = yield* startShop("shop")
        code.locked = () => DgenServer.update((state: any) => (state.count++, DgenServer.reply(undefined, state)))
        assert.include((yield* Effect.flip(shop.call("Locked", null))).message, "was mutated in place")
        yield* assertState(started())
      })
    )

    test(
      "values that cache in themselves still work, and the application's own objects are not frozen",
      Effect.gen(function*() {
        const { code, shop } = yield* startShop("shop")
        const json = { list: [3] }
        code.pure = (state) => {
          assert.strictEqual(BigDecimal.format(state.price), "1.5")
          assert.strictEqual(DateTime.toPartsUtc(state.at).year, 1970)
          assert.lengthOf(Chunk.toReadonlyArray(Chunk.append(state.chunk, item(1))), 2)
          return DgenServer.reply(undefined, { ...state, json })
        }
        yield* shop.call("Pure", null)
        json.list.push(4)
        code.locked = (state, payload) => (sdk(payload), DgenServer.reply(undefined, state))
        yield* shop.call("Locked", { card: "visa" })
        assert.deepStrictEqual((yield* shop.state)!.json, { card: "visa" })
      })
    )

    test(
      "an action may change its copy of the state, which changes nothing else",
      Effect.gen(function*() {
        const { assertState, code, shop } = yield* startShop("shop")
        let seen: unknown
        code.action = ({ state }) => {
          for (const mutate of Object.values(MUTATIONS)) mutate(state)
          seen = [toJson(state), state.line.label, structuredClone(state.items), inspect(state.order)]
        }
        yield* shop.call("Act")
        const expected = started((state) => Object.values(MUTATIONS).forEach((mutate) => mutate(state)))
        assert.deepStrictEqual(
          yield* until(Effect.sync(() => seen), Boolean),
          [toJson(expected), "2 EUR", expected.items, "{ id: '7', note: 'new' }"]
        )
        yield* assertState(started())
      })
    )

    test(
      "a change in place of a locked handler's copy is stored if the handler returns that copy",
      Effect.gen(function*() {
        for (const [name, mutate] of Object.entries(MUTATIONS)) {
          const { assertState, code, shop } = yield* startShop(name)
          code.locked = (state) => (mutate(state), DgenServer.reply(undefined, state))
          yield* shop.call("Locked", null)
          yield* assertState(started(mutate))
        }
      })
    )

    for (const way of ["its result", "DgenServer.update"]) {
      test(
        `what an SDK adds to the state of a locked handler is not stored through ${way}, and the rest is`,
        Effect.gen(function*() {
          const { assertState, code, shop } = yield* startShop("shop")
          code.locked = (state) => {
            const { byId, items, line, option, order } = state
            for (const part of [order, items[0], line, option.value, HashMap.getUnsafe(byId, "0")]) sdk(part)
            state.stock.ink = 5
            const outcome = DgenServer.reply(undefined, { ...state, order: { ...order, note: "paid" } })
            return way === "its result" ? outcome : DgenServer.update(() => outcome)
          }
          yield* shop.call("Locked", null)
          yield* assertState({ ...started(), order: { id: "7", note: "paid" }, stock: { pen: 1, ink: 5 } })
        })
      )
    }

    test(
      "the parts that a locked handler has only read remain the same objects, so they are not written again",
      Effect.gen(function*() {
        const { code, shop } = yield* startShop("shop")
        const seen: Array<any> = []
        code.pure = (state) => (seen.push(state), DgenServer.reply(undefined, state))
        code.locked = (state) => {
          toJson(state)
          const byId = HashMap.set(state.byId, "new", item("new"))
          return DgenServer.reply(undefined, { ...state, byId, items: state.items.slice(1) })
        }
        yield* Effect.all([shop.call("Pure", null), shop.call("Locked", null), shop.call("Pure", null)])
        const [before, after] = [seen[0], seen.at(-1)]
        assert.deepStrictEqual(Object.keys(before).filter((key) => before[key] !== after[key]), ["items", "byId"])
        assert.strictEqual(after.items[0], before.items[1])
        assert.strictEqual(HashMap.getUnsafe(after.byId, "1"), HashMap.getUnsafe(before.byId, "1"))
      })
    )

    test.nightly(
      "freezing and copying do not visit the collections that a message leaves alone",
      Effect.gen(function*() {
        const workOf = Effect.fnUntraced(function*(size: number) {
          const { code, shop } = yield* startShop(`size ${size}`, { size })
          code.pure = (state) =>
            DgenServer.reply(undefined, {
              ...state,
              items: [...state.items, item(`new ${state.items.length}`)],
              byId: HashMap.set(state.byId, "0", item(0))
            })
          code.action = ({ state }) => HashMap.get(state.byId, "1")
          code.locked = ({ order }) =>
            DgenServer.update((state: any) => DgenServer.reply(undefined, { ...state, order }))
          const calls = Effect.all([shop.call("Pure", null), shop.call("Act"), shop.call("Locked", null)])
          // The state has bytes, so the first runs of each handler compare all of it.
          return yield* Effect.andThen(Effect.replicateEffect(calls, 8), countWork(calls))
        })
        assert.isBelow(yield* workOf(5_000), (yield* workOf(200)) + 2_000)
      })
    )
  })
})
