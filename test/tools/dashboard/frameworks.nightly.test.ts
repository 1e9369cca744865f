/** The dashboard behind fetch-style handlers that remove a prefix, normalise slashes and drop `content-encoding`. */
import { assert } from "@effect/vitest"
import { serve } from "@hono/node-server"
import { Effect } from "effect"
import { Dashboard } from "effect-dgen"
import { HttpEffect, HttpRouter } from "effect/http"
import { once } from "node:events"
import type { AddressInfo } from "node:net"
import { browse, browserTest, newPage, useBrowser } from "./browser.ts"

useBrowser()

const SET_UPS = [
  ["removes trailing slashes", "/dgen", "/app", (path: string) => path.replace(/\/$/, "")],
  ["adds trailing slashes", "/dgen", "/app", (path: string) => path.replace(/\/\w+$/, "$&/")],
  ["removes the whole path", "/", "/app/dgen", (path: string) => path]
] as const

for (const [behaviour, path, prefix, normalize] of SET_UPS) {
  browserTest(
    `the dashboard loads behind a framework that ${behaviour}`,
    Effect.gen(function*() {
      const routes = Dashboard.layer({ path, authorize: () => Effect.succeed(true) })
      const handler = HttpEffect.toWebHandler(yield* HttpRouter.toHttpEffect(routes))
      const fetch = async (request: Request) => {
        const { host, origin, pathname, search } = new URL(request.url)
        if (normalize(pathname) !== pathname) return Response.redirect(origin + normalize(pathname) + search, 308)
        if (!pathname.startsWith(prefix)) return new Response(null, { status: 404 })
        const headers = { ...Object.fromEntries(request.headers), host: "inner", "x-forwarded-host": host }
        const response = await handler(
          new Request(`http://inner${pathname.slice(prefix.length)}${search}`, { headers })
        )
        response.headers.delete("content-encoding")
        return response
      }
      const server = serve({ fetch, port: 0, hostname: "127.0.0.1", overrideGlobalObjects: false })
      yield* Effect.addFinalizer(() => Effect.sync(() => server.close()))
      yield* browse(() => once(server, "listening"))
      const { page } = yield* newPage
      yield* browse(async () => {
        await page.goto(`http://127.0.0.1:${(server.address() as AddressInfo).port}/app/dgen`)
        await page.locator(".tile time").first().waitFor()
        assert.isAbove(await page.evaluate<number>("document.styleSheets[0].cssRules.length"), 0)
      })
    })
  )
}
