/** Checks that deliveries, stock, orders, charges and emails are consistent. */
import { Effect } from "effect"
import { type DgenServer, Tenant, type Tuple } from "effect-dgen"
import { Mails, Order, type OrderState, Stock, totalCents } from "./definitions.ts"

/**
 * Records from outside the store: delivered quantity by article, charged cents by order, and email text by order and
 * kind.
 */
export interface ExternalRecords {
  readonly delivered: ReadonlyMap<string, number>
  readonly charges: ReadonlyMap<string, number>
  readonly mails: ReadonlyMap<string, string>
}

/** Returns the tuids of all servers of a definition, reading one page at a time. */
const listTuids = Effect.fnUntraced(function*({ list }: typeof Order | typeof Stock) {
  const tuids: Array<Tuple.Tuple> = []
  let cursor: string | undefined
  do {
    const page: DgenServer.Page<Tuple.Tuple> = yield* Tenant.transact(list({ cursor }))
    tuids.push(...page.items)
    cursor = page.cursor
  } while (cursor !== undefined)
  return tuids
})

/** Returns the inconsistencies of one order. */
const checkOrder = (order: OrderState, { mails, charges }: ExternalRecords): ReadonlyArray<string> => {
  const { number, status } = order
  const isFinal = ["paid", "cancelled", "soldOut"].includes(status)
  const charged = charges.get(number)
  const expectedCharge = status === "paid" ? totalCents(order) : undefined
  const isNotified = status === "soldOut" || mails.has(`${number}-end`)
  return [
    ...isFinal ? [] : [`order ${number} is still ${status}`],
    ...charged === expectedCharge
      ? []
      : [`order ${number} is ${status}, but was charged ${charged} cents instead of ${expectedCharge}`],
    ...isNotified ? [] : [`order ${number} is ${status}, but no email was sent`]
  ]
}

/** Returns a description of each inconsistency. The result is empty if all data is consistent. */
export const check = Effect.fnUntraced(function*(records: ExternalRecords) {
  const faults: Array<string> = []
  const paid = new Map<string, OrderState>()
  for (const tuid of yield* listTuids(Order)) {
    const client = yield* Order.client({ tuid })
    const order = (yield* client.state)!
    if (order.status === "paid") paid.set(order.number, order)
    faults.push(...checkOrder(order, records))
    if ((yield* client.queueLength) > 0) faults.push(`order ${order.number} has unhandled messages`)
  }
  for (const number of records.charges.keys()) {
    if (!paid.has(number)) faults.push(`order ${number} was charged, but is not paid`)
  }
  for (const tuid of yield* listTuids(Stock)) {
    const [, article] = tuid as [string, string]
    const client = yield* Stock.client({ tuid })
    const { reserved, available } = (yield* client.state)!
    if ((yield* client.queueLength) > 0) faults.push(`the stock of ${article} has unhandled messages`)
    const delivered = records.delivered.get(article) ?? 0
    const sold = [...paid.values()].filter((order) => order.article === article)
    if (available + sold.reduce((sum, { quantity }) => sum + quantity, 0) !== delivered) {
      faults.push(
        `${article}: ${delivered} were delivered, which does not match ${available} in stock and ${sold.length} paid orders`
      )
    }
    const expected = Object.fromEntries(sold.map(({ number, quantity }) => [number, quantity]))
    if (!recordsEqual(reserved, expected)) faults.push(`${article}: the reservations do not match the paid orders`)
  }
  const mails = yield* Tenant.transact(Mails.counts)
  if (mails.pending + mails.running + mails.dead > 0) faults.push("some emails were not sent")
  return faults
})

const recordsEqual = (a: Readonly<Record<string, number>>, b: Readonly<Record<string, number>>): boolean =>
  Object.keys(a).length === Object.keys(b).length && Object.keys(a).every((name) => a[name] === b[name])
