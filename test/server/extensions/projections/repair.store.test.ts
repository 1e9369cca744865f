/** Tests how a failing event is isolated, skipped and retried, and where a new or reset projection starts. */
import { assert, describe } from "@effect/vitest"
import { Effect, Schedule, Schema } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import type { ProjectionOptions } from "../../../../src/internal/server/definition/types/projections.ts"
import { getEventKeys } from "../../../../src/internal/server/features/events/layout.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import {
  captureLogs,
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  overwrite,
  rowsUnder,
  type TestServices,
  until
} from "../../support.ts"
import {
  appendToList,
  type Batch,
  Brief,
  caughtUp,
  emit,
  Feed,
  feedOptions,
  range,
  run,
  status,
  storedList
} from "./feed.ts"

const once = { retry: Schedule.recurs(0) }

const failAt = (poison: Set<number>) => (batch: Batch) => {
  if (batch.some(({ event }) => poison.has(event))) throw new Error("a bad event")
  return appendToList(batch)
}

const layers = {
  "a transactional": (poison: Set<number>) => Feed.layerProjectionTx("p", failAt(poison), once),
  "an at-least-once": (poison: Set<number>) =>
    Feed.layerProjection("p", (batch) => Tenant.transact(failAt(poison)(batch)), once)
}

const untilStopped = Effect.map(
  until(status(), ({ lastError }) => lastError?.hasStopped === true),
  (row) => row.lastError!
)

const skip = (cursor: string) => Tenant.transact(Admin.projections.skip("Feed", "p", cursor))
const retry = Tenant.transact(Admin.projections.retry("Feed", "p"))
const reset = (force?: boolean) => Tenant.transact(Admin.projections.reset("Feed", "p", { force }))

/** Emits events, and waits until retention has deleted them. */
const expire = (events: ReadonlyArray<number>) =>
  Effect.andThen(
    Tenant.transact(Effect.forEach(events, (event) => Brief.emitTx(event, { tuid: ["a"] }))),
    until(Tenant.transact(Feed.readEvents({ tuid: ["a"] })), ({ items }) => items.length === 0)
  )

