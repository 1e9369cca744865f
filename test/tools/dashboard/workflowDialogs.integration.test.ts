/** The dialogs of workflows do what they say, and the pages offer only what is allowed. */
import { assert } from "@effect/vitest"
import { Clock, Effect, Layer } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import type { WorkflowEngine } from "effect/workflow"
import type { Page } from "playwright-core"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { firstAttemptOf } from "../../../src/internal/workflows/storage/firstAttempts.ts"
import { keyOf, writeEntry } from "../../../src/internal/workflows/storage/layout.ts"
import { until } from "../../support/until.ts"
import { failOnce } from "../../workflows/controlled.ts"
import { Child, detailOf, Flow, inOrder, request, storedSleep, untilStatus } from "../../workflows/observe.ts"
import { type Body, define, increment, readCounter, step } from "../../workflows/support.ts"
import { browse, browserTest, openPage, useBrowser } from "./browser.ts"

useBrowser()

const runWorkers = (layer: Layer.Layer<never, never, WorkflowEngine.WorkflowEngine | Tenant.Tenant>) =>
  Layer.build(Layer.provide(layer, DgenWorkflow.layer({ shutdownGrace: 0 })))

const start = (n = 1) =>
  Effect.map(Tenant.transact(DgenWorkflow.startTx(Flow, { n })), ({ executionId }) => executionId)

const runFlow = (body: Body) => Effect.andThen(runWorkers(Flow.toLayer(() => body)), start())

const resume = Tenant.transact(Admin.workflows.resume("Flow", "1"))

const untilProblem = (text: string) =>
  until(detailOf(), ({ problem, status }) => status === "stopped" && problem?.message.includes(text) === true)

const button = (page: Page, verb: string) => page.getByRole("button", { name: `${verb} …`, exact: true })

const confirmButton = (page: Page, verb: string) => page.getByRole("dialog").getByRole("button", { name: verb })

const toast = (page: Page, text: string) => page.locator(".toast").getByText(text, { exact: true }).waitFor()

