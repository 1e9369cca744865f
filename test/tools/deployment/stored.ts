import { Effect, Option } from "effect"
import { type Deployment, Tenant } from "effect-dgen"
import { until } from "../../support/until.ts"
import { makeShop } from "./shop.ts"

/** Leaves three carts, three orders and some of every other kind of work in the tenant. */
export const storeWork = Effect.gen(function*() {
  const { callTx, Cart, Mails, Order, passive, Rows } = makeShop()
  const suspend = Effect.fnUntraced(function*(id: number) {
    yield* until(Order.poll(yield* Order.execute({ id }, { discard: true })), Option.isSome)
  })
  yield* Effect.provide(Effect.forEach([0, 1, 2], suspend, { concurrency: 3 }), passive)
  yield* Tenant.transact(Effect.gen(function*() {
    for (const id of [0, 2, 4]) yield* callTx("Add", { tuid: [id] })
    yield* callTx("Pay", { tuid: [0] })
    // The odd servers have no state.
    for (const id of [-1, 2, 3, 5]) yield* Cart.castLaterTx("Remind", { n: 1 }, { tuid: [id], id: "a", delay: "1 day" })
    for (const id of [1, 4]) yield* Cart.castTx("Remind", { n: 1 }, { tuid: [id] })
    yield* Mails.add("welcome", { n: 1 }, { onEnd: Cart.continuation("Mailed", { tuid: [0] }) })
    yield* Rows.add(1, { n: 1, note: "x".repeat(2_000) })
  }))
})

export const summarize = (findings: ReadonlyArray<Deployment.Finding>) =>
  findings.map(({ count, kind, name }) => `${count} ${kind} ${name}`).toSorted()
