/** Tests the dashboard's views, admin operations, accessibility and security in a real browser. */
import { assert, describe } from "@effect/vitest"
import axe from "axe-core"
import { Deferred, Effect, Layer, Schedule, Schema } from "effect"
import { Admin, DgenServer, Jobs, Tenant } from "effect-dgen"
import * as http from "node:http"
import type { AddressInfo } from "node:net"
import type { Page } from "playwright-core"
import { byTier } from "../../support/tier.ts"
import { browse, browserTest, changeRoute, newIsolatedPage, newPage, openPage, useBrowser } from "./browser.ts"
import { orderRoute, seedIncident } from "./incident.ts"
import {
  Cart,
  cartHostLayer,
  cast,
  httpRequest,
  Letters,
  MUTATION_HEADERS,
  paymentGateway,
  seedJobs,
  seedStuckCarts,
  serve,
  tuidParam,
  until,
  XSS_PAYLOAD
} from "./support.ts"
import { Deliveries, failDeliveries } from "./ticket.ts"
import { seedOrder, seedPayments } from "./workflowFixture.ts"

useBrowser()

const cartSummary = (n: number) =>
  Effect.map(Tenant.transact(Admin.servers.list({ prefix: ["cart", n] })), ({ items }) => items[0])

/** Creates a cart with a dead letter, a locked cart, and a pending, a finished and a dead job. */
const seedShop = (note?: string) =>
  Effect.gen(function*() {
    yield* seedStuckCarts(note)
    yield* seedJobs(note)
    yield* until(cartSummary(1), (row) => row?.deadLetters === 1)
    yield* until(cartSummary(2), (row) => row?.lock !== undefined && row.queueLength === 2)
  })

/** Routes of the dashboard's views, for the data that `seedShop` creates. */
const VIEWS = [
  "overview",
  "servers",
  `server?definition=Cart&tuid=${tuidParam("cart", 1)}`,
  `server?definition=Cart&tuid=${tuidParam("cart", 2)}`,
  `jobs?type=${encodeURIComponent("\"letters\"")}`,
  "keys?type=letters",
  "schedules",
  "job?type=%22letters%22&id=%22dies%22",
  "projections",
  "indexes",
  "processes",
  "audit",
  "search?text=cart"
]

/** Also the views for the data that `seedIncident` creates. */
const ALL_VIEWS = [...VIEWS, ...["poisoned", "blocked", "locked"].map(orderRoute)]

const button = (page: Page, name: string | RegExp) => page.getByRole("button", { name })

/** Evaluates an expression in the page. The expression is a string because the tests are compiled without DOM types. */
const inPage = <A>(page: Page, expression: string) => page.evaluate(expression) as Promise<A>

/** Clicks a button in the open dialog. */
const clickDialogButton = (page: Page, name: string) =>
  page.getByRole("dialog").getByRole("button", { name, exact: true }).click()

