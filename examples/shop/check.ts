/** Whether the books agree: what was delivered, what is left, kept and paid, what the bank took, and what was mailed. */
import { Effect } from "effect"
import { type DgenServer, Tenant, type Tuple } from "effect-dgen"
import { totalCents, Mails, Order, type OrderState, Stock } from "./definitions.ts"

/** What the world outside knows: pieces by article, cents by order, texts by order and kind. */
export interface ExternalRecords {
  readonly delivered: ReadonlyMap<string, number>
  readonly charges: ReadonlyMap<string, number>
  readonly mails: ReadonlyMap<string, string>
}

/** The keys of all servers of a definition, page by page. */
const listTuids = Effect.fnUntraced(function*({ list }: Pick<typeof Order, "list">) {
  const tuids: Array<Tuple.Tuple> = []
  let cursor: Tuple.Tuple | undefined
  do {
    const page: DgenServer.Page<Tuple.Tuple, Tuple.Tuple> = yield* Tenant.transact(list({ cursor }))
    tuids.push(...page.items)
    cursor = page.cursor
  } while (cursor !== undefined)
  return tuids
})

/** What is wrong with an order, if anything is. */
const checkOrder = (order: OrderState, { mails, charges }: ExternalRecords): ReadonlyArray<string> => {
  const { number, status } = order
  const isFinal = ["paid", "cancelled", "soldOut"].includes(status)
  const charged = charges.get(number)
  const expectedCharge = status === "paid" ? totalCents(order) : undefined
  const isNotified = status === "soldOut" || mails.has(`${number}-end`)
  return [
    ...isFinal ? [] : [`order ${number} is not over, but ${status}`],
    ...charged === expectedCharge ? [] : [`order ${number} is ${status}, and the bank took ${charged} cents, not ${expectedCharge}`],
    ...isNotified ? [] : [`order ${number} is ${status}, and nobody was told`]
  ]
}

/** All that does not agree; nothing, if the shop is as good as its word. */
export const check = Effect.fnUntraced(function*(records: ExternalRecords) {
  const faults: Array<string> = []
  const paid = new Map<string, OrderState>()
  for (const tuid of yield* listTuids(Order)) {
    const client = yield* Order.client({ tuid })
    const order = (yield* client.state)!
    if (order.status === "paid") paid.set(order.number, order)
    faults.push(...checkOrder(order, records))
    if ((yield* client.queueLength) > 0) faults.push(`order ${order.number} has messages that nobody handled`)
  }
  for (const number of records.charges.keys()) {
    if (!paid.has(number)) faults.push(`the bank took money for order ${number}, which is not paid`)
  }
  for (const tuid of yield* listTuids(Stock)) {
    const [, article] = tuid as [string, string]
    const client = yield* Stock.client({ tuid })
    const { kept, left } = (yield* client.state)!
    if ((yield* client.queueLength) > 0) faults.push(`the stock of ${article} has messages that nobody handled`)
    const delivered = records.delivered.get(article) ?? 0
    const sold = [...paid.values()].filter((order) => order.article === article)
    if (left + sold.reduce((sum, { pieces }) => sum + pieces, 0) !== delivered) {
      faults.push(
        `of ${article} ${delivered} pieces were delivered, but ${left} are left and ${sold.length} orders paid`
      )
    }
    const expected = Object.fromEntries(sold.map(({ number, pieces }) => [number, pieces]))
    if (!recordsEqual(kept, expected)) faults.push(`of ${article} pieces are kept for other orders than those that are paid`)
  }
  const mails = yield* Tenant.transact(Mails.counts)
  if (mails.pending + mails.running + mails.dead > 0) faults.push("mails were written and not sent")
  return faults
})

const recordsEqual = (a: Readonly<Record<string, number>>, b: Readonly<Record<string, number>>): boolean =>
  Object.keys(a).length === Object.keys(b).length && Object.keys(a).every((name) => a[name] === b[name])
