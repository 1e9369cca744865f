/** Tests that a subscription which waits for the budget of unsent bytes gets its turn. */
import { assert } from "@effect/vitest"
import { Clock, Effect, Fiber } from "effect"
import { Share } from "../../../src/internal/adapters/proxy/server/budget.ts"
import { itVirtual } from "../../support/itVirtual.ts"

const BUDGET_BYTES = 10_000

const openShare = (evict: (share: Share) => void = () => {}) =>
  Clock.clockWith((clock) => {
    const share: Share = new Share(BUDGET_BYTES, clock, () => evict(share))
    return Effect.acquireRelease(Effect.succeed(share), () => Effect.sync(() => share.release()))
  })

itVirtual(
  "a subscription waits until the bytes of another have been sent, and does not evict it early",
  () =>
    Effect.gen(function*() {
      const [sender, waiter] = [yield* openShare(() => assert.fail("evicted")), yield* openShare()]
      yield* sender.awaitAdd(BUDGET_BYTES)
      const waiting = yield* Effect.forkChild(waiter.awaitAdd(BUDGET_BYTES))
      yield* Effect.sleep(900)
      assert.isUndefined(waiting.pollUnsafe())
      sender.release()
      yield* Fiber.join(waiting)
      assert.isFalse(sender.tryAdd(BUDGET_BYTES))
      waiter.release()
      assert.isTrue(sender.tryAdd(BUDGET_BYTES))
    })
)

itVirtual(
  "a waiting subscription passes over a client that makes progress, and evicts a stalled one",
  () =>
    Effect.gen(function*() {
      const evicted: Array<string> = []
      for (const name of ["progressing", "stalled"]) {
        const share = yield* openShare((share) => {
          evicted.push(name)
          if (name !== "progressing") share.release()
        })
        share.add(BUDGET_BYTES / 2)
      }
      yield* (yield* openShare()).awaitAdd(BUDGET_BYTES / 2)
      assert.deepStrictEqual(evicted, ["progressing", "stalled"])
    })
)