storeSuite((store, backend) => {
  const test = makeTests(backend, "projection-repair")

  describe(`failing events of projections on ${store}`, () => {
    for (const [kind, layer] of Object.entries(layers)) {
      test(
        `${kind} projection without retries isolates and names a failing event, and skip passes only that event`,
        Effect.gen(function*() {
          const logs = captureLogs()
          yield* emit(range(0, 300))
          yield* Effect.provide(run(layer(new Set([217, 218]))), logs.layer)
          const { event, message } = yield* untilStopped
          const { items } = yield* Tenant.transact(Feed.readEvents({ tuid: [1] }))
          const [{ cursor }, later] = items.filter((item) => item.event >= 217) as [typeof items[0], typeof items[0]]
          assert.deepStrictEqual(event, { tuid: { text: "[1]", elements: [1] }, cursor, isDeletion: false })
          assert.deepStrictEqual([message, yield* storedList], ["a bad event", range(0, 217)])
          assert.strictEqual(logs.count(`exhausted its retry schedule at the event ${cursor} of [1]`), 1)
          const [problem] = (yield* Admin.tenants.problems()).items
          assert.strictEqual(problem!.error, `Feed [1]: the event ${cursor} failed: a bad event`)
          assert.include(problem!.description, "has stopped")
          assert.match(problem!.remedy, new RegExp(`projections retry.*projections skip.*${cursor}`))

          assert.deepInclude(yield* Effect.flip(skip(later.cursor)), { _tag: "OperationRefused", reason: "notFailing" })
          yield* skip(cursor)
          const next = yield* untilStopped
          assert.deepInclude(yield* Effect.flip(skip(cursor)), { _tag: "OperationRefused", reason: "notFailing" })
          yield* Effect.andThen(skip(next.event!.cursor), caughtUp())
          assert.deepStrictEqual(yield* storedList, [...range(0, 217), ...range(219, 300)])
        })
      )
    }

    test(
      "retry restarts a projection that has stopped in every process, and each names the same event",
      Effect.gen(function*() {
        const poison = new Set([3])
        yield* emit(range(0, 10))
        yield* run(layers["a transactional"](poison))
        const { event } = yield* untilStopped
        yield* inTenant(yield* otherTenantLayer)(run(layers["a transactional"](poison)))
        yield* until(status(), ({ lastError }) => lastError?.attempts === 2)
        assert.isTrue(yield* retry)
        const { lastError } = yield* until(status(), ({ lastError }) => lastError?.attempts === 4)
        assert.deepStrictEqual(lastError!.event, event)
        poison.clear()
        yield* Effect.andThen(retry, caughtUp())
        assert.deepStrictEqual([yield* storedList, yield* retry], [range(0, 10), false])
      })
    )

    for (const when of ["after", "during"]) {
      test(
        `a stopped projection continues with a new schedule if the failing event's server is killed ${when} its last attempt`,
        Effect.gen(function*() {
          const { kill } = yield* Feed.client({ tuid: ["bad"] })
          const attempts: Array<number> = []
          const handler = Effect.fnUntraced(function*(batch: Batch) {
            const { event } = batch[0]!
            const isRepeated = attempts.includes(event)
            attempts.push(event)
            if (event === 0 && isRepeated && when === "during") yield* kill
            if (event === 0 || !isRepeated) return yield* Effect.fail("a bad event")
          })
          yield* Effect.all([emit([0], "bad"), emit([1], "good")])
          yield* run(Feed.layerProjection("p", handler, { batchSize: 1, retry: Schedule.recurs(1) }))
          if (when === "after") yield* Effect.andThen(untilStopped, kill)
          assert.isUndefined((yield* caughtUp()).lastError)
          assert.deepStrictEqual(attempts, [0, 0, 1, 1])
        })
      )
    }

    test(
      "an undecodable event and a damaged row of the order index are named and skipped like a failing event",
      Effect.gen(function*() {
        class Texts extends DgenServer.Service<Texts>()("Feed", { ...feedOptions, events: Schema.String }) {}
        yield* Effect.all([emit([0, 1]), Tenant.transact(Texts.emitTx("two", { tuid: ["a"] })), emit([3, 4, 5])])
        const rows = yield* rowsUnder(getEventKeys((yield* CurrentTenant).prefix, "Feed").order)
        yield* overwrite([{ op: "set", key: rows[4]!.key, value: Uint8Array.of(1) }])
        yield* run(Feed.layerProjectionTx("p", appendToList, once))
        for (const [tuid, before] of [["[\"a\"]", [0, 1]], ["[]", [0, 1, 3]]] as const) {
          const { event, message } = yield* untilStopped
          assert.include(message, "cannot be decoded")
          assert.deepStrictEqual([event!.tuid.text, yield* storedList], [tuid, [...before]])
          yield* skip(event!.cursor)
        }
        yield* caughtUp()
        assert.deepStrictEqual(yield* storedList, [0, 1, 3, 5])
      })
    )
  })

  describe(`the start of a projection on ${store}`, () => {
    test(
      "a reset that would lose expired events is refused and changes nothing, unless it is forced",
      Effect.gen(function*() {
        yield* run(Feed.layerProjectionTx("p", appendToList))
        yield* expire([0, 1, 2])
        yield* emit([3, 4])
        const before = yield* caughtUp()
        assert.deepInclude(before, { hasExpiredEvents: true, isPartial: false })
        assert.deepInclude(yield* Effect.flip(reset()), { _tag: "OperationRefused", reason: "eventsExpired" })
        assert.deepStrictEqual(yield* status(), before)
        yield* reset(true)
        assert.deepInclude(yield* caughtUp(), { isPartial: true })
        assert.deepStrictEqual(yield* storedList, [0, 1, 2, 3, 4, 3, 4])
      })
    )

    test(
      "a reset is refused if retention deletes an event between its check and its commit",
      Effect.gen(function*() {
        const main = yield* Effect.context<TestServices>()
        const expireOnce = yield* Effect.cached(Effect.provideContext(Effect.orDie(expire([0])), main))
        yield* run(Feed.layerProjectionTx("p", appendToList))
        const slow = yield* interceptedTenant({ before: () => Effect.asVoid(expireOnce) })
        assert.deepInclude(yield* Effect.flip(inTenant(slow)(reset())), {
          _tag: "OperationRefused",
          reason: "eventsExpired"
        })
      })
    )

    test(
      "a new projection on a trimmed log warns and a removed one fails, unless its layer says where it starts",
      Effect.gen(function*() {
        const logs = captureLogs()
        const start = (name: string, options?: ProjectionOptions) =>
          Effect.flatten(Effect.provide(run(Feed.layerProjection(name, () => Effect.void, options)), logs.layer))
        yield* expire([0])
        yield* Effect.all([start("p"), start("p"), start("q", { from: "start" })])
        assert.strictEqual(logs.count("misses the events that retention has deleted"), 1)
        assert.deepInclude(yield* status(), { isPartial: true, hasExpiredEvents: false })
        yield* reset()
        yield* Tenant.transact(Admin.projections.remove("Feed", "p"))
        assert.deepInclude(yield* Effect.flip(start("p")), { _tag: "InvalidOption", option: "from" })
        assert.strictEqual((yield* Effect.flip(status()))._tag, "NameNotFound")
        yield* start("p", { from: "start" })
      })
    )

    for (const earlier of [[], [0, 1]]) {
      test(
        `a projection that starts at the end of ${earlier.length} events receives every later one, also after a restart`,
        Effect.gen(function*() {
          const start = Effect.suspend(() => run(Feed.layerProjectionTx("p", appendToList, { from: "end" })))
          yield* Effect.all([emit(earlier), Effect.flatten(start), emit([2]), start, emit([3]), caughtUp()])
          assert.deepStrictEqual(yield* storedList, [2, 3])
        })
      )
    }
  })
})
