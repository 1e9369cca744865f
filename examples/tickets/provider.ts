/**
 * A fake payment provider. A third of its answers are errors, some of them after it has charged the card. It reports each
 * charge to the webhook, and repeats the report until it is accepted. The card "stolen" is declined.
 */
import { Hono } from "hono"
import { setTimeout } from "node:timers/promises"

export const makeProvider = (secret: string, webhookUrl: () => string) => {
  /** Whether each payment was charged, by its id. */
  const charges = new Map<string, boolean>()

  const report = async (body: string): Promise<void> => {
    await setTimeout(Math.random() * 500)
    const response = await fetch(webhookUrl(), { method: "POST", headers: { secret }, body }).catch(() => undefined)
    if (!response?.ok) await report(body)
  }

  return new Hono()
    .post("/charge", async (c) => {
      const { card, id, token } = await c.req.json<{ card: string; id: string; token: string }>()
      if (Math.random() < 1 / 6) return c.body(null, 503)
      if (!charges.has(id)) {
        charges.set(id, card !== "stolen")
        void report(JSON.stringify({ token, paid: charges.get(id) }))
      }
      return c.body(null, Math.random() < 1 / 5 ? 504 : 202)
    })
    .post("/cancel", async (c) => {
      charges.set((await c.req.json<{ id: string }>()).id, false)
      return c.body(null, 204)
    })
    .get("/charged", (c) => c.json([...charges].flatMap(([id, paid]) => paid ? [id] : [])))
}
