// The idempotency keys of the casts that an operator sends. If a response is lost, the message may have arrived, so sending it
// again needs the same key, also from a new dialog. Once a cast has been confirmed, its key is forgotten, or the server would drop
// a second message that the operator sends on purpose.
//
// A payload can be secret, so the casts stay in the page's memory, and a reload forgets them.
import { mutate, RequestFailed } from "../../api.ts"
import { createSignal } from "../../signal.ts"

export interface CastMessage {
  readonly definition: string
  readonly tuid: string
  readonly tag: string
  readonly payload: unknown
}

export interface UnansweredCast extends CastMessage {
  readonly idempotencyKey: string
  /** When it was first sent. */
  readonly sentAt: number
}

const MAX_CASTS = 100

/** The casts that were sent and may have arrived, oldest first. */
export const unansweredCasts = createSignal<ReadonlyArray<UnansweredCast>>([])

/** The order of an object's fields does not make it another payload. */
const sortFields = (_: string, value: unknown): unknown =>
  typeof value === "object" && value !== null && !Array.isArray(value)
    ? Object.fromEntries(Object.entries(value).sort(([a], [b]) => a < b ? -1 : 1))
    : value

const identify = ({ definition, payload, tag, tuid }: CastMessage): string =>
  JSON.stringify({ definition, payload, tag, tuid }, sortFields)

export const findUnanswered = (message: CastMessage): UnansweredCast | undefined =>
  unansweredCasts.get().find((cast) => identify(cast) === identify(message))

export const sendCast: typeof mutate = async (body, show) => {
  const message = body as CastMessage
  const earlier = findUnanswered(message)
  // `crypto.randomUUID` does not exist on a page that is served over plain HTTP.
  const idempotencyKey = earlier?.idempotencyKey ??
    `dashboard-${crypto.getRandomValues(new BigUint64Array(2)).join("-")}`
  const forget = () =>
    unansweredCasts.set(unansweredCasts.get().filter((cast) => cast.idempotencyKey !== idempotencyKey))
  if (earlier === undefined) {
    unansweredCasts.set(
      [...unansweredCasts.get(), { ...message, idempotencyKey, sentAt: Date.now() }].slice(-MAX_CASTS)
    )
  }
  try {
    const reply = await mutate({ ...body, idempotencyKey }, show)
    forget()
    return reply
  } catch (cause) {
    // A failure of the store can follow the commit. And a refusal says nothing about an earlier request.
    const isRefused = cause instanceof RequestFailed && cause.answer !== undefined && cause.status < 500
    if (isRefused && earlier === undefined) forget()
    throw cause
  }
}
