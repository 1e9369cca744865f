/** Tests the inline calls and out-of-band messages that wait in a process for an earlier transaction (rule R11). */
import { assert, describe } from "@effect/vitest"
import { Effect, Fiber, Latch, Schema } from "effect"
import { Tenant } from "effect-dgen"
import { storeSuite } from "../../../support/storeSuite.ts"
import * as DgenServer from "../../hostable.ts"
import { inTenant, interceptedTenant, makeTests, serverKeys, touches, until } from "../../support.ts"

const LIMIT = 5

class Tally extends DgenServer.Service<Tally>()("Tally", {
  state: Schema.Int,
  maxQueueLength: LIMIT,
  messages: {
    Add: DgenServer.call({ success: Schema.Int }),
    Bump: DgenServer.cast(),
    Tick: DgenServer.info()
  }
}) {}

const behaviour = Tally.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (_, n) => DgenServer.reply(n + 1, n + 1),
    Bump: (_, n) => DgenServer.noReply(n + 1),
    Tick: (_, n) => DgenServer.noReply(n + 1)
  }
})

class Open extends DgenServer.Service<Open>()("Open", {
  state: Schema.Int,
  messages: { Add: DgenServer.call({ success: Schema.Int }), Bump: DgenServer.cast() }
}) {}

const fork = <A, E>(effect: Effect.Effect<A, E>) => Effect.forkChild(effect, { startImmediately: true })

/** Starts a server. After `block`, commits that change its state wait until `gate` opens. */
const start = Effect.gen(function*() {
  const { header } = yield* serverKeys(["Tally"])
  const [gate, reached] = [yield* Latch.make(true), yield* Latch.make()]
  const counts = { commits: 0 }
  const tenant = yield* interceptedTenant({
    before: ({ mutations }) =>
      mutations.some(touches(header))
        ? Effect.andThen(Effect.sync(() => counts.commits++), Effect.andThen(reached.open, gate.await))
        : Effect.void
  })
  const server = yield* inTenant(tenant)(Tally.start(behaviour, { tuid: ["Tally"] }))
  yield* Effect.addFinalizer(() => gate.open)
  const block = <A, E>(send: Effect.Effect<A, E>) =>
    Effect.gen(function*() {
      yield* Effect.andThen(gate.close, reached.close)
      counts.commits = 0
      const first = yield* fork(send)
      yield* reached.await
      return first
    })
  return { block, counts, gate, server, tenant }
})

type Server = Effect.Success<typeof start>["server"]

const SENDS: Record<string, (server: Server) => Effect.Effect<unknown, { readonly _tag: string }>> = {
  "inline calls": (server) => server.call("Add"),
  "priority calls": (server) => server.priorityCall("Add"),
  "priority casts": (server) => server.priorityCast("Bump"),
  "info messages": (server) => server.info("Tick")
}

