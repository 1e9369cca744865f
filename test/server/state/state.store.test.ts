/** Tests stored states that do not match their schema, at start and while a server runs (rule R16). */
import { assert, describe } from "@effect/vitest"
import { Effect, Exit, Schema } from "effect"
import { StateCodec } from "effect-dgen"
import { packValue } from "../../../src/internal/base/encoding/codec.ts"
import * as Header from "../../../src/internal/server/storage/rows/header.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import * as DgenServer from "../hostable.ts"
import {
  captureLogs,
  fastRestart,
  inTenant,
  makeTests,
  otherTenantLayer,
  overwrite,
  rowsUnder,
  serverKeys,
  until
} from "../support.ts"

const messages = {
  Add: DgenServer.call({ payload: { by: Schema.Int }, success: Schema.Int }),
  AddCast: DgenServer.cast({ payload: { by: Schema.Int } })
}

class Count extends DgenServer.Service<Count>()("Count", {
  // The annotation gives the state of a hosted server rows that a test can corrupt.
  state: StateCodec.assigns(Schema.Struct({ inner: Schema.Struct({ count: Schema.Int }) })),
  messages
}) {}

/** The definition in the next application version, whose state has a different shape. */
class Renamed extends DgenServer.Service<Renamed>()("Count", {
  state: Schema.Struct({ inner: Schema.Struct({ count: Schema.String }) }),
  messages
}) {}

const count = Count.behaviour({
  init: Effect.succeed({ inner: { count: 0 } }),
  handlers: {
    Add: ({ by }, { inner }) => DgenServer.reply(inner.count + by, { inner: { count: inner.count + by } }),
    AddCast: ({ by }, { inner }) => DgenServer.noReply({ inner: { count: inner.count + by } })
  }
})

const renamed = Renamed.behaviour({
  init: Effect.succeed({ inner: { count: "0" } }),
  handlers: {
    Add: (_, state) => DgenServer.reply(0, state),
    AddCast: (_, state) => DgenServer.noReply(state)
  }
})

const start = (options: DgenServer.Options = {}) => Count.start(count, { ...fastRestart, tuid: ["Count"], ...options })

/** Reads all raw rows of the server. */
const rows = Effect.flatMap(serverKeys(["Count"]), ({ prefix }) => rowsUnder(prefix))

/** Overwrites every non-empty state row and changes the state version, as a consumer in another process would. */
const corruptState = (garbage: Uint8Array) =>
  Effect.gen(function*() {
    const keys = yield* serverKeys(["Count"])
    const state = yield* rowsUnder(keys.state)
    yield* overwrite([
      {
        op: "set",
        key: keys.header,
        value: Header.encode({ ...Header.initialHeader({ previousVersions: [] }), version: "v".repeat(22) })
      },
      ...state.filter((row) => row.value.length > 0).map((row) => ({
        op: "set" as const,
        key: row.key,
        value: garbage
      }))
    ])
  })

storeSuite((name, backend) => {
  const live = makeTests(backend, "state")

  describe(`${name}: states that do not match their schema`, () => {
    live(
      "a mismatched state fails start with the field path, and nothing is written",
      Effect.gen(function*() {
        yield* Effect.scoped(Effect.flatMap(start(), (server) => server.call("Add", { by: 3 })))
        const before = yield* rows
        const other = yield* otherTenantLayer
        const error: any = yield* Effect.flip(inTenant(other)(Renamed.start(renamed, { tuid: ["Count"] })))
        assert.deepStrictEqual([error._tag, error.operation, error.field], ["StateError", "decode", "inner.count"])
        assert.deepStrictEqual(yield* rows, before)
        const client = yield* inTenant(other)(Renamed.client())
        assert.strictEqual((yield* Effect.flip(client.state))._tag, "StateError")
        const server = yield* start()
        assert.strictEqual(yield* server.call("Add", { by: 1 }), 4)
      })
    )
    live(
      "a start with reset replaces a mismatched state",
      Effect.gen(function*() {
        yield* Effect.scoped(Effect.flatMap(start(), (server) => server.call("Add", { by: 3 })))
        const other = yield* otherTenantLayer
        const server = yield* inTenant(other)(Renamed.start(renamed, { tuid: ["Count"], reset: true }))
        assert.deepStrictEqual(yield* server.state, { inner: { count: "0" } })
      })
    )
    for (
      const [label, bytes] of Object.entries({
        "the wrong type": packValue({ count: "many" }),
        "invalid MessagePack": Uint8Array.of(0xc1, 1, 2)
      })
    ) {
      for (const consumeK of [1, 5]) {
        live.startedOnly("a host backs off from a state that it cannot read")(
          `a consumer that reads a corrupt state (${label}) stops and writes nothing (consumeK ${consumeK})`,
          Effect.gen(function*() {
            const logs = captureLogs()
            const server = yield* start({ consumeK, deadLetterThreshold: 1 }).pipe(Effect.provide(logs.layer))
            assert.strictEqual(yield* server.call("Add", { by: 1 }), 1)
            yield* corruptState(bytes)
            const before = (yield* rows).filter((row) => row.value.length > 8)
            yield* server.cast("AddCast", { by: 1 })
            const exit: any = yield* until(
              Effect.exit(server.call("Add", { by: 1 })),
              (exit) => Exit.isFailure(exit)
            )
            const { error } = exit.cause.reasons[0]
            assert.strictEqual(error._tag, "ServerStopped")
            assert.include(error.reason, "cannot be read (SchemaMismatch)")
            assert.notInclude(error.message, "inner.count")
            assert.strictEqual(logs.count("state cannot be read"), 1)
            // The cast stays queued, with no failed attempt, for a version that can read the state.
            const after = (yield* rows).filter((row) => before.some(({ key }) => Buffer.compare(key, row.key) === 0))
            assert.deepStrictEqual(after, before)
            assert.isAtLeast(yield* server.queueLength, 1)
          })
        )
      }
      for (const operation of ["call", "priorityCall"] as const) {
        live(
          `a corrupt state (${label}) that a ${operation} reads stops the handle, and nothing is written`,
          Effect.gen(function*() {
            const server = yield* start({ deadLetterThreshold: 1 })
            assert.strictEqual(yield* server.call("Add", { by: 1 }), 1)
            yield* corruptState(bytes)
            const before = yield* rows
            const error: any = yield* Effect.flip(server[operation]("Add", { by: 1 }))
            assert.strictEqual(error._tag, "ServerStopped")
            assert.include(error.reason, "cannot be read (SchemaMismatch)")
            assert.strictEqual((yield* Effect.flip(server.call("Add", { by: 1 })))._tag, "ServerStopped")
            assert.deepStrictEqual(yield* rows, before)
          })
        )
      }
    }
    live(
      "a corrupt header fails calls, and fails start with StateError",
      Effect.gen(function*() {
        const server = yield* start()
        const { header } = yield* serverKeys(["Count"])
        yield* overwrite([{ op: "set", key: header, value: Uint8Array.of(1, 2, 3) }])
        yield* server.cast("AddCast", { by: 1 })
        yield* until(Effect.exit(server.call("Add", { by: 1 })), Exit.isFailure)
        const other = yield* otherTenantLayer
        const error: any = yield* Effect.flip(inTenant(other)(start()))
        assert.strictEqual(error._tag, "StateError")
      })
    )
  })
})
