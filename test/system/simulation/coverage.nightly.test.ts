/** Checks that the simulator runs the fast paths of production, and that it detects a bug in speculative reads. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Logger } from "effect"
import { afterEach, vi } from "vitest"
import { SimulatedSpeculation } from "../../../src/internal/backend/memory/simulation/speculativeReads.ts"
import { WorkScheduler } from "../../../src/internal/base/scheduling/scheduler.ts"
import { Attempt } from "../../../src/internal/store/transaction/attempt/attempt.ts"
import { Member } from "../../../src/internal/store/transaction/contention/sharedCommit.ts"
import * as Bursts from "./bursts.ts"
import * as Carts from "./carts.ts"
import { bursts, carts, rareFaults, scenarios } from "./scenarios.ts"

/** A test ends at the first seed that suffices. Any change of the library can change which seed that is. */
const SEEDS = Array.from({ length: 40 }, (_, index) => index + 1)

afterEach(() => void vi.restoreAllMocks())

/** Counts how often each path runs from now on. */
const countPaths = () => {
  const counts = { rightSpeculations: 0, wrongSpeculations: 0, prefetches: 0, endedTimeSlices: 0 }
  const { assume, validate } = SimulatedSpeculation.prototype
  const speculating = new WeakSet<object>()
  vi.spyOn(SimulatedSpeculation.prototype, "assume").mockImplementation(function(this: SimulatedSpeculation, ...args) {
    const isAccepted = assume.apply(this, args)
    if (isAccepted) speculating.add(this)
    return isAccepted
  })
  vi.spyOn(SimulatedSpeculation.prototype, "validate").mockImplementation(function(this: SimulatedSpeculation) {
    return !speculating.delete(this) ? validate.call(this) : Effect.onExit(
      validate.call(this),
      ({ _tag }) => Effect.sync(() => counts[_tag === "Success" ? "rightSpeculations" : "wrongSpeculations"]++)
    )
  })
  const { prefetch } = Attempt.prototype
  vi.spyOn(Attempt.prototype, "prefetch").mockImplementation(function(this: Attempt, keys) {
    return prefetch.call(this, () => {
      counts.prefetches++
      return keys()
    })
  })
  const { mustWaitToStart } = WorkScheduler.prototype
  vi.spyOn(WorkScheduler.prototype, "mustWaitToStart").mockImplementation(function(this: WorkScheduler, workClass) {
    const result = mustWaitToStart.call(this, workClass)
    if (result) counts.endedTimeSlices++
    return result
  })
  return counts
}

it.live("the simulator runs shared commits that succeed, conflict and have an unknown result", () =>
  Effect.gen(function*() {
    const missing = new Set(["Success", "Conflict", "CommitUnknown"])
    const { commit } = Member.prototype
    vi.spyOn(Member.prototype, "commit").mockImplementation(function(this: Member, ...args) {
      const record = (tag: string) => Effect.sync(() => this.earlier && this.isAccepted && missing.delete(tag))
      return commit.apply(this, args).pipe(
        Effect.tap(record("Success")),
        Effect.tapError(({ reason }) => record(reason._tag))
      )
    })
    const bank = scenarios.find(({ name }) => name === "bank-fast")!
    for (const seed of SEEDS) {
      assert.deepStrictEqual((yield* Effect.provide(bank.run(seed), Logger.layer([]))).problems, [], `seed ${seed}`)
      if (missing.size === 0) return
    }
    assert.fail(`no shared commit ended with ${[...missing]}`)
  }))

for (const isHosted of [false, true]) {
  describe(`bursts on ${isHosted ? "hosted" : "started"} servers`, () => {
    const runSeed = (seed: number, observed = Bursts.makeObservations()) =>
      Effect.provide(bursts("bursts", rareFaults, isHosted, () => observed).run(seed), Logger.layer([]))

    it.live("the simulator runs right and wrong speculative reads, prefetches, time slices and batches", () =>
      Effect.gen(function*() {
        const counts = Object.assign(countPaths(), { batches: 0, priorityCalls: 0, lookAheads: 0, keyedLookAheads: 0 })
        for (const seed of SEEDS) {
          const observed = Bursts.makeObservations()
          assert.deepStrictEqual((yield* runSeed(seed, observed)).problems, [], `seed ${seed}`)
          if (observed.maxBatchSize >= 4) counts.batches++
          counts.lookAheads += observed.lookedAhead.size
          counts.keyedLookAheads += [...observed.lookedAhead].filter(Bursts.hasKey).length
          counts.priorityCalls += observed.priorityReplies
          if (!Object.values(counts).includes(0)) return
        }
        assert.fail(`a path did not run: ${JSON.stringify(counts)}`)
      }))

    it.live("the simulator detects a speculative read that is not validated", () =>
      Effect.gen(function*() {
        vi.spyOn(SimulatedSpeculation.prototype, "validate").mockReturnValue(Effect.void)
        for (const seed of SEEDS) if ((yield* runSeed(seed)).problems.length > 0) return
        assert.fail(`seeds ${SEEDS.join(", ")} passed`)
      }))
  })
}

describe("calls with idempotency keys", () => {
  const runSeed = (seed: number, observed = Carts.makeObservations()) =>
    Effect.provide(carts("carts", rareFaults, () => observed).run(seed), Logger.layer([]))

  it.live("the simulator repeats calls in attempts that assume their keys to be new", () =>
    Effect.gen(function*() {
      for (const seed of SEEDS) {
        const observed = Carts.makeObservations()
        assert.deepStrictEqual((yield* runSeed(seed, observed)).problems, [], `seed ${seed}`)
        if (observed.speculatedDuplicates > 0) return
      }
      assert.fail(`no duplicate has speculated with the seeds ${SEEDS.join(", ")}`)
    }))

  it.live("the simulator detects a duplicate whose speculative reads are not validated", () =>
    Effect.gen(function*() {
      vi.spyOn(SimulatedSpeculation.prototype, "validate").mockReturnValue(Effect.void)
      for (const seed of SEEDS) if ((yield* runSeed(seed)).problems.includes("an item was added twice")) return
      assert.fail(`seeds ${SEEDS.join(", ")} passed`)
    }))
})
