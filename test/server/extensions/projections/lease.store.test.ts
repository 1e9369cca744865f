/** Tests projections in several processes, their administration, and their cost. */
import { assert, describe } from "@effect/vitest"
import { Clock, Deferred, Effect, Latch, type Layer, Schema, Stream } from "effect"
import { Admin, type Backend, BackendError, DgenServer, Tenant, Transaction } from "effect-dgen"
import * as Ranges from "../../../../src/internal/base/encoding/tuple/ranges.ts"
import { unpackOrEmpty } from "../../../../src/internal/base/encoding/unpackOrEmpty.ts"
import { getEventKeys } from "../../../../src/internal/server/features/events/layout.ts"
import { ProjectionKeys } from "../../../../src/internal/server/features/events/projectionRows.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import type { ProjectionListOptions, ProjectionRow } from "../../../../src/internal/tools/admin/servers/projections.ts"
import { withoutFallbackTimers } from "../../../support/fallbackTimers.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { untilTrue } from "../../../support/until.ts"
import {
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  overwrite,
  type TestServices,
  until
} from "../../support.ts"
import {
  appendToList,
  type Batch,
  Brief,
  caughtUp,
  emit,
  eventsOf,
  Feed,
  feedOptions,
  range,
  run,
  status,
  storedList
} from "./feed.ts"

const stored = Effect.map(Tenant.transact(Feed.readEvents({ tuid: ["a"] })), ({ items }) => items.length)

const untilActive = until(status(), ({ isActive }) => isActive)

const recordTo = (seen: Array<number>) => (batch: Batch) => Effect.sync(() => seen.push(...eventsOf(batch)))

const inOtherProcess = <E>(layer: Layer.Layer<never, E, Tenant.Tenant>) =>
  Effect.flatMap(otherTenantLayer, (other) => inTenant(other)(run(layer)))

/** A tenant layer whose commits wait while the latch is closed, as those of a frozen process do. */
const freezableTenant = Effect.gen(function*() {
  const latch = Latch.makeUnsafe(true)
  const unavailable = new BackendError.BackendError({ reason: new BackendError.Unavailable({ message: "frozen" }) })
  const before = () => latch.isOpen() ? Effect.void : Effect.fail(unavailable)
  return { latch, context: yield* interceptedTenant({ before }) }
})

