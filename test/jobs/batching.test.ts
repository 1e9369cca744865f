/** Tests `JobBatcher.run` with an interruption between any two of its operations. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Scheduler } from "effect"
import { constVoid } from "effect/Function"
import type { Job } from "../../src/internal/jobs/storage/job.ts"
import { JobBatcher } from "../../src/internal/jobs/worker/batchWorker.ts"
import { idle } from "../support/idle.ts"
import { interruptAtEveryStep } from "../support/interrupting.ts"

const job = (id: string) => ({ id }) as Job<void>

const signals = { interrupted: () => new AbortController().signal, markUnstoppable: constVoid }

describe("interruption of a job in a batch", () => {
  it.effect.each([1, 2, 3])(
    "a job that is interrupted at any point leaves its batch of %i and frees the capacity for the next job",
    (maxJobs) =>
      Effect.gen(function*() {
        let last: ReadonlyArray<Job<void>> = []
        const handler = (jobs: typeof last) => Effect.sync(() => void (last = jobs))
        const batches = new JobBatcher(handler, { maxJobs, maxWaitMillis: 1_000, maxBatches: 1 }, Effect.void)
        yield* interruptAtEveryStep(
          batches.run(job("interrupted"), false, signals),
          Effect.fnUntraced(function*(operations) {
            const next = yield* Effect.forkChild(batches.run(job("next"), false, signals))
            yield* idle
            assert.isDefined(next.pollUnsafe(), `the next job hangs after an interruption at operation ${operations}`)
            assert.deepStrictEqual(last, [job("next")])
            assert.strictEqual(batches.capacity, maxJobs, `interrupted at operation ${operations}`)
          })
        )
      })
  )

  it.effect("a job that is interrupted at any point does not block the other jobs of its batch", () =>
    Effect.gen(function*() {
      const batches = new JobBatcher(
        () => Effect.void,
        { maxJobs: 2, maxWaitMillis: 1_000, maxBatches: 1 },
        Effect.void
      )
      for (let operations = 1; operations < 20; operations++) {
        let left = operations
        const scheduler = Object.assign(new Scheduler.MixedScheduler(), { shouldYield: () => --left === 0 })
        const first = Effect.runFork(batches.run(job("interrupted"), false, signals), { scheduler })
        const second = yield* Effect.forkChild(batches.run(job("next"), false, signals), { startImmediately: true })
        yield* Fiber.interrupt(first)
        yield* idle
        assert.isDefined(second.pollUnsafe(), `interrupted at operation ${operations}`)
      }
    }))
})
