import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Layer, type Scope } from "effect"
import { Deployment, Tenant } from "effect-dgen"
import { DurableDeferred } from "effect/workflow"
import { inject } from "vitest"
import { endOfRawPrefix } from "../../../src/internal/base/encoding/tuple/ranges.ts"
import { runTransaction } from "../../../src/internal/tools/admin/operation/scan.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { byTier } from "../../support/tier.ts"
import { Approval, type Edit, makeShop } from "./shop.ts"
import { storeWork, summarize } from "./stored.ts"

const ELEMENTS = `["PersistedQueue", "DurableQueue/packing"]`

/** Each row has the edits, a text in the cause of the first finding, and all findings. */
const EDITS: ReadonlyArray<readonly [ReadonlyArray<Edit>, string, ...Array<string>]> = [
  [["require a field in state"], "added", "3 state Cart"],
  [["require a field in started state"], "added", "1 state Stock"],
  [["require a field in payload"], "added", "2 message Cart", "4 timer Cart"],
  [["require a field in event"], "added", "3 event Cart"],
  [["require a field in action"], "added", "2 durableAction Cart"],
  [["require a field in job", "require a field in batch job"], "added", "1 job mails", "1 job rows"],
  [["require a field in element"], "added", `1 job ${ELEMENTS}`],
  [["require a field in result"], "added", "3 execution Order"],
  [
    ["rename a field in started state"],
    `the state has the stored field "n"`,
    "1 ignoredField Stock",
    "1 replacedField Stock"
  ],
  [
    ["rename a field in payload"],
    `"Remind" has the stored field "n"`,
    "1 replacedField Cart",
    "2 ignoredField Cart",
    "4 ignoredField Cart"
  ],
  [["rename a field in event"], `version 1 has the stored field "n"`, "3 ignoredField Cart"],
  [["rename a field in action"], `"Notify" has the stored field "n"`, "2 ignoredField Cart"],
  [["rename a field in job", "rename a field in batch job"], `"n"`, "1 ignoredField mails", "1 ignoredField rows"],
  [["rename a field in element"], `"payload.n"`, `1 ignoredField ${ELEMENTS}`],
  [["rename a field in result"], `"charge" has the stored field "n"`, "3 ignoredField Order"],
  [["rename charge"], "charge", "3 execution Order"],
  [["rename packing"], "no worker", "1 execution Order", `1 missingCode ${ELEMENTS}`],
  [["rename Order"], "workflow", "3 missingCode Order"],
  [["rename Remind"], "Remind", "2 message Cart", "4 timer Cart"],
  [["rename Mailed"], "Mailed", "1 continuation Cart"],
  [["rename Notify"], "Notify", "2 durableAction Cart"],
  [["rename mails"], "no worker", "1 missingCode mails"],
  [["rename nightly", "rename totals"], "nightly", "1 missingCode Cart", "1 missingCode rows"],
  [["rename Cart"], "Notify", ...[1, 1, 2, 3, 7].map((count) => `${count} missingCode Cart`)],
  [["change the index"], "size", "3 index Cart"],
  [["make the index unique"], "Raise its version", "1 index Cart"],
  [["throw in the index", "raise the index version"], "a bug", "3 index Cart"],
  [["migrate", "throw in the migration"], "a bug", "3 state Cart"],
  [["narrow the tuid"], "tuid", "2 event Cart", "2 message Cart", "2 state Cart", "3 timer Cart"],
  [["migrate", "change the index", "raise the index version"], ""]
]

/** Every check makes the same reads, so a few edits are enough for the other stores. */
const editCount = inject("store") === "memory" ? Infinity : byTier({ quick: 3, full: Infinity })

const allRows = runTransaction((tx) => tx.getRange(tx.prefix, endOfRawPrefix(tx.prefix), { snapshot: true }))

storeSuite((name, backend) =>
  describe(`Deployment.check on ${name}`, () => {
    const test = (
      title: string,
      body: (
        tenant: ReturnType<typeof Tenant.layer>
      ) => Effect.Effect<void, unknown, Scope.Scope | Layer.Success<typeof backend>>
    ) => it.live(title, () => Effect.provide(Effect.scoped(body(Tenant.layer([title]))), backend), 60_000)

    test("the check finds each harmful edit, runs no work and writes nothing", (tenant) =>
      Effect.andThen(
        Effect.provide(storeWork, tenant),
        Effect.provide(
          Effect.gen(function*() {
            const before = yield* allRows
            assert.deepStrictEqual(yield* Deployment.check(makeShop().layer), {
              findings: [],
              warnings: [],
              checked: { states: 4, messages: 6, events: 3, jobs: 5, executions: 3 },
              isSampled: false
            })
            for (const [edits, cause, ...expected] of EDITS.slice(0, editCount)) {
              const { layer, ran } = makeShop(...edits)
              const { findings } = yield* Deployment.check(layer, { complete: true })
              assert.deepStrictEqual(summarize(findings), expected, edits.join())
              assert.include(findings[0]?.cause ?? "", cause)
              assert.isEmpty(ran)
            }
            assert.deepStrictEqual(yield* allRows, before)
          }),
          tenant
        )
      ))

    test("the layer of a running application has no finding under traffic", (tenant) => {
      const { Cart, layer, Mails, Order } = makeShop()
      const request = Effect.fnUntraced(function*(id: number) {
        const cart = yield* Cart.client({ tuid: [id % 4] })
        const executionId = yield* Order.execute({ id }, { discard: true })
        yield* cart.call("Add")
        yield* cart.call("Pay")
        yield* Tenant.transact(Mails.add(id, { n: id }, { onEnd: Cart.continuation("Mailed", { tuid: [id % 4] }) }))
        const token = DurableDeferred.tokenFromExecutionId(Approval, { workflow: Order, executionId })
        yield* DurableDeferred.succeed(Approval, { token, value: undefined })
        const other = yield* Cart.client({ tuid: [100 + id] })
        yield* Effect.andThen(other.call("Add"), other.kill)
      })
      return Effect.gen(function*() {
        const ids = Array.from({ length: byTier({ quick: 12, full: 100 }) }, (_, id) => id)
        const traffic = yield* Effect.forkChild(Effect.forEach(ids, request, { concurrency: 4 }))
        while (traffic.pollUnsafe() === undefined) {
          assert.deepStrictEqual((yield* Deployment.check(layer, { complete: true })).findings, [])
        }
        yield* Fiber.join(traffic)
      }).pipe(Effect.provide(Layer.provideMerge(layer, tenant)))
    })
  })
)
