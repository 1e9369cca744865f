/**
 * Browser fixtures: one Chromium instance per test file and a new page per test. Each page records its console messages
 * and requests, so that tests can assert that the dashboard logs nothing and contacts only its own origin.
 * Each test has an empty store: in memory, or on PostgreSQL in the project `browser-postgres`.
 */
import { it } from "@effect/vitest"
import { Effect, Layer, Logger } from "effect"
import { MemoryBackend, PostgresBackend, Tenant } from "effect-dgen"
import { randomUUID } from "node:crypto"
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { type BrowserContext, type BrowserContextOptions, chromium, type Page } from "playwright-core"
import { afterAll, beforeAll, inject } from "vitest"
import { findChromium, whyNoBrowser } from "../../../scripts/chromium.mjs"
import { temporaryDatabase } from "../../backend/postgres/sharedServer.ts"
import { type DashboardTestServices, serve, type ServeOptions } from "./support.ts"

const CHROMIUM_ARGS = [
  "--headless",
  "--no-sandbox",
  "--disable-gpu",
  "--disable-quic",
  "--no-first-run",
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync",
  // Simulates DNS rebinding: an attacker's host name that resolves to this machine.
  "--host-resolver-rules=MAP rebound.test 127.0.0.1"
]

/** Some tests visit dozens of views, which takes minutes on a loaded machine. */
const TEST_TIMEOUT_MILLIS = 300_000

const ACTION_TIMEOUT_MILLIS = 100_000

const VIEWPORT = { width: 1280, height: 900 }

const skipReason = whyNoBrowser()

let context: BrowserContext | undefined

/** The database of the file's tests, if they run on PostgreSQL. */
let postgresUrl: string | undefined

const emptyStore = () =>
  postgresUrl === undefined
    ? MemoryBackend.layer
    : PostgresBackend.layer({ url: postgresUrl, schema: `test_${randomUUID().slice(-12)}` })

/** Starts the browser before the tests of a file and closes it after them. */
export const useBrowser = (): void => {
  if (skipReason !== undefined) return
  if (inject("store") === "postgres") postgresUrl = temporaryDatabase().url
  const profile = fs.mkdtempSync(path.join(os.tmpdir(), "effect-dgen-chromium-"))
  beforeAll(async () => {
    const options = { executablePath: findChromium()!, headless: true, args: CHROMIUM_ARGS }
    context = await chromium.launchPersistentContext(profile, { ...options, viewport: VIEWPORT })
    context.setDefaultTimeout(ACTION_TIMEOUT_MILLIS)
  })
  afterAll(async () => {
    await context?.close()
    fs.rmSync(profile, { recursive: true, force: true })
  })
}

const tagged = (tags: Array<string>) => (title: string, body: Effect.Effect<void, unknown, DashboardTestServices>) =>
  skipReason === undefined
    ? it.live(title, () =>
      body.pipe(
        Effect.scoped,
        Effect.provide(Tenant.layer(["shop", "live"]).pipe(Layer.provideMerge(emptyStore()))),
        Effect.provide(Logger.layer([]))
      ), { tags, timeout: TEST_TIMEOUT_MILLIS })
    : it.skip(`${title}: ${skipReason}`, () => {})

/** Defines a test that needs a browser. If none is available, skips the test and adds the reason to its title. */
export const browserTest = Object.assign(tagged([]), { nightly: tagged(["nightly"]) })

/** Runs Playwright calls as an effect. */
export const browse = <A>(use: () => Promise<A>) => Effect.promise(use)

/** A page with its recorded console messages and request URLs. */
export interface RecordedPage {
  readonly page: Page
  readonly consoleMessages: Array<string>
  readonly requestedUrls: Array<string>
}

const newPageIn = (owner: BrowserContext) =>
  Effect.acquireRelease(
    browse(async (): Promise<RecordedPage> => {
      const page = await owner.newPage()
      const consoleMessages: Array<string> = []
      const requestedUrls: Array<string> = []
      page.on("console", (message) => consoleMessages.push(message.text()))
      page.on("pageerror", (error) => consoleMessages.push(error.message))
      page.on("request", (request) => requestedUrls.push(request.url()))
      return { page, consoleMessages, requestedUrls }
    }),
    ({ page }) => browse(() => page.close())
  )

export const newPage = Effect.suspend(() => newPageIn(context!))

const newPageInContext = (options: BrowserContextOptions) =>
  Effect.acquireRelease(
    browse(async () => {
      const isolated = await context!.browser()!.newContext({ viewport: VIEWPORT, ...options })
      isolated.setDefaultTimeout(ACTION_TIMEOUT_MILLIS)
      return isolated
    }),
    (isolated) => browse(() => isolated.close())
  ).pipe(Effect.flatMap(newPageIn))

/** A page in its own browser context. `page.clock` needs one, because it changes the clock of the whole context for good. */
export const newIsolatedPage = newPageInContext({})

export const newPageInZone = (timezoneId: string) => newPageInContext({ timezoneId })

/** Returns an expression that opens a route, and resolves once its view has replaced the previous one. */
export const changeRoute = (route: string): string => `new Promise((resolve) => {
    const previous = location.href
    // The page's own listener runs first, and schedules the rendering before this timer.
    addEventListener("hashchange", () => setTimeout(resolve), { once: true })
    location.hash = ${JSON.stringify(`#/${route}`)}
    if (location.href === previous) resolve()
  })`

/** Opens a route, and waits until its view has loaded. */
const navigate = async (page: Page, route: string) => {
  await page.evaluate(changeRoute(route))
  await page.locator("#main h1").waitFor()
  await page.getByText("Loading …").first().waitFor({ state: "detached" })
}

/** Serves the dashboard of the test's tenant and opens it in a new, signed-in page. */
export const openPage = (options: ServeOptions = {}, makePage = newPage) =>
  Effect.gen(function*() {
    const served = yield* serve(options)
    const recorded = yield* makePage
    yield* browse(() => recorded.page.goto(served.url).then(() => recorded.page.locator("#main > *").first().waitFor()))
    return {
      ...served,
      ...recorded,
      navigate: (route: string) => browse(() => navigate(recorded.page, route))
    }
  })
