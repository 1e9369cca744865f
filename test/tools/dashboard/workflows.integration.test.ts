/** The dashboard's workflow pages, in a browser. */
import { assert } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { Activity } from "effect/workflow"
import { define, step } from "../../workflows/support.ts"
import { browse, browserTest, openPage, useBrowser } from "./browser.ts"
import { seedInvoices, seedOrder, seedPayments, seedSales, untilStatus } from "./workflowFixture.ts"

useBrowser()

browserTest(
  "the timeline has one row for all attempts of an activity, even a running one, and names a child by its key",
  Effect.gen(function*() {
    const [Parent, Parcel] = [define("Parent"), define("Parcel")]
    const failsFirst = (name: string, later: Effect.Effect<void>) => {
      const execute = Effect.flatMap(Activity.CurrentAttempt, (n) => n === 1 ? Effect.fail(`no ${name}`) : later)
      return Activity.retry(Activity.make({ name, error: Parent.errorSchema, execute }), { times: 1 })
    }
    const steps = [failsFirst("charge", Effect.void), Parcel.execute({ n: 77 }), failsFirst("notify", Effect.never)]
    const workers = Layer.merge(
      Parent.toLayer(() => Effect.as(Effect.all(steps), "")),
      Parcel.toLayer(() => Effect.succeed("sent"))
    )
    yield* Layer.build(Layer.provide(workers, DgenWorkflow.layer({ shutdownGrace: 0 })))
    const { executionId } = yield* Tenant.transact(DgenWorkflow.startTx(Parent, { n: 1 }))
    const { consoleMessages, navigate, page } = yield* openPage()
    yield* navigate(`execution?workflow=Parent&id=${executionId}`)
    yield* browse(async () => {
      const rows = (name: string) => page.getByRole("list", { name, exact: true }).getByRole("listitem")
      const charge = rows("Steps").filter({ hasText: "charge" })
      const notify = rows("Activities in progress").filter({ hasText: "attempt 2" })
      await notify.getByText("Earlier: \"no notify\"").waitFor()
      const names = await rows("Steps").locator(".timeline-name").allInnerTexts()
      assert.sameMembers(names, ["activity charge attempt 2", "child Parcel 77"])
      const bars = await charge.or(notify).locator(".timeline-bar").evaluateAll((all) =>
        all.map(({ className, offsetLeft }) => [className.replace("timeline-bar ", ""), offsetLeft] as const)
      )
      assert.deepStrictEqual(bars.map(([tone]) => tone), ["bad", "good", "bad", "busy"])
      const lefts = bars.map(([, left]) => left)
      assert.deepStrictEqual(lefts, lefts.toSorted((a, b) => a - b))
      await charge.getByRole("img", { name: /after the start, on / }).waitFor()
      await charge.locator("summary").press("Enter")
      await charge.getByRole("group", { name: "Result of charge" })
        .getByText(/Attempt 1: failed[^]*no charge[^]*Attempt 2: succeeded/).waitFor()
    })
    assert.deepStrictEqual(consoleMessages, [])
  })
)

