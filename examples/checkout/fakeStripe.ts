/**
 * An imitation of the five requests that the example sends to Stripe. The real SDK talks to it through `fetch`. Its
 * other methods play the customer and the banks. It remembers no idempotency keys, because the example relies on none.
 */
import { Stripe } from "stripe"

export const WEBHOOK_SECRET = "whsec_fake"

export type Method = "card" | "declined card" | "card with 3-D Secure" | "debit"

export interface Intent {
  readonly id: string
  readonly client_secret: string
  readonly amount: number
  readonly capture_method: string
  readonly metadata: { readonly orderId?: string }
  status: Stripe.PaymentIntent.Status
  /** Stripe keeps these two on the charge. Neither changes the status, which stays "succeeded". */
  refunded: number
  dispute?: "open" | "won" | "lost"
}

const refuse = (code: string, message: string, status = 400) =>
  Response.json({ error: { type: "invalid_request_error", code, message } }, { status })

const wrongStatus = ({ status }: Intent) =>
  refuse("payment_intent_unexpected_state", `The PaymentIntent has the status ${status}.`)

export class FakeStripe {
  readonly intents = new Map<string, Intent>()
  /** The events that wait for their delivery to the webhook. */
  readonly events: Array<{ readonly type: Stripe.Event.Type; readonly data: { readonly object: object } }> = []
  #lastId = 0

  readonly fetch = async (url: string | URL | Request, init?: RequestInit): Promise<Response> => {
    const params = new URLSearchParams(String(init?.body ?? ""))
    const { pathname, searchParams } = new URL(String(url))
    const [resource, id, action] = pathname.split("/").slice(2)
    if (resource === "payment_intents" && id === undefined) return this.#create(params)
    const intent = this.intents.get(id ?? params.get("payment_intent") ?? "")
    if (intent === undefined) return refuse("resource_missing", "There is no such PaymentIntent.", 404)
    if (resource === "refunds") return this.#refund(intent, params)
    if (action === "capture") return this.#capture(intent)
    if (action === "cancel") return this.#cancel(intent)
    if (searchParams.get("expand[0]") !== "latest_charge") return Response.json(intent)
    const charge = intent.status === "succeeded" ? { refunded: intent.refunded === intent.amount } : null
    return Response.json({ ...intent, latest_charge: charge })
  }

  #create(params: URLSearchParams) {
    const amount = Number(params.get("amount"))
    if (!Number.isInteger(amount)) return refuse("parameter_invalid_integer", "The amount is not an integer.")
    if (amount < 50) return refuse("amount_too_small", "The amount must be at least 50 cents.")
    const id = `pi_${++this.#lastId}`
    const orderId = params.get("metadata[orderId]")
    this.intents.set(id, {
      id,
      client_secret: `${id}_secret_fake`,
      amount,
      capture_method: params.get("capture_method") ?? "automatic_async",
      metadata: orderId === null ? {} : { orderId },
      status: "requires_payment_method",
      refunded: 0
    })
    return Response.json(this.intents.get(id))
  }

  #capture(intent: Intent) {
    if (intent.status !== "requires_capture") return wrongStatus(intent)
    this.#change(intent, "succeeded", "payment_intent.succeeded")
    return Response.json(intent)
  }

  #cancel(intent: Intent) {
    if (!intent.status.startsWith("requires_")) return wrongStatus(intent)
    this.#change(intent, "canceled", "payment_intent.canceled")
    return Response.json(intent)
  }

  #refund(intent: Intent, params: URLSearchParams) {
    if (intent.status !== "succeeded") return wrongStatus(intent)
    if (intent.dispute === "open" || intent.dispute === "lost") return refuse("charge_disputed", "It is disputed.")
    const left = intent.amount - intent.refunded
    if (left === 0) return refuse("charge_already_refunded", "The charge has already been refunded.")
    const amount = Number(params.get("amount") ?? left)
    if (amount > left) return refuse("amount_too_large", "The refund is larger than the rest of the charge.")
    intent.refunded += amount
    return Response.json({ id: `re_${++this.#lastId}`, amount, payment_intent: intent.id, status: "pending" })
  }

  /** The customer pays in the browser. That does nothing if the PaymentIntent is paid or cancelled. */
  confirm(clientSecret: string, method: Method): Intent {
    const intent = this.intents.get(clientSecret.split("_secret_")[0]!)!
    if (intent.status !== "requires_payment_method") return intent
    if (method === "card") this.#accept(intent)
    else if (method === "debit") this.#change(intent, "processing", "payment_intent.processing")
    else if (method === "declined card") this.#decline(intent)
    else this.#change(intent, "requires_action", "payment_intent.requires_action")
    return intent
  }

  /** The customer completes 3-D Secure. That does nothing if the PaymentIntent has been cancelled meanwhile. */
  authenticate(intent: Intent): void {
    if (intent.status === "requires_action") this.#accept(intent)
  }

  endDebit(intent: Intent, outcome: "succeeds" | "fails"): void {
    if (outcome === "succeeds") this.#accept(intent)
    else this.#decline(intent)
  }

  expireHold(intent: Intent): void {
    if (intent.status === "requires_capture") this.#change(intent, "canceled", "payment_intent.canceled")
  }

  /** The customer's bank returns a refund that Stripe had accepted. */
  failRefund(intent: Intent): void {
    intent.refunded = 0
    this.#emit("refund.failed", { id: `re_${++this.#lastId}`, payment_intent: intent.id })
  }

  /** The customer's bank takes the money back. The shop gets it again only if it wins the dispute. */
  setDispute(intent: Intent, dispute: "open" | "won" | "lost"): void {
    intent.dispute = dispute
    const type = dispute === "open" ? "charge.dispute.created" : "charge.dispute.closed"
    this.#emit(type, { id: `du_${intent.id}`, payment_intent: intent.id })
  }

  #accept(intent: Intent) {
    if (intent.capture_method !== "manual") this.#change(intent, "succeeded", "payment_intent.succeeded")
    else this.#change(intent, "requires_capture", "payment_intent.amount_capturable_updated")
  }

  #decline(intent: Intent) {
    this.#change(intent, "requires_payment_method", "payment_intent.payment_failed")
  }

  #change(intent: Intent, status: Intent["status"], type: Stripe.Event.Type) {
    intent.status = status
    this.#emit(type, intent)
  }

  #emit(type: Stripe.Event.Type, object: object) {
    this.events.push({ type, data: { object: { ...object } } })
  }
}

/** Returns the real SDK, which sends its requests to `fetch`. */
export const connect = (fetch: FakeStripe["fetch"]) =>
  new Stripe("sk_test_fake", { httpClient: Stripe.createFetchHttpClient(fetch), maxNetworkRetries: 0 })

/** Returns the request with which Stripe would deliver an event. */
export const webhookRequest = (event: object, secret = WEBHOOK_SECRET) => {
  const payload = JSON.stringify(event)
  const headers = { "stripe-signature": Stripe.webhooks.generateTestHeaderString({ payload, secret }) }
  return new Request("http://shop/webhook", { method: "POST", headers, body: payload })
}

/** Returns the cents that the customer has paid and not got back. A hold and a debit in progress count as paid. */
export const centsPaid = ({ amount, dispute, refunded, status }: Intent) => {
  if (status !== "succeeded" && status !== "requires_capture" && status !== "processing") return 0
  return amount - refunded - (dispute === "open" || dispute === "lost" ? amount : 0)
}
