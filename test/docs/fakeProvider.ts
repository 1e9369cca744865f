/**
 * The other party of every recipe that calls out: a payment provider behind a `fetch` that runs in virtual time.
 *
 * - A request to any path but the two below is a charge. It takes effect once per `Idempotency-Key`, for a day.
 * - `GET /charges?key=` searches for charges, and `POST /charges/ID/cancel` refunds one. Both always answer.
 */
import { Clock, Duration, Effect } from "effect"

/**
 * What becomes of a charge:
 *
 * - `hangs`: it takes effect, and gets no answer.
 * - `is late`: it takes effect after 45 seconds, even if its sender has given up.
 * - A number is a status without any effect. A redirect points to `INTERNAL_URL`.
 */
export type Behaviour = "accepts" | "hangs" | "is late" | 301 | 307 | 400 | 429 | 503

export const PROVIDER_URL = "https://provider.example"
const INTERNAL_URL = "http://10.0.0.1/admin"
const KEY_MILLIS = Duration.toMillis("1 day")

interface Charge {
  readonly id: string
  readonly key: string
  readonly body: string
  readonly atMillis: number
  isRefunded: boolean
}

/** Each charge request gets the next behaviour of `script`, whose last one repeats. */
export const makeProvider = Effect.fnUntraced(function*(...script: ReadonlyArray<Behaviour>) {
  const run = Effect.runPromiseWith(yield* Effect.context())
  const clock = yield* Clock.Clock
  const charges: Array<Charge> = []
  const requests: Array<{ readonly url: string; readonly atMillis: number }> = []
  let cancelError: string | undefined

  const apply = (key: string, body: string) => {
    const atMillis = clock.currentTimeMillisUnsafe()
    const known = charges.find((charge) => charge.key === key && atMillis - charge.atMillis < KEY_MILLIS)
    if (known === undefined) charges.push({ id: `${charges.length}`, key, body, atMillis, isRefunded: false })
    return Response.json(known ?? charges.at(-1))
  }

  const answerCharge = async (request: Request): Promise<Response> => {
    const behaviour = script[Math.min(requests.length, script.length - 1)]!
    requests.push({ url: request.url, atMillis: clock.currentTimeMillisUnsafe() })
    if ((behaviour === 301 || behaviour === 307) && request.redirect === "follow") {
      requests.push({ url: INTERNAL_URL, atMillis: clock.currentTimeMillisUnsafe() })
      return Response.json({ id: "internal" })
    }
    if (typeof behaviour === "number") return new Response(null, { status: behaviour })
    const body = await request.text()
    if (behaviour === "is late") await run(Effect.sleep("45 seconds"))
    const response = apply(request.headers.get("idempotency-key") ?? crypto.randomUUID(), body)
    return behaviour === "hangs" ? new Promise(() => {}) : response
  }

  const fetch: typeof globalThis.fetch = async (input, init) => {
    const request = new Request(input, init)
    const { pathname, searchParams } = new URL(request.url)
    if (searchParams.has("key")) return Response.json(charges.filter(({ key }) => key === searchParams.get("key")))
    const [, id] = /^\/charges\/(\d+)\/cancel$/.exec(pathname) ?? []
    if (id === undefined) return answerCharge(request)
    if (cancelError !== undefined) return Response.json({ error: cancelError }, { status: 400 })
    charges[Number(id)]!.isRefunded = true
    return new Response(null, { status: 204 })
  }

  const post = (path: string, key: string, body = "") =>
    Effect.promise(() =>
      fetch(PROVIDER_URL + path, { method: "POST", redirect: "manual", headers: { "idempotency-key": key }, body })
    )

  return {
    fetch,
    charges,
    requests,
    /** The number of charges that are not refunded. */
    charged: () => charges.filter(({ isRefunded }) => !isRefunded).length,
    /** Answers every later cancellation with the status 400 and this error. */
    refuseCancellations: (error: string) => void (cancelError = error),
    redirectsFollowed: () => requests.filter(({ url }) => url === INTERNAL_URL).length,
    /** For recipes that hide their requests behind a service. Returns the charge's id, or `undefined` after a 400. */
    charge: Effect.fnUntraced(function*(key: string, body?: string) {
      const { ok, status } = yield* post("/charges", key, body)
      if (status === 400) return undefined
      return ok
        ? charges.findLast((charge) => charge.key === key)!.id
        : yield* Effect.fail(new Error(`status ${status}`))
    }),
    find: (key: string) => Effect.sync(() => charges.find((charge) => charge.key === key)?.id),
    refund: (id: string, key: string) => Effect.asVoid(post(`/charges/${id}/cancel`, key))
  }
})

export type Provider = Effect.Success<ReturnType<typeof makeProvider>>
