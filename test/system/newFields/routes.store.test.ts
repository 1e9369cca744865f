/** Tests that each way of running work leaves it to a release that declares its new field, on each store. */
import { assert, describe } from "@effect/vitest"
import { Effect, Fiber, Layer, Option, Schema } from "effect"
import { DgenQueue, DgenServer, Jobs, Tenant } from "effect-dgen"
import { DataFields, DataReleases } from "../../../src/internal/jobs/storage/dataFields.ts"
import { MessageFields, MessageReleases } from "../../../src/internal/server/storage/manifest/messageFields.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { runTransaction } from "../../../src/internal/store/transaction/retries/retryLoop.ts"
import { inTenant, interceptedTenant, makeTests, otherTenantLayer, until } from "../../server/support.ts"
import { inTable } from "../../support/matchers.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { COUPON, makeShop, withCoupon } from "./shop.ts"

const releases = () => {
  const runs: Array<string> = []
  const untilRuns = (count: number) =>
    Effect.map(until(Effect.succeed(runs), () => runs.length >= count), () => runs.toSorted())
  return { runs, untilRuns, plain: makeShop(runs), rich: makeShop(runs, COUPON) }
}

/** Builds a layer in another process, and waits until the time has moved on. */
const deploy = <A, E>(layer: Layer.Layer<A, E, Tenant.Tenant>) =>
  Effect.tap(
    Effect.flatMap(otherTenantLayer, (tenant) => inTenant(tenant)(Layer.build(Layer.fresh(layer)))),
    Effect.sleep("1 second")
  )

const makeTill = (fields: Schema.Struct.Fields = {}) => {
  class Till extends DgenServer.Service<Till>()("Till", {
    state: Schema.Array(Schema.String),
    messages: { Pay: DgenServer.cast({ payload: { id: Schema.String, ...fields as typeof COUPON } }) }
  }) {}
  const behaviour = Till.behaviour({
    init: Effect.succeed([]),
    handlers: { Pay: ({ coupon, id }, paid) => DgenServer.noReply([...paid, `${id} ${coupon}`]) }
  })
  return { Till, behaviour }
}

