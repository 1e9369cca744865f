/** Tests the recipe of docs/how-to/sagas.md for a payment in a child, by ending the order at each of its commits. */
import { assert, it } from "@effect/vitest"
import { Effect, Exit, Latch, Layer, Option, Schema } from "effect"
import { Backend, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, DurableDeferred, Workflow } from "effect/workflow"
import * as fs from "node:fs"
import { captureLogs } from "../server/support.ts"
import { until, untilTrue } from "../support/until.ts"
import { aroundCommits, refuse, withAndWithoutCache } from "./observe.ts"
import { Gate, startProcess, workflowSuite } from "./support.ts"

const byOrder = {
  payload: { orderId: Schema.String },
  idempotencyKey: ({ orderId }: { readonly orderId: string }) => orderId
}
const PlaceOrder = Workflow.make("Order", { ...byOrder, error: Schema.String })
const Payment = Workflow.make("Payment", byOrder)

const makeShop = () => {
  const bookings: Array<string> = []
  const book = (name: string) =>
    Activity.make({ name, execute: Effect.delay(Effect.sync(() => void bookings.push(name)), 10) })
  const refundIfCharged = (_orderId: string) =>
    Activity.make({
      name: "refund",
      execute: Effect.sync(() => void (bookings.includes("charge") && bookings.push("refund")))
    })
  // recipe
  const payInChild = Effect.fnUntraced(function*(orderId: string) {
    const undo = Effect.fnUntraced(function*(id: string) {
      yield* Payment.interrupt(id)
      yield* Effect.exit(Payment.execute({ orderId })) // Waits for a charge in progress.
      yield* refundIfCharged(orderId)
    })
    yield* Effect.uninterruptible(PlaceOrder.withCompensation(Payment.execute({ orderId }, { discard: true }), undo))
    yield* Payment.execute({ orderId })
  })
  // recipe
  const wait = (name: string) => Activity.make({ name, execute: Effect.sleep(10) })
  const payment = Effect.all([wait("check"), book("charge"), Effect.sleep(2_000), wait("receipt")], { discard: true })
  const failure = Effect.flatMap(DurableDeferred.await(Gate), Effect.fail)
  const order = (orderId: string) =>
    Effect.all([Effect.all([wait("reserve"), payInChild(orderId), book("paid")]), failure], {
      concurrency: 2,
      discard: true
    })
  const layer = Layer.merge(PlaceOrder.toLayer(({ orderId }) => order(orderId)), Payment.toLayer(() => payment))
  return { bookings, layer }
}

const endings = {
  cancelled: (id: string) => PlaceOrder.interrupt(id),
  failed: (executionId: string) =>
    DurableDeferred.succeed(Gate, {
      token: DurableDeferred.tokenFromExecutionId(Gate, { workflow: PlaceOrder, executionId }),
      value: "declined"
    })
}

workflowSuite("a payment in a child", (test) => {
  for (const [ending, end] of Object.entries(endings)) {
    withAndWithoutCache(
      test,
      `an order that is ${ending} after any commit leaves nothing charged`,
      (options) =>
        Effect.gen(function*() {
          const { bookings, layer } = makeShop()
          let [commitsLeft, proceed] = [Infinity, Latch.makeUnsafe()]
          const backend = yield* aroundCommits((commit) =>
            Effect.tap(commit, () => --commitsLeft === 0 ? proceed.await : Effect.void)
          )
          const logs = captureLogs()
          yield* Effect.provideService(
            Effect.provide(startProcess(layer, options), logs.layer),
            Backend.Backend,
            backend
          )
          const outcomes = new Set<string>()
          for (let commits = 1; !outcomes.has("charge,paid,refund"); commits++) {
            const payload = { orderId: String(commits) }
            commitsLeft = commits
            proceed = Latch.makeUnsafe()
            const { executionId } = yield* Tenant.transact(DgenWorkflow.startTx(PlaceOrder, payload))
            yield* untilTrue(() => commitsLeft <= 0 || bookings.includes("paid"))
            yield* Effect.andThen(end(executionId), proceed.open)
            assert.isTrue(Exit.isFailure(yield* Effect.exit(PlaceOrder.execute(payload))))
            // A payment that had outlived its order would have charged by now.
            yield* Effect.sleep(3_000)
            yield* until(
              Payment.poll(yield* Payment.executionId(payload)),
              (result) => Option.isNone(result) || result.value._tag === "Complete"
            )
            outcomes.add(bookings.splice(0).join())
            assert.includeMembers(["", "charge,refund", "charge,paid,refund"], [...outcomes], `commit ${commits}`)
          }
          assert.strictEqual(outcomes.size, 3)
          assert.strictEqual(logs.count("detached"), 0, "no warning about a child that was never awaited")
        })
    )

    test(
      `an order that is ${ending} after a crash at any commit leaves nothing charged`,
      Effect.gen(function*() {
        const { bookings, layer } = makeShop()
        const options = { leaseTimeout: "1 second", shutdownGrace: 0 } as const
        let commitsLeft = Infinity
        const backend = yield* aroundCommits((commit) => --commitsLeft < 0 ? refuse : commit)
        for (let commits = 0; !bookings.splice(0).includes("paid"); commits++) {
          const payload = { orderId: String(commits) }
          commitsLeft = Infinity
          const first = yield* Effect.provideService(startProcess(layer, options), Backend.Backend, backend)
          commitsLeft = commits
          const { executionId } = yield* Tenant.transact(DgenWorkflow.startTx(PlaceOrder, payload))
          yield* untilTrue(() => commitsLeft < 0 || bookings.includes("paid"))
          yield* Effect.andThen(first.stop, end(executionId))
          const second = yield* startProcess(layer, options)
          yield* Effect.andThen(Effect.exit(PlaceOrder.execute(payload)), second.stop)
          assert.strictEqual(bookings.at(-1), bookings.includes("charge") ? "refund" : undefined, `commit ${commits}`)
        }
      })
    )
  }
})

it("the guide shows the recipe for a payment that is tested here", () => {
  const read = (path: string) => fs.readFileSync(new URL(path, import.meta.url), "utf8").replaceAll(/\s+/g, " ")
  assert.include(read("../../docs/how-to/sagas.md"), read(import.meta.url).split("// recipe")[1]!.trim())
})
