/**
 * Tests two application versions on one store. The older version must preserve the fields that only the newer one
 * declares.
 */
import { assert, describe } from "@effect/vitest"
import { Effect, Schema } from "effect"
import { storeSuite } from "../../support/storeSuite.ts"
import * as DgenServer from "../hostable.ts"
import { fastRestart, inTenant, makeTests, otherTenantLayer, until } from "../support.ts"

const item = { id: Schema.String, title: Schema.String }

class Old extends DgenServer.Service<Old>()("Board", {
  state: Schema.Struct({ n: Schema.Int, items: Schema.Array(Schema.Struct(item)) }),
  messages: {
    Bump: DgenServer.call({ success: Schema.Int }),
    Retitle: DgenServer.cast({ payload: item })
  }
}) {}

/** The definition in the next application version. */
class New extends DgenServer.Service<New>()("Board", {
  state: Schema.Struct({
    n: Schema.Int,
    items: Schema.Array(Schema.Struct({ ...item, done: Schema.Boolean })),
    log: Schema.Array(Schema.String),
    byUser: Schema.Record(Schema.String, Schema.Int)
  }),
  messages: {
    Bump: DgenServer.call({ success: Schema.Int }),
    Retitle: DgenServer.cast({ payload: item })
  }
}) {}

const retitled = <I extends { readonly id: string; readonly title: string }>(
  items: ReadonlyArray<I>,
  { id, title }: { readonly id: string; readonly title: string }
) => items.map((found) => found.id === id ? { ...found, title } : found)

const old = Old.behaviour({
  init: Effect.succeed({ n: 0, items: [] }),
  handlers: {
    Bump: (_, state) => DgenServer.reply(state.n + 1, { ...state, n: state.n + 1 }),
    Retitle: (payload, state) => DgenServer.noReply({ ...state, items: retitled(state.items, payload) })
  }
})

const first = {
  n: 0,
  items: [{ id: "x", title: "X", done: true }, { id: "y", title: "Y", done: false }],
  log: ["a"],
  byUser: { ada: 1 }
}

const next = New.behaviour({
  init: Effect.succeed(first),
  handlers: {
    Bump: (_, state) => DgenServer.reply(state.n + 1, { ...state, n: state.n + 1, log: [...state.log, "bump"] }),
    Retitle: (payload, state) => DgenServer.noReply({ ...state, items: retitled(state.items, payload) })
  }
})

const options = { ...fastRestart, tuid: ["Board"] }

storeSuite((name, backend) => {
  const live = makeTests(backend, "versions")

  describe(`${name}: two versions of an application`, () => {
    for (const cache of [true, false]) {
      live(
        `an older version preserves unknown state fields, and the newer version reads them (cache: ${cache})`,
        Effect.gen(function*() {
          yield* Effect.scoped(New.start(next, options))
          const other = yield* otherTenantLayer
          yield* Effect.scoped(Effect.gen(function*() {
            const server = yield* inTenant(other)(Old.start(old, { ...options, cache }))
            assert.strictEqual(yield* server.call("Bump"), 1)
            assert.strictEqual(yield* server.call("Bump"), 2)
            yield* server.cast("Retitle", { id: "y", title: "Why" })
            yield* until(server.queueLength, (length) => length === 0)
          }))
          const server = yield* New.start(next, { ...options, cache })
          assert.deepStrictEqual(yield* server.state, {
            ...first,
            n: 2,
            items: [first.items[0]!, { id: "y", title: "Why", done: false }]
          })
        })
      )
    }
    live(
      "two versions that alternate with cached states do not lose each other's changes",
      Effect.gen(function*() {
        const newer = yield* New.start(next, options)
        const other = yield* otherTenantLayer
        const older = yield* inTenant(other)(Old.start(old, options))
        for (let turn = 0; turn < 4; turn++) {
          yield* newer.call("Bump")
          yield* older.call("Bump")
        }
        const state = yield* newer.state
        assert.strictEqual(state!.n, 8)
        assert.deepStrictEqual(state!.byUser, { ada: 1 })
        assert.deepStrictEqual(state!.items, first.items)
        // Either version may have handled any call. Only the newer one appends to the log, and the first entry must
        // survive.
        assert.strictEqual(state!.log[0], "a")
        assert.deepStrictEqual(yield* older.state, {
          n: 8,
          items: first.items.map(({ id, title }) => ({ id, title }))
        })
      })
    )
  })
})