const assertNoCommands = async (page: Page) =>
  assert.notMatch(await page.locator("body").innerText(), /`|workflows (get|give-up|resume|settle|remove)|--force/)

const soldOut = Effect.fail("sold out")

browserTest(
  "the timeline shows a failing refund, and Give up applies only to the compensation that its dialog names",
  Effect.gen(function*() {
    let isBankUp = false
    const refund = Effect.suspend(() => isBankUp ? Effect.void : Effect.fail("bank down"))
    const reserve = request([], "reserve", { undo: Effect.fail("stock down") })
    const id = yield* runFlow(inOrder(reserve, request([], "charge", { undo: refund }), soldOut))
    yield* untilProblem("bank down")
    const { navigate, page } = yield* openPage()
    const dialog = page.getByRole("dialog")
    const row = (name: string) => page.getByRole("listitem").filter({ hasText: `${name}/compensate` })
    yield* navigate(`execution?workflow=Flow&id=${id}`)
    yield* browse(async () => {
      await row("charge").getByText(/Next attempt.*bank down/).waitFor()
      await assertNoCommands(page)
      assert.strictEqual(await button(page, "Retry").count(), 0)
      await button(page, "Give up").click()
      await dialog.getByText("Give up what has stopped Flow 1?").waitFor()
      await dialog.getByText(`the compensation of "charge"`).waitFor()
    })
    isBankUp = true
    yield* Effect.andThen(resume, untilProblem("stock down"))
    yield* browse(async () => {
      await confirmButton(page, "Give up").click()
      await dialog.getByText(/^This dialog refers to an earlier state\. The execution has changed meanwhile/).waitFor()
      await assertNoCommands(page)
    })
    assert.isUndefined((yield* detailOf()).unsettled)
    yield* browse(async () => {
      await confirmButton(page, "Cancel").click()
      await row("reserve").waitFor()
      await button(page, "Give up").click()
      await confirmButton(page, "Give up").click()
      await toast(page, "Gave up what had stopped Flow 1.")
      await page.getByText("This execution cannot be retried").click()
      await row("reserve").locator("summary").getByText("stock down").waitFor()
      await assertNoCommands(page)
    })
  })
)

browserTest(
  "a remedy names a button only to staff who may press it, and leaves the application's error as it is",
  Effect.gen(function*() {
    const error = "run `workflows resume` after 2030-01-31T10:00:00Z"
    const id = yield* runFlow(inOrder(request([], "charge", { undo: Effect.fail(error) }), soldOut))
    yield* untilProblem("2030")
    for (const [readOnly, control] of [[false, "Give up"], [true, "workflows give-up"]] as const) {
      const { navigate, page } = yield* openPage({ readOnly })
      yield* navigate(`execution?workflow=Flow&id=${id}`)
      yield* browse(async () => {
        const problem = page.locator(".execution-problem")
        await problem.getByText(`first give it up with ${control}, which`).waitFor()
        assert.strictEqual(await button(page, "Give up").count(), readOnly ? 0 : 1)
        assert.deepStrictEqual(await problem.locator("b").allInnerTexts(), readOnly ? [] : ["Give up"])
        const text = await problem.innerText()
        assert.include(text, "run workflows resume after 2030-01-31T10:00:00Z")
        assert.notInclude(text, id)
      })
    }
  })
)

browserTest(
  "Resume with force names the refund that it repeats",
  Effect.gen(function*() {
    let isBankUp = false
    const refund = Effect.suspend(() => isBankUp ? Effect.void : Effect.fail("bank down"))
    const id = yield* runFlow(inOrder(request([], "charge", { undo: refund }), soldOut))
    yield* untilProblem("bank down")
    const at = (yield* Clock.currentTimeMillis) - 13 * 3_600_000
    yield* Tenant.transact(Effect.map(CurrentAttempt, (tx) => {
      const key = keyOf(tx, { workflow: "Flow", id }, "history", firstAttemptOf("charge/compensate"))
      return writeEntry(tx, key, { at, value: true })
    }))
    yield* Effect.andThen(resume, untilProblem("is not tried again"))
    isBankUp = true
    const { navigate, page } = yield* openPage()
    yield* navigate(`execution?workflow=Flow&id=${id}`)
    yield* browse(async () => {
      await page.getByText("press Resume with force. Otherwise press Give up").waitFor()
      assert.strictEqual(await page.getByText("Next attempt").or(button(page, "Resume")).count(), 0)
      await button(page, "Resume with force").click()
      await page.getByRole("dialog").getByText(`This repeats "charge/compensate"`).waitFor()
      await assertNoCommands(page)
      await confirmButton(page, "Resume with force").click()
      await toast(page, "Resumed Flow 1.")
    })
    assert.isUndefined((yield* untilStatus("failed")).unsettled)
  })
)

browserTest(
  "the retry's dialog lists the steps, and repeats a transaction only with Force",
  Effect.gen(function*() {
    const book = Effect.as(DgenWorkflow.activityTx({ name: "book", execute: Effect.asVoid(increment("book")) }), "")
    const id = yield* runFlow(inOrder(step([], "quote"), storedSleep("cool", 20), book, step([], "ship", failOnce())))
    yield* untilStatus("failed")
    const { navigate, page } = yield* openPage()
    const dialog = page.getByRole("dialog")
    yield* navigate(`execution?workflow=Flow&id=${id}`)
    yield* browse(async () => {
      await button(page, "Retry").click()
      await dialog.getByRole("listbox").selectOption("cool")
      const names = await dialog.getByRole("option").allInnerTexts()
      assert.deepStrictEqual(names.slice(1), ["quote", "cool", "book", "ship"])
      await dialog.getByText(/Keeps its deadline.*"cool"[^]*needs the box "Force"/).waitFor()
      assert.isTrue(await confirmButton(page, "Retry").isDisabled())
      await dialog.getByRole("checkbox").check()
      await confirmButton(page, "Retry").click()
      await toast(page, "Retried Flow 1.")
    })
    yield* untilStatus("succeeded")
    assert.strictEqual(yield* Tenant.transact(readCounter("book")), 2)
  })
)

browserTest(
  "with 500 steps, the timeline opens at the one that has failed, and the plan counts those that it does not name",
  Effect.gen(function*() {
    const rows = Effect.forEach(Array.from({ length: 500 }), (_, n) => step([], `row ${n}`), { concurrency: 100 })
    const ship = step([], "ship", Effect.fail("down"))
    const id = yield* runFlow(inOrder(step([], "quote"), Effect.as(rows, ""), Effect.delay(ship, 5)))
    yield* untilStatus("failed")
    const { navigate, page } = yield* openPage()
    yield* navigate(`execution?workflow=Flow&id=${id}`)
    yield* browse(async () => {
      const list = page.getByRole("list", { name: "Steps" })
      const [failed, box] = [await list.getByText("failed").boundingBox(), await list.boundingBox()]
      assert.isBelow(failed!.y, box!.y + box!.height)
      await button(page, "Retry").click()
      await page.getByLabel("From the step").fill("quo")
      await page.getByRole("option", { name: "row 1", exact: true }).waitFor({ state: "detached" })
      await page.getByRole("listbox").selectOption("quote")
      await page.getByText("and 471 more").waitFor()
    })
  })
)

browserTest(
  "a parent points to its failed child, and offers Retry once that child is retried",
  Effect.gen(function*() {
    const ship = step([], "ship", failOnce())
    yield* runWorkers(Layer.merge(Flow.toLayer(() => Child.execute({ n: 7 })), Child.toLayer(() => ship)))
    const [id] = yield* Effect.all([start(), untilStatus("failed")])
    const { navigate, page } = yield* openPage()
    yield* navigate(`execution?workflow=Flow&id=${id}`)
    yield* browse(async () => {
      await page.getByText("Retry that child first").waitFor()
      assert.strictEqual(await button(page, "Retry").count(), 0)
      await page.locator(".problem").getByRole("link", { name: "Child 7" }).click()
      await button(page, "Retry").click()
      await confirmButton(page, "Retry").click()
      await page.locator("dd").getByText("succeeded").waitFor()
      await page.goBack()
      await button(page, "Retry").click()
      await confirmButton(page, "Retry").click()
    })
    yield* untilStatus("succeeded")
  })
)

browserTest(
  "Retry all returns after a time is cleared, and leaves out an execution that fails after its dry run",
  Effect.gen(function*() {
    yield* Effect.andThen(runFlow(step([], "ship", Effect.fail("down"))), untilStatus("failed"))
    const { navigate, page } = yield* openPage()
    yield* navigate("workflows?workflow=Flow&status=failed")
    yield* browse(async () => {
      await page.getByLabel("Started after").fill("2001-01-01T00:00")
      await button(page, "Retry all").waitFor({ state: "detached" })
      await page.getByLabel("Started after").fill("")
      await button(page, "Retry all").click()
      await page.getByText("Would retry 1 execution.").waitFor()
    })
    yield* Effect.andThen(start(2), untilStatus("failed", 2))
    yield* browse(async () => {
      await confirmButton(page, "Retry all").click()
      await toast(page, "Flow: Retried 1 execution.")
    })
  })
)

browserTest(
  "a workflow after the 25th can be paused, and resumed from the page of its execution",
  Effect.gen(function*() {
    const earlier = Array.from({ length: 25 }, (_, n) => DgenWorkflow.startTx(define(`A${n}`), { n }))
    yield* Tenant.transact(Effect.all(earlier))
    yield* Effect.andThen(runFlow(Effect.succeed("")), untilStatus("succeeded"))
    const { navigate, page } = yield* openPage()
    yield* navigate("workflows")
    yield* browse(async () => {
      await page.getByRole("navigation", { name: "Pages of the workflows" }).getByText("Next page").click()
      await page.getByRole("link", { name: "Flow", exact: true }).click()
      await button(page, "Pause Flow").click()
      await confirmButton(page, "Pause Flow").click()
      await button(page, "Resume Flow").waitFor()
    })
    yield* navigate(`execution?workflow=Flow&id=${yield* start(2)}`)
    yield* browse(async () => {
      await button(page, "Resume the workflow").click()
      await confirmButton(page, "Resume the workflow").click()
    })
    yield* untilStatus("succeeded", 2)
  })
)

browserTest(
  "the page of a parent that waits for an interrupted child leads to that child, where an unsafe interrupt ends the wait",
  Effect.gen(function*() {
    const log: Array<string> = []
    yield* runWorkers(Child.toLayer(() => step(log, "deploy", Effect.never)))
    const id = yield* runFlow(Child.execute({ n: 1 }))
    yield* until(Effect.sync(() => log.length), Boolean)
    yield* Tenant.transact(Admin.workflows.interrupt("Flow", "1"))
    const { navigate, page } = yield* openPage()
    yield* navigate(`execution?workflow=Flow&id=${id}`)
    yield* browse(async () => {
      await page.getByText(/waits for its interrupted child to end/).waitFor()
      await assertNoCommands(page)
      await page.getByRole("link", { name: "Show the child" }).click()
      await page.getByRole("listitem").filter({ hasText: "deploy" }).waitFor()
      await button(page, "Interrupt unsafely").click()
      await confirmButton(page, "Interrupt unsafely").click()
    })
    yield* untilStatus("interrupted")
  })
)