storeSuite((name, backend) => {
  const test = makeTests(backend, "new fields")

  describe(`${name}: work with a field that is newer than a process`, () => {
    test(
      "an old host leaves a cast, a timer and a continuation with a new field to a new host",
      Effect.gen(function*() {
        const { plain, rich, runs, untilRuns } = releases()
        yield* deploy(plain.host)
        yield* deploy(rich.worker)
        yield* (yield* rich.Order.client({ tuid: ["cast"] })).cast("Pay", withCoupon("a"))
        yield* (yield* rich.Order.client({ tuid: ["timer"] })).castLater("Pay", withCoupon("b"), { delay: "1 second" })
        const onEnd = rich.Order.continuation("Charged", { tuid: ["end"] })
        yield* Tenant.transact(rich.Charges.add("c", withCoupon("c"), { onEnd }))
        yield* Effect.sleep("3 seconds")
        assert.deepStrictEqual(runs, ["job HALF"])
        yield* deploy(rich.host)
        assert.deepStrictEqual(yield* untilRuns(4), ["cast HALF", "end HALF", "job HALF", "timer HALF"])
      })
    )

    test(
      "a call with a new field does not bypass the queue, although its process has the old handlers",
      Effect.gen(function*() {
        const { plain, rich } = releases()
        yield* Layer.build(plain.host)
        const order = yield* rich.Order.client({ tuid: ["a"] })
        assert.strictEqual(yield* order.call("Quote", { id: "a" }), "undefined")
        const quote = yield* Effect.forkChild(order.call("Quote", withCoupon("a"), { timeout: "1 minute" }))
        yield* deploy(rich.host)
        assert.strictEqual(yield* Fiber.join(quote), "HALF")
      })
    )

    test(
      "a call that waits for a new field times out with an error that names the field, and so does a call behind it",
      Effect.gen(function*() {
        const { plain, rich } = releases()
        yield* deploy(plain.host)
        const order = yield* rich.Order.client({ tuid: ["a"] })
        const errors = [
          yield* Effect.flip(order.call("Quote", withCoupon("a"))),
          yield* Effect.flip(order.call("Ping"))
        ]
        for (const error of errors) {
          assert.strictEqual(error._tag, "CallTimeout")
          assert.include(
            error.message,
            `in the message "Quote", the field "coupon" is newer than this version's schema`
          )
          assert.notInclude(JSON.stringify(error), "coupon")
        }
      })
    )

    test(
      "the timeout of a call behind an undecodable message does not quote that message",
      Effect.gen(function*() {
        const { plain } = releases()
        yield* deploy(makeShop([], { id: Schema.Literal("known") }).host)
        const order = yield* plain.Order.client({ tuid: ["a"] })
        yield* order.cast("Pay", { id: "private" })
        const { message } = yield* Effect.flip(order.call("Ping"))
        assert.include(message, "a version of the application that can decode its first message")
        assert.notMatch(message, /private|known/)
      })
    )

    test(
      "a field that was added and soon deleted is not called newer, and its error gives the line that keeps it",
      Effect.gen(function*() {
        const { plain, rich } = releases()
        for (const { host } of [plain, rich]) yield* Effect.scoped(deploy(host))
        const order = yield* rich.Order.client({ tuid: ["a"] })
        yield* order.cast("Pay", withCoupon("a"))
        const { message } = yield* Effect.scoped(Effect.andThen(deploy(plain.host), Effect.flip(order.call("Ping"))))
        assert.include(message, "removed the field on purpose")
        assert.include(message, "coupon: Schema.optionalKey(Schema.Unknown)")
        assert.notInclude(message, "newer")
        const runs: Array<string> = []
        yield* deploy(makeShop(runs, { coupon: Schema.optionalKey(Schema.Unknown) }).host)
        assert.deepStrictEqual(yield* until(Effect.succeed(runs), () => runs.length > 0), ["cast HALF"])
      })
    )

    test(
      "a priority message with a new field runs in its own process, although an old host runs the server",
      Effect.gen(function*() {
        const { plain, rich, untilRuns } = releases()
        yield* deploy(plain.host)
        const tuids = ["a", "b", "c", "d"].map((id) => [id])
        yield* Effect.forEach(tuids, (tuid) => Effect.flatMap(plain.Order.client({ tuid }), ({ call }) => call("Ping")))
        const host = yield* Layer.build(rich.host)
        for (const tuid of tuids) {
          const order = yield* Effect.provide(rich.Order.hosted({ tuid }), host)
          assert.strictEqual(yield* order.priorityCall("Quote", withCoupon("a")), "HALF")
          yield* order.priorityCast("Pay", withCoupon("a"))
        }
        assert.deepStrictEqual(yield* untilRuns(4), Array(4).fill("cast HALF"))
      })
    )

    test(
      "a continuation runs at once if its server declares only a part of the job's data or of the action's value",
      Effect.gen(function*() {
        const { rich } = releases()
        const Part = Schema.Struct({ id: Schema.String })
        class Audit extends DgenServer.Service<Audit>()("Audit", {
          state: Schema.Array(Schema.String),
          messages: {
            Charged: DgenServer.cast({ payload: Jobs.Ended(Part) }),
            Checked: DgenServer.cast({ payload: DgenServer.ActionEnded(Part) })
          },
          actions: {
            Check: DgenServer.durable({ success: Schema.Struct({ ...Part.fields, ...COUPON }), onEnd: "Checked" })
          }
        }) {}
        const behaviour = Audit.behaviour({
          init: Effect.succeed([]),
          handlers: {
            Charged: ({ outcome }, ends) => DgenServer.noReply([...ends, outcome._tag], [Audit.action("Check")]),
            Checked: ({ outcome }, ends) => DgenServer.noReply([...ends, outcome._tag])
          }
        })
        const actions = yield* Layer.build(Audit.layerActions({ Check: () => Effect.succeed(withCoupon("a")) }))
        const audit = yield* Effect.provide(Audit.start(behaviour, { tuid: ["Audit"] }), actions)
        yield* deploy(rich.worker)
        yield* Tenant.transact(rich.Charges.add(1, withCoupon("a"), { onEnd: Audit.continuation("Charged") }))
        assert.deepStrictEqual(yield* until(audit.state, (ends) => ends?.length === 2), ["Finished", "Succeeded"])
      })
    )

    test(
      "an old batch worker and an old accept leave a job with a new field, and take the jobs behind it",
      Effect.gen(function*() {
        const { plain, rich, runs, untilRuns } = releases()
        assert.isTrue(Option.isNone(yield* plain.Charges.accept({ timeout: 0 })))
        yield* Tenant.transact(Effect.all([rich.Charges.add(1, withCoupon("a")), rich.Charges.add(2, { id: "b" })]))
        assert.strictEqual(Option.getOrThrow(yield* plain.Charges.accept({ timeout: 0 })).id, 2)
        yield* deploy(
          plain.Charges.layerBatchWorker((jobs) => Effect.sync(() => void runs.push(`batch of ${jobs.length}`)), {
            maxJobs: 5
          })
        )
        yield* Tenant.transact(rich.Charges.add(3, withCoupon("c")))
        yield* deploy(rich.worker)
        assert.deepStrictEqual(yield* untilRuns(2), ["job HALF", "job HALF"])
      })
    )

    test(
      "a job that is older than the old worker waits if it is resubmitted with a new field",
      Effect.gen(function*() {
        const { plain, rich, untilRuns } = releases()
        yield* Tenant.transact(plain.Charges.add(1, { id: "a" }))
        yield* Effect.sleep("1 second")
        yield* deploy(plain.worker)
        yield* untilRuns(1)
        yield* Tenant.transact(rich.Charges.add(1, withCoupon("a"), { ifExists: "resubmit" }))
        yield* Effect.sleep("1 second")
        yield* deploy(rich.worker)
        assert.deepStrictEqual(yield* untilRuns(2), ["job HALF", "job undefined"])
      })
    )

    test(
      "after the grace period, a message with a new field is a dead letter that names it, and the next ones do not wait",
      Effect.gen(function*() {
        const [plain, rich] = [makeTill(), makeTill(COUPON)]
        const till = yield* plain.Till.start(plain.behaviour, { tuid: ["Till"], undecodableGrace: "2 seconds" })
        const sender = yield* inTenant(yield* otherTenantLayer)(
          rich.Till.start(rich.behaviour, { tuid: ["Till"], consume: false })
        )
        yield* sender.castAll([
          ["Pay", { id: "a" }],
          ["Pay", withCoupon("b")],
          ["Pay", withCoupon("c")],
          ["Pay", {
            id: "d"
          }]
        ])
        yield* Effect.sleep("1 second")
        assert.deepStrictEqual(yield* till.state, ["a undefined"])
        assert.deepStrictEqual(yield* until(till.state, (paid) => paid?.length === 2), ["a undefined", "d undefined"])
        const { items } = yield* Tenant.transact(DgenQueue.peekDeadLetters(plain.Till.queue()))
        const cause =
          `in the message "Pay", the field "coupon" is newer than this version's schema. Deploy a version that declares it`
        assert.deepStrictEqual(items.map((letter) => letter.cause), [cause, cause])
        const [first, second] = items.map(({ deadLetteredAt }) => deadLetteredAt.epochMilliseconds)
        assert.isBelow(second! - first!, 2_000)
      })
    )

    test(
      "a field that only the manifest has counts as removed, and no work with it or without it reads the stored fields",
      Effect.gen(function*() {
        const { plain, rich, untilRuns } = releases()
        yield* Effect.scoped(deploy(Layer.merge(rich.host, rich.worker)))
        // An earlier build of the library stores only the manifests.
        yield* runTransaction(yield* CurrentTenant, (tx) =>
          Effect.sync(() => {
            MessageFields.in(tx.prefix, ["Order"]).clear(tx, [])
            DataFields.in(tx.prefix, ["charges"]).clear(tx, [])
            MessageReleases.in(tx.prefix, ["Order"]).clear(tx, [])
            DataReleases.in(tx.prefix, ["charges"]).clear(tx, [])
          }))
        const reads: Array<Uint8Array> = []
        const tenant = yield* interceptedTenant({ reads: (begin) => reads.push(begin) })
        yield* inTenant(tenant)(Layer.build(Layer.merge(plain.host, plain.worker)))
        yield* Effect.sleep("1 second")
        assert.isNotEmpty(reads.splice(0).filter(inTable(MessageFields, DataFields)))
        const order = yield* rich.Order.client({ tuid: ["a"] })
        yield* order.castAll([["Pay", { id: "a" }], ["Pay", withCoupon("b")]])
        yield* Tenant.transact(Effect.all([rich.Charges.add(1, withCoupon("a")), rich.Charges.add(2, { id: "b" })]))
        assert.deepStrictEqual(yield* untilRuns(4), [
          "cast undefined",
          "cast undefined",
          "job undefined",
          "job undefined"
        ])
        assert.isEmpty(reads.filter(inTable(MessageFields, DataFields, MessageReleases, DataReleases)))
      })
    )
  })
})
