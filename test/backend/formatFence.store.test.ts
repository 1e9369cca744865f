/**
 * Tests the processes of a store on which a later library sets a format fence for a migration (rule U1). That is a
 * change from outside, which the idle barrier cannot see, so these tests use the live clock.
 */
import { assert, describe } from "@effect/vitest"
import { Context, Deferred, Effect, Fiber, Layer, type Scope, Stream } from "effect"
import { Backend, BackendError, Tenant, Transaction, Tuple } from "effect-dgen"
import { Driver } from "effect-dgen/driver"
import { isDeepStrictEqual } from "node:util"
import { inject } from "vitest"
import { FORMAT_VERSION } from "../../src/internal/backend/shared/format.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { chats } from "../server/features/events/support.ts"
import { captureLogs, inTenant, interceptedTenant, makeTests, otherTenantLayer, rowsUnder } from "../server/support.ts"
import { idle } from "../support/idle.ts"
import { storeSuite } from "../support/storeSuite.ts"
import { retrying } from "../support/timeline.ts"
import { until, untilTrue } from "../support/until.ts"
import { markerFence, postgresFence, sqliteFence } from "../system/format/formatFences.ts"
import { run } from "../tools/cli/run.ts"
import { address, behaviour, Hosted, hostedCall, Mail, PATHS } from "./operations.ts"
import { assertAllRefused } from "./refusals.ts"

const NEXT = FORMAT_VERSION + 1
const MIGRATING = `is being migrated to format version ${NEXT}`
const MIGRATED = `has format version ${NEXT}`

const assertRefused = <R>(operation: Effect.Effect<unknown, unknown, R>, text = MIGRATING) =>
  Effect.map(Effect.flip(operation), (error) => {
    assert.strictEqual(BackendError.isBackendError(error) ? error.reason._tag : String(error), "FormatMismatch")
    assert.include(String(error), text)
  })

const increment = Tenant.transact(Transaction.add(["count"], 1))

