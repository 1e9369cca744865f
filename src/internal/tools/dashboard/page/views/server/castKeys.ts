// Gives each cast that an operator sends an idempotency key, and keeps it until a response arrives (`unanswered.ts`).
import { mutate } from "../../api.ts"
import { makeUnanswered } from "../../unanswered.ts"
import { followCast } from "./castOutcomes.tsx"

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

/** The order of an object's fields does not make it another payload. */
const sortFields = (_: string, value: unknown): unknown =>
  typeof value === "object" && value !== null && !Array.isArray(value)
    ? Object.fromEntries(Object.entries(value).sort(([a], [b]) => a < b ? -1 : 1))
    : value

const identify = ({ definition, payload, tag, tuid }: CastMessage): string =>
  JSON.stringify({ definition, payload, tag, tuid }, sortFields)

export const unansweredCasts = makeUnanswered<CastMessage, UnansweredCast>(identify)

export const sendCast: typeof mutate = (body, show) => {
  // `crypto.randomUUID` does not exist on a page that is served over plain HTTP.
  const newKey = `dashboard-${crypto.getRandomValues(new BigUint64Array(2)).join("-")}`
  const cast = { ...body as CastMessage, idempotencyKey: newKey, sentAt: Date.now() }
  return unansweredCasts.send(cast, async (sent) => {
    const reply = await mutate({ ...body, idempotencyKey: sent.idempotencyKey }, show)
    followCast(sent)
    return reply
  })
}
