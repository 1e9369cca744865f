/** Tests the stored roll-ups of a tenant's activity. */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Layer, Schedule, Schema, Stream } from "effect"
import { Admin, BackendError, DgenWorkflow, Jobs, Tenant, Tuple } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { accumulateAll, emptyValues, Hour } from "../../../../src/internal/store/monitoring/activityRows.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import type { Activity, ActivityOptions } from "../../../../src/internal/tools/admin/tenants/activity.ts"
import { inBatches } from "../../../support/inBatches.ts"
import { withClockOffset } from "../../../support/setClock.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import {
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  overwrite,
  rowsUnder,
  touches,
  until
} from "../../support.ts"
import { till } from "./till.ts"

const HOUR_MILLIS = 3_600_000

const { addTx, host } = till(0)
const add = Tenant.transact(addTx(1))

const read = (options?: ActivityOptions) => Tenant.transact(Admin.tenants.activity(options))

const totals = (options?: ActivityOptions) =>
  Effect.map(read(options), ({ buckets }) => {
    const values = emptyValues()
    for (const bucket of buckets) accumulateAll(values, bucket)
    return values
  })

/** Runs an effect in a tenant layer of its own, and closes that layer. */
const inProcess = <A, E, R>(effect: Effect.Effect<A, E, R>) =>
  Effect.scoped(Effect.flatMap(otherTenantLayer, (tenant) => inTenant(tenant)(effect)))

const prefix = Effect.map(CurrentTenant, (tenant) => Hour.prefix(tenant.prefix, []))
const findings = Stream.runCollect(Admin.tenants.check())

