/** The routes of a colleague who does not use Effect. */
import { DgenPromise } from "effect-dgen/promise"
import { Hono } from "hono"
import { bodyLimit } from "hono/body-limit"
import { timingSafeEqual } from "hono/utils/buffer"
import { readFile } from "node:fs/promises"
import { dgen } from "./app.ts"
import { Paid } from "./checkout.ts"
import { Checkout } from "./show.ts"

const secret = process.env["WEBHOOK_SECRET"]
if (!secret) throw new Error("Set WEBHOOK_SECRET to the secret that the payment provider sends with its reports.")

export const routes = new Hono()
  .get("/", async (c) => c.html(await readFile(new URL("index.html", import.meta.url), "utf8")))
  .post("/webhook", bodyLimit({ maxSize: 1_000_000, onError: (c) => c.body(null, 413) }), async (c) => {
    if (!await timingSafeEqual(c.req.header("secret") ?? "", secret)) return c.body(null, 401)
    const report = await c.req.json<{ token?: unknown; paid?: unknown } | null>().catch(() => undefined)
    if (typeof report?.token !== "string" || typeof report.paid !== "boolean") return c.body(null, 400)
    await dgen.workflow(Checkout).succeed(Paid, { token: report.token, value: report.paid })
    return c.body(null, 204)
  })
  .onError((error) => {
    console.error(error)
    return new Response(null, { status: DgenPromise.httpStatus(error) })
  })