describe("the dashboard in a browser", () => {
  browserTest(
    "the page shows servers, dead letters, dead jobs and a pause without console output or requests to other origins",
    Effect.gen(function*() {
      yield* seedShop()
      const { requestedUrls, navigate, origin, page, consoleMessages } = yield* openPage()
      yield* browse(async () => {
        const attentionList = page.getByRole("region", { name: "Problems" })
        await attentionList.getByText("dead letters", { exact: true }).waitFor()
        await attentionList.getByRole("link", { name: "[\"cart\",1]" }).click()
        await page.getByRole("heading", { level: 1, name: "[\"cart\",1]" }).waitFor()
        await page.getByText("the gateway refused first").first().waitFor({ state: "attached" })
        assert.strictEqual(await page.title(), "[\"cart\",1] · effect-dgen")
      })
      yield* Tenant.transact(Admin.tenants.pause())
      const banner = page.getByRole("alert").filter({ hasText: "This tenant is paused." })
      for (const view of [...VIEWS, "workflows"]) {
        yield* Effect.andThen(navigate(view), browse(() => banner.waitFor()))
        assert.notMatch(yield* browse(() => page.locator("#main").innerText()), /\bactive\b/, view)
      }
      yield* navigate("overview")
      yield* browse(async () => {
        await banner.getByRole("button").click()
        await clickDialogButton(page, "Resume")
        await banner.waitFor({ state: "detached" })
      })
      yield* navigate(`jobs?type=${encodeURIComponent("\"letters\"")}&state=dead`)
      yield* browse(() => page.getByRole("cell", { name: "dead", exact: true }).waitFor())
      assert.deepStrictEqual(consoleMessages, [])
      assert.deepStrictEqual(requestedUrls.filter((url) => !url.startsWith(`${origin}/`)), [])
    })
  )

  browserTest(
    "among 2,000 dead jobs, an operator finds those of one customer, reads their status and requeues only those",
    Effect.gen(function*() {
      yield* failDeliveries("acme", 1_900, 410)
      yield* failDeliveries("initech", 60, 503)
      yield* failDeliveries("initech2", 40, 500)
      const { consoleMessages, page } = yield* openPage()
      const rows = page.getByRole("group", { name: "Jobs", exact: true }).locator("tbody tr")
      yield* browse(async () => {
        await page.getByRole("link", { name: "2000 dead" }).click()
        assert.include(await rows.first().innerText(), "initech2", "the newest is first")

        await page.getByRole("searchbox", { name: /^Find/ }).fill("initech")
        await page.keyboard.press("Enter")
        await page.getByRole("link", { name: `["initech","hook",0]` }).click()
        assert.match(await page.getByRole("group", { name: "Last error" }).innerText(), /Rejected.*status.*503/)
        assert.match(await page.getByRole("region", { name: "Summary" }).innerText(), /Concurrency key\s+"initech"/i)

        await page.getByRole("link", { name: `"deliveries"` }).click()
        await page.getByRole("link", { name: "dead", exact: true }).click()
        await button(page, "Requeue all").waitFor()
        await page.getByLabel("Id prefix").fill("initech")
        // Until the prefix is applied, the button would requeue the jobs of all customers.
        await button(page, "Requeue all").waitFor({ state: "detached" })
        await button(page, "Filter").click()
        await button(page, "Requeue all").waitFor()
        const shown = await rows.allInnerTexts()
        await page.getByRole("link", { name: "Next page" }).click()
        await page.getByRole("link", { name: "First page" }).waitFor()
        shown.push(...await rows.allInnerTexts())
        assert.lengthOf(shown, 60)
        for (const row of shown) assert.match(row, /^\["initech",.*Rejected.*503/s)

        await button(page, "Requeue all").click()
        assert.include(await page.getByRole("dialog").innerText(), "with the id prefix initech")
        await page.getByRole("dialog").getByText(/^This requeues 60 jobs. The oldest is \d\w+ old/).waitFor()
        await clickDialogButton(page, "Requeue all")
        await page.getByText(`Requeued 60 jobs of type "deliveries" with the id prefix ["initech"].`).waitFor()
      })
      assert.deepInclude(yield* Tenant.transact(Deliveries.counts), { pending: 60, dead: 1_940 })
      const { items } = yield* Tenant.transact(Deliveries.list({ state: "pending" }))
      assert.deepStrictEqual(new Set(items.map((job) => job.concurrencyKey)), new Set(["initech"]))
      assert.deepStrictEqual(consoleMessages, [])
    })
  )

  browserTest(
    "an operator cancels a job, which is then shown as cancelled and not counted as dead",
    Effect.gen(function*() {
      yield* seedJobs()
      const { consoleMessages, page } = yield* openPage()
      yield* browse(async () => {
        await page.getByRole("link", { name: "1 delayed" }).click()
        await button(page, `Cancel job "waits"`).click()
        await clickDialogButton(page, "Cancel job")
        await page.getByText("1 cancelled").waitFor()
        await page.getByRole("link", { name: "1 dead" }).click()
        await button(page, "Remove all").waitFor()
        assert.strictEqual(await page.getByRole("row", { name: /"waits"/ }).count(), 0)
        await page.getByRole("link", { name: "cancelled", exact: true }).click()
        await page.getByRole("row", { name: /"waits".*cancelled/ }).waitFor()
      })
      assert.isTrue((yield* Letters.awaitEnd("waits")).isCancelled)
      assert.deepStrictEqual(consoleMessages, [])
    })
  )

  browserTest.nightly(
    "the server list paginates 100,000 servers and finds a server by its tuid",
    Effect.gen(function*() {
      const serverCount = 100_000
      const batchSize = 500
      for (let from = 0; from < serverCount; from += batchSize) {
        yield* Tenant.transact(
          Effect.forEach(
            Array.from({ length: batchSize }, (_, n) => from + n),
            (n) => Cart.castTx("Add", { note: "n" }, { tuid: ["cart", n] }),
            { discard: true }
          )
        )
      }
      const { page } = yield* openPage()
      yield* browse(async () => {
        await page.getByRole("link", { name: "Servers", exact: true }).first().click()
        const seen: Array<string> = []
        for (let pages = 0; pages < 5; pages++) {
          await page.getByRole("link", { name: `["cart",${pages * 50}]`, exact: true }).waitFor()
          seen.push(...await page.locator("tbody th").allInnerTexts())
          await page.getByRole("link", { name: "Next page" }).click()
        }
        assert.deepStrictEqual(seen, Array.from({ length: 250 }, (_, n) => `["cart",${n}]`))
        await page.goBack()
        await page.getByRole("link", { name: "[\"cart\",249]" }).waitFor()

        await page.getByRole("searchbox", { name: "Tuid prefix" }).fill("[\"cart\", 99999")
        await button(page, "Search").click()
        await page.getByRole("link", { name: "[\"cart\",99999]" }).waitFor()
        assert.strictEqual(await page.locator("tbody tr").count(), 1)
        await page.getByRole("searchbox", { name: "Tuid prefix" }).fill("")
        await button(page, "Search").click()
        await page.getByLabel("Definition").selectOption("Cart")
        await page.waitForURL(/definition=Cart/)
        await page.getByRole("link", { name: "[\"cart\",0]" }).waitFor()
      })
    })
  )

  browserTest.nightly(
    "a server's queue and dead letters paginate by keyboard and stay on their page after a refresh",
    Effect.gen(function*() {
      const count = 60
      yield* Layer.build(cartHostLayer)
      paymentGateway.isUp = false
      for (let n = 0; n < count; n++) yield* cast("Pay", `dead ${n}`)
      yield* until(cartSummary(1), (row) => row?.deadLetters === count)
      yield* cast("Check", "the lock")
      for (let n = 0; n < count; n++) yield* cast("Add", `waits ${n}`)
      yield* until(cartSummary(1), (row) => row?.queueLength === count + 1)
      const { navigate, page } = yield* openPage()
      yield* navigate(`server?definition=Cart&tuid=${tuidParam("cart", 1)}`)
      const list = (name: string) => page.getByRole("region", { name, exact: true })
      yield* browse(async () => {
        for (
          const [name, listName, text] of [
            ["Queue", "queue", "waits"],
            ["Dead letters", "dead letters", "dead"]
          ] as const
        ) {
          const pages = page.getByRole("navigation", { name: `Pages of the ${listName}` })
          const waitForMessage = (n: number) =>
            list(name).getByText(`"${text} ${n}"`).first().waitFor({ state: "attached" })
          await waitForMessage(0)
          for (const first of [25, 50]) {
            await pages.getByRole("link", { name: "Next page" }).focus()
            await page.keyboard.press("Enter")
            await waitForMessage(first)
            assert.strictEqual(await inPage(page, "document.activeElement.querySelector('h2').textContent"), name)
          }
          assert.strictEqual(await pages.getByRole("link", { name: "Next page" }).count(), 0)
          assert.strictEqual(await list(name).getByText(`"${text} 0"`).count(), 0)
        }
        // The queue stays on its last page after the dead letters are paged and after a refresh.
        await list("Queue").getByText("\"waits 59\"").first().waitFor({ state: "attached" })
      })
      // Only a refresh can show this message, and only on the last page.
      yield* cast("Add", "waits 60")
      yield* browse(async () => {
        await list("Queue").getByText("\"waits 60\"").first().waitFor({ state: "attached" })
        await page.getByRole("navigation", { name: "Pages of the queue" }).getByRole("link", { name: "First page" })
          .click()
        await list("Queue").getByText("\"waits 0\"").first().waitFor({ state: "attached" })
        await list("Dead letters").getByText("\"dead 59\"").first().waitFor({ state: "attached" })
      })
    })
  )

  browserTest(
    "the page advises a check of a dead call, and Requeue all leaves it in place",
    Effect.gen(function*() {
      class Seats extends DgenServer.Service<Seats>()("Seats", {
        hosted: true,
        state: Schema.Int,
        messages: { Take: DgenServer.call() }
      }) {}
      const behaviour = Seats.behaviour({ init: Effect.succeed(0), handlers: { Take: () => Effect.die("a bug") } })
      yield* Layer.build(Seats.layerHost(behaviour, { deadLetterThreshold: 1 }))
      yield* Effect.flip((yield* Seats.client({ tuid: ["hamlet"] })).call("Take"))
      const { navigate, page } = yield* openPage()
      yield* navigate(`server?definition=Seats&tuid=${tuidParam("hamlet")}`)
      const advice = /may have given up or sent it again, and a locked handler may have acted/
      yield* browse(async () => {
        await page.locator(".remedy").getByText(advice).waitFor()
        for (const name of ["Requeue Take", "Remove Take", "Remove all"]) {
          await button(page, name).click()
          assert.match(await page.getByRole("dialog").innerText(), advice)
          await clickDialogButton(page, "Cancel")
          await page.getByRole("dialog").waitFor({ state: "detached" })
        }
        await button(page, "Requeue all").click()
        await clickDialogButton(page, "Requeue all")
        await page.getByText(/^Requeued 0 dead letters of [^.]*\.$/).waitFor()
        await page.getByRole("main").getByText(/^Left 1 call in place/).waitFor()
      })
    })
  )

  browserTest(
    "the overview says what to do about dropped casts, and an operator clears that problem there",
    Effect.gen(function*() {
      yield* Layer.build(cartHostLayer)
      const cart = yield* Cart.client({ tuid: ["cart", 1] })
      for (const note of ["paid", "shipped"]) yield* cart.cast("Add", { note }, { idempotencyKey: "order-1" })
      yield* until(Admin.tenants.problems(), ({ items }) => items.length > 0)
      const { consoleMessages, page } = yield* openPage()
      const problems = page.getByRole("region", { name: "Problems" })
      yield* browse(async () => {
        await problems.getByText(/give each message its own key/).waitFor()
        await button(page, "Clear the dropped casts of Cart").click()
        await clickDialogButton(page, "Clear")
        await page.getByText("Cleared the count of 1 dropped cast of").waitFor()
        await problems.getByText(/^None found/).waitFor()
      })
      assert.deepStrictEqual(consoleMessages, [])
    })
  )

  browserTest(
    "Requeue all on one kind of dead durable action runs all dead actions of the definition in their order",
    Effect.gen(function*() {
      const action = DgenServer.durable({ payload: Schema.Int, maxAttempts: 1 })
      class Seat extends DgenServer.Service<Seat>()("Seat", {
        hosted: true,
        state: Schema.Int,
        messages: { Toggle: DgenServer.call() },
        actions: { Grant: action, Revoke: action }
      }) {}
      const actions = [Seat.action("Grant", 0), Seat.action("Revoke", 1), Seat.action("Grant", 2)]
      const behaviour = Seat.behaviour({
        init: Effect.succeed(0),
        handlers: { Toggle: (_, state) => DgenServer.reply(undefined, state, actions) }
      })
      let isDown = true
      const received: Array<number> = []
      const send = (number: number) => isDown ? Effect.fail("down") : Effect.sync(() => void received.push(number))
      yield* Layer.build(Layer.provide(Seat.layerHost(behaviour), Seat.layerActions({ Grant: send, Revoke: send })))
      yield* (yield* Seat.client({ tuid: ["hamlet"] })).call("Toggle")
      yield* until(Tenant.transact(Admin.durableActions.counts(Seat)), ({ dead }) => dead === 3)
      isDown = false
      const { consoleMessages, navigate, page } = yield* openPage()
      yield* navigate(`jobs?type=${encodeURIComponent(`["effect-dgen/durable","Seat","Revoke"]`)}&state=dead`)
      yield* browse(async () => {
        await button(page, "Requeue all").click()
        await page.getByRole("dialog").getByText(/^This requeues 3 durable actions/).waitFor()
        await clickDialogButton(page, "Requeue all")
        await page.getByText("Requeued 3 durable actions of").first().waitFor()
      })
      yield* until(Effect.sync(() => received.length), (count) => count === 3)
      assert.deepStrictEqual(received, [0, 1, 2])
      assert.deepStrictEqual(consoleMessages, [])
    })
  )

  browserTest(
    "the page requeues a dead letter only after confirmation",
    Effect.gen(function*() {
      yield* seedShop()
      const { navigate, page } = yield* openPage()
      yield* navigate(`server?definition=Cart&tuid=${tuidParam("cart", 1)}`)
      yield* browse(async () => {
        await button(page, "Requeue Pay").click()
        await page.getByRole("dialog").getByText("Requeue the dead letter Pay of Cart").waitFor()
        await clickDialogButton(page, "Cancel")
        await page.getByRole("dialog").waitFor({ state: "detached" })
      })
      assert.strictEqual((yield* cartSummary(1))?.deadLetters, 1)
      paymentGateway.isUp = true
      yield* browse(async () => {
        await button(page, "Requeue Pay").click()
        await clickDialogButton(page, "Requeue")
        await page.getByText("Requeued the dead letter Pay of Cart [\"cart\",1].").first().waitFor()
        await page.getByText("No dead letters.").waitFor()
      })
      yield* until(cartSummary(1), (row) => row?.deadLetters === 0 && row.queueLength === 0 && row.hasState)
    })
  )

  browserTest.nightly(
    "unlocking a server from the page requeues its locked message",
    Effect.gen(function*() {
      yield* seedShop()
      const { navigate, page } = yield* openPage()
      const since = (yield* cartSummary(2))!.lock!.acquiredAt
      yield* navigate(`server?definition=Cart&tuid=${tuidParam("cart", 2)}`)
      yield* browse(async () => {
        await page.getByText("locked message", { exact: true }).waitFor()
        await button(page, "Unlock").click()
        await clickDialogButton(page, "Unlock")
        await page.getByText("Unlocked Cart [\"cart\",2].").waitFor()
      })
      // The host handles the message again, which takes a new lock.
      yield* until(cartSummary(2), (row) => row?.lock === undefined || row.lock.acquiredAt > since)
    })
  )

  browserTest(
    "a red tile shows the number that is wrong, and cards without content follow the others",
    Effect.gen(function*() {
      yield* Effect.andThen(seedJobs(), Tenant.transact(Letters.add("also waits", { text: "" })))
      const { navigate, page } = yield* openPage()
      /** The titles of the cards, from top to bottom. */
      const titles = () =>
        page.locator("main h2").evaluateAll((all) =>
          all.toSorted((a, b) => a.getBoundingClientRect().top - b.getBoundingClientRect().top)
            .map((title) => title.textContent)
        )
      yield* browse(async () => {
        assert.match(await page.locator(".tile.bad").innerText(), /^Dead jobs\s+1\s+and 2 pending or running/)
        await page.getByText("Charts as of").waitFor()
        assert.strictEqual(await page.locator(".chart", { hasText: "Messages per" }).count(), 0)
        assert.deepStrictEqual(await titles(), ["Problems", "Jobs", "Definitions"])
      })
      yield* seedStuckCarts()
      yield* until(cartSummary(1), (row) => row?.deadLetters === 1)
      yield* navigate(`server?definition=Cart&tuid=${tuidParam("cart", 1)}`)
      const cards = yield* browse(titles)
      assert.isBelow(cards.indexOf("Dead letters"), cards.indexOf("History"))
      assert.isBelow(cards.indexOf("Dead letters"), cards.indexOf("Queue"))
    })
  )

  browserTest(
    "the search shows the state of each server, job and execution",
    Effect.gen(function*() {
      yield* Effect.andThen(seedShop(), seedPayments)
      const { navigate, page } = yield* openPage()
      for (
        const [text, name, state] of [
          ["cart", `["cart",1]`, "dead letters"],
          ["till", "till-7", "healthy"],
          ["dies", "dies", "dead"],
          ["waits", "waits", "pending"],
          ["order", "order-1042", "running"],
          ["order", "order-1043", "failed"]
        ] as const
      ) {
        yield* navigate(`search?text=${text}`)
        assert.strictEqual(yield* browse(() => page.getByRole("row", { name }).locator(".badge").innerText()), state)
      }
    })
  )

  browserTest.nightly(
    "a search that is cut off leads to the list of the customer's jobs, and a pending job says what it waits for",
    Effect.gen(function*() {
      yield* failDeliveries("initech", 60, 503)
      const id = ["initech", "hook", 59]
      const pause = Deliveries.setLimits({ concurrencyKey: "initech", pausedUntil: "2100-01-01T00:00:00Z" })
      yield* Tenant.transact(Effect.andThen(pause, Deliveries.requeue(id)))
      const { navigate, page } = yield* openPage()
      yield* navigate("search?text=initech")
      yield* browse(async () => {
        await page.getByRole("link", { name: `List all jobs of "deliveries" with the prefix ["initech"]` }).click()
        await page.getByRole("link", { name: "pending (due or delayed)" }).click()
        await page.getByRole("link", { name: JSON.stringify(id) }).click()
        await page.getByText(/the end of the pause of its concurrency key \(until \d+ \w+ (2099|2100),/).waitFor()
      })
    })
  )

  browserTest(
    "the page kills a server only after confirmation",
    Effect.gen(function*() {
      yield* seedShop()
      const { navigate, page } = yield* openPage()
      yield* navigate(`server?definition=Cart&tuid=${tuidParam("cart", 2)}`)
      yield* browse(async () => {
        await button(page, "Kill").click()
        await page.getByRole("dialog").getByText("2 queued messages").waitFor()
        await page.keyboard.press("Escape")
        await page.getByRole("dialog").waitFor({ state: "detached" })
        await page.getByText("locked message", { exact: true }).waitFor()
      })
      assert.isTrue((yield* cartSummary(2))?.hasState)
      yield* browse(async () => {
        await button(page, "Kill and delete").click()
        await clickDialogButton(page, "Kill and delete")
        await page.getByText("Killed Cart [\"cart\",2].").waitFor()
        await page.getByText("Nothing is stored for this server").waitFor()
      })
      assert.isUndefined(yield* cartSummary(2))
    })
  )

  browserTest.nightly(
    "the cast form sends a hand-written message and disables its button for invalid JSON",
    Effect.gen(function*() {
      yield* seedShop()
      const { navigate, page } = yield* openPage()
      yield* navigate(`server?definition=Cart&tuid=${tuidParam("cart", 1)}`)
      yield* browse(async () => {
        await button(page, "Cast").click()
        await page.getByRole("dialog").getByRole("button", { name: "Cast", disabled: false }).waitFor()
        await page.getByRole("combobox", { name: "Message" }).selectOption("Add")
        await page.getByRole("textbox").fill("{ \"note\": ")
        assert.isTrue(await page.getByRole("dialog").getByRole("button", { name: "Cast" }).isDisabled())
        await page.getByRole("textbox").fill("{ \"note\": \"by hand\" }")
        await clickDialogButton(page, "Cast")
        await page.getByText("Cast Add to Cart [\"cart\",1].").waitFor()
        await page.getByRole("region", { name: "State", exact: true }).getByText("by hand").first().waitFor()
      })
    })
  )

  browserTest.nightly(
    "the page requeues and removes jobs, and pauses and resumes a job type",
    Effect.gen(function*() {
      yield* seedShop()
      const { navigate, page } = yield* openPage()
      yield* navigate(`jobs?type=${encodeURIComponent("\"letters\"")}`)
      yield* browse(async () => {
        await button(page, "Requeue \"dies\"").click()
        await page.getByRole("dialog").getByText(/^This requeues 1 job, which is \d\w+ old/).waitFor()
        await clickDialogButton(page, "Requeue")
        await page.getByText("Requeued the job \"dies\" of").first().waitFor()
        await button(page, "Remove \"ends\"").click()
        await clickDialogButton(page, "Remove")
        await page.getByText("Removed the job \"ends\" of").first().waitFor()
        await button(page, /^Pause/).click()
        await clickDialogButton(page, "Pause")
        await page.getByRole("cell", { name: "paused" }).waitFor()
      })
      const counts = yield* Tenant.transact(Letters.counts)
      assert.deepInclude({ ...counts }, { pending: 2, running: 0, finished: 0, dead: 0 })
      assert.isTrue(yield* Tenant.transact(Letters.isPaused))
      yield* browse(async () => {
        await button(page, /^Resume/).click()
        await clickDialogButton(page, "Resume")
        await page.getByRole("cell", { name: "active" }).waitFor()
      })
      assert.isFalse(yield* Tenant.transact(Letters.isPaused))
    })
  )

  browserTest.nightly(
    "the page lists, pauses, resumes and resets a schedule",
    Effect.gen(function*() {
      yield* Layer.build(Letters.layerCron("daily", { cron: "0 3 * * *", data: () => ({ text: "daily" }) }))
      const { navigate, page } = yield* openPage()
      yield* navigate("schedules")
      yield* browse(async () => {
        await button(page, "Pause daily").click()
        await clickDialogButton(page, "Pause")
        await page.getByText("Paused the schedule \"daily\" of").first().waitFor()
        await button(page, "Resume daily").click()
        await clickDialogButton(page, "Resume")
        await button(page, "Reset daily").click()
        await clickDialogButton(page, "Reset")
        await page.getByText("Reset the schedule \"daily\" of").first().waitFor()
      })
    })
  )

  browserTest.nightly(
    "the page refreshes automatically and sends no requests while it is hidden",
    Effect.gen(function*() {
      yield* cast("Add", "one", ["cart", 7])
      const { navigate, page } = yield* openPage({}, newIsolatedPage)
      yield* navigate(`server?definition=Cart&tuid=${tuidParam("cart", 7)}`)
      const waitForQueueLength = (count: number) =>
        browse(() =>
          page.locator(".fact", { hasText: "Queued messages" }).getByText(String(count), { exact: true }).waitFor()
        )
      yield* waitForQueueLength(1)
      yield* cast("Add", "two", ["cart", 7])
      yield* waitForQueueLength(2)
      yield* Layer.build(cartHostLayer)
      yield* waitForQueueLength(0)

      yield* browse(async () => {
        await page.clock.install()
        // The count restarts in the same task as the event, so that it includes a request that the event causes.
        const hide = (hidden: boolean) =>
          inPage(
            page,
            `window.sent = 0
            Object.defineProperty(document, "hidden", { value: ${hidden}, configurable: true })
            document.dispatchEvent(new Event("visibilitychange"))`
          )
        // The page counts its own requests, because the browser can report an earlier request late.
        await inPage(
          page,
          `{ const send = fetch; window.fetch = (...args) => (window.sent++, send(...args)) }`
        )
        await hide(true)
        await page.clock.fastForward("10:00")
        assert.strictEqual(await inPage(page, "window.sent"), 0)
        const again = page.waitForRequest(/api\/server/)
        await hide(false)
        await again
      })
    })
  )

  browserTest.nightly(
    "the page is usable in a window 360 pixels wide",
    Effect.gen(function*() {
      yield* Effect.andThen(seedShop(), seedIncident)
      const { navigate, page } = yield* openPage()
      yield* browse(() => page.setViewportSize({ width: 360, height: 740 }))
      for (const view of ALL_VIEWS) {
        yield* navigate(view)
        const width = yield* browse(() => inPage<number>(page, "document.documentElement.scrollWidth"))
        assert.isAtMost(width, 360, view)
      }
      yield* navigate(`server?definition=Cart&tuid=${tuidParam("cart", 1)}`)
      yield* browse(async () => {
        await button(page, "Remove Pay").click()
        await clickDialogButton(page, "Remove")
        await page.getByText("Removed the dead letter").first().waitFor()
      })
    })
  )

  browserTest(
    "the page is usable with only a keyboard",
    Effect.gen(function*() {
      yield* seedShop()
      const { page } = yield* openPage()
      const focused = () =>
        inPage<string>(
          page,
          "document.activeElement?.getAttribute(\"aria-label\") ?? document.activeElement?.textContent ?? \"\""
        )
      const tabTo = async (wanted: string) => {
        for (let tabs = 0; tabs < 60; tabs++) {
          await page.keyboard.press("Tab")
          if ((await focused()).startsWith(wanted)) return
        }
        assert.fail(`pressing Tab never focused ${wanted}`)
      }
      yield* browse(async () => {
        await page.getByRole("link", { name: "[\"cart\",1]" }).waitFor()
        await page.keyboard.press("Tab")
        assert.strictEqual(await focused(), "Skip to content")
        await page.keyboard.press("Enter")
        await tabTo("Cart [\"cart\",1]")
        await page.keyboard.press("Enter")
        await page.getByRole("heading", { level: 1, name: "[\"cart\",1]" }).waitFor()
        await button(page, "Requeue Pay").waitFor()
        await tabTo("Remove Pay")
        await page.keyboard.press("Enter")
        await page.getByRole("dialog").waitFor()
        // The dialog focuses Cancel first and traps the focus.
        assert.strictEqual(await focused(), "Cancel")
        await page.keyboard.press("Tab")
        assert.strictEqual(await focused(), "Remove")
        await page.keyboard.press("Escape")
        await page.getByRole("dialog").waitFor({ state: "detached" })
        assert.strictEqual(await focused(), "Remove Pay")
        await page.keyboard.press("Enter")
        await page.getByRole("dialog").waitFor()
        await page.keyboard.press("Tab")
        await page.keyboard.press("Enter")
        await page.getByText("Removed the dead letter").first().waitFor()
      })
      // The server had no state, so it no longer exists once its dead letter is removed.
      assert.isUndefined(yield* cartSummary(1))
    })
  )

  browserTest(
    "a new view does not take the focus from a field that the user selects as soon as the view appears",
    Effect.gen(function*() {
      const { page } = yield* openPage()
      for (const [route, text] of [["servers", "No servers."], ["projections", "No projections."]] as const) {
        yield* browse(async () => {
          await inPage(page, `${changeRoute(route)}.then(() => document.querySelector(".find input").focus())`)
          await page.getByText(text).waitFor()
          assert.strictEqual(await inPage(page, "document.activeElement.type"), "search")
        })
      }
    })
  )

  browserTest(
    "the page has no axe violations in light and dark mode, or in wide and narrow windows",
    Effect.gen(function*() {
      yield* Effect.andThen(seedShop(), seedIncident)
      const { id } = yield* seedOrder
      const { navigate, page } = yield* openPage()
      const views = [...byTier({ quick: ["overview"], full: ALL_VIEWS }), `execution?workflow=Order&id=${id}`]
      const check = (label: string) =>
        browse(async () => {
          await page.evaluate(axe.source)
          const { violations } = await inPage<axe.AxeResults>(page, "axe.run()")
          const found = violations.map(({ help, nodes }) => `${help}: ${nodes.map(({ html }) => html).join(" ")}`)
          assert.deepStrictEqual(found, [], label)
        })
      for (const colorScheme of ["light", "dark"] as const) {
        yield* browse(() => page.emulateMedia({ colorScheme, reducedMotion: "reduce" }))
        // The narrow views below are checked in dark mode.
        for (const view of colorScheme === "light" ? views : ["overview"]) {
          yield* navigate(view)
          yield* check(`${view}, ${colorScheme}`)
        }
        yield* navigate(`server?definition=Cart&tuid=${tuidParam("cart", 1)}`)
        yield* browse(() => button(page, "Kill").click())
        yield* check(`confirmation dialog, ${colorScheme}`)
        yield* browse(() => page.keyboard.press("Escape"))
        yield* browse(() => button(page, "Cast").click())
        yield* check(`cast form, ${colorScheme}`)
        yield* browse(() => page.keyboard.press("Escape"))
      }
      yield* browse(() => page.setViewportSize({ width: 360, height: 740 }))
      for (const view of views) {
        yield* navigate(view)
        yield* check(`${view}, narrow`)
      }
    })
  )

  browserTest(
    "the page renders stored HTML as text",
    Effect.gen(function*() {
      yield* Layer.build(cartHostLayer)
      paymentGateway.isUp = false
      const HostileJobs = Jobs.make(XSS_PAYLOAD, { data: Schema.Struct({ text: Schema.String }) })
      yield* Tenant.transact(
        Effect.andThen(HostileJobs.add(XSS_PAYLOAD, { text: XSS_PAYLOAD }), Letters.add("x", { text: XSS_PAYLOAD }))
      )
      yield* cast("Add", XSS_PAYLOAD, ["cart", XSS_PAYLOAD])
      yield* cast("Pay", XSS_PAYLOAD, ["cart", XSS_PAYLOAD])
      yield* cast("Check", XSS_PAYLOAD, ["cart", XSS_PAYLOAD])
      yield* cast("Add", XSS_PAYLOAD, ["cart", XSS_PAYLOAD])
      const { navigate, page, consoleMessages } = yield* openPage()
      const assertNoInjection = browse(async () => {
        // One evaluation opens all sections, because a refresh of the view can remove one between two evaluations.
        await page.locator("details").evaluateAll((all) => all.forEach((details) => details.setAttribute("open", "")))
        assert.isTrue(await inPage<boolean>(page, "window.injected === undefined"))
        assert.strictEqual(await page.locator("#injected").count(), 0)
        assert.strictEqual(await page.locator("main script, main img").count(), 0)
      })
      const tuid = JSON.stringify(["cart", XSS_PAYLOAD])
      const type = JSON.stringify(XSS_PAYLOAD)
      yield* until(
        Effect.map(Tenant.transact(Admin.servers.list()), ({ items }) => items[0]),
        (row) => row?.deadLetters === 1 && row.lock !== undefined
      )
      for (const view of ["overview", "servers", "jobs", "schedules", "processes", "search?text=cart"]) {
        yield* navigate(view)
        yield* assertNoInjection
      }
      yield* navigate(`server?definition=Cart&tuid=${encodeURIComponent(tuid)}`)
      yield* browse(() => page.getByText("<img src=x onerror=").first().waitFor())
      yield* assertNoInjection
      yield* browse(async () => {
        await button(page, "Kill").click()
        await page.getByRole("dialog").getByRole("heading").getByText("<b id=").waitFor()
      })
      yield* assertNoInjection
      yield* browse(async () => {
        await page.keyboard.press("Escape")
        await button(page, "Requeue Pay").click()
        await clickDialogButton(page, "Requeue")
        await page.getByRole("status").getByText("<script>").waitFor()
      })
      yield* assertNoInjection
      yield* navigate(`jobs?type=${encodeURIComponent(type)}`)
      yield* browse(() => page.getByText("{{constructor}}").first().waitFor())
      yield* assertNoInjection
      assert.deepStrictEqual(consoleMessages, [])
    })
  )

  /** Serves `html` from another origin on this machine, and records the requests in `received`. */
  const otherOrigin = (html: string, received: Array<http.IncomingMessage> = []) =>
    Effect.acquireRelease(
      Effect.promise(() =>
        new Promise<http.Server>((resolve) => {
          const server = http.createServer((request, response) => {
            received.push(request)
            response.setHeader("content-type", "text/html").end(html)
          })
          server.listen(0, "127.0.0.1", () => resolve(server))
        })
      ),
      (server) => Effect.sync(() => server.close().closeAllConnections())
    )

  browserTest(
    "a page on another origin can neither read data nor run a mutation",
    Effect.gen(function*() {
      yield* seedShop()
      const { origin } = yield* openPage()
      const body = JSON.stringify({ operation: "servers.kill", definition: "Cart", tuid: "[\"cart\",1]" })
      const html = `<!doctype html><iframe name="frame" src="${origin}/"></iframe>
<form method="post" enctype="text/plain" action="${origin}/api/mutate" target="frame"><input name='${
  body.slice(0, -1)
},"x":"' value='"}'></form>`
      const server = yield* otherOrigin(html)
      const { page } = yield* newPage
      const mutateStatus = yield* Deferred.make<number>()
      const results = yield* browse(async () => {
        await page.goto(`http://127.0.0.1:${(server.address() as AddressInfo).port}/`)
        page.on("response", (response) => {
          if (response.url().endsWith("/api/mutate")) {
            Deferred.doneUnsafe(mutateStatus, Effect.succeed(response.status()))
          }
        })
        const fetched = await page.evaluate(
          async ([origin, body]) => {
            const requestInits: ReadonlyArray<RequestInit> = [
              { credentials: "include" },
              { credentials: "include", mode: "no-cors" },
              { method: "POST", credentials: "include", mode: "no-cors", body: body! },
              {
                method: "POST",
                credentials: "include",
                headers: { "content-type": "application/json", "x-effect-dgen": "dashboard" },
                body: body!
              }
            ]
            const seen: Array<string> = []
            for (const init of requestInits) {
              const path = init.method === "POST" ? "/api/mutate" : "/api/servers"
              try {
                seen.push(await (await fetch(origin + path, init)).text())
              } catch {
                seen.push("blocked")
              }
            }
            return seen
          },
          [origin, body]
        )
        await inPage(page, "document.forms[0].submit()")
        return fetched
      })
      assert.strictEqual(yield* Deferred.await(mutateStatus), 403)
      assert.deepStrictEqual(results, ["blocked", "blocked", "blocked", "blocked"])
      const framed = yield* Effect.retry(
        // `content()` fails while the frame navigates to the response.
        Effect.tryPromise(() => page.frame("frame")?.content() ?? Promise.resolve("")),
        { schedule: Schedule.spaced("50 millis"), times: 100 }
      )
      assert.notInclude(framed, "effect-dgen")
      assert.isTrue((yield* cartSummary(1))?.deadLetters === 1)
    })
  )

  browserTest(
    "the page shows no data for a wrong token, a used token or a different host name",
    Effect.gen(function*() {
      yield* seedShop()
      const { origin, url } = yield* serve()
      const { page } = yield* newPage
      const open = (address: string) => browse(async () => (await page.goto(address))?.status())
      const denied = browse(() => page.getByText("You are not authorized").waitFor())
      const signedIn = browse(() => page.getByText("shop / live").waitFor())
      yield* Effect.andThen(open(`${origin}/#token=wrong`), denied)
      assert.strictEqual(yield* open(url.replace("127.0.0.1", "rebound.test")), 403)
      // The rejected request did not consume the token, which also works when pasted into an open tab.
      yield* Effect.andThen(open(origin), denied)
      yield* Effect.andThen(open(url), signedIn)
      assert.notInclude(page.url(), "token")
      yield* browse(() => inPage(page, "localStorage.clear()"))
      yield* open("about:blank")
      yield* Effect.andThen(open(url), denied)
    })
  )

  browserTest(
    "another port on the same host receives no credentials from the browser, and the session survives reloads",
    Effect.gen(function*() {
      yield* seedShop()
      // In the shared context, the other port could have the storage of an earlier test's dashboard.
      const { navigate, origin, page, url } = yield* openPage({}, newIsolatedPage)
      yield* navigate("servers")
      const received: Array<http.IncomingMessage> = []
      const other = `http://127.0.0.1:${((yield* otherOrigin("", received)).address() as AddressInfo).port}/`
      const stored = yield* browse(async () => {
        await inPage(page, `location.href = ${JSON.stringify(other)}`)
        await page.waitForURL(other)
        await inPage(page, `document.cookie = "effect-dgen-session=tossed; max-age=5"`)
        return await inPage(page, "JSON.stringify([document.referrer, localStorage, sessionStorage])")
      })
      assert.strictEqual(stored, JSON.stringify(["", {}, {}]))
      assert.isNotEmpty(received)
      const body = { operation: "servers.kill", definition: "Cart", tuid: "[\"cart\",1]" }
      for (const request of received) {
        const { host: _host, "sec-fetch-site": _site, ...headers } = request.headers as Record<string, string>
        assert.strictEqual((yield* httpRequest(origin, "/api/servers", { headers })).status, 401)
        const change = { method: "POST", body, headers: { ...headers, ...MUTATION_HEADERS } }
        assert.strictEqual((yield* httpRequest(origin, "/api/mutate", change)).status, 401)
      }
      assert.isDefined(yield* cartSummary(1))

      const tab = yield* browse(() => page.context().newPage())
      for (const load of [() => tab.goto(`${origin}/#/servers`), () => tab.reload(), () => tab.goto(url)]) {
        yield* browse(() => load().then(() => tab.getByText("shop / live").waitFor()))
      }
    })
  )

  browserTest(
    "with readOnly, the page has no mutation buttons and the HTTP server rejects a scripted mutation",
    Effect.gen(function*() {
      yield* Effect.andThen(seedShop(), seedIncident)
      const { navigate, page } = yield* openPage({ readOnly: true })
      for (const view of ALL_VIEWS) {
        yield* navigate(view)
        assert.strictEqual(yield* browse(() => page.locator("button", { hasText: "…" }).count()), 0, view)
      }
      yield* browse(() => page.getByText("read only").waitFor())
      const status = yield* browse(() =>
        page.evaluate(async () => {
          const response = await fetch("api/mutate", {
            method: "POST",
            headers: {
              "authorization": `Bearer ${(globalThis as any).localStorage.getItem("effect-dgen-session")}`,
              "content-type": "application/json",
              "x-effect-dgen": "dashboard"
            },
            body: JSON.stringify({ operation: "servers.kill", definition: "Cart", tuid: "[\"cart\",1]" })
          })
          return response.status
        })
      )
      assert.strictEqual(status, 403)
      assert.isDefined(yield* cartSummary(1))
    })
  )
})