storeSuite((store, backend) =>
  describe(`${store}: activity`, () => {
    const test = makeTests(backend, "activity")

    test(
      "the activity adds up the messages of all processes, and keeps the greatest of their maxima",
      Effect.gen(function*() {
        const { Till } = till(0)
        for (const count of [30, 50, 20]) {
          yield* inProcess(Effect.gen(function*() {
            const client = yield* Till.client({ tuid: ["ada"] })
            yield* client.castAll(Array.from({ length: count }, () => ["Put", 1] as const))
            yield* host()
            yield* until(client.queueLength, (length) => length === 0)
          }))
        }
        yield* Effect.all([inProcess(add), inProcess(add)], { concurrency: 2 })
        assert.include(yield* totals(), { messages: 102, crashes: 0, maxQueueLength: 50 })
        assert.include(yield* totals({ definition: "Till" }), { messages: 102, maxQueueLength: 50 })
        assert.deepStrictEqual(yield* findings, [])
      })
    )

    test(
      "the activity shows a crash loop and its growing backlog after their process has ended",
      Effect.gen(function*() {
        yield* inProcess(Effect.gen(function*() {
          const client = yield* host({ restart: Schedule.spaced("10 seconds"), deadLetterThreshold: Infinity })
          yield* Effect.ignore(client.call("Flaky", 11, { timeout: "1 second" }))
          yield* Effect.repeat(Effect.delay(client.cast("Put", 1), "9 seconds"), { times: 11 })
          yield* until(client.queueLength, (length) => length === 0)
        }))
        const crashing = (yield* read({ interval: "1 minute" })).buckets.filter(({ crashes }) => crashes > 0)
        assert.isAtLeast(crashing.length, 2)
        assert.isAbove(crashing.at(-1)!.maxQueueLength, crashing[0]!.maxQueueLength)
        const sum = yield* totals()
        assert.include(sum, { messages: 13, crashes: 10 })
        assert.isAbove(sum.maxQueueWaitMillis, 60_000)
      })
    )

    test(
      "the activity counts finished, failed and dead jobs, for the tenant and for each type",
      Effect.gen(function*() {
        const Mail = Jobs.make("mail", { data: Schema.Boolean, maxAttempts: 2 })
        const Other = Jobs.make("other", { data: Schema.Boolean })
        const later = Other.add("c", true, { delay: "1 hour" })
        yield* Tenant.transact(Effect.all([Mail.add("a", true), Mail.add("b", false), later]))
        yield* Effect.sleep("3 seconds")
        yield* inProcess(Effect.gen(function*() {
          yield* Layer.build(Mail.layerWorker(({ data }) => data ? Effect.void : Effect.die("no")))
          yield* until(Tenant.transact(Admin.jobs.types()), ({ items }) => items[0]!.counts.dead === 1)
        }))
        const mail = yield* totals({ jobType: "mail" })
        assert.include(mail, { jobsFinished: 1, jobsFailed: 2, jobsDead: 1 })
        assert.isAtLeast(mail.maxJobWaitMillis, 3_000)
        assert.deepStrictEqual(yield* totals(), mail)
        assert.deepStrictEqual(yield* totals({ jobType: "other" }), emptyValues())
      })
    )

    test(
      "the activity shows a backlog that no process consumes, while it grows and after it has been drained",
      Effect.gen(function*() {
        const Mail = Jobs.make("mail", { data: Schema.Boolean })
        const client = yield* till(0).Till.client({ tuid: ["ada"] })
        const cast = till(0).Till.castTx("Put", 1, { tuid: ["ada"] })
        const send = Tenant.transact(Effect.all([cast, cast, cast, Mail.add("a", true), Mail.add("b", true)]))
        yield* withClockOffset({ aheadMillis: -HOUR_MILLIS }, inProcess(send))
        const assertRamp = ({ buckets }: Activity, field: "maxQueueWaitMillis" | "maxJobWaitMillis") => {
          const waits = buckets.map((bucket) => bucket[field]).filter((millis) => millis > 0)
          assert.closeTo(waits.length, 12, 2)
          assert.closeTo(waits[5]! - waits[4]!, 300_000, 0)
          assert.closeTo(Math.max(...waits), HOUR_MILLIS, 60_000)
        }
        for (const options of [undefined, { definition: "Till" }]) {
          assertRamp(yield* read(options), "maxQueueWaitMillis")
        }
        for (const options of [undefined, { jobType: "mail" }]) assertRamp(yield* read(options), "maxJobWaitMillis")
        assert.include((yield* read()).buckets.at(-1), { maxQueueLength: 3, maxPendingJobs: 2 })
        yield* inProcess(Effect.andThen(host(), until(client.queueLength, (length) => length === 0)))
        assertRamp(yield* read(), "maxQueueWaitMillis")
      })
    )

    test(
      "the longest backlog adds up the short queues of many servers, before a host runs and after it has drained them",
      Effect.gen(function*() {
        const { Till } = till(0)
        const sent = Array.from({ length: 200 }, (_, n) => n % 40)
        yield* inBatches(sent, (server) => Till.castTx("Put", 1, { tuid: [server] }))
        yield* Effect.sleep("2 seconds")
        assert.strictEqual((yield* totals()).maxQueueLength, 200)
        const queued = Tenant.transact(Admin.servers.list({ queued: true }))
        yield* inProcess(Effect.andThen(host(), until(queued, ({ items }) => items.length === 0)))
        assert.include(yield* totals(), { messages: 200, maxQueueLength: 200 })
      })
    )

    test(
      "the longest backlog and wait cover the queues that a running host cannot work off",
      Effect.gen(function*() {
        const { Till } = till(0)
        yield* inProcess(Effect.gen(function*() {
          yield* host({ shutdownGrace: 0 })
          for (let server = 0; server < 5; server++) {
            const client = yield* Till.client({ tuid: [server] })
            yield* Effect.forkScoped(client.call("Hold", 30, { timeout: "1 minute" }))
            yield* until(Tenant.transact(Admin.servers.list({ locked: true })), ({ items }) => items.length > server)
            yield* client.castAll([["Put", 1], ["Put", 1], ["Put", 1]])
          }
          yield* Effect.sleep("5 seconds")
        }))
        // With a host, the result has only what was recorded.
        const recorded = yield* Effect.andThen(host(), totals())
        assert.isAtLeast(recorded.maxQueueLength, 15)
        assert.isAtLeast(recorded.maxQueueWaitMillis, 2_000)
      })
    )

    test(
      "a dead letter that is requeued much later is not shown as a backlog",
      Effect.gen(function*() {
        yield* inProcess(Effect.gen(function*() {
          const client = yield* host({ deadLetterThreshold: 1 })
          yield* Effect.andThen(Effect.flip(client.call("Flaky", 1_000)), Effect.sleep("70 seconds"))
          const { items } = yield* Tenant.transact(Admin.deadLetters.list("Till", ["ada"]))
          yield* Tenant.transact(Admin.deadLetters.requeue("Till", ["ada"], items[0]!.id))
          yield* until(client.queueLength, (length) => length === 0)
        }))
        const { deadLetters, maxQueueWaitMillis } = yield* totals()
        assert.isBelow(maxQueueWaitMillis, 60_000)
        assert.strictEqual(deadLetters, 2)
      })
    )

    test(
      "the activity counts workflow executions that succeed and fail",
      Effect.gen(function*() {
        const Pay = Workflow.make("Pay", {
          payload: { id: Schema.String },
          error: Schema.String,
          idempotencyKey: ({ id }) => id
        })
        const layer = Pay.toLayer(({ id }) => id === "bad" ? Effect.fail("no") : Effect.void)
        const run = Effect.forEach(["a", "b", "bad"], (id) => Effect.ignore(Pay.execute({ id })))
        yield* inProcess(Effect.provide(run, Layer.provideMerge(layer, DgenWorkflow.layer())))
        assert.include(yield* totals(), { workflowsSucceeded: 2, workflowsFailed: 1 })
      })
    )

    test(
      "a busy process stores its activity in four commits per minute, and an idle process stores none",
      Effect.gen(function*() {
        const isActivity = touches(yield* prefix)
        let commits = 0
        const tenant = yield* interceptedTenant({
          after: ({ mutations }) => Effect.sync(() => void (commits += Number(mutations.some(isActivity))))
        })
        yield* Effect.repeat(inTenant(tenant)(add), { schedule: Schedule.fixed("1 second"), times: 59 })
        yield* Effect.sleep("50 seconds")
        assert.strictEqual(commits, 4)
        assert.strictEqual((yield* totals()).messages, 60)
      })
    )

    test(
      "a failure to store the activity affects neither the work nor later periods",
      Effect.gen(function*() {
        const isActivity = touches(yield* prefix)
        const error = new BackendError.BackendError({ reason: new BackendError.Corrupt({ message: "injected" }) })
        let failures = 0
        const tenant = yield* interceptedTenant({
          before: ({ mutations }) => mutations.some(isActivity) && failures++ === 0 ? Effect.fail(error) : Effect.void
        })
        yield* Effect.repeat(Effect.andThen(inTenant(tenant)(add), Effect.sleep("20 seconds")), { times: 2 })
        assert.strictEqual((yield* totals()).messages, 2)
      })
    )

    test.slow(
      "the stored activity is bounded, and a process with a wrong clock deletes nothing of the last day",
      Effect.gen(function*() {
        const atHour = <A, E, R>(hour: number, effect: Effect.Effect<A, E, R>) =>
          withClockOffset({ aheadMillis: hour * HOUR_MILLIS }, inProcess(effect))
        for (let hour = 0; hour < 30; hour++) {
          yield* atHour(hour, add)
          yield* atHour(hour + 10_000, add)
        }
        assert.strictEqual((yield* atHour(29, totals())).messages, 25)
        assert.lengthOf(yield* rowsUnder(yield* prefix), 1 + 50 * 2)
        assert.deepStrictEqual(yield* findings, [])
        yield* overwrite([{ op: "set", key: Tuple.pack([1, "tenant", 60], yield* prefix), value: Uint8Array.of(1) }])
        assert.deepStrictEqual((yield* findings).map(({ kind }) => kind), ["orphan"])
      })
    )

    test(
      "a process that closes after its tenant was removed stores no activity",
      Effect.gen(function*() {
        const { path } = yield* CurrentTenant
        yield* inProcess(Effect.andThen(add, Tenant.remove(path)))
        assert.deepStrictEqual(yield* rowsUnder(yield* prefix), [])
      })
    )

    test(
      "the activity has one bucket per interval up to the current time, and rejects invalid options by name",
      Effect.gen(function*() {
        yield* add
        const { buckets, intervalMillis } = yield* read()
        assert.deepStrictEqual([buckets.length, intervalMillis], [289, 300_000])
        assert.isBelow(
          (yield* Clock.currentTimeMillis) - buckets.at(-1)!.startedAt.epochMilliseconds,
          2 * intervalMillis
        )
        for (
          const [option, options] of [
            ["window", { window: "25 hours" }],
            ["interval", { interval: 0 }],
            ["interval", { interval: "1 minute", definition: "Till" }],
            ["jobType", { definition: "Till", jobType: "mail" }]
          ] as const
        ) assert.propertyVal(yield* Effect.flip(read(options)), "option", option)
        assert.propertyVal(yield* Effect.flip(read({ definition: "Til" })), "_tag", "NameNotFound")
      })
    )
  })
)
