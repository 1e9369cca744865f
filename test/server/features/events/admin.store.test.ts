/** Tests event logs in `Admin` and in the consistency check. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Redacted, Schema } from "effect"
import { Admin, DgenServer, Tenant, Tuple } from "effect-dgen"
import { EventBodies, getEventLogKeys } from "../../../../src/internal/server/features/events/layout.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import type { EventPageOptions } from "../../../../src/internal/tools/admin/servers/events.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { makeTests, otherTenantLayer, overwrite, rowsUnder } from "../../support.ts"
import { chats, errorTag, findings, tuid } from "./support.ts"

const { append, read } = chats()

const shown = (options?: EventPageOptions) =>
  Effect.map(
    Tenant.transact(Admin.servers.events("Chat", tuid, options)),
    ({ items }) => items.map(({ event }) => event._tag === "Shown" ? event.value : event._tag)
  )

storeSuite((store, backend) =>
  describe(`${store}: event logs in Admin`, () => {
    const test = makeTests(backend, "event admin")

    test(
      "Admin reads the events of a server that has nothing else, and hides them while there is no manifest",
      Effect.gen(function*() {
        yield* append(["a", "b"])
        assert.deepStrictEqual(yield* shown(), ["Hidden", "Hidden"])
        assert.deepStrictEqual(yield* shown({ values: true, reverse: true }), ["b", "a"])
        assert.deepStrictEqual(yield* shown({ values: true, cursor: (yield* read({ limit: 1 })).cursor }), ["b"])
        assert.deepInclude(yield* Effect.flip(Tenant.transact(Admin.servers.events("Chat", ["bob"]))), {
          _tag: "NameNotFound",
          kind: "server"
        })
      })
    )

    test(
      "Admin redacts a field of an event that only the emitting process marks as secret",
      Effect.gen(function*() {
        const define = <S extends Schema.Codec<any, any>>(card: S) =>
          DgenServer.Service<unknown>()("Chat", {
            hosted: true,
            state: Schema.Int,
            messages: {},
            events: Schema.Struct({ user: Schema.String, card })
          })
        const Old = define(Schema.String)
        const host = Layer.build(Layer.fresh(Old.layerHost(Old.behaviour({ init: Effect.succeed(0), handlers: {} }))))
        yield* host
        const chat = yield* define(Schema.Redacted(Schema.String)).client({ tuid })
        yield* chat.emit({ user: "ada", card: Redacted.make("4111") })
        yield* Effect.provideContext(host, yield* otherTenantLayer)
        assert.deepStrictEqual(yield* shown({ values: true }), [{ user: "ada", card: "<redacted>" }])
      })
    )

    test(
      "the consistency check reports each missing or damaged row of an event log",
      Effect.gen(function*() {
        yield* append(["large".repeat(40_000)])
        const log = getEventLogKeys((yield* CurrentTenant).prefix, "Chat", tuid)
        const rows = yield* Effect.forEach(
          [log.events, EventBodies.prefixOf(log), log.shared.order, log.head],
          rowsUnder
        )
        const [event, chunk, order, head] = rows.map(([first]) => first!)
        const junk = Uint8Array.of(1)
        for (
          const [row, value, kind] of [
            [event!, undefined, "orphan"],
            [event!, junk, "unreadable"],
            [chunk!, undefined, "chunks"],
            [order!, undefined, "missing"],
            [order!, junk, "unreadable"],
            [head!, undefined, "missing"]
          ] as const
        ) {
          yield* overwrite([value === undefined ? { op: "clear", key: row.key } : { op: "set", key: row.key, value }])
          assert.isTrue((yield* findings).some((finding) => finding.startsWith(kind)), kind)
          if (row === chunk || row === event && value !== undefined) {
            assert.strictEqual(yield* errorTag(read()), "UndecodableEvent")
          }
          yield* overwrite([{ op: "set", ...row }])
        }
        assert.deepStrictEqual(yield* findings, [])
        yield* overwrite([{ op: "set", key: Tuple.pack(["stray"], log.prefix), value: junk }])
        assert.deepStrictEqual(yield* findings, [`unknown: unknown key ["log",${JSON.stringify(tuid)},"stray"]`])
      })
    )
  })
)
