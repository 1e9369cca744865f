/** Tests the view of concurrency keys in a real browser. */
import { assert, describe } from "@effect/vitest"
import { Effect } from "effect"
import { Admin, Tenant } from "effect-dgen"
import type { Page } from "playwright-core"
import { browse, browserTest, openPage, useBrowser } from "./browser.ts"
import { Letters, XSS_PAYLOAD } from "./support.ts"
import { seedInvoices } from "./workflowFixture.ts"

useBrowser()

const setLimits = async (page: Page, owner: string, fields: Readonly<Record<string, string>>) => {
  await page.getByRole("button", { name: `Set limits of ${owner}` }).click()
  for (const [label, text] of Object.entries(fields)) await page.getByLabel(label).fill(text)
  await page.getByRole("dialog").getByRole("button", { name: "Set limits" }).click()
}

describe("concurrency keys in a browser", () => {
  browserTest(
    "the page finds a large backlog, and sets, refuses and clears its limits",
    Effect.gen(function*() {
      const keys = [undefined, "bakery", XSS_PAYLOAD, ...Array.from({ length: 1_001 }, () => "megastore")]
      yield* Tenant.transact(
        Effect.forEach(keys, (concurrencyKey, id) => Letters.add(id, { text: "" }, { concurrencyKey }))
      )
      const { navigate, page } = yield* openPage()
      yield* navigate("jobs?type=letters")
      yield* browse(async () => {
        await page.getByRole("link", { name: "Keys and limits" }).click()
        await page.getByRole("row", { name: /^no key 1 0 0 .*a worker/ }).waitFor()
        await page.getByRole("rowheader", { name: "<img src=x" }).waitFor()
        await setLimits(page, `"megastore"`, { "Starts per window": "10/minute", "Paused until": "2100-01-01" })
        await page.getByRole("row", { name: /^"megastore" 1,000\+ .*end of its pause.*10 per 1m/ }).waitFor()

        await page.getByLabel("Due at least").fill("100")
        await page.getByRole("button", { name: "Filter" }).click()
        await page.getByRole("rowheader", { name: "bakery" }).waitFor({ state: "detached" })
        await setLimits(page, `"megastore"`, { "Running at a time": "0", "Paused until": "" })
        await page.getByRole("alert").getByText(/"Running at a time" must be a whole number/).waitFor()
        await page.getByLabel("Running at a time").fill("4")
        await page.getByRole("dialog").getByRole("button", { name: "Set limits" }).click()
        await page.getByRole("cell", { name: "4 at a time, 10 per 1m", exact: true }).waitFor()
      })
      const limits = yield* Tenant.transact(Letters.getLimits("megastore"))
      assert.deepInclude(limits, { maxRunning: 4, pausedUntil: undefined })
    })
  )

  browserTest(
    "the page sets the limits of a workflow, and shows them with the workflow",
    Effect.gen(function*() {
      yield* seedInvoices({ isUp: false })
      const { navigate, page } = yield* openPage()
      yield* navigate("workflows?workflow=Invoice")
      yield* browse(async () => {
        await page.getByRole("link", { name: "Keys and limits" }).click()
        await setLimits(page, "Invoice", { "Running at a time": "12" })
        await page.getByText("Limits of all keys together: 12 at a time").waitFor()
        await page.getByRole("link", { name: "Executions" }).click()
        await page.getByRole("cell", { name: /active.*12 at a time/ }).waitFor()
      })
      assert.strictEqual((yield* Tenant.transact(Admin.workflows.getLimits("Invoice"))).maxRunning, 12)
    })
  )
})
