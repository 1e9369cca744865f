/** Follows an operator through an incident in a real browser. */
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Option, Schema } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
import type { Page } from "playwright-core"
import { Brief, emit, status } from "../../server/extensions/projections/feed.ts"
import { browse, browserTest, openPage, useBrowser } from "./browser.ts"
import {
  bank,
  mailer,
  orderDetail,
  orderHostLayer,
  orderRoute,
  seedIncident,
  seedLargeState,
  seedPoisonMessage
} from "./incident.ts"
import { seedJobs, until } from "./support.ts"

useBrowser()

const region = (page: Page, name: string | RegExp) => page.getByRole("region", { name, exact: true })

const heading = (page: Page, name: string) => page.getByRole("heading", { level: 1, name }).waitFor()

/** Presses the first button for `object` and confirms its dialog. */
const repair = async (page: Page, verb: string, object: string) => {
  await page.getByRole("button", { name: `${verb} ${object}`, exact: true }).first().click()
  await page.getByRole("dialog").getByRole("button", { name: verb, exact: true }).click()
  await page.getByRole("dialog").waitFor({ state: "detached" })
}

describe("an incident in the dashboard", () => {
  browserTest(
    "an operator finds a poison message from the overview, retries it, dead-letters it and requeues it",
    Effect.gen(function*() {
      yield* Effect.andThen(Layer.build(orderHostLayer), seedPoisonMessage)
      const { consoleMessages, page } = yield* openPage()
      yield* browse(async () => {
        await region(page, "Problems").getByText("the bank refused 500 cents").first().waitFor()
        // Every figure shows its age.
        await page.locator(".tile time").nth(5).waitFor()
        await region(page, "Definitions").locator(".note time").waitFor()
        await region(page, "Problems").getByRole("link", { name: "Order [\"poisoned\"]" }).click()
        await heading(page, "[\"poisoned\"]")
        const alert = page.locator("main section").first()
        const fact = (name: string) => alert.locator(".fact", { hasText: name }).locator("dd")
        assert.match(
          await alert.getByRole("group", { name: "Last error" }).innerText(),
          /the bank refused 500 cents[^]*incident\.ts/
        )
        assert.strictEqual(await fact("Failed attempts").innerText(), "1")

        await fact("Next retry").getByText(/^in 5\d m \d+ s$/).waitFor()
        await fact("Next retry").filter({ hasNotText: await fact("Next retry").innerText() }).waitFor()

        await repair(page, "Retry now", "the failing Charge")
        await fact("Failed attempts").getByText("2", { exact: true }).waitFor()
        await repair(page, "Dead-letter", "the failing Charge")
        await page.getByText("The queue is empty.").waitFor()
        await region(page, "History").locator("summary", { hasText: "sugar" }).waitFor()
        await region(page, "Dead letters").locator("summary", { hasText: "500" }).first().waitFor()

        bank.isUp = true
        await repair(page, "Requeue", "Charge")
        await region(page, "State").getByText("isPaid: true").waitFor()
        await page.getByText("healthy").waitFor()
        await page.getByRole("link", { name: "Overview" }).click()
        await region(page, "Problems").getByText("None found").waitFor()
      })
      assert.deepStrictEqual(consoleMessages, [])
    })
  )

  browserTest(
    "an operator deletes a message from the middle of a queue, and then the poison message",
    Effect.gen(function*() {
      yield* Effect.andThen(Layer.build(orderHostLayer), seedPoisonMessage)
      const { navigate, page } = yield* openPage()
      yield* navigate(orderRoute("poisoned"))
      yield* browse(async () => {
        await repair(page, "Remove", "Add")
        await repair(page, "Remove", "the failing Charge")
        await page.getByText("The queue is empty.").waitFor()
      })
      const { deadLetters, state } = yield* orderDetail("poisoned")
      assert.strictEqual(deadLetters, 0)
      assert.include(JSON.stringify(state), "sugar")
      assert.notInclude(JSON.stringify(state), "milk")
    })
  )

  browserTest(
    "a blocked durable action links to its job and back, and runs again on request",
    Effect.gen(function*() {
      yield* seedIncident
      const { navigate, page } = yield* openPage()
      yield* navigate(orderRoute("blocked"))
      yield* browse(async () => {
        await region(page, /blocks 1 later action/).getByText("the mail server is down").waitFor()
        await page.getByRole("link", { name: "Open its job" }).click()
        await heading(page, "Email")
        await page.getByRole("link", { name: "Order.Email" }).click()
        assert.match(await page.getByRole("rowheader", { name: /"blocked"/ }).innerText(), /^Email of Order/)
        await page.getByRole("link", { name: "Order [\"blocked\"]" }).click()
        await region(page, "Durable actions").getByText("waiting", { exact: true }).waitFor()
        mailer.isUp = true
        await repair(page, "Run now", "the blocked Email")
        await page.getByText("healthy").waitFor()
      })
    })
  )

  browserTest(
    "a job that succeeds while the operator confirms Run now is repeated only by a requeue of the finished job",
    Effect.gen(function*() {
      const Charges = Jobs.make("charges", { data: Schema.Null })
      const state = Tenant.transact(Charges.getState(1))
      yield* Tenant.transact(Charges.add(1, null))
      const { navigate, page } = yield* openPage()
      const dialog = page.getByRole("dialog")
      yield* navigate("job?type=%22charges%22&id=1")
      yield* browse(() => page.getByRole("button", { name: /^Run now/ }).click())
      yield* Tenant.transact(Charges.finish(Option.getOrThrow(yield* Charges.accept())))
      yield* browse(async () => {
        await dialog.getByRole("button", { name: "Run now" }).click()
        await dialog.getByText("is finished, not pending, so").waitFor()
        await page.reload()
      })
      assert.strictEqual(yield* state, "finished")
      yield* browse(() => repair(page, "Requeue", "1"))
      assert.strictEqual(yield* state, "pending")
    })
  )

  browserTest(
    "a server's lock names its process, whose page lists the lock",
    Effect.gen(function*() {
      yield* seedIncident
      const { navigate, page } = yield* openPage()
      yield* navigate(orderRoute("locked"))
      yield* browse(async () => {
        await region(page, "Summary").getByRole("link", { name: `:${process.pid}` }).click()
        await heading(page, "Processes")
        await page.getByText("alive", { exact: true }).waitFor()
        await page.getByRole("link", { name: "Order [\"locked\"]" }).waitFor()
      })
    })
  )

  browserTest(
    "the state tree reads a large branch only when it is opened, and in parts",
    Effect.gen(function*() {
      yield* Effect.andThen(Layer.build(orderHostLayer), seedLargeState(2_000))
      const { navigate, page, requestedUrls } = yield* openPage()
      yield* navigate(orderRoute("large"))
      yield* browse(async () => {
        const state = region(page, "State")
        await state.getByText("card: \"<redacted>\"").waitFor()
        await state.getByText(/^[\d.]+ kB of at most/).waitFor()
        assert.isEmpty(requestedUrls.filter((url) => url.includes("lines")))
        await state.locator("summary", { hasText: "lines" }).click()
        await state.getByRole("button", { name: "Show more" }).waitFor()
        assert.strictEqual(await state.locator(".branch > details").count(), 50)
        await state.getByRole("button", { name: "Show more" }).click()
        await state.locator(".branch > details").nth(99).click()
        await state.getByText("product: \"tea\"").waitFor()
      })
    })
  )

  browserTest(
    "the search box finds a server and a job, and the list of jobs shows the error of a dead job",
    Effect.gen(function*() {
      yield* Effect.andThen(seedIncident, seedJobs("no stamp"))
      const { page } = yield* openPage()
      yield* browse(async () => {
        const find = async (text: string, result: string) => {
          await page.keyboard.press("/")
          await page.keyboard.type(`${text}\n`)
          await region(page, "Results").getByRole("link", { name: result }).click()
          await heading(page, result)
        }
        await region(page, "Problems").waitFor()
        await find("poison", "[\"poisoned\"]")
        await find("dies", "\"dies\"")
        await page.getByRole("link", { name: "\"letters\"" }).click()
        await page.getByRole("row", { name: /dies/ }).locator("summary", { hasText: "no stamp" }).waitFor()
      })
    })
  )

  browserTest(
    "the page shows a projection's error, resets and removes the projection, and drops an index",
    Effect.gen(function*() {
      yield* seedIncident
      const { navigate, page } = yield* openPage()
      yield* browse(async () => {
        await region(page, "Problems").getByRole("link", { name: "Order revenue" }).click()
        await heading(page, "Projections")
        await page.locator("summary", { hasText: "the warehouse is down" }).waitFor()
        await repair(page, "Retry", "revenue")
        await repair(page, "Skip", "the failing event of revenue")
        await page.getByText("The projection revenue of Order has skipped one event.").waitFor()
        await repair(page, "Reset", "revenue")
        await repair(page, "Remove", "revenue")
        await page.getByText("No projections.").waitFor()
      })
      yield* until(Tenant.transact(Admin.indexes.list("Order")), ([index]) => index?.status === "ready")
      yield* navigate("indexes")
      yield* browse(async () => {
        await page.getByRole("cell", { name: "ready" }).waitFor()
        await repair(page, "Drop", "paid version 1")
        await page.getByText("Dropped version 1 of the index paid of").waitFor()
      })
    })
  )

  browserTest(
    "the page resets a projection whose events have expired only after the operator accepts their loss",
    Effect.gen(function*() {
      yield* Layer.build(Brief.layerProjection("p", () => Effect.void))
      yield* Effect.andThen(emit([0]), until(status(), ({ hasExpiredEvents }) => hasExpiredEvents))
      const { navigate, page } = yield* openPage()
      yield* navigate("projections")
      yield* browse(async () => {
        await page.getByRole("button", { name: "Reset p", exact: true }).click()
        const confirm = page.getByRole("dialog").getByRole("button", { name: "Reset", exact: true })
        assert.isTrue(await confirm.isDisabled())
        await page.getByRole("checkbox", { name: /without the events that retention has deleted/ }).check()
        await confirm.click()
        await page.getByText("Reset the projection p of Feed.").first().waitFor()
      })
    })
  )
})
