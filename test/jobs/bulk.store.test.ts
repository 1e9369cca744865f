/** Tests operations on many jobs at once. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Option, Schema } from "effect"
import { Backend, Jobs, Tenant } from "effect-dgen"
import { getModel } from "../../src/internal/jobs/definition/model.ts"
import * as Bulk from "../../src/internal/jobs/operations/bulk.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { inBatches } from "../support/inBatches.ts"
import { remoteTenant } from "../support/remoteLink.ts"
import { byTier } from "../support/tier.ts"
import { until } from "../support/until.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, Data, data, openLayer } from "./support.ts"

const { transact } = Tenant

/** Wraps a backend to count its transactions and the highest number of reads in one transaction. */
const countingBackend = (backend: Backend.Backend["Service"], passes: { count: number; maxReads: number }) =>
  Backend.Backend.of({
    ...backend,
    begin: Effect.map(backend.begin, (driver) => {
      let reads = 0
      passes.count++
      const counted = <A, E>(read: Effect.Effect<A, E>) =>
        Effect.tap(read, () => Effect.sync(() => void (passes.maxReads = Math.max(passes.maxReads, ++reads))))
      return {
        readVersion: driver.readVersion,
        get: (...args) => counted(driver.get(...args)),
        getRange: (...args) => counted(driver.getRange(...args)),
        commit: (...args) => driver.commit(...args),
        close: () => driver.close()
      }
    })
  })

