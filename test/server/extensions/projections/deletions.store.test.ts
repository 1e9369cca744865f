/** Tests the delivery of a server's deletion to projections. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Schedule, Stream } from "effect"
import { Admin, type Backend, DgenServer, Tenant, type Tuple } from "effect-dgen"
import type { ProjectionOptions } from "../../../../src/internal/server/definition/types/projections.ts"
import { getEventKeys } from "../../../../src/internal/server/features/events/layout.ts"
import { Deletions } from "../../../../src/internal/server/features/events/projectionRows.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { withoutFallbackTimers } from "../../../support/fallbackTimers.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { atOnce } from "../../../support/within.ts"
import { rowsContaining } from "../../api/tickets.ts"
import {
  captureLogs,
  conflict,
  inTenant,
  interceptedTenant,
  makeTests,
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
  eventsOf,
  Feed,
  range,
  run,
  status,
  storedList,
  untilAttempts
} from "./feed.ts"

const ADA = "customer-ada"

/** Returns a projection that records its events, and the tuids of its deletions. */
const recorder = (name = "p", options: ProjectionOptions = {}) => {
  const seen: Array<number | Tuple.Tuple> = []
  const start = Effect.suspend(() =>
    run(Brief.layerProjection(name, (batch) => Effect.sync(() => seen.push(...eventsOf(batch))), {
      onDelete: ({ tuid }) => Effect.sync(() => seen.push(tuid)),
      ...options
    }))
  )
  return { seen, start, register: Effect.flatten(start) }
}

const purge = (...prefix: Tuple.Tuple) => Feed.purge({ prefix })
const kill = (server: string) => Effect.flatMap(Feed.client({ tuid: [server] }), (client) => client.kill)

const assertErased = Effect.gen(function*() {
  assert.deepStrictEqual(yield* rowsContaining(ADA), [])
  assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
})

const host = (next: number | typeof DgenServer.terminate) =>
  Brief.layerHost(Brief.behaviour({ init: Effect.succeed(0), handlers: { Note: () => DgenServer.noReply(next) } }))

const note = (tuid: Tuple.Tuple) =>
  Effect.flatMap(
    Feed.client({ tuid }),
    (client) => Effect.andThen(client.cast("Note"), until(client.queueLength, (n) => n === 0))
  )

