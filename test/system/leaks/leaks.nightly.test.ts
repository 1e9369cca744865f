/** Checks that memory, fibers, watches and stored keys do not grow with the number of handled messages. */
import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Exit, Fiber, Layer, Logger, Schema } from "effect"
import { Backend, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { TestClock } from "effect/testing"
import { Replies } from "../../../src/internal/store/keys/processTables.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { inTenant, otherTenantLayer, rowsUnder, scan, until, waitingCalls } from "../../server/support.ts"
import { idle } from "../../support/idle.ts"
import { countingBackend, countingFibers, type OpenResources, retainedBytes } from "./measure.ts"

class Counter extends DgenServer.Service<Counter>()("Counter", {
  state: Schema.Struct({ count: Schema.Int }),
  messages: {
    Pass: DgenServer.call({ payload: Schema.Int, success: Schema.Int }),
    Wait: DgenServer.call({ payload: Schema.Int, success: Schema.Int }),
    Note: DgenServer.cast({ payload: Schema.Int })
  }
}) {}

/** Returns a behaviour that records waiting callers in `waiting`, so that the state does not grow. */
const counterBehaviour = (waiting: Array<DgenServer.From>) =>
  Counter.behaviour({
    init: Effect.succeed({ count: 0 }),
    handlers: {
      Pass: (by, state) => DgenServer.reply(by, { count: state.count + 1 }),
      Wait: (_, state, { from }) => {
        waiting.push(from!)
        return DgenServer.noReply({ count: state.count + 1 })
      },
      Note: (_, state) => DgenServer.noReply({ count: state.count + 1 })
    }
  })

const isInGroup = (index: number, group: number): boolean => index % 3 === group

const makeOpenResources = (): OpenResources => ({ fibers: 0, watches: 0, listeners: 0 })

const withResourceCounts = (open: OpenResources) => {
  const backend = Layer.effect(
    Backend.Backend,
    Effect.map(
      Layer.build(MemoryBackend.layer),
      (context) => countingBackend(open, Context.get(context, Backend.Backend))
    )
  )
  return <A, E>(test: Effect.Effect<A, E, any>) =>
    test.pipe(
      Effect.provide(Tenant.layer(["leaks"]).pipe(Layer.provideMerge(backend))),
      Effect.provide(Logger.layer([])),
      countingFibers(open)
    ) as Effect.Effect<A, E>
}

/** Counts the pending replies of the current tenant layer, over all call ids that a test can use. */
const pendingReplyCount = Effect.map(
  CurrentTenant,
  ({ pendingReplies, instance }) =>
    Array.from({ length: 30_000 }, (_, id) => pendingReplies.has(instance, id)).filter(Boolean).length
)

const storedReplies = Effect.flatMap(
  CurrentTenant,
  ({ instance, prefix }) => rowsUnder(Replies.in(prefix, [instance]).prefix)
)

/**
 * Makes `count` calls and checks the open resources after each step. A third of the calls time out, a third are
 * interrupted and a third get a reply. The calls wait for a consumer that starts later (`"queue"`) or for a deferred
 * reply (`"handle"`).
 */
const assertCallsLeakNothing = (count: number, route: "queue" | "handle") => {
  const open = makeOpenResources()
  return Effect.gen(function*() {
    const caller = yield* otherTenantLayer
    const waiting: Array<DgenServer.From> = []
    const start = (consumeK: number) => Counter.start(counterBehaviour(waiting), { tuid: ["Counter"], consumeK })
    const callerContext = route === "queue" ? caller : yield* Effect.context<Tenant.Tenant>()
    const handle = route === "queue" ? yield* inTenant(callerContext)(Counter.client()) : yield* start(1)
    // The watch of the tenant's pause belongs to the tenant layer, and begins with its first work.
    yield* (yield* CurrentTenant).gate.follow
    yield* idle
    const before = { ...open }
    const calls = yield* Effect.forEach(
      Array.from({ length: count }, (_, i) => i),
      (i) =>
        Effect.forkChild(
          handle.call(route === "queue" ? "Pass" : "Wait", i, { timeout: isInGroup(i, 0) ? "1 minute" : "1 hour" })
        )
    )
    yield* until(waitingCalls(["Counter"]), (rows) => rows.length === count)
    // The number of watches does not depend on the number of waiting calls.
    assert.isBelow(open.watches - before.watches, 10)
    assert.isBelow(open.listeners - before.listeners, 10)
    yield* TestClock.adjust("61 seconds")
    for (let i = 0; i < count; i += 3) {
      assert.strictEqual((yield* Effect.flip(Fiber.join(calls[i]!)) as any)._tag, "CallTimeout")
    }
    yield* Fiber.interruptAll(calls.filter((_, i) => isInGroup(i, 1)))
    assert.strictEqual((yield* waitingCalls(["Counter"])).length, calls.filter((_, i) => isInGroup(i, 2)).length)
    if (route === "queue") yield* start(500)
    else {
      for (const from of waiting.splice(0)) yield* Tenant.transact(Counter.replyTo(from, Exit.succeed(1)))
    }
    const replies = yield* Fiber.joinAll(calls.filter((_, i) => isInGroup(i, 2)))
    const third = Array.from({ length: count }, (_, i) => i).filter((i) => isInGroup(i, 2))
    assert.deepStrictEqual(replies, route === "queue" ? third : third.map(() => 1))
    // The messages of calls that timed out or were interrupted are handled too.
    yield* until(handle.queueLength, (length) => length === 0)
    yield* idle
    assert.deepStrictEqual(yield* waitingCalls(["Counter"]), [])
    assert.strictEqual(yield* inTenant(callerContext)(pendingReplyCount), 0)
    yield* Effect.andThen(TestClock.adjust("1 second"), idle)
    assert.deepStrictEqual(yield* inTenant(callerContext)(storedReplies), [])
    // A deferred call sets the server's alarm, which stays until the call's waiting marker would have expired.
    if (route === "handle") yield* Effect.andThen(TestClock.adjust("26 hours"), idle)
    assert.sameMembers(
      [...new Set((yield* scan(["Counter"])).map(([keyName]) => keyName))],
      route === "queue" ? ["header", "state", "push", "pop"] : ["header", "state", "push"]
    )
    // At most one consumer was added, with the process registry's loop and the timer of the activity.
    assert.isBelow(open.fibers - before.fibers, 15)
    assert.isBelow(open.watches - before.watches, 5)
    assert.isBelow(open.listeners - before.listeners, 5)
  }).pipe(
    Effect.scoped,
    withResourceCounts(open),
    Effect.andThen(Effect.sync(() => assert.deepStrictEqual(open, makeOpenResources())))
  )
}

describe("resources of waiting calls", () => {
  it.effect(
    "10,000 queued calls leak no fiber, watch, listener or key",
    () => assertCallsLeakNothing(10_000, "queue"),
    120_000
  )
  it.effect(
    "1,000 calls through a handle leak no fiber, watch, listener or key",
    () => assertCallsLeakNothing(1_000, "handle"),
    120_000
  )
})

/** Size in bytes of a reference plus the smallest object. Less growth per message is warm-up, not a leak. */
const LEAK_THRESHOLD_BYTES = 24

/**
 * Maximum number of measurements. JIT compilation can exceed the threshold in the first round; a leak does in every
 * round.
 */
const ROUNDS = 2

describe("heap growth", () => {
  /** Sends messages in groups of 100 and compares the retained heap after the warm-up and after all messages. */
  const assertNoHeapGrowth = (
    warmUpCount: number,
    totalCount: number,
    consumeK: number,
    sendHundred: (server: (typeof Counter)["Service"], from: number) => Effect.Effect<unknown, unknown>
  ) =>
    Effect.gen(function*() {
      const server = yield* Counter.start(counterBehaviour([]), { tuid: ["Counter"], consumeK })
      const handle = (from: number, to: number) =>
        Effect.andThen(
          Effect.forEach(
            Array.from({ length: (to - from) / 100 }, (_, i) => i),
            (i) => sendHundred(server, from + i * 100),
            {
              discard: true
            }
          ),
          until(server.queueLength, (length) => length === 0)
        )
      yield* handle(0, warmUpCount)
      const bytes: Array<number> = []
      while (bytes.length < ROUNDS && (bytes.at(-1) ?? Infinity) >= LEAK_THRESHOLD_BYTES) {
        const before = yield* retainedBytes
        // Each round sends different messages, because a cache keyed by content would not grow again otherwise.
        const from = warmUpCount + bytes.length * (totalCount - warmUpCount)
        yield* handle(from, from + totalCount - warmUpCount)
        bytes.push(((yield* retainedBytes) - before) / (totalCount - warmUpCount))
      }
      assert.strictEqual((yield* server.state)!.count, warmUpCount + bytes.length * (totalCount - warmUpCount))
      assert.isBelow(bytes.at(-1)!, LEAK_THRESHOLD_BYTES, `bytes per message, by round: ${bytes}`)
    }).pipe(Effect.scoped, withResourceCounts(makeOpenResources()))

  const casts = Array.from({ length: 100 }, () => ["Note", 1] as const)
  it.live(
    "a server retains no more memory after 50,000 casts than after 5,000",
    () => assertNoHeapGrowth(5_000, 50_000, 50, (server) => server.castAll(casts)),
    120_000
  )
  it.live(
    "a server retains no more memory after 20,000 calls than after 2,000",
    () =>
      assertNoHeapGrowth(
        2_000,
        20_000,
        1,
        (server, from) => Effect.forEach(casts, (_, i) => server.call("Pass", from + i), { discard: true })
      ),
    120_000
  )
})
