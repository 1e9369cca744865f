/** Jobs on a store that fails now and then, in each way that running again can help, and in some where it cannot. */
import { assert } from "@effect/vitest"
import { Deferred, Effect, Layer, Logger, Option, Schema } from "effect"
import { BackendError, Jobs, Tenant } from "effect-dgen"
import { describe } from "vitest"
import * as Model from "../../src/internal/jobs/definition/model.ts"
import { getTypeRuntime } from "../../src/internal/jobs/maintenance/typeRuntime.ts"
import { transactClaim, claimJobs } from "../../src/internal/jobs/worker/claim.ts"
import { memoryWithCommitHook } from "../support/driver.ts"
import { itVirtual } from "../support/itVirtual.ts"
import { byTier } from "../support/tier.ts"

const Data = Schema.Struct({ n: Schema.Number })
const { transact } = Tenant

type Reason = BackendError.Reason
interface Faults {
  /** Asked before each commit that writes: the reason that it fails with, if it does. */
  next: (writes: number) => Reason | undefined
}

/** A backend in memory whose commits fail when `faults` says so; nothing of such a commit is applied. */
const failing = (faults: Faults) =>
  memoryWithCommitHook(({ mutations }, commit) => {
    const reason = faults.next(mutations.length)
    return reason === undefined ? commit : Effect.fail(new BackendError.BackendError({ reason }))
  })

const message = "on purpose"

/** So many failures make a pass of the monitor 7 jobs long. */
const HALVINGS = 6
const reasons: ReadonlyArray<Reason> = [
  new BackendError.Conflict({ message }),
  new BackendError.TransactionTooOld({ message }),
  new BackendError.Unavailable({ message }),
  new BackendError.TransactionTooLarge({ message }),
  new BackendError.CommitUnknown({ message })
]

const run = (faults: Faults, test: Effect.Effect<void, unknown, Tenant.Tenant>) =>
  test.pipe(
    Effect.provide(Tenant.layer(["faults"]).pipe(Layer.provide(failing(faults)))),
    Effect.provide(Logger.layer([]))
  )

describe("a store that fails", () => {
  itVirtual("a handler is interrupted once its lease cannot be renewed for the timeout", () => {
    let isDown = false
    const reason = new BackendError.Unavailable({ message })
    const Work = Jobs.make("work", { data: Data, leaseTimeout: "300 millis" })
    const started = Deferred.makeUnsafe<AbortSignal>()
    const ended = Deferred.makeUnsafe<void>()
    const worker = Work.layerWorker(
      (_, { signal }) =>
        Effect.andThen(Deferred.succeed(started, signal), Effect.never).pipe(
          Effect.onInterrupt(() => Deferred.succeed(ended, undefined))
        ),
      { shutdownGrace: 0 }
    )
    return run(
      { next: () => isDown ? reason : undefined },
      Effect.gen(function*() {
        yield* transact(Work.add("one", { n: 1 }))
        yield* Effect.gen(function*() {
          const signal = yield* Deferred.await(started)
          isDown = true
          yield* Deferred.await(ended)
          assert.isTrue(signal.aborted)
          isDown = false
        }).pipe(Effect.provide(worker))
        assert.strictEqual((yield* transact(Work.counts)).finished, 0)
      })
    )
  })

  itVirtual("the monitor's passes grow again after failures made them small", () => {
    const COUNT = 2_000
    const options = { data: Data, leaseTimeout: "300 millis" } as const
    const ShortLease = Jobs.make("hasty", options)
    // some failures, then none: how much each commit writes after them
    let failuresLeft = 0
    let afterwards: Array<number> | undefined
    const faults: Faults = {
      next: (writes) => {
        if (failuresLeft-- > 0) return new BackendError.TransactionTooLarge({ message })
        afterwards?.push(writes)
        return undefined
      }
    }
    return run(
      faults,
      Effect.scoped(Effect.gen(function*() {
        for (let first = 0; first < COUNT; first += 500) {
          yield* transact(Effect.forEach(Array.from({ length: 500 }, (_, i) => first + i), (n) => ShortLease.add(n, { n })))
        }
        const model = Model.make("hasty", options)
        const runtime = yield* getTypeRuntime(model)
        const request = { limit: 500, maxScheduledTime: undefined }
        const claims = yield* Effect.replicateEffect(
          transactClaim(runtime, (tx, claimed) => claimJobs(runtime, model, tx, request, claimed), () => {}),
          COUNT / 500
        )
        const last = claims.at(-1)!.jobs.at(-1)!.id
        failuresLeft = HALVINGS
        afterwards = []
        // starts the monitor
        const subscription = yield* ShortLease.subscribe(last)
        yield* Jobs.wait(subscription, { state: "pending" })
        const [first] = afterwards
        assert.isAbove(Math.max(...afterwards), 20 * first!)
        // with 7 jobs each they would be 285
        assert.isBelow(afterwards.length, 100)
      }))
    )
  })

  for (const reason of reasons) {
    itVirtual(`the monitor goes on after ${reason._tag}, and gives back all that is stale`, () => {
      const COUNT = byTier({ quick: 150, full: 700 })
      let failuresLeft = 0
      const faults: Faults = { next: (writes) => writes > 20 && failuresLeft-- > 0 ? reason : undefined }
      const ShortLease = Jobs.make("hasty", { data: Data, leaseTimeout: "200 millis" })
      return run(
        faults,
        Effect.scoped(Effect.gen(function*() {
          yield* transact(Effect.forEach(Array.from({ length: COUNT }, (_, i) => i), (n) => ShortLease.add(n, { n })))
          failuresLeft = 4
          yield* Effect.replicateEffect(ShortLease.accept(), COUNT, { concurrency: 10, discard: true })
          // taken once more: only what was given back can be, some more than once where that takes long
          const reclaimed = new Set<unknown>()
          while (reclaimed.size < COUNT) {
            const jobs = yield* Effect.replicateEffect(ShortLease.accept(), 10, { concurrency: 10 })
            for (const job of jobs.map(Option.getOrThrow)) if (job.attempt >= 2) reclaimed.add(job.id)
          }
          assert.isBelow(failuresLeft, 4)
        }))
      )
    })

    itVirtual(`a worker goes on after ${reason._tag}, and settles every job`, () => {
      const COUNT = 120
      let commits = 0
      const faults: Faults = { next: () => ++commits % 5 === 0 ? reason : undefined }
      const Work = Jobs.make("work", { data: Data, leaseTimeout: "500 millis" })
      const last = Deferred.makeUnsafe<void>()
      const seen = new Set<unknown>()
      const worker = Work.layerWorker((job) =>
        Effect.suspend(() => {
          seen.add(job.id)
          return seen.size === COUNT ? Deferred.succeed(last, undefined).pipe(Effect.asVoid) : Effect.void
        }), { concurrency: 7 })
      return run(
        faults,
        Effect.gen(function*() {
          for (let n = 0; n < COUNT; n++) {
            yield* Effect.retry(transact(Work.add(n, { n }, { ifExists: "ignore" })), { times: 5 })
          }
          yield* Effect.provide(Deferred.await(last), worker)
          const { finished, pending, running } = yield* transact(Work.counts)
          // what the last turns could not settle is left to the lease, and is not lost
          assert.strictEqual(finished + pending + running, COUNT)
          assert.isAtLeast(finished, COUNT - 14)
        })
      )
    })
  }
})
