/** Tests that CPU-bound handlers yield to the event loop, so that timers fire and calls time out. */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Exit, Fiber, identity, Schema } from "effect"
import { Tenant, Transaction } from "effect-dgen"
import { freezeTime } from "../../../support/frozenTime.ts"
import { idle } from "../../../support/idle.ts"
import { offsetClock } from "../../../support/setClock.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { until } from "../../../support/until.ts"
import * as DgenServer from "../../hostable.ts"
import { makeTests } from "../../support.ts"

class BusyServer extends DgenServer.Service<BusyServer>()("BusyServer", {
  state: Schema.Struct({ total: Schema.Int }),
  messages: {
    Compute: DgenServer.call({ success: Schema.Int }),
    ComputeCast: DgenServer.cast()
  }
}) {}

const WORK_MILLIS = 10

/**
 * Counts the handlers that run in one iteration of the event loop. The library measures time slices with
 * `performance.now`, which is frozen here and advanced by each handler.
 */
const countHandlers = Effect.gen(function*() {
  // End the time slice of the previous test.
  yield* idle
  const advance = yield* freezeTime
  let since = 0
  let max = 0
  const reset = () => {
    since = 0
    next = setImmediate(reset)
  }
  let next = setImmediate(reset)
  yield* Effect.addFinalizer(() => Effect.sync(() => clearImmediate(next)))
  return {
    work: () => {
      advance(WORK_MILLIS)
      max = Math.max(max, ++since)
    },
    max: () => max
  }
})

/** Two handlers fit in a time slice. The limit is higher because one event loop iteration can span several slices. */
const MAX_HANDLERS_PER_ITERATION = 6

storeSuite((name, backend) => {
  describe(`${name}: time slices`, () => {
    // Time slicing is disabled under virtual time.
    const test = makeTests(backend, "turns", identity)
    const makeBehaviour = (count: { readonly work: () => void }) =>
      BusyServer.behaviour({
        init: Effect.succeed({ total: 0 }),
        handlers: {
          Compute: (_, { total }) => {
            count.work()
            return DgenServer.reply(total + 1, { total: total + 1 })
          },
          ComputeCast: (_, { total }) => {
            count.work()
            return DgenServer.noReply({ total: total + 1 })
          }
        }
      })

    for (const consumeK of [1, 8]) {
      test(
        `CPU-bound handlers of 64 concurrent calls yield to the event loop (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const count = yield* countHandlers
          const server = yield* BusyServer.start(makeBehaviour(count), { tuid: ["mine"], consumeK })
          yield* Effect.replicateEffect(server.call("Compute", undefined, { timeout: "1 hour" }), 64, {
            concurrency: 64
          })
          assert.isAtMost(count.max(), MAX_HANDLERS_PER_ITERATION)
        })
      )
    }

    test(
      "CPU-bound handlers of many servers yield to the event loop, even if their reads complete together",
      Effect.gen(function*() {
        const count = yield* countHandlers
        const servers = yield* Effect.forEach(
          Array.from({ length: 32 }, (_, id) => [id]),
          (tuid) => BusyServer.start(makeBehaviour(count), { tuid })
        )
        yield* Effect.forEach(servers, (server) => server.call("Compute", undefined, { timeout: "1 hour" }), {
          concurrency: "unbounded"
        })
        assert.isAtMost(count.max(), MAX_HANDLERS_PER_ITERATION)
      })
    )

    for (const resolutionNanos of [1n, 1_000_000n]) {
      test(
        `CPU-bound handlers yield to the event loop under a wrapped clock (resolution ${resolutionNanos} ns)`,
        Effect.gen(function*() {
          const count = yield* countHandlers
          const server = yield* BusyServer.start(makeBehaviour(count), { tuid: ["wrapped"] })
          yield* Effect.replicateEffect(server.call("Compute", undefined, { timeout: "1 hour" }), 64)
          assert.isAtMost(count.max(), MAX_HANDLERS_PER_ITERATION)
        }).pipe(Effect.provideServiceEffect(Clock.Clock, offsetClock(resolutionNanos)))
      )
    }

    test(
      "a consumer with a backlog yields to the event loop",
      Effect.gen(function*() {
        const count = yield* countHandlers
        const server = yield* BusyServer.start(makeBehaviour(count), { tuid: ["queue"], consumeK: 50 })
        yield* server.castAll(Array.from({ length: 40 }, () => ["ComputeCast"] as const))
        yield* until(server.state, (state) => state?.total === 40)
        assert.isAtMost(count.max(), MAX_HANDLERS_PER_ITERATION)
      })
    )

    test(
      "sequential and concurrent application transactions yield to the event loop",
      Effect.gen(function*() {
        const count = yield* countHandlers
        const run = Tenant.transact(
          Effect.flatMap(Effect.sync(count.work), () => Transaction.set(["total"], Uint8Array.of(1)))
        )
        yield* Effect.replicateEffect(run, 32, { concurrency: 8 })
        assert.isAtMost(count.max(), MAX_HANDLERS_PER_ITERATION)
      })
    )

    test(
      "a call times out while other calls keep the server busy",
      Effect.gen(function*() {
        // Blocks the thread. The deadline is a native timer, so a slower machine only reaches it after fewer calls.
        const work = () => void Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, WORK_MILLIS)
        const server = yield* BusyServer.start(makeBehaviour({ work }), { tuid: ["busy"] })
        const busy = yield* Effect.forkChild(
          Effect.replicateEffect(Effect.forever(Effect.ignore(server.call("Compute"))), 64, { concurrency: 64 }),
          { startImmediately: true }
        )
        const exit = yield* Effect.exit(server.call("Compute", undefined, { timeout: "100 millis" }))
        assert.isTrue(Exit.isFailure(exit))
        yield* Fiber.interrupt(busy)
      })
    )
  })
})
