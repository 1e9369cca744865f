/** Tests the layers of a tenant that is removed while they run (rule R31). */
import { assert, describe } from "@effect/vitest"
import { Context, Deferred, Effect, Exit, Fiber, Layer, Schema, Scope, Stream } from "effect"
import { BackendError, DgenServer, Jobs, Tenant, Transaction } from "effect-dgen"
import { CurrentTenant } from "../../../src/internal/tenant/service.ts"
import {
  captureLogs,
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  rowsUnder,
  type TestServices,
  until
} from "../server/support.ts"
import { storeSuite } from "../store.ts"

const messages = {
  Add: DgenServer.call({ success: Schema.Int, transactional: true }),
  Bump: DgenServer.cast()
}

class Hosted extends DgenServer.Service<Hosted>()("Hosted", { hosted: true, state: Schema.Int, messages }) {}

class Started extends DgenServer.Service<Started>()("Started", {
  state: Schema.Int,
  messages: { Add: DgenServer.call({ success: Schema.Int }) }
}) {}

const behaviour = Hosted.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (_, count) => DgenServer.reply(count + 1, count + 1),
    Bump: (_, count) => DgenServer.noReply(count + 1)
  }
})

const started = Started.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, count) => DgenServer.reply(count + 1, count + 1) }
})

const Mail = Jobs.make("mail", { data: Schema.Null })

const address = { tuid: ["a"] }

type Operation = Effect.Effect<unknown, unknown, Tenant.Tenant>

const hostedCall = Effect.map(
  Effect.flatMap(
    Layer.build(Layer.fresh(Hosted.layerHost(behaviour))),
    (host) => Effect.provide(Hosted.client(address), host)
  ),
  (client) => client.call("Add")
)

/** Each entry prepares a layer, and returns an operation of it that can be repeated. */
const PATHS: Record<string, Effect.Effect<Operation, unknown, TestServices>> = {
  "an inline call": hostedCall,
  "a guest's call": Effect.gen(function*() {
    yield* inTenant(yield* otherTenantLayer)(hostedCall)
    yield* Layer.build(Layer.fresh(Hosted.layerInline(behaviour)))
    return (yield* Hosted.client(address)).call("Add")
  }),
  "a queued call": Effect.gen(function*() {
    yield* inTenant(yield* otherTenantLayer)(hostedCall)
    return (yield* Hosted.client(address)).call("Add")
  }),
  "a call of a started server": Effect.map(Started.start(started, address), (handle) => handle.call("Add")),
  "a cast": Effect.map(Hosted.client(address), (client) => client.cast("Bump")),
  "callTx": Effect.succeed(Tenant.transact(behaviour.callTx("Add", undefined, address))),
  "a job": Effect.sync(() => {
    let id = 0
    return Effect.suspend(() => Tenant.transact(Mail.add(id++, null)))
  }),
  "a read of a state": Effect.map(Hosted.client(address), (client) => client.state)
}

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
        const layer = yield* interceptedTenant({
          before: ({ mutations }) =>
            mutations.some((write) => write.op === "set" && Buffer.from(write.key).includes("late"))
              ? hold
              : Effect.void
        })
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
