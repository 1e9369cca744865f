/** Application code compares, encodes and clones the copy of a state that it receives, and must not notice that it is one. */
import { assert, describe, it } from "@effect/vitest"
import { Equal, Hash, Schema } from "effect"
import { isDeepStrictEqual } from "node:util"
import { vi } from "vitest"
import { copyData } from "../../../src/internal/server/state/containers.ts"
import { freezeDeep } from "../../../src/internal/server/state/freeze.ts"
import { copyState, copyStateLazily } from "../../../src/internal/server/state/sharing.ts"
import { StateCopy } from "../../../src/internal/server/state/stateCopy.ts"
import { byTier } from "../../support/tier.ts"

const Payee = Schema.Struct({ iban: Schema.String, bank: Schema.optionalKey(Schema.Struct({ code: Schema.Int })) })

class Line extends Schema.Class<Line>("Line")({ cents: Schema.Int, payee: Payee }) {}

class Declined extends Schema.TaggedError<Declined>()("Declined", {
  message: Schema.String,
  cause: Schema.optionalKey(Payee),
  payee: Payee
}) {}

const PARTS: Record<string, Schema.Codec<any, any>> = {
  "a struct": Payee,
  "an array": Schema.Array(Payee),
  "a tuple": Schema.Tuple([Payee, Schema.Number]),
  "a record": Schema.Record(Schema.String, Payee),
  "JSON": Schema.Json,
  "a schema class": Schema.Struct({ line: Line, lines: Schema.Array(Line) }),
  "an error": Schema.Struct({ last: Declined, all: Schema.Array(Declined) }),
  "a Map and a Set": Schema.Struct({ map: Schema.ReadonlyMap(Payee, Line), set: Schema.ReadonlySet(Payee) }),
  "a HashMap": Schema.HashMap(Payee, Line),
  "a HashSet": Schema.HashSet(Payee),
  "a Chunk": Schema.Chunk(Payee),
  "an Option and a Result": Schema.Struct({ option: Schema.Option(Payee), result: Schema.Result(Payee, Declined) }),
  "a Redacted": Schema.Redacted(Payee),
  "a Date": Schema.Date,
  "bytes and a URL": Schema.Struct({ bytes: Schema.Uint8Array, link: Schema.URL }),
  "times and decimals": Schema.Tuple([Schema.DateTimeUtc, Schema.DateTimeZoned, Schema.Duration, Schema.BigDecimal])
}

const COPIES: Record<string, (schema: Schema.Codec<any, any>, state: unknown) => unknown> = {
  "an action or a locked handler": (_, state) => new StateCopy(state).value,
  "a view": copyStateLazily,
  "a reader": copyState,
  "a write": (_, state) => copyData(state)
}

/** Returns the result of `run`, or the name of its error: `structuredClone` rejects a `URL`, for example. */
const outcomeOf = (run: () => unknown): unknown => {
  try {
    return run()
  } catch (error) {
    return (error as Error).name
  }
}

const toJson = (value: unknown): unknown => JSON.parse(JSON.stringify(value))

describe("a copy of a state", () => {
  for (const [kind, part] of Object.entries(PARTS)) {
    const State = Schema.Struct({ part })
    const encode = Schema.encodeSync(Schema.toCodecJson(State))
    const areEquivalent = Schema.toEquivalence(State)
    it.prop(`a copy of ${kind} behaves like its original`, { original: State }, ({ original }) => {
      const clone = outcomeOf(() => structuredClone(original))
      freezeDeep(original)
      for (const [receiver, copyOf] of Object.entries(COPIES)) {
        // Each check gets a copy whose fields have not been read.
        const copy = () => copyOf(State, original) as typeof original
        assert.isTrue(Equal.equals(copy(), original) && Equal.equals(original, copy()), `Equal in ${receiver}`)
        assert.strictEqual(Hash.hash(copy()), Hash.hash(original), `Hash in ${receiver}`)
        assert.isTrue(areEquivalent(copy(), original), `the equivalence in ${receiver}`)
        assert.deepStrictEqual(encode(copy()), encode(original), `the encoder in ${receiver}`)
        assert.deepStrictEqual(toJson(copy()), toJson(original), `JSON.stringify in ${receiver}`)
        const cloned = outcomeOf(() => structuredClone(copy()))
        // Effect's collections clone as their internals, which differ between equal values.
        const isSame = /Hash|Chunk/.test(kind) ? typeof cloned === typeof clone : isDeepStrictEqual(cloned, clone)
        assert.isTrue(isSame, `structuredClone in ${receiver}`)
      }
    }, { arbitrary: { runs: byTier({ quick: 15, full: 200 }) } })
  }
})

it("a view's copy of a list records nothing for each item", () => {
  const state = freezeDeep({ payees: Array.from({ length: 100 }, (_, code) => ({ iban: "DE", bank: { code } })) })
  const copy = copyStateLazily(Schema.Struct({ payees: Schema.Array(Payee) }), state) as typeof state
  const set = vi.spyOn(Map.prototype, "set")
  const { payees } = copy
  const entryCount = set.mock.calls.length
  set.mockRestore()
  assert.deepStrictEqual([payees, Object.isFrozen(payees[0]!.bank), entryCount], [state.payees, false, 0])
})
