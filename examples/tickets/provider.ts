/**
 * A fake payment provider. A third of its answers are errors, some of them after it has charged the card. It reports each
 * charge to the webhook, and repeats the report until it is accepted. The card "stolen" is declined.
 */
import { Hono } from "hono"
import { setTimeout } from "node:timers/promises"

export const makeProvider = (secret: string, webhookUrl: () => string) => {
  /** The id of a charge is its index. */
  const charges: Array<{ id: string; key: string | undefined; order: string; paid: boolean }> = []

  const report = async (body: string): Promise<void> => {
    await setTimeout(Math.random() * 500)
    const response = await fetch(webhookUrl(), { method: "POST", headers: { secret }, body }).catch(() => undefined)
    if (!response?.ok) await report(body)
  }

  return new Hono()
    .post("/charges", async (c) => {
      const { card, order, token } = await c.req.json<{ card: string; order: string; token: string }>()
      if (Math.random() < 1 / 6) return c.body(null, 503)
      const key = c.req.header("idempotency-key")
      let charge = charges.find((charge) => charge.key === key)
      if (charge === undefined) {
        charges.push(charge = { id: `${charges.length}`, key, order, paid: card !== "stolen" })
        void report(JSON.stringify({ token, paid: charge.paid }))
      }
      return Math.random() < 1 / 5 ? c.body(null, 504) : c.json(charge, 202)
    })
    .get("/charges", (c) => c.json(charges.filter(({ key }) => key === c.req.query("key"))))
    .post("/charges/:id/cancel", (c) => {
      const charge = charges[Number(c.req.param("id"))]!
      if (!charge.paid) return c.json({ error: "nothing to cancel" }, 400)
      charge.paid = false
      return c.body(null, 204)
    })
    .get("/charged", (c) => c.json(charges.flatMap(({ order, paid }) => paid ? [order] : [])))
}