jobsSuite("bulk operations", ({ live }) => {
  live(
    "requeueAll needs no round trip per job for ids that look like those of a schedule",
    Effect.gen(function*() {
      const Once = Jobs.make("once", { data: Data, maxAttempts: 1 })
      for (let user = 0; user < 30; user++) {
        yield* transact(Once.add([`user-${user}`, 1], data(0)))
        yield* transact(Once.fail((yield* acceptNow(Once))!, "broken"))
      }
      const { context, link } = yield* remoteTenant
      assert.strictEqual(yield* Effect.provideContext(Once.requeueAll(), context), 30)
      assert.isBelow(Math.max(...link.roundTrips), 15)
    })
  )

  live(
    "moving the next job of a held key to another key lets the following job start",
    Effect.gen(function*() {
      const Keyed = Jobs.make("moved away", { data: Data, maxRunningPerConcurrencyKey: 1 })
      for (const id of ["a", "b", "c"]) yield* transact(Keyed.add(id, data(0), { concurrencyKey: "old" }))
      const first = yield* acceptNow(Keyed)
      assert.isUndefined(yield* acceptNow(Keyed))
      yield* transact(Keyed.finish(first!))
      yield* transact(Keyed.move("b", { concurrencyKey: "new" }))
      // The two jobs now have different keys, so either may start first.
      assert.sameMembers([(yield* acceptNow(Keyed))?.id, (yield* acceptNow(Keyed))?.id], ["b", "c"])
    })
  )

  live.slow(
    "requeueAll requeues each job once, even if the jobs become dead again immediately",
    Effect.gen(function*() {
      const Once = Jobs.make("once", { data: Data, maxAttempts: 1 })
      const all = Array.from({ length: 450 }, (_, i) => i)
      const runs = new Map<unknown, number>()
      const untilDead = until(transact(Once.counts), ({ dead }) => dead === all.length)
      yield* inBatches(all, (i) => Once.add(i, data(i)))
      yield* openLayer(Once.layerWorker(({ id }) =>
        Effect.suspend(() => {
          runs.set(id, 1 + (runs.get(id) ?? 0))
          return Effect.fail("always")
        }), { concurrency: 100 }))
      yield* untilDead
      assert.strictEqual(yield* Once.requeueAll(), all.length)
      yield* untilDead
      assert.deepStrictEqual(Array.from(new Set(runs.values())), [2])
    })
  )

  live(
    "requeueAll requeues dead parents before their dependents, whatever their ids",
    Effect.gen(function*() {
      const Steps = Jobs.make("steps", { data: Data, maxAttempts: 1 })
      // Each job depends on all earlier ones, so the full size needs several transactions.
      const length = byTier({ quick: 5, full: 50 })
      const ids = Array.from({ length }, (_, i) => length - i)
      for (const [index, id] of ids.entries()) {
        yield* transact(Steps.add(id, data(0), { dependsOn: ids.slice(0, index).map((id) => ({ job: Steps, id })) }))
      }
      yield* transact(Steps.fail((yield* acceptNow(Steps))!, "down"))
      yield* until(transact(Steps.counts), ({ dead }) => dead === length)
      assert.strictEqual(yield* Steps.requeueAll(), length)
      for (const id of ids) {
        const job = Option.getOrThrow(yield* Steps.accept())
        assert.strictEqual(job.id, id)
        yield* transact(Steps.finish(job))
      }
    })
  )

  live(
    "requeueAll requeues no parent that its filter rejects",
    Effect.gen(function*() {
      const Steps = Jobs.make("steps", { data: Data, maxAttempts: 1 })
      yield* transact(
        Effect.andThen(Steps.add(2, data(0)), Steps.add(1, data(0), { dependsOn: { job: Steps, id: 2 } }))
      )
      yield* transact(Steps.fail((yield* acceptNow(Steps))!, "down"))
      assert.strictEqual(yield* Steps.requeueAll({ where: ({ id }) => id === 1 }), 0)
      assert.deepInclude(yield* transact(Steps.counts), { pending: 0, running: 0, finished: 0, dead: 2 })
    })
  )

  live(
    "removeAll removes a job that depends on another through a job of another type",
    Effect.gen(function*() {
      const Steps = Jobs.make("steps", { data: Data })
      const Links = Jobs.make("links", { data: Data })
      yield* transact(Effect.all([
        Steps.add(1, data(0)),
        Links.add(1, data(0), { dependsOn: { job: Steps, id: 1 } }),
        Steps.add(2, data(0), { dependsOn: { job: Links, id: 1 } })
      ]))
      assert.strictEqual(yield* Steps.removeAll({ state: "pending" }), 2)
      assert.strictEqual(yield* transact(Links.getState(1)), "dead")
    })
  )

  live.nightly(
    "requeueAll walks a long chain behind a dead parent of another type only once",
    Effect.gen(function*() {
      const Roots = Jobs.make("roots", { data: Data, maxAttempts: 1 })
      const Steps = Jobs.make("steps", { data: Data })
      const length = byTier({ quick: 20, full: 1_500 })
      yield* transact(Roots.add(0, data(0)))
      yield* transact(Roots.fail((yield* acceptNow(Roots))!, "down"))
      for (let id = 1; id <= length; id++) {
        yield* transact(Steps.add(id, data(0), { dependsOn: { job: id === 1 ? Roots : Steps, id: id - 1 } }))
      }
      let visits = 0
      assert.strictEqual(yield* Steps.requeueAll({ where: () => ++visits > 0 }), 0)
      assert.isAtMost(visits, 3 * length)
      yield* Roots.requeueAll()
      assert.strictEqual(yield* Steps.requeueAll(), length)
    })
  )

  live.nightly(
    "requeueAll and removeAll use bounded transactions for jobs with many dependencies",
    Effect.gen(function*() {
      const Parents = Jobs.make("parents", { data: Data, maxAttempts: 1 })
      const Children = Jobs.make("children", { data: Data })
      const PARENTS = 500
      const CHILDREN = 25
      const ids = (count: number) => Array.from({ length: count }, (_, i) => i)
      const dependsOn = ids(PARENTS).map((id) => ({ job: Parents, id }))
      yield* inBatches(ids(PARENTS), (id) => Parents.add(id, data(id)))
      yield* Effect.forEach(ids(CHILDREN), (id) => transact(Children.add(id, data(id), { dependsOn })))
      yield* transact(Parents.remove(0))
      yield* until(transact(Children.counts), ({ dead }) => dead === CHILDREN)
      const { path } = yield* CurrentTenant
      const passes = { count: 0, maxReads: 0 }
      const counting = yield* Layer.build(Layer.provide(
        Layer.fresh(Tenant.layer(path)),
        Layer.effect(Backend.Backend, Effect.map(Backend.Backend, (backend) => countingBackend(backend, passes)))
      ))
      assert.strictEqual(yield* Effect.provideContext(Children.requeueAll(), counting), CHILDREN)
      assert.strictEqual(yield* Effect.provideContext(Children.removeAll(), counting), CHILDREN)
      assert.deepInclude(yield* transact(Children.counts), { pending: 0, running: 0, finished: 0, dead: 0 })
      // The reads are a page of jobs, plus two reads of each job and of each of its parents.
      assert.isBelow(passes.maxReads, 3 * 2_000)
      assert.isAbove(passes.count, (2 * CHILDREN * PARENTS) / 2_500)
    })
  )

  for (const onParentFailure of ["run", "fail"] as const) {
    live(
      `removeAll removes pending dependents before their parents can release them (onParentFailure: ${onParentFailure})`,
      Effect.gen(function*() {
        const Steps = Jobs.make("steps", { data: Data })
        const add = (id: number, parent: number) =>
          Steps.add(id, data(id), { dependsOn: { job: Steps, id: parent }, onParentFailure })
        // Job 0 has more dependents than one page holds, and the last of them begins a chain.
        yield* transact(Effect.gen(function*() {
          yield* Steps.add(0, data(0))
          for (let id = 1; id <= 205; id++) yield* add(id, id <= 202 ? 0 : id - 1)
        }))
        const seen = new Set<number>()
        const where = ({ remainingParents }: Jobs.ListedJob<unknown>) => (seen.add(remainingParents), true)
        assert.strictEqual(
          yield* Steps.removeAll({ state: "pending", where: (job) => job.id === 0 || where(job) }),
          206
        )
        assert.deepStrictEqual([...seen], [1], "each dependent was still waiting")
        assert.deepInclude(yield* transact(Steps.counts), { pending: 0, running: 0, finished: 0, dead: 0 })
      })
    )
  }

  live.nightly(
    "requeueAll reads the data of large parents in bounded transactions",
    Effect.gen(function*() {
      const Steps = Jobs.make("steps", { data: Schema.String, maxAttempts: 1 })
      const ids = Array.from({ length: 12 }, (_, i) => i + 2)
      yield* transact(Steps.add(99, ""))
      for (const id of ids) yield* transact(Steps.add(id, "x".repeat(900_000), { dependsOn: { job: Steps, id: 99 } }))
      yield* transact(Steps.add(1, "", { dependsOn: ids.map((id) => ({ job: Steps, id })) }))
      yield* transact(Steps.fail((yield* acceptNow(Steps))!, "down"))
      yield* until(transact(Steps.counts), ({ dead }) => dead === 14)
      const totals: Array<number> = [0]
      const onProgress = (count: number) => void totals.push(count)
      assert.strictEqual(yield* Bulk.requeueAll(getModel(Steps)!, { where: () => true, onProgress }), 14)
      assert.isAtMost(Math.max(...totals.map((total, index) => total - (totals[index - 1] ?? 0))), 5)
    })
  )

  live(
    "removeAll frees no slot while a job that it will remove is pending",
    Effect.gen(function*() {
      const Keyed = Jobs.make("keyed", { data: Data, maxRunningPerConcurrencyKey: 1 })
      // These are more jobs than one pass removes.
      const jobs = Array.from({ length: 250 }, (_, id) => ({ id, data: data(id), concurrencyKey: "acme" }))
      yield* transact(Keyed.addAll(jobs))
      assert.strictEqual((yield* acceptNow(Keyed))?.id, 0)
      const states: Array<string> = []
      assert.strictEqual(yield* Keyed.removeAll({ where: ({ state }) => states.push(state) > 0 }), 250)
      assert.isAbove(states.indexOf("running"), states.lastIndexOf("pending"))
    })
  )

  live(
    "removeAll also removes jobs that become dead because it removed their parents",
    Effect.gen(function*() {
      const Steps = Jobs.make("steps", { data: Data })
      yield* transact(Effect.gen(function*() {
        yield* Steps.add(0, data(0))
        for (const i of [1, 2, 3]) yield* Steps.add(i, data(i), { dependsOn: { job: Steps, id: i - 1 } })
      }))
      assert.strictEqual(yield* Steps.removeAll(), 4)
      assert.deepInclude(yield* transact(Steps.counts), { pending: 0, running: 0, finished: 0, dead: 0 })
      assert.isTrue(Option.isNone(yield* Steps.accept({ timeout: 0 })))
    })
  )
})
