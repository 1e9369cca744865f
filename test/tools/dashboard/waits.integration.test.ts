/** Tests in a browser that an operator can follow who waits for whom. The gate runs this file on PostgreSQL too. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { Admin, Tenant } from "effect-dgen"
import type { Page } from "playwright-core"
import { browse, browserTest, openPage, useBrowser } from "./browser.ts"
import { seedBookings, seedDeploys, seedRollout, seedTrip } from "./waitFixture.ts"

useBrowser()

const card = (page: Page, name: string) => page.getByRole("region", { name, exact: true })

const link = (page: Page, title: string, name: string) => card(page, title).getByRole("link", { name, exact: true })

browserTest(
  "an execution links to the server and the dead letter of its call, and the server back to its callers",
  Effect.gen(function*() {
    yield* seedBookings
    const { consoleMessages, navigate, page } = yield* openPage()
    yield* navigate("execution?workflow=Booking&id=BK-1042")
    yield* browse(async () => {
      await link(page, "Waiting for", `Seats ["hamlet"]`).waitFor()
      await card(page, "Waiting for").getByText("the seat map has no row K").waitFor()
      await link(page, "Waiting for", "dead letter").click()
      await card(page, "Dead letters").and(page.locator(":focus")).getByText("BK-1042").first().waitFor()
      await card(page, "Waiting executions").getByRole("row", { name: /^Booking BK-1042 .*dead letter/ }).waitFor()
      await card(page, "Dead letters").getByRole("button", { name: /^Remove (?!all)/ }).click()
      await page.locator("dialog[open]").getByText("the call fails, which can start the execution's compensations")
        .waitFor()
      await page.keyboard.press("Escape")
      await link(page, "Waiting executions", "Booking BK-1043").click()
      await card(page, "Waiting for").getByText("held until replyTo").waitFor()
    })
    assert.isEmpty(consoleMessages)
  })
)

browserTest.nightly(
  "a waiter links to the holder of its place, the holder to its mailbox, and the page of keys raises the limit",
  Effect.gen(function*() {
    yield* seedDeploys
    const { navigate, page } = yield* openPage()
    yield* navigate("execution?workflow=Deploy&id=v42")
    yield* browse(async () => {
      await link(page, "Waiting for", "Deploy v41").click()
      await link(page, "Waiting for", "approvals").click()
      await card(page, "Mailboxes").and(page.locator(":focus")).getByRole("row", { name: "approvals 1 1 0 open" })
        .waitFor()
    })
    yield* navigate("execution?workflow=Deploy&id=v42")
    yield* browse(async () => {
      await link(page, "Waiting for", `"production"`).click()
      await page.getByRole("row", { name: /^"production" 1 0 0 1 of 1 .*a place/ }).getByRole("button").click()
      await page.getByLabel("In progress at a time").fill("2")
      await page.getByRole("dialog").getByRole("button", { name: "Set limits" }).click()
      await page.getByRole("row", { name: /^"production" 0 0 0 2 of 2 .*2 in progress/ }).waitFor()
    })
    assert.isUndefined((yield* Tenant.transact(Admin.workflows.get("Deploy", "v42"))).queued)
  })
)

browserTest.nightly(
  "a parent has totals of its children and a filter for the failed ones, and its timeline keeps its own steps",
  Effect.gen(function*() {
    yield* seedRollout(120)
    const { navigate, page } = yield* openPage()
    yield* navigate("execution?workflow=Rollout&id=firmware-7.2")
    yield* browse(async () => {
      await link(page, "Waiting for", "Flash device-0").waitFor()
      await link(page, "Children", "succeeded 117").waitFor()
      await link(page, "Children", "failed 2").click()
      await card(page, "Children").getByRole("row").nth(3).waitFor({ state: "detached" })
      await page.getByRole("row", { name: /^Flash device-107 failed "device-107 has no space left"/ }).waitFor()
      await page.getByRole("list", { name: "Steps" }).getByRole("listitem").nth(1).waitFor({ state: "detached" })
      await page.getByRole("list", { name: "Steps" }).getByText("sign").waitFor()
    })
  })
)

browserTest.nightly(
  "the timeline shows an activity that a failed sibling has cut off",
  Effect.gen(function*() {
    yield* seedTrip
    const { navigate, page } = yield* openPage()
    yield* navigate("execution?workflow=Trip&id=lisbon")
    yield* browse(async () => {
      await page.getByRole("listitem").filter({ hasText: "book the hotel" }).getByText("cut off").waitFor()
      await page.getByRole("note").getByText("Undo the work by hand").waitFor()
    })
  })
)