storeSuite((name, backend) => {
  const test = makeTests(backend, "wait lists")
  describe(`${name}: wait lists`, () => {
    for (const [kind, send] of Object.entries(SENDS)) {
      test(
        `waiting ${kind} share one commit, and maxQueueLength limits their number`,
        Effect.gen(function*() {
          const { block, counts, gate, server } = yield* start
          const first = yield* block(send(server))
          const others = yield* Effect.forEach(Array(LIMIT + 2), () => fork(send(server)))
          yield* gate.open
          const results = yield* Effect.forEach([first, ...others], (fiber) => Effect.result(Fiber.join(fiber)))
          const errors = results.flatMap((result) => result._tag === "Failure" ? [result.failure._tag] : [])
          assert.deepStrictEqual(errors, Array(3).fill("QueueFull"))
          assert.deepStrictEqual([yield* server.state, counts.commits], [LIMIT, 2])
        })
      )
      test(
        `waiting ${kind} are dropped when their senders give up`,
        Effect.gen(function*() {
          const { block, gate, server } = yield* start
          const first = yield* block(send(server))
          for (let i = 0; i < 3 * LIMIT; i++) yield* Effect.flatMap(fork(send(server)), Fiber.interrupt)
          const last = yield* fork(send(server))
          yield* gate.open
          yield* Fiber.joinAll([first, last])
          assert.strictEqual(yield* server.state, 2)
        })
      )
    }
    test(
      "queued messages, inline calls and out-of-band messages share one maxQueueLength",
      Effect.gen(function*() {
        const { block, gate, server, tenant } = yield* start
        const accepted = [yield* block(server.priorityCall("Add")), yield* fork(server.call("Add"))]
        // This commit does not change the header, so it passes the gate.
        yield* server.castAll([["Bump"], ["Bump"]])
        accepted.push(yield* fork(server.priorityCall("Add")))
        const client = yield* inTenant(tenant)(Tally.client({ tuid: ["Tally"] }))
        const castTx = inTenant(tenant)(Tenant.transact(Tally.castTx("Bump", undefined, { tuid: ["Tally"] })))
        for (const send of [server.call("Add"), server.cast("Bump"), client.call("Add"), castTx]) {
          assert.deepInclude(yield* Effect.flip(send as Effect.Effect<unknown, object>), { length: LIMIT })
        }
        // Other messages never cause the rejection of an out-of-band message.
        accepted.push(yield* fork(server.priorityCall("Add")))
        yield* gate.open
        yield* Fiber.joinAll(accepted)
        yield* until(server.state, (count) => count === LIMIT + 1)
      })
    )
    for (const givesUp of [false, true]) {
      test(
        `a resent call waits at a full wait list for its original, whose commit is in flight (givesUp ${givesUp})`,
        Effect.gen(function*() {
          const { block, gate, server } = yield* start
          const keyed = server.call("Add", undefined, { idempotencyKey: "first" })
          const original = yield* block(keyed)
          if (givesUp) yield* Effect.forkChild(Fiber.interrupt(original), { startImmediately: true })
          yield* Effect.forEach(Array(LIMIT), () => fork(server.call("Add")))
          const resent = yield* fork(keyed)
          const other = yield* Effect.flip(server.call("Add", undefined, { idempotencyKey: "other" }))
          assert.strictEqual(other._tag, "QueueFull")
          yield* gate.open
          assert.strictEqual(yield* Fiber.join(resent), 1)
        })
      )
    }
    test(
      "a resent call gets its stored reply while the wait list is full",
      Effect.gen(function*() {
        const { block, server } = yield* start
        const keyed = server.call("Add", undefined, { idempotencyKey: "first" })
        yield* keyed
        yield* block(server.call("Add"))
        yield* Effect.forEach(Array(LIMIT - 1), () => fork(server.call("Add")))
        assert.strictEqual(yield* keyed, 1)
      })
    )
    test(
      "concurrent callers share commits again after a cast has sent them through the queue",
      Effect.gen(function*() {
        const { header } = yield* serverKeys(["Open"])
        let commits = 0
        const tenant = yield* interceptedTenant({
          before: ({ mutations }) =>
            Effect.map(Effect.yieldNow, () => void (commits += Number(mutations.some(touches(header)))))
        })
        const counting = Open.behaviour({
          init: Effect.succeed(0),
          handlers: { Add: (_, n) => DgenServer.reply(n + 1, n + 1), Bump: (_, n) => DgenServer.noReply(n + 1) }
        })
        yield* Effect.flatMap(
          inTenant(tenant)(Open.client({ tuid: ["Open"] })),
          (client) => client.castAll([["Bump"], ["Bump"], ["Bump"]])
        )
        const server = yield* inTenant(tenant)(Open.start(counting, { tuid: ["Open"] }))
        const caller = Effect.forEach(Array(20), () => server.call("Add"))
        yield* Effect.all(Array.from({ length: 16 }, () => caller), { concurrency: "unbounded" })
        assert.strictEqual(yield* server.state, 323)
        assert.isBelow(commits, 160)
      })
    )
    test(
      "a priority call does not conflict with a batch of the consumer in the same process",
      Effect.gen(function*() {
        const { block, counts, gate, server } = yield* start
        yield* block(server.cast("Bump"))
        const call = yield* fork(server.priorityCall("Add"))
        yield* gate.open
        assert.deepStrictEqual([yield* Fiber.join(call), counts.commits], [2, 2])
      })
    )
  })
})
