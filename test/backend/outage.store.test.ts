/** Tests that timeouts, interruption and shutdown hold while the store refuses or does not respond (rule R27). */
import { assert, describe } from "@effect/vitest"
import { Effect, Exit, Fiber, Latch, Layer, Option, Scope } from "effect"
import { Backend, BackendError, Tenant, Transaction } from "effect-dgen"
import { inTenant, makeTests } from "../server/support.ts"
import {
  BUSY_HANDLERS,
  GRACE_MILLIS,
  measure,
  startBusyApplication,
  startOperations,
  Tasks,
  TIMEOUT_MILLIS,
  write
} from "../support/outage.ts"
import { storeSuite } from "../support/storeSuite.ts"
import { hasRemoteWatches } from "../support/suiteTime.ts"
import { until } from "../support/until.ts"

const FAULTS = ["refuses connections", "does not respond", "does not respond to writes"] as const

const refused = new BackendError.BackendError({ reason: new BackendError.Unavailable({ message: "refused" }) })

/** Returns a backend whose operations suffer `fault` while the latch `isUp` is closed. */
const withFault = Effect.fnUntraced(function*(fault: typeof FAULTS[number]) {
  const backend = yield* Backend.Backend
  const isUp = yield* Effect.acquireRelease(Latch.make(true), (latch) => latch.open)
  const guard = <A>(operation: () => Effect.Effect<A, BackendError.BackendError>, isWrite = false) =>
    Effect.suspend(() => {
      if (isUp.isOpen() || fault === "does not respond to writes" && !isWrite) return operation()
      return fault === "refuses connections" ? Effect.fail(refused) : Effect.flatMap(isUp.await, operation)
    })
  const begin = Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
    readVersion: guard(() => driver.readVersion),
    get: (key) => guard(() => driver.get(key)),
    getRange: (...args) => guard(() => driver.getRange(...args)),
    commit: (request, onPreCommit) => guard(() => driver.commit(request, onPreCommit), request.mutations.length > 0),
    close: () => driver.close()
  }))
  const layer = Layer.succeed(Backend.Backend, { ...backend, begin })
  const { path } = yield* Tenant.Tenant
  const tenant = (name = "main") => Layer.build(Layer.provide(Tenant.layer([...path, name]), layer))
  return { isUp, tenant }
})

// These tests need virtual time. `test/backend/foundationdb/cluster.integration.test.ts` stops a real cluster.
storeSuite((name, backend) =>
  describe.skipIf(hasRemoteWatches())(`outages on ${name}`, () => {
    const test = makeTests(backend, "outage")

    for (const fault of FAULTS) {
      test(
        `every operation ends at its timeout or interruption when the store ${fault}`,
        Effect.gen(function*() {
          const { isUp, tenant } = yield* withFault(fault)
          const inFaulty = inTenant(yield* tenant())
          const { operations, recovered } = yield* inFaulty(startOperations)
          const late: Array<string> = []
          for (const [operation, run] of operations) {
            yield* isUp.close
            const fiber = yield* Effect.forkDetach(measure(inFaulty(run)))
            const millis = yield* Effect.timeoutOption(Fiber.join(fiber), TIMEOUT_MILLIS + 1_000)
            if (Option.getOrElse(millis, () => Infinity) > TIMEOUT_MILLIS + 600) late.push(operation)
            yield* Effect.andThen(isUp.open, Effect.sleep(500))
          }
          assert.deepStrictEqual(late, [])
          yield* recovered
        })
      )

      test(
        `nested scopes close within one shutdownGrace and two seconds when the store ${fault}`,
        Effect.gen(function*() {
          const { isUp, tenant } = yield* withFault(fault)
          const scope = yield* Scope.make()
          let running = 0
          for (const name of ["first", "second"]) {
            const start = Effect.flatMap(
              tenant(name),
              (context) => inTenant(context)(startBusyApplication(() => running++))
            )
            yield* Scope.provide(start, scope)
          }
          yield* until(
            Effect.sync(() => running),
            (count) => count === 2 * BUSY_HANDLERS
          )
          yield* Effect.andThen(isUp.close, Effect.sleep(300))
          const closing = yield* Effect.forkDetach(measure(Scope.close(scope, Exit.void)))
          assert.isBelow(yield* Effect.timeout(Fiber.join(closing), "20 seconds"), GRACE_MILLIS + 2_500)
        })
      )
    }

    test(
      "operations that begin during an outage wait no longer than their timeout",
      Effect.gen(function*() {
        const { isUp, tenant } = yield* withFault("does not respond")
        const inFaulty = inTenant(yield* tenant())
        const { operations } = yield* inFaulty(startOperations)
        yield* Effect.andThen(Effect.sleep(500), isUp.close)
        const late = yield* Effect.filter(
          operations,
          ([, run]) => Effect.map(measure(inFaulty(run)), (millis) => millis > TIMEOUT_MILLIS + 100),
          { concurrency: "unbounded" }
        )
        yield* isUp.open
        assert.deepStrictEqual(late.map(([operation]) => operation), [])
      })
    )

    test(
      "a commit whose fiber was interrupted is applied at most once, and its transaction is not retried",
      Effect.gen(function*() {
        const { isUp, tenant } = yield* withFault("does not respond to writes")
        const inFaulty = inTenant(yield* tenant())
        let runs = 0
        const body = Effect.andThen(Effect.sync(() => runs++), Transaction.set(["late"], Uint8Array.of(1)))
        yield* Effect.andThen(inFaulty(write), isUp.close)
        assert.isTrue(Option.isNone(yield* Effect.timeoutOption(inFaulty(Tenant.transact(body)), 100)))
        yield* isUp.open
        yield* until(inFaulty(Tenant.transact(Transaction.get(["late"]))), (value) => value !== undefined)
        assert.strictEqual(runs, 1)
      })
    )

    test(
      "a job that is claimed after accept has timed out is released without a failed attempt",
      Effect.gen(function*() {
        const { isUp, tenant } = yield* withFault("does not respond to writes")
        const inFaulty = inTenant(yield* tenant())
        yield* Effect.andThen(inFaulty(Tenant.transact(Tasks.add("job", 1))), isUp.close)
        assert.isTrue(Option.isNone(yield* inFaulty(Tasks.accept({ timeout: TIMEOUT_MILLIS }))))
        yield* Effect.andThen(isUp.open, Effect.sleep(100))
        const job = yield* inFaulty(Tasks.accept({ timeout: TIMEOUT_MILLIS }))
        assert.strictEqual(Option.getOrThrow(job).attempt, 1)
      })
    )
  })
)
