/** The dashboard's workflow pages, in a browser. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { browse, browserTest, openPage, useBrowser } from "./browser.ts"
import { seedInvoices, seedOrder, seedPayments, untilStatus } from "./workflowFixture.ts"

useBrowser()

browserTest.nightly(
  "an operator follows an execution to its child and back, interrupts it and removes it",
  Effect.gen(function*() {
    const { id } = yield* seedOrder
    const { consoleMessages, navigate, page } = yield* openPage()
    yield* browse(() => page.getByRole("row", { name: "Order" }).getByRole("link", { name: "Order" }).click())
    yield* navigate("workflows")
    yield* browse(async () => {
      const confirm = async (name: string) => {
        await page.getByRole("button", { name: `${name} …` }).click()
        await page.getByRole("dialog").getByRole("button", { name }).click()
      }
      await page.getByRole("link", { name: id }).click()
      await page.getByText("attempt 2").waitFor()
      assert.strictEqual(await page.locator("#injected").count(), 0)
      await page.getByRole("list", { name: "Waits" }).getByRole("link", { name: "Shipment" }).click()
      await page.getByRole("list", { name: "Waits" }).getByText(/due in [23] d/).waitFor()
      await page.getByRole("link", { name: id }).click()
      await page.getByText("attempt 2").waitFor()
      await confirm("Interrupt unsafely")
      await page.locator("dd").getByText("interrupted").waitFor()
      // A refresh between the removal and its response gets status 404, which the browser logs.
      assert.deepStrictEqual(consoleMessages, [])
      await confirm("Remove")
      await page.getByText("No executions.").waitFor()
    })
  })
)

browserTest.nightly(
  "an operator finds an execution by its key, goes to its server and to a failed one, and filters by time",
  Effect.gen(function*() {
    const { failed, hanging } = yield* seedPayments
    const { consoleMessages, navigate, page } = yield* openPage()
    yield* navigate("search?text=order-1042")
    yield* browse(async () => {
      await page.getByRole("link", { name: "Payment order-1042" }).click()
      await page.getByRole("heading", { name: "Payment order-1042" }).waitFor()
      await page.locator("dd").getByText(hanging).waitFor()
      await page.getByRole("list", { name: "Activities in progress" }).getByText("capture").waitFor()
      await page.getByRole("link", { name: "till-7" }).click()
      await page.getByRole("row", { name: "order-1043" }).getByRole("link", { name: failed }).click()
      await page.getByRole("group", { name: "Result", exact: true }).getByText(/at callProvider[^]*provider is down/)
        .waitFor()
      await page.getByRole("link", { name: "Payment", exact: true }).click()
      await page.getByLabel("Started before").fill("2001-01-01T00:00")
      await page.getByRole("button", { name: "Filter" }).click()
      await page.getByText("No executions.").waitFor()
      assert.strictEqual(await page.getByLabel("Started before").inputValue(), "2001-01-01T00:00")
      await page.getByLabel("Started before").fill("")
      await page.getByLabel("Started after").fill("2001-01-01T00:00")
      await page.getByRole("button", { name: "Filter" }).click()
      await page.getByText("order-1043").waitFor()
    })
    assert.deepStrictEqual(consoleMessages, [])
  })
)

browserTest(
  "an operator sees the dry run, and then retries one execution and all that have failed",
  Effect.gen(function*() {
    const provider = { isUp: false }
    const [first, second] = yield* seedInvoices(provider)
    provider.isUp = true
    const { navigate, page } = yield* openPage()
    const dialog = page.getByRole("dialog")
    yield* navigate(`execution?workflow=Invoice&id=${first}`)
    yield* browse(async () => {
      await page.getByRole("button", { name: "Retry …" }).click()
      await dialog.getByText(`Runs again: activity "send".`).waitFor()
      await dialog.getByLabel("From the step").fill("rendre")
      await dialog.getByText(`The closest existing name is "render"`).waitFor()
      assert.isTrue(await dialog.getByRole("button", { name: "Retry" }).isDisabled())
      await dialog.getByLabel("From the step").fill("render")
      await dialog.getByText(`writes a second time: activity "book".`).waitFor()
      await dialog.getByLabel("Keys whose requests were undone").fill("print")
      await dialog.getByText(`a provider acts again: "print".`).waitFor()
      await dialog.getByLabel("No key changes").check()
      await dialog.getByText(`Keys that stay the same: "print".`).waitFor()
      await dialog.getByRole("button", { name: "Retry" }).click()
      await page.locator("dd").getByText("succeeded").waitFor()
    })
    yield* navigate("workflows?workflow=Invoice&status=failed")
    yield* browse(async () => {
      await page.getByRole("button", { name: "Retry all …" }).click()
      await dialog.getByText("Would retry 1 execution.").waitFor()
      await dialog.getByRole("button", { name: "Retry all" }).click()
      await page.getByText("Retried 1 execution.").waitFor()
    })
    yield* untilStatus("Invoice", second!, "succeeded")
  })
)
