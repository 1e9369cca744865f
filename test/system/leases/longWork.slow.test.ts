/**
 * Tests that a worker renews the lease of its work, however that work was started. If it did not, the second worker would
 * take the work over, and run it again.
 */
import { assert } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { DgenPersistence, DgenWorkflow, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { assertConsistent, memoryTest } from "../../jobs/queues.ts"
import { JOB_WAYS } from "./jobWays.ts"
import { LEASE_MILLIS, NUMBERS, type Piece, settle, type Way } from "./ways.ts"
import { WORKFLOW_WAYS } from "./workflowWays.ts"

/** A lease that is not renewed expires after about 1.5 timeouts. A changed timeout takes 3 seconds more to apply. */
const PIECE_MILLIS = 6 * LEASE_MILLIS

/** The pieces of some ways wait for a timer, and those of others run one after the other. */
const LIMIT_MILLIS = 10 * PIECE_MILLIS

const startProcess = (workers: ReturnType<Way["workers"]>) =>
  Effect.flatMap(CurrentTenant, ({ path }) =>
    Layer.build(Layer.fresh(workers.pipe(
      Layer.provideMerge([DgenWorkflow.layer({ leaseTimeout: LEASE_MILLIS }), PersistedQueue.layer]),
      Layer.provide(DgenPersistence.layerPersistedQueue),
      Layer.provideMerge(Tenant.layer(path))
    ))))

for (const [title, makeWay] of Object.entries({ ...JOB_WAYS, ...WORKFLOW_WAYS })) {
  memoryTest(`${title} run once, although they take longer than their lease`, function*() {
    const [started, ended]: [Array<number>, Array<number>] = [[], []]
    const piece: Piece = Effect.fnUntraced(function*(n) {
      if (n < 0) return
      started.push(n)
      yield* Effect.sleep(PIECE_MILLIS)
      ended.push(n)
    })
    const { start, workers } = makeWay()
    const first = yield* startProcess(workers(piece))
    yield* Effect.andThen(startProcess(workers(piece)), settle)
    yield* Effect.provide(start, first)
    for (let millis = 0; millis < LIMIT_MILLIS && ended.length < NUMBERS.length; millis += LEASE_MILLIS) {
      yield* Effect.sleep(LEASE_MILLIS)
    }
    // Work whose end was not recorded would start again in this time.
    yield* Effect.sleep(2 * LEASE_MILLIS)
    assert.sameMembers(started, NUMBERS)
    assert.sameMembers(ended, NUMBERS)
    yield* assertConsistent
  })
}
