/** The run of a job in a batch, interrupted between any two of its operations. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Scheduler } from "effect"
import type { Job } from "../../src/internal/jobs/storage/job.ts"
import { JobBatcher } from "../../src/internal/jobs/worker/batchWorker.ts"
import { idle } from "../support/idle.ts"
import { interruptAtEveryStep } from "../support/interrupting.ts"

const job = (id: string) => ({ id }) as Job<void>

describe("a run that is interrupted anywhere", () => {
  it.effect.each([1, 2, 3])(
    "leaves its batch of %i, whose place is free for the next",
    (maxJobs) =>
      Effect.gen(function*() {
        let last: ReadonlyArray<Job<void>> = []
        const handler = (jobs: typeof last) => Effect.sync(() => void (last = jobs))
        const batches = new JobBatcher(handler, { maxJobs, maxWaitMillis: 1_000, maxBatches: 1 }, Effect.void)
        yield* interruptAtEveryStep(
          batches.run(job("gone")),
          Effect.fnUntraced(function*(operations) {
            const next = yield* Effect.forkChild(batches.run(job("next")))
            yield* idle
            assert.isDefined(next.pollUnsafe(), `the next one hangs after ${operations}`)
            assert.deepStrictEqual(last, [job("next")])
            assert.strictEqual(batches.capacity, maxJobs, `after ${operations}`)
          })
        )
      })
  )

  it.effect("does not keep who has joined it waiting", () =>
    Effect.gen(function*() {
      const batches = new JobBatcher(() => Effect.void, { maxJobs: 2, maxWaitMillis: 1_000, maxBatches: 1 }, Effect.void)
      for (let operations = 1; operations < 20; operations++) {
        let left = operations
        const scheduler = Object.assign(new Scheduler.MixedScheduler(), { shouldYield: () => --left === 0 })
        const first = Effect.runFork(batches.run(job("gone")), { scheduler })
        const second = yield* Effect.forkChild(batches.run(job("next")), { startImmediately: true })
        yield* Fiber.interrupt(first)
        yield* idle
        assert.isDefined(second.pollUnsafe(), `after ${operations}`)
      }
    }))
})
