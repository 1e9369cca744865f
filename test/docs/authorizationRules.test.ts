/** Sends a customer's requests to the authorization rules of the pages: those of the dashboard, and that of the carts. */
import { assert, it } from "@effect/vitest"
import { Effect, type Layer, Logger } from "effect"
import { DgenTest } from "effect-dgen/testing"
import { HttpEffect, HttpRouter, HttpServer } from "effect/http"
import { cast, MUTATION_HEADERS, tuidParam } from "../tools/dashboard/support.ts"
import { markdownBlocks } from "./documents.ts"
import { importCode } from "./importCode.ts"
import { programSource } from "./programs.ts"

const codeOf = (page: string) => markdownBlocks(page).find(({ code }) => code.includes("Dashboard.layer("))!.code

/** Returns the statuses that each cookie gets for the page, for the server of another customer, and for a write. */
const statusesOf = (routes: Layer.Layer<never, never, HttpRouter.HttpRouter>, cookies: ReadonlyArray<string>) =>
  Effect.gen(function*() {
    yield* cast("Add", "private")
    const handle = HttpEffect.toWebHandler(yield* HttpRouter.toHttpEffect(routes))
    const send = (cookie: string, path: string, init?: RequestInit) =>
      Effect.promise(async () => {
        const headers = { ...MUTATION_HEADERS, cookie }
        return (await handle(new Request(`http://shop.example/admin/dgen/${path}`, { ...init, headers }))).status
      })
    return yield* Effect.forEach(cookies, (cookie) =>
      Effect.all([
        send(cookie, ""),
        send(cookie, `api/server?definition=Cart&tuid=${tuidParam("cart", 1)}`),
        send(cookie, "api/mutate", { method: "POST", body: JSON.stringify({ operation: "tenants.pause" }) })
      ]))
  }).pipe(Effect.scoped, Effect.provide([DgenTest.layer(), Logger.layer([])]))

const STRANGERS = ["session=customer", "session=unknown", "session=", "session=__proto__", ""]
const DENIED = STRANGERS.map(() => [401, 401, 401])

const embedded = await importCode(
  "embedded-dashboard",
  `${codeOf("docs/operations/dashboard.md")}\nexport { DashboardLive, sessions }`
)

it.live("the embedded dashboard shows a signed-in customer nothing, and lets support staff only read", () =>
  Effect.gen(function*() {
    for (const role of ["operator", "support", "customer"]) embedded.sessions.set(role, { name: "ada", role })
    const statuses = yield* statusesOf(embedded.DashboardLive, ["session=operator", "session=support", ...STRANGERS])
    assert.deepStrictEqual(statuses, [[200, 200, 200], [200, 200, 403], ...DENIED])
  }))

for (const [setting, value] of Object.entries({ set: "operator", empty: "", unset: undefined })) {
  const { Routes } = await importCode(
    `nextjs-dashboard-${setting}`,
    `const process = ${JSON.stringify({ env: { OPERATOR_SESSION: value } })}
     ${codeOf("docs/how-to/nextjs.md")}\nexport { Routes }`
  )

  it.live(`the dashboard in Next.js admits no customer if OPERATOR_SESSION is ${setting}`, () =>
    Effect.gen(function*() {
      const operator = setting === "set" ? [200, 200, 200] : [401, 401, 401]
      assert.deepStrictEqual(yield* statusesOf(Routes, ["session=operator", ...STRANGERS]), [operator, ...DENIED])
    }))
}

const carts: { readonly Routes: Layer.Layer<never, never, HttpRouter.HttpRouter> } = await importCode(
  "carts-api",
  `${programSource("httpApi").split("const program")[0]}
   export const Routes = Layer.provide(ApiLive, CartHost)`
)

it.live("a customer of the carts API cannot order the cart of another, even with the same name and idempotency key", () =>
  Effect.gen(function*() {
    const handle = HttpEffect.toWebHandler(yield* HttpRouter.toHttpEffect(carts.Routes))
    const post = (token: string, message: string, payload: object) =>
      Effect.promise(async () => {
        const headers = {
          authorization: `Bearer ${token}`,
          "content-type": "application/json",
          "idempotency-key": message
        }
        const init = { method: "POST", headers, body: JSON.stringify(payload) }
        return (await handle(new Request(`http://shop.example/carts/${message}/books`, init))).status
      })
    yield* post("token-of-ada", "add", { sku: "ink" })
    const tokens = ["", "ada", "token-of-bob", "token-of-ada", "token-of-eve"]
    const statuses = yield* Effect.forEach(tokens, (token) => post(token, "order", { address: "1 Main St" }))
    // Status 402 says that the customer's own cart is empty.
    assert.deepStrictEqual(statuses, [401, 401, 402, 200, 402])
  }).pipe(Effect.scoped, Effect.provide([DgenTest.layer(), HttpServer.layerServices, Logger.layer([])])))