browserTest(
  "the timeline shortens a sleep of days, so that steps of milliseconds keep their order and proportions",
  Effect.gen(function*() {
    const { failed } = yield* seedPayments
    const { startedAt } = yield* untilStatus("Payment", failed, "failed")
    const step = (kind: string, name: string, from: number, to: number) => ({
      kind,
      name,
      startedAt: startedAt.epochMilliseconds + from,
      endedAt: startedAt.epochMilliseconds + to,
      exit: { outcome: "succeeded" }
    })
    const wake = 3 * 86_400_000
    const items = [
      step("activity", "ship", wake, wake + 200),
      step("activity", "wrap", 0, 100),
      step("sleep", "cooling off", 100, wake)
    ]
    const { navigate, page } = yield* openPage()
    // The browser's tests run in real time, so the times of the steps come from the test, and the execution ends with them.
    yield* browse(async () => {
      await page.route(/workflows\.steps/, (route) => route.fulfill({ json: { items } }))
      await page.route(/workflows\.get/, async (route) => {
        const json = await (await route.fetch()).json()
        await route.fulfill({ json: { ...json, updatedAt: items[0]!.endedAt } })
      })
    })
    yield* navigate(`execution?workflow=Payment&id=${failed}`)
    yield* browse(async () => {
      await page.getByText("Shaded times are shortened").waitFor()
      const [wrap, sleep, ship] = await Promise.all(
        [0, 1, 2].map(async (index) => (await page.locator(".timeline-bar").nth(index).boundingBox())!)
      )
      assert.isAbove(wrap!.width, sleep!.width)
      assert.closeTo(ship!.width, 2 * wrap!.width, 1)
      assert.closeTo(sleep!.x, wrap!.x + wrap!.width, 1)
      assert.closeTo(ship!.x, sleep!.x + sleep!.width, 1)
      assert.includeMembers(await page.locator(".timeline-ticks > *").allInnerTexts(), ["0", "3 d", "+100 ms"])
      await page.unrouteAll({ behavior: "ignoreErrors" })
    })
  })
)

browserTest.nightly(
  "the timeline of an execution with many steps has pages, each of which fits into the window",
  Effect.gen(function*() {
    const Import = define("Import")
    const names = Array.from({ length: 1_010 }, (_, n) => `row ${n}`)
    const steps = Effect.forEach(names, (name) => Activity.make({ name, execute: Effect.void }), { concurrency: 50 })
    yield* Layer.build(Layer.provide(Import.toLayer(() => Effect.as(steps, "")), DgenWorkflow.layer()))
    const { executionId: id } = yield* Tenant.transact(DgenWorkflow.startTx(Import, { n: 1 }))
    yield* untilStatus("Import", id, "succeeded")
    const { navigate, page } = yield* openPage()
    yield* navigate(`execution?workflow=Import&id=${id}`)
    yield* browse(async () => {
      const list = page.getByRole("list", { name: "Steps" })
      const readNames = () => list.locator(".timeline-name .mono").allInnerTexts()
      assert.isBelow((await list.boundingBox())!.height, page.viewportSize()!.height)
      const first = await readNames()
      await page.getByRole("link", { name: "Next page" }).click()
      await page.getByRole("link", { name: "First page" }).waitFor()
      assert.sameMembers([...first, ...await readNames()], names)
    })
  })
)

browserTest.nightly(
  "an operator follows an execution to its child and back, interrupts it and removes it",
  Effect.gen(function*() {
    const { id } = yield* seedOrder
    const { consoleMessages, navigate, page } = yield* openPage()
    yield* browse(() => page.getByRole("row", { name: "Order" }).getByRole("link", { name: "Order" }).click())
    yield* navigate("workflows")
    yield* browse(async () => {
      const confirm = async (name: string, warning: string) => {
        await page.getByRole("button", { name: `${name} …` }).click()
        await page.getByRole("dialog").getByText(warning).waitFor()
        await page.getByRole("dialog").getByRole("button", { name }).click()
      }
      await page.getByRole("link", { name: id }).click()
      await page.getByText("attempt 2").waitFor()
      assert.strictEqual(await page.locator("#injected").count(), 0)
      await page.getByRole("list", { name: "Waits" }).getByRole("link", { name: "Shipment" }).click()
      await page.getByRole("list", { name: "Waits" }).getByText(/due in [23] d/).waitFor()
      await page.getByRole("link", { name: id }).click()
      await page.getByText("attempt 2").waitFor()
      await confirm("Interrupt unsafely", "Children get an ordinary interrupt")
      await page.locator("dd").getByText("interrupted").waitFor()
      // A refresh between the removal and its response gets status 404, which the browser logs.
      assert.deepStrictEqual(consoleMessages, [])
      await confirm("Remove", "It will be permanently deleted")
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
      await dialog.getByLabel("Force").check()
      await dialog.getByRole("button", { name: "Retry" }).click()
      await page.locator("dd").getByText("succeeded").waitFor()
    })
    yield* navigate("workflows?workflow=Invoice&status=failed")
    yield* browse(async () => {
      await page.getByRole("button", { name: "Retry all …" }).click()
      await dialog.getByText("Would retry 1 execution.").waitFor()
      await dialog.getByRole("button", { name: "Retry all" }).click()
      await page.getByText("Invoice: Retried 1 execution.").waitFor()
    })
    yield* untilStatus("Invoice", second!, "succeeded")
  })
)

