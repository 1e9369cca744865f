/** Tests messages with a `timeToLive`. */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Fiber, Layer, Metric, Schema } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import * as Envelopes from "../../../../src/internal/queue/envelope.ts"
import { pushRaw } from "../../../support/rawQueue.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { within } from "../../../support/within.ts"
import { assertConsistent, deadLetters, Desk, detail, failing, operate, queued, startDesk, TUID } from "../../desk.ts"
import { inTenant, interceptedTenant, makeTests, otherTenantLayer, until } from "../../support.ts"

const SHORT = { timeToLive: "2 seconds" } as const
const SHORT_CALL = { ...SHORT, timeout: "1 minute" } as const

const expiredCount = Effect.map(Metric.snapshot, (metrics): number => {
  const found = metrics.find(({ attributes }) => attributes?.server === "Desk" && attributes.outcome === "expired")
  return (found?.state as any)?.count ?? 0
})

/** Starts the server and locks it. `release` ends the lock after `SHORT` has passed. */
const startLocked = Effect.fnUntraced(function*(options?: Parameters<typeof startDesk>[0]) {
  const { control, server } = yield* startDesk(options)
  yield* server.cast("Hold")
  yield* until(server.locked, (isLocked) => isLocked)
  return { control, server, release: Effect.delay(control.lock.open, "3 seconds") }
})

