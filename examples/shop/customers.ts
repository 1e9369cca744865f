/** Simulated customers. They order over HTTP and retry each request until its outcome is known. */
import { Effect, Option, Schedule } from "effect"
import { DgenProxy } from "effect-dgen"
import { HttpClient, HttpClientRequest } from "effect/http"
import { HttpApiClient } from "effect/http-api"
import { Shop, SUPPLIER_TOKEN } from "./protocols.ts"

/** A customer with one order. A customer without a card never pays. */
export interface Customer {
  readonly number: string
  readonly article: string
  readonly quantity: number
  readonly card: string | undefined
}

/** Errors that are final. After any other error the outcome of the request is unknown. */
const BUSINESS_ERRORS: ReadonlySet<string> = new Set(["Declined", "NotPayable"])

/**
 * Retries a request until it succeeds or fails with a business error, which yields `None`. All requests are idempotent.
 */
const withRetry = <A, E extends { readonly _tag: string }, R>(request: Effect.Effect<A, E, R>) =>
  request.pipe(
    Effect.retry({ schedule: Schedule.spaced("100 millis"), while: ({ _tag }) => !BUSINESS_ERRORS.has(_tag) }),
    Effect.option
  )

/** Creates an HTTP client that authenticates as a supplier. */
const supplierClient = (url: string) =>
  HttpApiClient.make(Shop, {
    baseUrl: url,
    transformClient: HttpClient.mapRequest(HttpClientRequest.bearerToken(SUPPLIER_TOKEN))
  })

/** Reports a delivery. The idempotency key ensures that it is counted once, even if the request is retried. */
export const deliver = Effect.fnUntraced(function*(url: string, article: string, quantity: number) {
  const shop = yield* supplierClient(url)
  const request = shop.stock.Deliver({ params: { tuid: article }, payload: { quantity } })
  yield* withRetry(DgenProxy.withIdempotencyKey(request, `delivery-${article}`))
})

/** Returns whether an order status is final. */
const isFinal = (status: string) => ["paid", "cancelled", "soldOut"].includes(status)

/** Places an order, tries to pay if the customer has a card, and returns the order's final status. */
export const buy = Effect.fnUntraced(function*(url: string, { article, card, number, quantity }: Customer) {
  const { orders } = yield* HttpApiClient.make(Shop, { baseUrl: url })
  const params = { tuid: number }
  yield* withRetry(orders.Place({ params, payload: { article, quantity, email: `${number}@example.org` } }))
  if (card !== undefined) yield* withRetry(orders.Pay({ params, payload: { card } }))
  const status = Effect.map(withRetry(orders.GetStatus({ params })), Option.getOrThrow)
  return yield* Effect.repeat(status, { schedule: Schedule.spaced("50 millis"), until: isFinal })
})