storeSuite((name, store, { location, root }) => {
  const kind = inject("store")
  // No other library can open a memory store, so it has no format version. `Driver.make` gives its tenants one.
  const backend = kind !== "memory" ? store : Layer.provide(
    Layer.effect(
      Backend.Backend,
      Effect.map(
        Backend.Backend,
        ({ begin }) => Driver.make({ name: "custom", begin, isRemote: false, commitCanBeUnknown: false })
      )
    ),
    store
  )
  const test = makeTests(backend, "fence", (effect) => effect)

  /** The tests of this file share a store, so each lifts its format fence. */
  const makeFence = Effect.acquireRelease(
    Effect.map(CurrentTenant, (tenant) =>
      kind === "postgres"
        ? postgresFence(location, root)
        : kind.startsWith("sqlite")
        ? sqliteFence(location)
        : markerFence(tenant.backend, tenant.prefix)),
    (fence) => fence.set(FORMAT_VERSION)
  )

  /** A tenant layer with a backend layer of its own, if the store can have several. */
  const newProcess = Effect.flatMap(
    Tenant.Tenant,
    ({ path }) =>
      Layer.build(Layer.fresh(kind === "memory" ? Tenant.layer(path) : Layer.provide(Tenant.layer(path), backend)))
  )

  describe(`${name}: fenced stores`, () => {
    for (const [path, prepare] of Object.entries(PATHS)) {
      test(
        `${path} fails with FormatMismatch and writes nothing once its store is fenced`,
        Effect.gen(function*() {
          const [fence, operation] = [yield* makeFence, yield* prepare]
          // The repetitions fill the caches, and start speculative reads.
          yield* Effect.replicateEffect(operation, 12)
          yield* fence.set(-NEXT)
          const before = yield* fence.contents
          yield* Effect.replicateEffect(assertRefused(operation), 2)
          assert.deepStrictEqual(yield* fence.contents, before)
        })
      )
    }

    test(
      "waiting and new operations of every kind fail with FormatMismatch once their store is fenced",
      Effect.flatMap(makeFence, (fence) => assertAllRefused(fence.set(-NEXT), "FormatMismatch"))
    )

    test(
      "waiting and new operations of every kind fail with Closed once their tenant is removed",
      Effect.flatMap(Tenant.Tenant, ({ path }) => assertAllRefused(Tenant.remove(path), "Closed"))
    )

    test(
      "Tenant.remove refuses a fenced or migrated tenant and its ancestors, and deletes nothing",
      Effect.gen(function*() {
        const [fence, { path }] = [yield* makeFence, yield* Tenant.Tenant]
        yield* increment
        for (const format of [-NEXT, NEXT]) {
          yield* fence.set(format)
          const before = yield* fence.contents
          for (const removed of [path, path.slice(0, 1)]) {
            yield* assertRefused(Tenant.remove(removed), `version ${NEXT}`)
          }
          assert.deepStrictEqual(yield* fence.contents, before)
        }
      })
    )

    test(
      "a transaction that began before the fence does not commit",
      Effect.gen(function*() {
        const fence = yield* makeFence
        const [reached, fenced] = [Deferred.makeUnsafe<void>(), Deferred.makeUnsafe<void>()]
        const layer = yield* interceptedTenant({
          before: ({ mutations }) =>
            mutations.some((write) => write.op === "add")
              ? Effect.andThen(Deferred.succeed(reached, undefined), Deferred.await(fenced))
              : Effect.void
        })
        const body = Effect.andThen(Transaction.get(["other"]), Transaction.add(["late"], 1))
        const write = yield* Effect.forkChild(inTenant(layer)(Tenant.transact(body)))
        yield* Effect.andThen(Deferred.await(reached), fence.set(-NEXT))
        const before = yield* fence.contents
        yield* Effect.andThen(Deferred.succeed(fenced, undefined), assertRefused(Fiber.join(write)))
        assert.deepStrictEqual(yield* fence.contents, before)
      })
    )

    test(
      "a store that is fenced under load has exactly the commits that were acknowledged, and gets no further one",
      Effect.gen(function*() {
        const fence = yield* makeFence
        let acknowledged = 0
        const writer = Effect.forever(Effect.andThen(Effect.map(increment, () => acknowledged++), Effect.sleep(1)))
        const processes = yield* Effect.replicateEffect(newProcess, 3)
        const writers = yield* Effect.forEach(
          [...processes, ...processes, ...processes],
          (context) => Effect.forkChild(inTenant(context)(writer))
        )
        yield* Effect.andThen(untilTrue(() => acknowledged >= 50), fence.set(-NEXT))
        const before = yield* fence.contents
        const errors = yield* Effect.forEach(writers, (fiber) => Effect.flip(Fiber.join(fiber)))
        assert.deepStrictEqual(yield* fence.contents, before)

        const unknown = errors.filter((error) => error.isMaybeCommitted).length
        for (const error of errors) if (!error.isMaybeCommitted) yield* assertRefused(Effect.fail(error))
        yield* fence.set(FORMAT_VERSION)
        const stored = yield* inTenant(yield* newProcess)(Tenant.transact(Transaction.get(["count"])))
        assert.closeTo(Buffer.from(stored!).readUInt32LE(), acknowledged + unknown / 2, unknown / 2)
      })
    )

    test(
      "a process that misses the whole migration is refused, and so is one that starts during or after it",
      Effect.gen(function*() {
        const fence = yield* makeFence
        const frozen = yield* newProcess
        yield* inTenant(frozen)(increment)
        yield* fence.set(-NEXT)
        yield* assertRefused(newProcess)
        yield* fence.set(NEXT)
        const before = yield* fence.contents
        yield* assertRefused(inTenant(frozen)(increment), `format version ${NEXT}`)
        yield* assertRefused(newProcess, MIGRATED)
        assert.deepStrictEqual(yield* fence.contents, before)
      })
    )

    test(
      "a fenced process logs one error, interrupts its jobs, and fails its waiting calls and subscriptions",
      Effect.gen(function*() {
        const [fence, logs, { path }] = [yield* makeFence, captureLogs(), yield* Tenant.Tenant]
        const [started, interrupted] = [Deferred.makeUnsafe<void>(), Deferred.makeUnsafe<void>()]
        const handler = () =>
          Effect.onInterrupt(
            Effect.andThen(Deferred.succeed(started, undefined), Effect.never),
            () => Deferred.succeed(interrupted, undefined)
          )
        // The server has a state and no host, so a call waits.
        yield* Effect.scoped(Effect.flatten(Effect.flatMap(otherTenantLayer, (other) => inTenant(other)(hostedCall))))
        const worker = Layer.provideMerge(Mail.layerWorker(handler, { shutdownGrace: 0 }), Tenant.layer(path))
        const context = yield* Layer.build(Layer.fresh(Layer.provide(worker, logs.layer)))
        const client = yield* Effect.provide(Hosted.client(address), context)
        const states: Array<unknown> = []
        const waiting = yield* Effect.forEach([
          client.call("Add", undefined, { timeout: "1 hour" }),
          Stream.runForEach(client.changes, (state) => Effect.sync(() => states.push(state))),
          inTenant(context)(Effect.andThen(Tenant.transact(Mail.add(1, null)), Mail.awaitEnd(1)))
        ] as Array<Effect.Effect<unknown, unknown>>, (effect) => Effect.forkChild(effect))
        yield* Effect.andThen(Deferred.await(started), untilTrue(() => states.length > 0))

        yield* fence.set(-NEXT)
        for (const fiber of waiting) yield* assertRefused(Fiber.join(fiber))
        yield* Deferred.await(interrupted)
        assert.isTrue(Context.get(context, CurrentTenant).recovery.isStopped)
        assert.deepStrictEqual(states, [1], "a fence must not look like the deletion of the state")
        const errors = logs.lines.filter((line) => line.startsWith("Error"))
        assert.lengthOf(errors, 1)
        assert.match(errors[0]!, /has stopped.*is being migrated.*Upgrade effect-dgen/)
        assert.deepStrictEqual(logs.lines.filter((line) => /will be retried.*migrated/s.test(line)), [])
      })
    )

    test(
      "an idle host stops when its store is fenced",
      Effect.gen(function*() {
        const [fence, { recovery }] = [yield* makeFence, yield* CurrentTenant]
        yield* Layer.build(Hosted.layerHost(behaviour))
        yield* Effect.andThen(fence.set(-NEXT), untilTrue(() => recovery.isStopped))
      })
    )

    // The other stores notice a format fence at their next poll, which is too late for a test on the live clock.
    if (kind === "postgres" || kind.startsWith("sqlite")) {
      const waits: Record<
        string,
        Effect.Effect<Effect.Effect<unknown, unknown, Tenant.Tenant>, unknown, Tenant.Tenant | Scope.Scope>
      > = {
        "a job": Effect.succeed(Mail.accept({ timeout: "1 hour" })),
        "a new state": Effect.map(Hosted.client(address), (client) => Stream.runDrain(client.changes)),
        "an event": Effect.map(chats().client, (client) => Stream.runDrain(client.events()))
      }
      for (const [what, prepare] of Object.entries(waits)) {
        test(
          `a process that only waits for ${what} fails when its store is fenced`,
          Effect.gen(function*() {
            const [fence, reading] = [yield* makeFence, yield* Deferred.make<void>()]
            const tenant = yield* interceptedTenant({ gets: () => void Deferred.doneUnsafe(reading, Effect.void) })
            const fiber = yield* Effect.forkChild(inTenant(tenant)(Effect.flatten(prepare)))
            yield* Effect.all([Deferred.await(reading), idle, fence.set(-NEXT)])
            yield* assertRefused(Fiber.join(fiber))
          })
        )
      }
    }

    // These stores are fenced tenant by tenant, and heartbeats are outside the tenants.
    if (kind === "memory" || kind === "foundationdb-fake") {
      test.nightly(
        "hosts whose only tenant is fenced end their heartbeats and leave the tenant unchanged",
        Effect.gen(function*() {
          const [fence, { path }] = [yield* makeFence, yield* Tenant.Tenant]
          const shared = yield* Backend.Backend
          const heartbeats = retrying(Effect.provideService(rowsUnder(Tuple.pack([2 ** 36])), Backend.Backend, shared))
          const earlier = (yield* heartbeats).length
          for (const byte of [1, 2]) {
            const own = { ...shared, processId: new Uint8Array(16).fill(byte) }
            const host = Layer.fresh(Layer.provide(Hosted.layerHost(behaviour), Tenant.layer(path)))
            yield* Effect.provideService(Layer.build(host), Backend.Backend, own)
          }
          yield* Effect.andThen(until(heartbeats, ({ length }) => length >= earlier + 2), fence.set(-NEXT))
          const before = yield* fence.contents
          // A running host writes several heartbeats per second. The row of a stopped one can remain until it is swept.
          yield* until(
            Effect.zip(heartbeats, Effect.delay(heartbeats, "1 second")),
            ([a, b]) => isDeepStrictEqual(a, b)
          )
          assert.deepStrictEqual(yield* fence.contents, before)
        })
      )
    }

    // The memory store and the fake cluster have no address.
    if (location === "") return
    test(
      "the command line refuses a fenced store",
      Effect.gen(function*() {
        const [fence, { path }] = [yield* makeFence, yield* Tenant.Tenant]
        const tenant = (kind === "foundationdb" ? [root, ...path] : path).join("/")
        const check = run([
          "tenants",
          "check",
          "--store",
          kind.startsWith("sqlite") ? `sqlite:${location}` : location,
          "--tenant",
          tenant
        ], { write: () => {} })
        yield* Effect.andThen(check, fence.set(-NEXT))
        yield* assertRefused(check)
      })
    )
  })
})
