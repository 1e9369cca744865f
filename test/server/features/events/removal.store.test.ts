/** Tests retention, and what happens to events on terminate and kill. */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Exit, Latch, Scope, Stream } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { getEventKeys } from "../../../../src/internal/server/features/events/layout.ts"
import { readOrderedEvents } from "../../../../src/internal/server/features/events/log.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { withAttempt } from "../../../../src/internal/store/transaction/attempt/service.ts"
import { idle } from "../../../support/idle.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { conflict, inTenant, interceptedTenant, makeTests, otherTenantLayer, touches, until } from "../../support.ts"
import { chats, errorTag, eventRows, findings, follow, numbered, tuid } from "./support.ts"

const RETENTION_MILLIS = 2_000

const kept = chats()
const { append, client, host, read, texts } = chats(RETENTION_MILLIS)

const untilNoRows = until(eventRows, (rows) => rows.length === 0)

const cursors = Effect.map(read(), ({ items }) => items.map(({ cursor }) => cursor))

storeSuite((store, backend) => {
  const test = makeTests(backend, "event removal")

  describe(`${store}: event retention`, () => {
    test(
      "events are deleted after eventRetention, and only the cursor of the last trimmed event stays valid",
      Effect.gen(function*() {
        const start = yield* Clock.currentTimeMillis
        yield* append(["a", "b".repeat(200_000)])
        const [first, last] = yield* cursors
        yield* Effect.sleep(RETENTION_MILLIS / 2)
        yield* append(["c"])
        assert.deepStrictEqual(yield* until(texts(), ({ length }) => length < 3), ["c"])
        assert.isAtLeast((yield* Clock.currentTimeMillis) - start, RETENTION_MILLIS)
        assert.deepStrictEqual(yield* texts({ cursor: last }), ["c"])
        assert.deepStrictEqual(yield* texts({ cursor: last, reverse: true }), [])
        assert.strictEqual(yield* errorTag(read({ cursor: first })), "CursorExpired")
        assert.deepStrictEqual(yield* findings, [])
        yield* until(texts(), ({ length }) => length === 0)
        assert.strictEqual(yield* errorTag(read({ cursor: last })), "CursorExpired")
        assert.deepStrictEqual((yield* eventRows).map((key) => key.at(-1)), ["head", "trimmed"])
      })
    )

    test(
      "hosts in two processes trim more events and logs than fit in one transaction",
      Effect.gen(function*() {
        yield* Effect.all([host, inTenant(yield* otherTenantLayer)(host)])
        yield* kept.append(numbered(1_100))
        yield* Effect.forEach(numbered(60), (n) => kept.append(["a"], [n.padEnd(1_900)]), { concurrency: 20 })
        yield* Effect.sleep(RETENTION_MILLIS)
        yield* until(eventRows, (rows) => rows.length === 2 * 61)
      })
    )

    test(
      "a follower that has read every event continues after all of them were trimmed",
      Effect.gen(function*() {
        const follower = yield* follow((yield* client).events())
        yield* append(["a"])
        yield* follower.take()
        yield* until(texts(), ({ length }) => length === 0)
        const late = yield* follow((yield* client).events())
        yield* append(["b"])
        assert.deepStrictEqual(yield* Effect.all([follower.take(), late.take()]), [["b"], ["b"]])
      })
    )

    test(
      "a follower that retention overtakes fails with CursorExpired, even if it has not read any event",
      Effect.gen(function*() {
        const chat = yield* client
        const [fromEmpty, fromFirst] = yield* Effect.all([Stream.toPull(chat.events()), Stream.toPull(chat.events())])
        // The first pull reads the empty log, and is then abandoned.
        yield* Effect.timeoutOption(fromEmpty, 100)
        yield* append(["a"])
        yield* fromFirst
        yield* append(["b"])
        yield* until(texts(), ({ length }) => length === 0)
        yield* append(["c"])
        assert.strictEqual(yield* errorTag(fromFirst), "CursorExpired")
        yield* idle
        // This follower may still find the first page in the shared cache, but it cannot pass the missing event.
        assert.strictEqual(yield* errorTag(Effect.forever(fromEmpty)), "CursorExpired")
      })
    )

    test(
      "events outlive terminate, and a terminated server leaves no row once they are gone",
      Effect.gen(function*() {
        yield* host
        const chat = yield* client
        yield* chat.call("Close", [])
        assert.deepStrictEqual(yield* eventRows, [])
        yield* chat.call("Say", ["a"])
        yield* chat.call("Close", ["closed"])
        assert.deepStrictEqual(yield* texts(), ["a", "closed"])
        assert.deepStrictEqual(yield* findings, [])
        yield* untilNoRows

        yield* chat.call("Say", ["trimmed first"])
        yield* until(texts(), ({ length }) => length === 0)
        yield* chat.call("Close", [])
        assert.deepStrictEqual(yield* eventRows, [])
      })
    )

    test(
      "a server that is created again after terminate keeps the cursor of its last trimmed event",
      Effect.gen(function*() {
        yield* host
        const chat = yield* client
        yield* chat.call("Close", ["a"])
        yield* chat.call("Say", ["b"])
        const [, cursor] = yield* cursors
        yield* until(texts(), ({ length }) => length === 0)
        assert.deepStrictEqual(yield* texts({ cursor }), [])
      })
    )
  })

  describe(`${store}: killing a server with events`, () => {
    /** Returns a tenant layer whose cleaner cannot commit until `mayClean` opens. */
    const withBlockedCleaner = Effect.gen(function*() {
      const { order } = getEventKeys((yield* CurrentTenant).prefix, "Chat")
      const mayClean = yield* Latch.make(false)
      const layer = yield* interceptedTenant({
        before: ({ mutations }) =>
          mutations.some(touches(order)) && !mayClean.isOpen() ? Effect.fail(conflict) : Effect.void
      })
      return { layer, mayClean }
    })

    test(
      "kill hides a server's events at once, deletes them in the background and keeps later events",
      Effect.gen(function*() {
        yield* kept.append(["large".repeat(50_000), ...numbered(1_100)])
        yield* kept.append(["other"], ["bob"])
        const [cursor] = yield* cursors
        const { layer, mayClean } = yield* withBlockedCleaner
        yield* inTenant(layer)(Admin.servers.kill("Chat", tuid))
        assert.deepInclude(yield* Effect.flip(Tenant.transact(Admin.servers.get("Chat", tuid))), {
          _tag: "NameNotFound",
          kind: "server"
        })
        yield* kept.append(["new"])
        assert.isAbove((yield* eventRows).length, 2_200)
        assert.deepStrictEqual([yield* texts(), yield* texts({ reverse: true })], [["new"], ["new"]])
        assert.strictEqual(yield* errorTag(read({ cursor })), "CursorExpired")
        const ordered = yield* Tenant.transact(
          withAttempt((tx) => readOrderedEvents(tx, getEventKeys(tx.prefix, "Chat"), undefined, 2_000))
        )
        assert.deepStrictEqual(ordered.events.map(({ log }) => log.tuid), [["bob"], tuid])

        yield* mayClean.open
        yield* until(eventRows, (rows) => rows.length === 6)
        assert.deepStrictEqual([yield* texts(), yield* texts({ tuid: ["bob"] })], [["new"], ["other"]])
        assert.deepStrictEqual(yield* findings, [])
      })
    )

    test(
      "a host deletes the events of a killed server if the process that killed it ends first",
      Effect.gen(function*() {
        yield* kept.host
        yield* kept.append(numbered(10))
        const scope = yield* Scope.make()
        const { layer } = yield* Scope.provide(withBlockedCleaner, scope)
        yield* inTenant(layer)(Admin.servers.kill("Chat", tuid))
        yield* Scope.close(scope, Exit.void)
        yield* untilNoRows
      })
    )

    test(
      "retention does not make the cursor of a killed event valid again",
      Effect.gen(function*() {
        yield* append(["a"])
        const [cursor] = yield* cursors
        const { layer, mayClean } = yield* withBlockedCleaner
        // The test's own layer runs retention and the cleaner, in either order.
        yield* Effect.sleep(RETENTION_MILLIS - 1)
        yield* inTenant(layer)(Admin.servers.kill("Chat", tuid))
        yield* mayClean.open
        assert.strictEqual(yield* errorTag(read({ cursor })), "CursorExpired")
        yield* untilNoRows
      })
    )
  })
})