storeSuite((store, backend) => {
  const test = makeTests(backend, "projection-lease")

  describe(`projection leases on ${store}`, () => {
    test(
      "one process runs a projection, and keeps it however long a batch takes",
      Effect.gen(function*() {
        const [owner, standby]: [Array<number>, Array<number>] = [[], []]
        yield* run(Feed.layerProjection("p", (batch) => Effect.delay(recordTo(owner)(batch), "12 seconds")))
        yield* untilActive
        yield* inOtherProcess(Feed.layerProjection("p", recordTo(standby)))
        yield* inOtherProcess(Feed.layerProjection("p", recordTo(standby)))
        yield* emit([0, 1])
        yield* untilTrue(() => owner.length + standby.length > 0)
        assert.deepStrictEqual([owner, standby], [[0, 1], []])
      })
    )

    test(
      "another process takes over a projection without a timeout when its owner shuts down",
      Effect.gen(function*() {
        yield* withoutFallbackTimers
        const received = yield* Deferred.make<Batch>()
        const options = { leaseTimeout: "1 day" } as const
        const stop = yield* run(Feed.layerProjection("p", () => Effect.void, options))
        yield* emit([0])
        yield* caughtUp()
        yield* inOtherProcess(Feed.layerProjection("p", (batch) => Deferred.succeed(received, batch), options))
        yield* stop
        yield* emit([1])
        assert.deepStrictEqual(eventsOf(yield* Effect.timeout(Deferred.await(received), "1 minute")), [1])
      })
    )

    test(
      "another process takes over from an unresponsive owner within seconds, and the former owner commits nothing",
      Effect.gen(function*() {
        const { context, latch } = yield* freezableTenant
        yield* inTenant(context)(run(Feed.layerProjectionTx("p", appendToList)))
        yield* untilActive
        yield* inOtherProcess(Feed.layerProjectionTx("p", appendToList))
        yield* Effect.sleep("5 seconds")
        yield* latch.close
        const startMillis = yield* Clock.currentTimeMillis
        yield* emit([0, 1])
        yield* caughtUp()
        assert.isBelow((yield* Clock.currentTimeMillis) - startMillis, 6_000)
        yield* latch.open
        yield* emit([2])
        yield* Effect.andThen(caughtUp(), Effect.sleep("2 seconds"))
        assert.deepStrictEqual(yield* storedList, [0, 1, 2])
      })
    )

    test(
      "a former owner that finishes its batch late does not move the cursor back",
      Effect.gen(function*() {
        const { context, latch } = yield* freezableTenant
        const [former, next]: [Array<number>, Array<number>] = [[], []]
        const handler = (batch: Batch) =>
          Effect.uninterruptible(Effect.all([recordTo(former)(batch), latch.close, latch.await]))
        yield* emit([0])
        yield* inTenant(context)(run(Feed.layerProjection("p", handler)))
        yield* untilTrue(() => former.length > 0)
        yield* emit([1])
        yield* inOtherProcess(Feed.layerProjection("p", recordTo(next)))
        yield* caughtUp()
        yield* Effect.andThen(latch.open, Effect.sleep("2 seconds"))
        yield* emit([2])
        yield* caughtUp()
        assert.deepStrictEqual([former, next], [[0], [0, 1, 2]])
      })
    )

    test(
      "an outage after a handler has succeeded does not deliver its batch again",
      Effect.gen(function*() {
        const { context, latch } = yield* freezableTenant
        const seen: Array<number> = []
        yield* emit([0])
        const handler = (batch: Batch) => Effect.andThen(recordTo(seen)(batch), latch.close)
        yield* inTenant(context)(run(Feed.layerProjection("p", handler)))
        yield* Effect.andThen(Effect.sleep("35 seconds"), latch.open)
        yield* caughtUp()
        assert.deepStrictEqual(seen, [0])
      })
    )

    test(
      "a projection commits once per batch, and neither it nor a standby writes while idle",
      Effect.gen(function*() {
        let commits = 0
        // The process renews its heartbeat once per minute, whatever it runs.
        const isRenewal = (mutation: Backend.Mutation) =>
          mutation.op === "set" && unpackOrEmpty(mutation.key).at(-2) === "heartbeat"
        const process = interceptedTenant({
          after: ({ mutations }) => Effect.sync(() => void (mutations.some(isRenewal) || commits++))
        })
        yield* inTenant(yield* process)(run(Feed.layerProjectionTx("p", appendToList, { batchSize: 10 })))
        yield* untilActive
        yield* inTenant(yield* process)(run(Feed.layerProjectionTx("p", appendToList)))
        yield* Effect.sleep("1 second")
        commits = 0
        yield* emit(range(0, 30))
        yield* Effect.andThen(caughtUp(), Effect.sleep("1 minute"))
        assert.strictEqual(commits, 3)
      })
    )

    test(
      "an append during a projection's transaction makes neither of them run again",
      Effect.gen(function*() {
        const main = yield* Effect.context<Tenant.Tenant>()
        const batches: Array<Array<number>> = []
        const emitOnce = yield* Effect.cached(Effect.orDie(Effect.asVoid(inTenant(main)(emit([1], "a")))))
        const other = yield* interceptedTenant({ before: () => batches.length > 0 ? emitOnce : Effect.void })
        yield* emit([0], "a")
        yield* inTenant(other)(run(Feed.layerProjectionTx("p", (b) => Effect.sync(() => batches.push(eventsOf(b))))))
        yield* caughtUp()
        assert.deepStrictEqual(batches, [[0], [1]])
      })
    )
  })

  describe(`projection administration on ${store}`, () => {
    test(
      "a reset interrupts the running batch, and the projection starts again at the oldest event",
      Effect.gen(function*() {
        const seen: Array<number> = []
        const handler = (batch: Batch) =>
          Effect.flatMap(recordTo(seen)(batch), (count) => count === 2 ? Effect.never : Effect.void)
        yield* emit([0, 1, 2])
        yield* run(Feed.layerProjection("p", handler, { batchSize: 1 }))
        yield* untilTrue(() => seen.length === 2)
        yield* Tenant.transact(Admin.projections.reset("Feed", "p"))
        yield* caughtUp()
        assert.deepStrictEqual(seen, [0, 1, 0, 1, 2])
      })
    )

    test(
      "a reset that also clears the derived data rebuilds it exactly while the projection runs",
      Effect.gen(function*() {
        yield* run(Feed.layerProjectionTx("p", appendToList, { batchSize: 2 }))
        for (let round = 0; round < 5; round++) {
          yield* emit(range(4 * round, 4 * round + 4))
          yield* Tenant.transact(Effect.andThen(Admin.projections.reset("Feed", "p"), Transaction.clear(["list"])))
        }
        yield* caughtUp()
        assert.deepStrictEqual(yield* storedList, range(0, 20))
      })
    )

    test(
      "a removed projection stays removed in running processes, until a layer registers it again",
      Effect.gen(function*() {
        const seen: Array<number> = []
        yield* emit([0])
        yield* run(Feed.layerProjection("p", recordTo(seen)))
        yield* inOtherProcess(Feed.layerProjection("p", recordTo(seen)))
        yield* caughtUp()
        yield* Tenant.transact(Admin.projections.remove("Feed", "p"))
        yield* emit([1])
        yield* Effect.sleep("10 seconds")
        assert.deepInclude(yield* Effect.flip(status()), { _tag: "NameNotFound", kind: "projection" })
        assert.deepStrictEqual(seen, [0])
        yield* inOtherProcess(Feed.layerProjection("p", recordTo(seen)))
        yield* caughtUp()
        assert.deepStrictEqual(seen, [0, 0, 1])
      })
    )

    test(
      "a projection with a damaged cursor delivers nothing and is reported until it is reset",
      Effect.gen(function*() {
        const seen: Array<number> = []
        const { row } = new ProjectionKeys((yield* CurrentTenant).prefix, "Feed", "p")
        const findings = Stream.runCollect(Admin.tenants.check())
        yield* emit([0])
        yield* overwrite([{ op: "set", key: row, value: Uint8Array.of(1, 2) }])
        yield* run(Feed.layerProjection("p", recordTo(seen)))
        yield* Effect.sleep("1 second")
        assert.include((yield* status()).lastError?.message, "damaged")
        assert.deepStrictEqual([seen, (yield* findings).map(({ kind }) => kind)], [[], ["unreadable"]])
        yield* Tenant.transact(Admin.projections.reset("Feed", "p"))
        yield* caughtUp()
        assert.deepStrictEqual([seen, yield* findings], [[0], []])
      })
    )

    test(
      "projections are listed in pages across definitions, and an unknown name gets suggestions",
      Effect.gen(function*() {
        class Other extends DgenServer.Service<Other>()("Other", { ...feedOptions, events: Schema.Int }) {}
        yield* emit([0])
        for (const name of ["search", "totals"]) yield* run(Feed.layerProjection(name, () => Effect.void))
        yield* run(Other.layerProjection("audit", () => Effect.void))
        const list = (options: ProjectionListOptions) => Tenant.transact(Admin.projections.list(options))
        const names = ({ items }: Admin.Page<ProjectionRow>) => items.map(({ name }) => name)
        const first = yield* list({ limit: 1 })
        const rest = yield* list({ cursor: first.cursor })
        assert.deepStrictEqual([names(first), names(rest), rest.cursor], [["search"], ["totals", "audit"], undefined])
        assert.deepStrictEqual(names(yield* list({ definition: "Other" })), ["audit"])
        assert.deepInclude(yield* Effect.flip(list({ definition: "Fed" })), { kind: "definition" })
        const error = yield* Effect.flip(Tenant.transact(Admin.projections.reset("Feed", "serch")))
        assert.include(error.message, "\"search\"")
      })
    )

    test(
      "retention keeps the events that a registered projection has not consumed, until it advances or is removed",
      Effect.gen(function*() {
        const seen: Array<number> = []
        const latch = Latch.makeUnsafe(false)
        yield* run(Brief.layerProjection("p", (batch) => Effect.andThen(latch.await, recordTo(seen)(batch))))
        yield* emit([0], "a")
        yield* emit([1], "a")
        yield* Effect.sleep("5 seconds")
        assert.strictEqual(yield* stored, 2)
        yield* latch.open
        yield* until(stored, (count) => count === 0)
        yield* Effect.flatten(run(Brief.layerProjection("stopped", () => Effect.void)))
        yield* emit([2], "a")
        yield* Effect.sleep("5 seconds")
        assert.strictEqual(yield* stored, 1)
        yield* Tenant.transact(Admin.projections.remove("Feed", "stopped"))
        yield* until(stored, (count) => count === 0)
        assert.deepStrictEqual(seen, [0, 1, 2])
      })
    )

    test(
      "a projection that is registered while retention is about to commit keeps the expired events",
      Effect.gen(function*() {
        const main = yield* Effect.context<TestServices>()
        const register = Effect.orDie(Effect.asVoid(run(Feed.layerProjection("late", () => Effect.never))))
        const registerOnce = yield* Effect.cached(Effect.provideContext(register, main))
        const { order } = getEventKeys((yield* CurrentTenant).prefix, "Feed")
        const other = yield* interceptedTenant({
          before: ({ mutations }) =>
            mutations.some((write) => Ranges.inSubtree(write.op === "clearRange" ? write.begin : write.key, order))
              ? registerOnce
              : Effect.void
        })
        yield* emit([0], "a")
        yield* inTenant(other)(run(Brief.layerProjection("p", () => Effect.void)))
        yield* Effect.sleep("5 seconds")
        assert.deepStrictEqual([yield* stored, (yield* status("late")).pending.count], [1, 1])
      })
    )
  })
})
