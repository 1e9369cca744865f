/** Tests in a real browser what all views share: the dialogs, the user's permissions, and the times. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, type Scope } from "effect"
import { Admin, Dashboard, Tenant } from "effect-dgen"
import { HttpEffect, HttpRouter, type HttpServerRequest } from "effect/http"
import { once } from "node:events"
import { createServer } from "node:http"
import type { AddressInfo } from "node:net"
import type { Page } from "playwright-core"
import { forward } from "../../../src/internal/tools/dashboard/nodeRequests.ts"
import { browse, browserTest, changeRoute, newPage, newPageInZone, openPage, useBrowser } from "./browser.ts"
import { Cart, Letters, seedJobs, seedStuckCarts, tuidParam, until } from "./support.ts"

useBrowser()

const toHandler = Effect.fnUntraced(function*(authorize: (access: Dashboard.Access) => boolean) {
  const layer = Dashboard.layer({
    authorize: (access) => Effect.sync(() => authorize(access)),
    identify: () => Effect.succeed("sam")
  })
  const app = yield* HttpRouter.toHttpEffect(layer)
  const context = yield* Effect.context<Scope.Scope>()
  return HttpEffect.toWebHandlerWith<Scope.Scope, Scope.Scope | HttpServerRequest.HttpServerRequest>(context)(
    app as never
  )
})

/** Opens a route of a dashboard that an application has mounted. Each request goes to the handler in `site.handle`. */
const openMounted = Effect.fnUntraced(function*(route: string, authorize: (access: Dashboard.Access) => boolean) {
  const site = { handle: yield* toHandler(authorize) }
  const server = createServer().listen(0, "127.0.0.1")
  yield* Effect.addFinalizer(() => Effect.sync(() => server.close().closeAllConnections()))
  yield* Effect.promise(() => once(server, "listening"))
  const host = `127.0.0.1:${(server.address() as AddressInfo).port}`
  server.on("request", (request, response) => forward(request, response, host, site.handle))
  const { page } = yield* newPage
  yield* browse(() => page.goto(`http://${host}/dgen/#/${route}`))
  return { page, site }
})

const jobRoute = (id: string) => `job?type=letters&id=${id}`

const button = (page: Page, name: RegExp) => page.locator("#main").getByRole("button", { name })

const confirm = (page: Page) => page.getByRole("dialog").locator("[type=submit]").click()

/** A dialog first requests its warning. */
const untilConfirmable = (page: Page) => page.getByRole("dialog").locator("[type=submit]:enabled").waitFor()

/** The buttons that open a dialog. */
const offered = (page: Page) => page.locator("#main button", { hasText: "…" }).allInnerTexts()

const jobIds = Effect.map(
  Tenant.transact(Admin.jobs.list("letters")),
  ({ items }) => items.map(({ id }) => id.json).toSorted()
)

describe("dialogs in a browser", () => {
  browserTest(
    "Back and a change of the address close the dialog",
    Effect.gen(function*() {
      yield* seedJobs()
      const { navigate, page } = yield* openPage()
      yield* Effect.andThen(navigate(jobRoute("dies")), navigate(jobRoute("ends")))
      yield* browse(async () => {
        for (const leave of [() => page.goBack(), () => page.evaluate(changeRoute("jobs"))]) {
          await button(page, /^Remove/).click()
          await page.getByRole("dialog").waitFor()
          await leave()
          await page.getByRole("dialog").waitFor({ state: "detached" })
        }
      })
      assert.deepStrictEqual(yield* jobIds, ["dies", "ends", "waits"])
    })
  )

  browserTest(
    "a dialog changes nothing once its address serves another tenant",
    Effect.gen(function*() {
      const other = yield* Layer.build(Layer.fresh(Tenant.layer(["shop", "other"])))
      yield* Effect.andThen(seedJobs(), Effect.provide(seedJobs(), other))
      const { page, site } = yield* openMounted(jobRoute("dies"), () => true)
      yield* browse(() => button(page, /^Remove/).click().then(() => untilConfirmable(page)))
      site.handle = yield* Effect.provide(toHandler(() => true), other)
      yield* browse(async () => {
        await confirm(page)
        await page.getByRole("dialog").getByText("serves another tenant").waitFor()
      })
      assert.deepStrictEqual(yield* Effect.provide(jobIds, other), ["dies", "ends", "waits"])
    })
  )
})

