/** The routes of a colleague who does not use Effect. */
import { DgenPromise } from "effect-dgen/promise"
import { Hono } from "hono"
import { bodyLimit } from "hono/body-limit"
import { readFile } from "node:fs/promises"
import { dgen } from "./app.ts"
import { Paid } from "./checkout.ts"
import { Order } from "./order.ts"
import { Checkout } from "./show.ts"

export const routes = new Hono()
  .get("/", async (c) => c.html(await readFile(new URL("index.html", import.meta.url), "utf8")))
  .get("/orders", async (c) => {
    const { items } = await dgen.transact(Order.list({ prefix: [c.req.query("user") ?? ""], states: true }))
    return c.json(items.map(({ state, tuid: [, show, id] }) => ({ show, id, ...state })))
  })
  .post("/webhook", bodyLimit({ maxSize: 1_000_000, onError: (c) => c.body(null, 413) }), async (c) => {
    if (c.req.header("secret") !== process.env["WEBHOOK_SECRET"]) return c.body(null, 401)
    const { paid, token } = await c.req.json<{ paid: boolean; token: string }>()
    await dgen.workflow(Checkout).succeed(Paid, { token, value: paid })
    return c.body(null, 204)
  })
  .onError((error) => {
    console.error(error)
    return new Response(null, { status: DgenPromise.httpStatus(error) })
  })
