/** A bulk operation in Chromium, behind nginx. */
import { assert } from "@effect/vitest"
import { Array as Arr, Effect } from "effect"
import { Tenant } from "effect-dgen"
import * as http from "node:http"
import type { AddressInfo } from "node:net"
import { it } from "vitest"
import { isNginxInstalled, startNginx } from "../../adapters/proxy/nginx.ts"
import { controlledProcess } from "../../support/commits.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { browse, browserTest, changeRoute, newPage, useBrowser } from "./browser.ts"
import { Letters, serve } from "./support.ts"

useBrowser()

const nginxTest = isNginxInstalled
  ? browserTest
  : (title: string) => it.skip(`${title}: nginx is not installed`, () => {})

const CLOSES_SILENT_REQUESTS = "proxy_read_timeout 6s;"

/** Sends a request that gets no answer through a proxy with the same timeout, and waits until the proxy has closed it. */
const untilSilentRequestIsClosed = Effect.gen(function*() {
  const server = http.createServer(({ url }, response) => url === "/" && response.end())
  yield* Effect.acquireRelease(
    Effect.callback((resume) => void server.listen(0, "127.0.0.1", () => resume(Effect.void))),
    () => Effect.sync(() => server.close().closeAllConnections())
  )
  const upstream = `http://127.0.0.1:${(server.address() as AddressInfo).port}`
  const proxy = yield* startNginx(temporaryFolder(), upstream, `${CLOSES_SILENT_REQUESTS} error_log stderr crit;`)
  assert.strictEqual((yield* Effect.promise(() => fetch(`${proxy}/silent`))).status, 504)
})

nginxTest(
  "behind a proxy that closes silent requests, a bulk operation shows its progress, also in the audit view, and then its result",
  Effect.gen(function*() {
    const ids = [...Arr.makeBy(299, (n) => `early-${n}`), "last-job"]
    for (const id of ids) yield* Tenant.transact(Letters.add(id, { text: "" }))
    const other = yield* controlledProcess
    const { origin, url } = yield* other.run(serve())
    const proxy = yield* startNginx(temporaryFolder(), origin, CLOSES_SILENT_REQUESTS)
    const held = yield* other.hold("last-job")
    const { consoleMessages, page } = yield* newPage
    const toasts = page.getByRole("status")
    yield* browse(async () => {
      await page.goto(url.replace(origin, proxy))
      await page.locator("#main h1").waitFor()
      await page.evaluate(changeRoute("jobs?type=letters&state=pending"))
      await page.getByRole("button", { name: "Remove all" }).click()
      await page.getByRole("dialog").getByRole("button", { name: "Remove all" }).click()
      await toasts.getByText(/^Removed [12]\d\d jobs of type "letters"\.$/).waitFor()
      await toasts.getByRole("progressbar").waitFor()
      await page.evaluate(changeRoute("audit"))
    })
    yield* untilSilentRequestIsClosed
    yield* browse(() => page.getByText(/running, or cut off: at least [12]\d\d changed/).waitFor())
    yield* held.release
    yield* browse(async () => {
      await toasts.getByText(`Removed 300 jobs of type "letters".`).waitFor()
      await toasts.getByRole("button", { name: "Close" }).click()
      await toasts.getByText(`Removed 300 jobs of type "letters".`).waitFor({ state: "detached" })
    })
    assert.isEmpty(consoleMessages)
  })
)