storeSuite((store, backend) => {
  const test = makeTests(backend, "projection-deletions")

  describe(`deletions in projections on ${store}`, () => {
    test(
      "an idle projection receives a kill and a purge at once, and the purge leaves no tuid",
      Effect.gen(function*() {
        yield* withoutFallbackTimers
        const { seen, start } = recorder()
        yield* Effect.all([start, emit([0], ADA), emit([1], "bob"), caughtUp()])
        yield* atOnce(Effect.all([kill("bob"), caughtUp(), purge(ADA), kill("unknown"), caughtUp()]))
        assert.deepStrictEqual(seen, [0, 1, ["bob"], [ADA]])
        yield* assertErased
      })
    )

    for (const batchSize of [1, 256]) {
      test(
        `a lagging projection receives each deletion between the events around it, in batches of ${batchSize}`,
        Effect.gen(function*() {
          const { register, seen, start } = recorder("p", { batchSize })
          yield* register
          yield* Effect.all([emit([0], "bob"), emit([1, 2], ADA), purge(ADA), emit([3], "bob"), emit([4], ADA)])
          yield* Effect.all([kill(ADA), emit([5], ADA), emit([6], "eve"), purge("eve")])
          yield* Effect.sleep("5 seconds")
          yield* Effect.andThen(start, caughtUp())
          assert.deepStrictEqual(seen, [0, [ADA], 3, [ADA], 5, ["eve"]])
        })
      )
    }

    test(
      "a purge of a prefix delivers one deletion for each server, also for one that has no events",
      Effect.gen(function*() {
        const { register, seen, start } = recorder()
        yield* Effect.all([register, Layer.build(host(1)), note([ADA, 0])])
        yield* Tenant.transact(Effect.forEach(range(1, 150), (n) => Feed.emitTx(n, { tuid: [ADA, n] })))
        yield* purge(ADA)
        assert.deepStrictEqual((yield* status()).pending, { count: 150, isAtLeast: false })
        yield* Effect.andThen(start, caughtUp())
        // A purge deletes several servers concurrently, so their deletions are in no particular order.
        assert.sameDeepMembers(seen, range(0, 150).map((n) => [ADA, n]))
      })
    )

    test(
      "a kill or purge that is repeated before the events are deleted delivers nothing, unless the server has new events",
      Effect.gen(function*() {
        const { register, seen, start } = recorder()
        const { prefix } = yield* CurrentTenant
        const { order } = getEventKeys(prefix, "Feed")
        const isCleaner = (mutation: Backend.Mutation) =>
          mutation.op === "clear" && Buffer.from(mutation.key).indexOf(order) === 0
        const withoutCleaner = inTenant(
          yield* interceptedTenant({
            before: ({ mutations }) => mutations.some(isCleaner) ? Effect.fail(conflict) : Effect.void
          })
        )
        const killTwice = withoutCleaner(Effect.all([kill(ADA), kill(ADA)], { concurrency: 2 }))
        yield* Effect.all([register, emit([0], ADA), killTwice, emit([1], "bob"), emit([2], ADA), killTwice])
        yield* Effect.all([purge(ADA), purge(ADA), start, caughtUp()])
        assert.deepStrictEqual(seen, [[ADA], 1, [ADA]])
        yield* assertErased
      })
    )

    test(
      "a kill names the projections without onDelete that had not consumed its events",
      Effect.gen(function*() {
        const logs = captureLogs()
        const start = (name: string) => run(Feed.layerProjection(name, () => Effect.void))
        yield* Effect.all([recorder().register, start("current"), emit([0], "bob")])
        yield* Effect.flatten(Effect.tap(start("lagging"), caughtUp("lagging")))
        yield* Effect.all([emit([1], ADA), caughtUp("current")])
        yield* Effect.provide(Effect.all([kill("bob"), kill(ADA), kill(ADA)]), logs.layer)
        assert.deepStrictEqual([logs.count("no onDelete"), logs.count(`the projections ["lagging"]`)], [1, 1])
      })
    )

    test(
      "terminate and retention are not deletions, and a later purge of that server is delivered",
      Effect.gen(function*() {
        const { seen, start } = recorder()
        yield* Effect.all([start, Layer.build(host(DgenServer.terminate))])
        const untilExpired = (tuid: Tuple.Tuple) =>
          until(Tenant.transact(Feed.readEvents({ tuid })), ({ items }) => items.length === 0)
        for (const n of [0, 1]) {
          const steps = [note([ADA, n]), untilExpired([ADA, n])]
          yield* Tenant.transact(Feed.emitTx(n, { tuid: [ADA, n] }))
          yield* Effect.all(n === 0 ? steps : steps.toReversed())
        }
        assert.deepStrictEqual(seen, [0, 1])
        yield* Effect.andThen(purge(ADA), caughtUp())
        assert.sameDeepMembers(seen.slice(2), [[ADA, 0], [ADA, 1]])
      })
    )

    test(
      "a deletion is kept through a reset, and until the last projection has consumed it or is removed",
      Effect.gen(function*() {
        const [first, second, late] = [recorder(), recorder("q"), recorder("late")]
        yield* Effect.all([first.register, second.register, emit([0], ADA), purge(ADA)])
        yield* Tenant.transact(Admin.projections.reset("Feed", "p"))
        yield* Effect.all([first.start, late.start, caughtUp(), caughtUp("late")])
        assert.deepStrictEqual([first.seen, late.seen], [[[ADA]], []])
        assert.lengthOf(yield* rowsContaining(ADA), 1)
        yield* Tenant.transact(Admin.projections.remove("Feed", "q"))
        yield* assertErased
        yield* Effect.all([emit([1], ADA), purge(ADA), caughtUp(), caughtUp("late")])
        yield* assertErased
      })
    )

    test(
      "a transactional projection applies each deletion once despite failures and conflicts",
      Effect.gen(function*() {
        let commits = 0
        const failed = new Set<string>()
        const other = yield* interceptedTenant({
          before: () => ++commits % 3 === 0 ? Effect.fail(conflict) : Effect.void
        })
        const onDelete = (deletion: DgenServer.ProjectedDeletion) =>
          Effect.andThen(
            appendToList([{ ...deletion, event: -1 }]),
            () => failed.has(deletion.cursor) ? Effect.void : Effect.fail(failed.add(deletion.cursor))
          )
        yield* inTenant(other)(run(Feed.layerProjectionTx("p", appendToList, { onDelete })))
        for (const n of range(0, 4)) yield* Effect.all([emit([n], ADA), caughtUp(), purge(ADA)])
        yield* caughtUp()
        assert.deepStrictEqual(yield* storedList, [0, -1, 1, -1, 2, -1, 3, -1])
      })
    )

    test(
      "a projection that is registered while a kill is about to commit receives the deletion",
      Effect.gen(function*() {
        const { seen, start } = recorder()
        const main = yield* Effect.context<TestServices>()
        const startOnce = yield* Effect.cached(
          Effect.provideContext(Effect.orDie(Effect.andThen(start, caughtUp())), main)
        )
        yield* emit([0], ADA)
        yield* inTenant(yield* interceptedTenant({ before: () => Effect.asVoid(startOnce) }))(kill(ADA))
        yield* caughtUp()
        assert.deepStrictEqual(seen, [0, [ADA]])
      })
    )

    test(
      "a purge resumes a projection that has stopped at an event of the purged server",
      Effect.gen(function*() {
        const deleted: Array<Tuple.Tuple> = []
        yield* run(Feed.layerProjection("p", (batch: Batch) => Effect.fail(batch[0]!.tuid), {
          retry: Schedule.recurs(0),
          onDelete: ({ tuid }) => Effect.sync(() => deleted.push(tuid))
        }))
        yield* Effect.all([emit([0], ADA), untilAttempts(1), purge(ADA), caughtUp()])
        assert.deepStrictEqual(deleted, [[ADA]])
        yield* assertErased
      })
    )

    test(
      "a process without onDelete leaves a deletion to one that has it, and a purge names projections that have none",
      Effect.gen(function*() {
        const { register, seen, start } = recorder()
        const logs = captureLogs()
        yield* Effect.all([
          register,
          ...["p", "unaware"].map((name) => run(Feed.layerProjection(name, () => Effect.void)))
        ])
        yield* Effect.andThen(emit([0], ADA), Effect.provide(purge(ADA), logs.layer))
        assert.strictEqual(logs.count("the projections [\"unaware\"] have no onDelete"), 1)
        const { lastError } = yield* until(
          status(),
          ({ lastError }) => /no onDelete in this process/.test(`${lastError?.message}`)
        )
        assert.deepInclude(lastError!.event, { isDeletion: true, tuid: { text: `["${ADA}"]`, elements: [ADA] } })
        yield* Effect.andThen(inTenant(yield* interceptedTenant({}))(start), caughtUp())
        assert.deepStrictEqual(seen, [[ADA]])
      })
    )

    test(
      "a damaged deletion is not delivered, and can be skipped",
      Effect.gen(function*() {
        const { register, seen, start } = recorder()
        yield* Effect.all([register, emit([0], ADA), emit([1], "bob"), purge(ADA), purge("bob")])
        const [first] = yield* rowsUnder(Deletions.in((yield* CurrentTenant).prefix, ["Feed"]).prefix)
        yield* Effect.andThen(overwrite([{ op: "set", key: first!.key, value: Uint8Array.of(1) }]), start)
        yield* Tenant.transact(Admin.projections.skip("Feed", "p", (yield* untilAttempts(1)).event!.cursor))
        yield* caughtUp()
        assert.deepStrictEqual(seen, [["bob"]])
      })
    )
  })
})