describe("permissions in a browser", () => {
  browserTest(
    "staff who may only read get a badge and no button, and leave no audit record",
    Effect.gen(function*() {
      yield* Effect.andThen(seedStuckCarts(), seedJobs())
      yield* until(Tenant.transact(Admin.deadLetters.list("Cart", ["cart", 1])), ({ items }) => items.length > 0)
      const { page } = yield* openMounted(
        `server?definition=Cart&tuid=${tuidParam("cart", 1)}`,
        ({ isWrite }) => !isWrite
      )
      yield* browse(async () => {
        await page.getByText("read only").waitFor()
        await page.getByText("The server has 1 dead letter").waitFor()
        assert.deepStrictEqual(await offered(page), [])
        await page.evaluate(changeRoute(jobRoute("dies")))
        await page.locator("#main .badge").getByText("dead", { exact: true }).first().waitFor()
        assert.deepStrictEqual(await offered(page), [])
      })
      assert.deepStrictEqual((yield* Tenant.transact(Admin.audit.list())).items, [])
    })
  )

  browserTest(
    "a user is offered only the allowed operations, and is told when one has been taken away",
    Effect.gen(function*() {
      yield* seedJobs()
      const allowed = new Set<string | undefined>([undefined, "jobs.remove"])
      const { page } = yield* openMounted(jobRoute("dies"), ({ operation }) => allowed.has(operation))
      yield* browse(async () => {
        await button(page, /^Remove/).click()
        assert.deepStrictEqual(await offered(page), ["Remove …"])
        assert.strictEqual(await page.getByText("read only").count(), 0)
        await untilConfirmable(page)
        allowed.delete("jobs.remove")
        await confirm(page)
        const refusal = await page.getByRole("dialog").getByRole("alert").innerText()
        assert.strictEqual(refusal, "You do not have the permission jobs.remove, so nothing was changed.")
        await page.getByText("read only").waitFor()
        assert.deepStrictEqual(await offered(page), [])
      })
    })
  )
})

describe("times in a browser", () => {
  browserTest(
    "a pause is read and shown in the browser's zone, and must end at a future time that exists",
    Effect.gen(function*() {
      yield* Tenant.transact(Letters.add(1, { text: "" }, { concurrencyKey: "acme" }))
      const { navigate, page } = yield* openPage({}, newPageInZone("Europe/Berlin"))
      yield* navigate("keys?type=letters")
      const [dialog, field] = [page.getByRole("dialog"), page.getByLabel("Paused until (Europe/Berlin)")]
      yield* browse(async () => {
        await page.locator(".sidebar").getByText("Europe/Berlin").waitFor()
        await button(page, /^Set limits of "acme"/).click()
        for (const [text, problem] of [["2090-03-26 02:30", "the clocks skip it"], ["2090-02-30", "Enter a date"]]) {
          await field.fill(text!)
          await dialog.getByText(problem!).waitFor()
          assert.isTrue(await dialog.locator("[type=submit]").isDisabled())
        }
        await field.fill("2020-01-05 04:00")
        await confirm(page)
        assert.strictEqual(await dialog.getByRole("alert").innerText(), `"Paused until" must be in the future.`)
        await field.fill("2090-10-29 02:30")
        await dialog.getByText("The pause ends on 29 Oct 2090, 02:30:00 CEST.").waitFor()
        await field.fill("2090-01-05 04:00")
        await confirm(page)
        await page.getByRole("cell", { name: "paused until 5 Jan 2090, 04:00:00 CET" }).waitFor()
        await page.locator(".toast").getByText("paused until 5 Jan 2090, 04:00:00 CET").waitFor()
        await button(page, /^Set limits of "acme"/).click()
        assert.strictEqual(await field.inputValue(), "2090-01-05 04:00")

        await page.evaluate(changeRoute("workflows"))
        const after = page.getByLabel("Started after (Europe/Berlin)")
        await after.fill("2090-03-26T02:30")
        await after.and(page.locator(":invalid")).waitFor()
        await after.fill("2090-03-26T03:30")
        await page.getByRole("button", { name: "Filter" }).click()
        await page.waitForURL(/startedAfter=2090-03-26T01%3A30/)
      })
      const { pausedUntil } = yield* Tenant.transact(Letters.getLimits("acme"))
      assert.strictEqual(pausedUntil?.epochMilliseconds, Date.parse("2090-01-05T03:00:00Z"))
    })
  )

  browserTest(
    "a weekly timer shows its interval in days",
    Effect.gen(function*() {
      const cart = yield* Cart.client({ tuid: ["cart", 1] })
      yield* cart.castLater("Add", { note: "" }, { every: "7 days", id: "digest" })
      const { navigate, page } = yield* openPage()
      yield* navigate(`server?definition=Cart&tuid=${tuidParam("cart", 1)}`)
      yield* browse(() => page.getByRole("cell", { name: "every 7 d", exact: true }).waitFor())
    })
  )
})
