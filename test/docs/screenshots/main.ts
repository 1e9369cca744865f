/** Renews the dashboard's screenshots in docs/images. Run it with `npm run screenshots`. */
import { Clock, Effect, Fiber, Layer, Logger } from "effect"
import { SqliteBackend, Tenant } from "effect-dgen"
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { chromium } from "playwright-core"
import { findChromium, whyNoBrowser } from "../../../scripts/chromium.mjs"
import { build } from "../../../scripts/dashboard.mjs"
import { serve } from "../../../src/internal/tools/dashboard/httpServer.ts"
import * as Source from "../../../src/internal/tools/dashboard/source.ts"
import { tracked } from "../../support/idle.ts"
import { pass, withLocalDigest, withManualTime } from "../../support/virtualTime.ts"
import { root } from "../documents.ts"
import { ORDERS, placeOrders, Shipping, Shop } from "./shop.ts"

interface Shot {
  readonly name: string
  readonly route: string
  readonly height: number
  /** A text that the view shows once it has loaded. */
  readonly text: string
  readonly button?: string
}

const WIDTH = 1_280

const shotsOf = (executionId: string): ReadonlyArray<Shot> => [
  { name: "dashboard", route: "overview", height: 876, text: "ApplyCoupon", button: "Last hour" },
  { name: "dashboard-server", route: `server?definition=Order&tuid=[${ORDERS.coupon}]`, height: 812, text: "WINTER" },
  { name: "dashboard-job", route: `job?type="invoices"&id=${ORDERS.invoice}`, height: 600, text: "tax service" },
  { name: "dashboard-execution", route: `execution?workflow=Shipping&id=${executionId}`, height: 845, text: "4711" }
]

const takeScreenshots = async (url: string, nowMillis: number, shots: ReadonlyArray<Shot>) => {
  await using browser = await chromium.launch({ executablePath: findChromium()!, args: ["--no-sandbox"] })
  const page = await browser.newPage({ locale: "en-GB", timezoneId: "UTC" })
  await page.clock.setFixedTime(nowMillis)
  await page.goto(url)
  await page.locator("#main h1").waitFor()
  for (const { button, height, name, route, text } of shots) {
    await page.setViewportSize({ width: WIDTH, height })
    await page.goto(new URL(`#/${route}`, page.url()).href)
    await page.getByText(text).filter({ visible: true }).first().waitFor()
    if (button !== undefined) await page.getByText(button, { exact: true }).click()
    await page.getByText("Loading …").first().waitFor({ state: "detached" })
    // The charts load separately, and show no placeholder meanwhile.
    if (route === "overview") await page.getByText("Longest backlog").waitFor()
    await page.mouse.move(0, 0)
    await page.screenshot({ path: path.join(root, "docs", "images", `${name}.png`) })
  }
}

const program = Effect.gen(function*() {
  const orders = yield* Effect.forkChild(placeOrders)
  yield* pass("3610 seconds")
  yield* Fiber.join(orders)
  const source = yield* Source.make({ values: false, store: "sqlite:shop.db" })
  const { url } = yield* serve({ port: 0, readOnly: false, source })
  const shots = shotsOf(yield* Shipping.executionId({ order: ORDERS.delivery }))
  const nowMillis = yield* Clock.currentTimeMillis
  yield* Effect.promise(() => takeScreenshots(url, nowMillis, shots))
})

if (findChromium() === undefined) throw new Error(whyNoBrowser())
await build()
using folder = fs.mkdtempDisposableSync(path.join(os.tmpdir(), "effect-dgen-screenshots-"))
const Backend = tracked(SqliteBackend.layer({ filename: path.join(folder.path, "shop.db") }))
await program.pipe(
  Effect.scoped,
  Effect.provide(Shop.pipe(Layer.provideMerge(Tenant.layer(["shop"])), Layer.provide(Backend))),
  Effect.provide(Logger.layer([])),
  withLocalDigest,
  withManualTime(Date.UTC(2030, 0, 15, 8, 49)),
  Effect.runPromise
)