storeSuite((name, backend) => {
  const test = makeTests(backend, "time to live")

  describe(`${name}: timeToLive`, () => {
    for (const consumeK of [undefined, 10]) {
      test(
        `a message that has not begun within its timeToLive is dropped and counted (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const before = yield* expiredCount
          const { control, release, server } = yield* startLocked({ consumeK })
          yield* server.castAll([
            ["Put", "a", SHORT],
            ["Put", "b", { timeToLive: "1 hour" }],
            ["Hold", undefined, SHORT]
          ])
          yield* Tenant.transact(Desk.castTx("Put", "c", { tuid: TUID, ...SHORT }))
          yield* Tenant.transact(Admin.servers.cast("Desk", TUID, "Put", "d", SHORT))
          yield* server.cast("Put", "e", { timeToLive: "Infinity" })
          const lives = (yield* queued).map((row) =>
            row.expiresAt && row.expiresAt.epochMilliseconds - row.sentAt!.epochMilliseconds
          )
          assert.deepStrictEqual(lives, [2_000, 3_600_000, 2_000, 2_000, 2_000, undefined])
          const call = yield* Effect.forkChild(Effect.flip(server.call("Ids", SHORT_CALL)))
          yield* release
          assert.deepInclude(yield* Fiber.join(call), { _tag: "MessageExpired", server: "Desk", tag: "Ids" })
          assert.deepStrictEqual([control.runs, yield* deadLetters], [["b", "e"], []])
          assert.strictEqual(yield* expiredCount, before + 5)
          yield* assertConsistent
        })
      )
    }
    test(
      "a waiting caller gets MessageExpired although the server is locked or not running",
      Effect.gen(function*() {
        const before = yield* expiredCount
        const client = yield* Desk.client()
        const assertExpires = Effect.gen(function*() {
          for (
            const options of [SHORT, { timeToLive: "1 second", timeout: "2 seconds", idempotencyKey: "k" }] as const
          ) {
            assert.strictEqual((yield* Effect.flip(client.call("Ask", "late", options)))._tag, "MessageExpired")
          }
        })
        yield* assertExpires
        const { control, server } = yield* startLocked()
        yield* assertExpires
        assert.strictEqual(yield* expiredCount, before + 4)
        yield* control.lock.open
        assert.deepStrictEqual([yield* server.call("Ids"), yield* server.result("k")], [[], { _tag: "Unknown" }])
        yield* assertConsistent
      })
    )
    test(
      "a caller leaves its expired message to the server while the original is queued",
      Effect.gen(function*() {
        // Without a maxQueueLength, the duplicate gets its own place in the queue.
        const messages = { Next: DgenServer.call({ success: Schema.Int }) }
        class Counter extends DgenServer.Service<Counter>()("Counter", { hosted: true, state: Schema.Int, messages }) {}
        const client = yield* Counter.client({ tuid: ["a"] })
        const options = { idempotencyKey: "k", timeout: "1 minute" } as const
        const original = yield* Effect.forkChild(client.call("Next", options))
        yield* until(client.queueLength, (length) => length === 1)
        const duplicate = yield* Effect.forkChild(client.call("Next", { ...options, timeToLive: 100 }))
        // A caller withdraws its message two seconds after the deadline.
        yield* Effect.sleep("3 seconds")
        const handlers = { Next: (_: unknown, count: number) => DgenServer.reply(count + 1, count + 1) }
        yield* Layer.build(Counter.layerHost(Counter.behaviour({ init: Effect.succeed(0), handlers })))
        assert.deepStrictEqual([yield* Fiber.join(original), yield* Fiber.join(duplicate)], [1, 1])
      })
    )
    test(
      "a message expires although the init of its hosted server crashes",
      Effect.gen(function*() {
        const messages = { Touch: DgenServer.cast() }
        class Broken extends DgenServer.Service<Broken>()("Broken", { hosted: true, state: Schema.Int, messages }) {}
        const behaviour = Broken.behaviour({
          init: Effect.die("init"),
          handlers: { Touch: (_, state) => DgenServer.noReply(state) }
        })
        yield* Layer.build(Broken.layerHost(behaviour))
        const client = yield* Broken.client({ tuid: ["a"] })
        yield* client.castAll([["Touch", undefined, SHORT], ["Touch", undefined, SHORT]])
        const row = yield* until(Tenant.transact(Admin.servers.get("Broken", ["a"])), (row) => row.queueLength === 0)
        assert.deepInclude(row, { hasState: false, deadLetters: 1 })
      })
    )
    test(
      "an inline call expires while it waits for an earlier transaction",
      Effect.gen(function*() {
        let delayMillis = 0
        const tenant = yield* interceptedTenant({ after: () => Effect.sleep(delayMillis) })
        const { server } = yield* inTenant(tenant)(startDesk())
        assert.strictEqual(yield* server.call("Ask", "a", SHORT), "a")
        delayMillis = 3_000
        const first = yield* Effect.forkChild(server.call("Ask", "b", { timeout: "1 minute" }))
        yield* Effect.sleep(100)
        assert.strictEqual((yield* Effect.flip(server.call("Ask", "c", SHORT_CALL)))._tag, "MessageExpired")
        delayMillis = 0
        assert.strictEqual(yield* Fiber.join(first), "b")
      })
    )
    test(
      "an expired duplicate gets the outcome of its original, and expiry records no key",
      Effect.gen(function*() {
        const { control, release, server } = yield* startLocked()
        const ask = (id: string, options: object) =>
          Effect.forkChild(server.call("Ask", id, { timeout: "1 minute", idempotencyKey: id, ...options }))
        const [original, lone] = [yield* ask("a", {}), yield* ask("b", SHORT)]
        yield* until(server.queueLength, (length) => length === 3)
        const duplicate = yield* ask("a", SHORT)
        yield* release
        assert.deepStrictEqual([yield* Fiber.join(original), yield* Fiber.join(duplicate)], ["a", "a"])
        assert.strictEqual((yield* Effect.flip(Fiber.join(lone)))._tag, "MessageExpired")
        assert.deepStrictEqual(yield* server.result("b"), { _tag: "Unknown" })
        assert.strictEqual(yield* Fiber.join(yield* ask("b", SHORT)), "b")
        assert.deepStrictEqual(control.runs, ["a", "b"])
        yield* assertConsistent
      })
    )
    test(
      "a cast that is sent again is not lost when its queued original expires",
      Effect.gen(function*() {
        const { release, server } = yield* startLocked()
        yield* server.cast("Put", "a", { ...SHORT, idempotencyKey: "a" })
        yield* server.cast("Put", "a", { idempotencyKey: "a" })
        yield* server.castAll([["Put", "b", { ...SHORT, idempotencyKey: "b" }], ["Put", "b", { idempotencyKey: "b" }]])
        yield* release
        assert.deepStrictEqual(yield* server.call("Ids"), ["a", "b"])
      })
    )
    for (const id of ["crash", "blocked"]) {
      test(
        `a message that waits for a retry (${id}) expires on time and unblocks the queue`,
        Effect.gen(function*() {
          const { server } = yield* startDesk()
          assert.strictEqual(
            (yield* within(2_200, Effect.flip(server.call("Ask", id, SHORT_CALL))))._tag,
            "MessageExpired"
          )
          assert.deepStrictEqual(yield* server.call("Ids"), [])
          assert.lengthOf(yield* deadLetters, id === "crash" ? 1 : 0)
        })
      )
    }
    test(
      "a message that has crashed is kept as a dead letter with its error when it expires",
      Effect.gen(function*() {
        const { control, server } = yield* startDesk()
        yield* server.castAll([["Put", "crash", SHORT], ["Put", "behind", SHORT]])
        assert.deepStrictEqual(yield* server.call("Ids", { timeout: "1 minute" }), [])
        const letters = yield* deadLetters
        assert.deepStrictEqual(letters.map(({ attempts }) => attempts), [1])
        assert.match(letters[0]!.cause, /timeToLive ended.*crash failed.*the root cause/s)
        yield* assertConsistent
        control.isFixed = true
        yield* Admin.deadLetters.requeueAll("Desk", TUID)
        assert.deepStrictEqual(yield* server.call("Ids"), ["crash"])
      })
    )
    test(
      "a caller that withdraws its crashed message from a stopped server leaves a dead letter",
      Effect.gen(function*() {
        const { server } = yield* startDesk()
        const client = yield* inTenant(yield* otherTenantLayer)(Desk.client())
        const options = { timeToLive: "1 minute", timeout: "2 minutes" } as const
        const call = yield* Effect.forkChild(Effect.flip(client.call("Ask", "crash", options)))
        yield* Effect.andThen(failing(), server.stop())
        assert.strictEqual((yield* Fiber.join(call))._tag, "MessageExpired")
        assert.lengthOf(yield* deadLetters, 1)
        yield* assertConsistent
      })
    )
    test(
      "a message that this version cannot decode expires",
      Effect.gen(function*() {
        const { server } = yield* startDesk()
        const expiresMillis = (yield* Clock.currentTimeMillis) + 2_000
        const envelope = {
          id: "id",
          tag: "New",
          payload: null,
          caller: undefined,
          trace: undefined,
          millis: 1,
          expiresMillis
        }
        yield* Tenant.transact(pushRaw(Desk.queue({ tuid: TUID }), [Envelopes.encode(envelope)]))
        yield* until(detail, (row) => row.failingMessage?.lastError?.message.includes("no handler") === true)
        assert.deepStrictEqual(yield* within(2_200, server.call("Ids", { timeout: "1 minute" })), [])
      })
    )
    test(
      "a message that has taken the lock, or that an operator requeued, never expires",
      Effect.gen(function*() {
        const { control, server } = yield* startDesk({ deadLetterThreshold: 5 })
        yield* server.cast("Put", "crash cast", SHORT)
        yield* operate("deadLetter", (yield* failing()).id)
        // A call that crashes inline would get its second attempt at once.
        const client = yield* inTenant(yield* otherTenantLayer)(Desk.client())
        const call = yield* Effect.forkChild(client.call("Work", "crash call", SHORT_CALL))
        const { expiresAt, id } = yield* failing()
        assert.isUndefined(expiresAt)
        yield* Effect.sleep("3 seconds")
        control.isFixed = true
        yield* Admin.deadLetters.requeueAll("Desk", TUID)
        yield* operate("retry", id)
        yield* Fiber.join(call)
        assert.deepStrictEqual(yield* server.call("Ids"), ["crash call", "crash cast"])
      })
    )
    test(
      "an invalid timeToLive is rejected, and nothing is sent",
      Effect.gen(function*() {
        const { control, server } = yield* startDesk()
        const expected = { _tag: "InvalidOption", server: "Desk", option: "timeToLive" } as const
        for (const timeToLive of [0, -1, Number.NaN, "soon", null, new Date()] as ReadonlyArray<any>) {
          assert.deepInclude(yield* Effect.flip(server.cast("Put", "a", { timeToLive })), expected)
          assert.deepInclude(yield* Effect.flip(server.call("Ask", "a", { timeToLive })), expected)
        }
        assert.deepInclude(yield* Effect.flip(server.priorityCall("Ask", "a", SHORT as {})), expected)
        assert.deepInclude(yield* Effect.flip(server.castLater("Put", "a", { delay: 1, ...SHORT })), expected)
        assert.deepStrictEqual([control.runs, yield* server.queueLength], [[], 0])
      })
    )
    test(
      "castAllTx rejects the options of a message in its address, instead of ignoring them",
      Effect.gen(function*() {
        const client = yield* Desk.client({ tuid: TUID })
        for (const options of [SHORT, { idempotencyKey: "k" }]) {
          const send = Tenant.transact(Desk.castAllTx([["Put", "a"]], { tuid: TUID, ...options }))
          const defect = yield* Effect.catchDefect(send, Effect.succeed)
          assert.deepInclude(defect, { _tag: "InvalidOption", server: "Desk", option: Object.keys(options)[0] })
        }
        assert.strictEqual(yield* client.queueLength, 0)
      })
    )
    test(
      "a message without a timeToLive stores no byte for it",
      Effect.gen(function*() {
        const { server } = yield* startLocked()
        yield* server.castAll([["Put", "a"], ["Put", "a", { timeToLive: "Infinity" }], ["Put", "a", SHORT]])
        const [plain, endless, short] = (yield* queued).map(({ bytes }) => bytes)
        assert.isTrue(plain === endless && short! - plain! <= 10 && short! > plain!)
      })
    )
  })
})
