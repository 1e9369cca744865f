/** Tests the layers of a tenant that is removed while they run. */
import { assert, describe } from "@effect/vitest"
import { Context, Deferred, Effect, Exit, Fiber, Layer, Scope, Stream } from "effect"
import { BackendError, Tenant, Transaction } from "effect-dgen"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import {
  captureLogs,
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  rowsUnder,
  until
} from "../server/support.ts"
import { commitWith, setting } from "../support/commits.ts"
import { storeSuite } from "../support/storeSuite.ts"
import { address, behaviour, Hosted, hostedCall, Mail, PATHS } from "./operations.ts"

const remove = Effect.flatMap(Tenant.Tenant, ({ path }) => Tenant.remove(path))

const assertClosed = <R>(operation: Effect.Effect<unknown, unknown, R>) =>
  Effect.map(Effect.flip(operation), (error) => {
    assert.strictEqual(BackendError.isBackendError(error) ? error.reason._tag : String(error), "Closed")
  })

const assertNoRows = Effect.map(
  Effect.flatMap(CurrentTenant, ({ prefix }) => rowsUnder(prefix)),
  (rows) => assert.isEmpty(rows)
)

storeSuite((store, backend) => {
  const test = makeTests(backend, "removal")

  describe(`${store}: removed tenants`, () => {
    for (const [name, prepare] of Object.entries(PATHS)) {
      test(
        `${name} fails with Closed after its tenant was removed and created again`,
        Effect.gen(function*() {
          const operation = yield* prepare
          // The repetitions fill the caches, and start speculative reads.
          yield* Effect.replicateEffect(operation, 12)
          yield* remove
          const created = yield* otherTenantLayer
          yield* Effect.replicateEffect(assertClosed(operation), 2)
          yield* assertNoRows
          assert.strictEqual(yield* inTenant(created)(Effect.flatten(hostedCall)), 1)
        })
      )
    }

    test(
      "a transaction that began before the removal of its tenant does not commit",
      Effect.gen(function*() {
        const [reached, removed] = [Deferred.makeUnsafe<void>(), Deferred.makeUnsafe<void>()]
        const hold = Effect.andThen(Deferred.succeed(reached, undefined), Deferred.await(removed))
        const isLate = commitWith(setting("late"))
        const layer = yield* interceptedTenant({ before: (request) => isLate(request) ? hold : Effect.void })
        const body = Effect.andThen(Transaction.get(["other"]), Transaction.set(["late"], Uint8Array.of(1)))
        const write = yield* Effect.forkChild(inTenant(layer)(Tenant.transact(body)))
        yield* Effect.all([Deferred.await(reached), remove, Deferred.succeed(removed, undefined)])
        yield* assertClosed(Fiber.join(write))
        yield* assertNoRows
      })
    )

    test(
      "a layer whose tenant was removed logs that and no retries, and its errors say so",
      Effect.gen(function*() {
        const logs = captureLogs()
        const { path } = yield* Tenant.Tenant
        const services = Layer.merge(Hosted.layerHost(behaviour), Mail.layerWorker(() => Effect.void))
        const context = yield* Layer.build(
          Layer.fresh(Layer.provide(Layer.provideMerge(services, Tenant.layer(path)), logs.layer))
        )
        const client = yield* Effect.provide(Hosted.client(address), context)
        yield* client.call("Add")
        yield* remove
        yield* assertClosed(client.call("Add"))
        yield* until(Effect.sync(() => logs.count("Error the store has changed")), (count) => count === 1)
        yield* Scope.close(Context.get(context, CurrentTenant).scope as Scope.Closeable, Exit.void)
        assert.include((yield* Effect.flip(client.cast("Bump"))).message, "was removed")
        assert.deepStrictEqual(logs.lines.filter((line) => /will be retried.*was removed/s.test(line)), [])
      })
    )

    test(
      "the removal of a tenant ends its subscriptions with Closed",
      Effect.gen(function*() {
        yield* Effect.flatten(inTenant(yield* otherTenantLayer)(hostedCall))
        const first = Deferred.makeUnsafe<void>()
        const { changes } = yield* Hosted.client(address)
        const subscriber = yield* Effect.forkChild(Stream.runForEach(changes, () => Deferred.succeed(first, undefined)))
        yield* Effect.andThen(Deferred.await(first), remove)
        yield* assertClosed(Fiber.join(subscriber))
      })
    )

    test(
      "the removal of a tenant interrupts the jobs that its workers run",
      Effect.gen(function*() {
        let [isRunning, isInterrupted] = [false, false]
        const handler = () =>
          Effect.onInterrupt(
            Effect.andThen(Effect.sync(() => isRunning = true), Effect.never),
            () => Effect.sync(() => isInterrupted = true)
          )
        yield* Layer.build(Mail.layerWorker(handler, { shutdownGrace: 0 }))
        yield* Tenant.transact(Mail.add(1, null))
        yield* until(Effect.sync(() => isRunning), Boolean)
        yield* remove
        yield* until(Effect.sync(() => isInterrupted), Boolean)
        yield* assertNoRows
      })
    )
  })
})