browserTest(
  "the dialog names the refund that it gives up, and no retry is then offered",
  Effect.gen(function*() {
    const Sale = define("Sale")
    const refund = Effect.asVoid(Effect.orDie(step([], "refund", Effect.fail("closed"))))
    const sale = Effect.andThen(Sale.withCompensation(step([], "charge"), () => refund), Effect.fail("sold out"))
    yield* Layer.build(Layer.provide(Sale.toLayer(() => sale), DgenWorkflow.layer()))
    const { executionId: id } = yield* Tenant.transact(DgenWorkflow.startTx(Sale, { n: 1 }))
    yield* untilStatus("Sale", id, "stopped")
    const { navigate, page } = yield* openPage()
    const dialog = page.getByRole("dialog")
    yield* navigate(`execution?workflow=Sale&id=${id}`)
    yield* browse(async () => {
      await page.getByRole("button", { name: "Give up …" }).click()
      await dialog.getByText(`This gives up the compensation or finalizer that calls "refund".`).waitFor()
      await dialog.getByRole("button", { name: "Give up" }).click()
      await page.getByRole("button", { name: "Give up …" }).waitFor({ state: "detached" })
    })
    yield* untilStatus("Sale", id, "failed")
    yield* browse(async () => {
      await page.getByText("This execution cannot be retried").click()
      await page.getByText("this execution is over").waitFor()
      assert.strictEqual(await page.getByRole("button", { name: "Retry …" }).count(), 0)
    })
  })
)

browserTest(
  "an execution can be terminated only where give-up does not apply, and its page then shows the keys",
  Effect.gen(function*() {
    const { dead, hanging, keys } = yield* seedSales
    const { navigate, page } = yield* openPage()
    const terminate = page.getByRole("button", { name: "Terminate …" })
    yield* navigate(`execution?workflow=Sale&id=${dead}`)
    yield* browse(async () => {
      await page.getByRole("button", { name: "Give up …" }).waitFor()
      assert.strictEqual(await terminate.count(), 0)
    })
    yield* navigate(`execution?workflow=Sale&id=${hanging}`)
    yield* browse(async () => {
      await terminate.click()
      await page.getByRole("dialog").getByText("even after a rollback").waitFor()
      await page.getByRole("dialog").getByRole("button", { name: "Terminate" }).click()
      await page.getByRole("group", { name: "Requests that were not undone" }).getByText(keys.get("hanging")!).waitFor()
      await terminate.waitFor({ state: "detached" })
    })
    yield* untilStatus("Sale", hanging, "interrupted")
    yield* navigate("workflows?workflow=Sale")
    yield* browse(async () => {
      await page.getByRole("button", { name: "Settle all …" }).click()
      await page.getByRole("dialog").getByText(/settles 0 executions. It skips 1 execution /).waitFor()
      assert.isTrue(await page.getByRole("dialog").getByRole("button", { name: "Settle all" }).isDisabled())
      await page.keyboard.press("Escape")
      const list = page.getByRole("group", { name: "Unsettled executions" })
      await list.getByText(keys.get("hanging")!).waitFor()
      await list.getByRole("link").click()
      await page.getByText("a request can still arrive until").waitFor()
      await page.getByRole("button", { name: "Settle early …" }).click()
      await page.getByRole("dialog").getByRole("button", { name: "Settle early" }).click()
      await page.getByText("undo nothing more").waitFor()
    })
  })
)
