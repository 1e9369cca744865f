/** What an operator sees first during an incident, and what the repairs tell, in Chromium. */
import { assert } from "@effect/vitest"
import { Array as Arr, Effect, Layer, Schedule } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { run } from "../../server/extensions/projections/feed.ts"
import { emailIndex, makeUsers } from "../../server/features/indexes/users.ts"
import { failOnce } from "../../workflows/controlled.ts"
import { define, step } from "../../workflows/support.ts"
import { Bank, hostBanks, leaveDeadActions, leaveDeadLetter, leaveFailing, pin } from "../admin/bank.ts"
import { browse, browserTest, openPage, useBrowser } from "./browser.ts"
import { tuidParam, until } from "./support.ts"
import { untilStatus } from "./workflowFixture.ts"

useBrowser()

browserTest(
  "the blocked server is first among many dead letters, and a server's page says what its repairs repeat",
  Effect.gen(function*() {
    for (const n of Arr.range(1, 26)) yield* leaveDeadLetter(`account-${n}`)
    yield* leaveDeadLetter("ben", "Wire")
    const provider = yield* hostBanks()
    yield* Effect.andThen(leaveFailing("zoe"), leaveDeadActions("ben", 4))
    const { consoleMessages, navigate, page } = yield* openPage()
    const dialog = page.getByRole("dialog")
    yield* browse(async () => {
      assert.match((await page.locator(".problem-row").first().textContent())!, /crashing.*zoe/)
      await page.getByRole("link", { name: "List all stuck servers" }).click()
      await page.getByRole("combobox", { name: "Problem" }).selectOption("crashing")
      await page.getByText("1 server scanned").waitFor()
      assert.match((await page.locator("tbody").textContent())!, /^\["zoe"\]/)
    })
    yield* navigate(`server?definition=Bank&tuid=${tuidParam("ben")}`)
    provider.isUp = true
    yield* browse(async () => {
      await page.getByText("hidden: it is redacted").first().waitFor()
      const payloads = await page.locator("summary .preview").allTextContents()
      assert.deepStrictEqual(payloads.filter((text) => text.includes(`"n"`)), [1, 2, 3, 4].map((n) => `{"n": ${n}}`))
      await page.getByRole("button", { name: "Requeue Wire" }).click()
      await dialog.getByText("side effect may already have happened").waitFor()
      await page.keyboard.press("Escape")
      await page.getByRole("button", { name: "Requeue all actions" }).first().click()
      await dialog.getByText("This requeues 4 durable actions").waitFor()
      await dialog.locator("[type=submit]").click()
    })
    yield* until(Effect.sync(() => provider.done.length), (count) => count === 4)
    assert.deepStrictEqual([provider.done, consoleMessages], [[1, 2, 3, 4], []])
  })
)

browserTest(
  "a projection without a process promises no attempt, its notice stays on its page, and a lookup uses a declared index",
  Effect.gen(function*() {
    yield* Effect.andThen(hostBanks(), Tenant.transact(Bank.emitTx({ cents: 1234, pin }, { tuid: ["ada"] })))
    const stop = yield* run(Bank.layerProjection("p", () => Effect.fail("bad"), { retry: Schedule.recurs(0) }))
    const readProjection = Tenant.transact(Admin.projections.get("Bank", "p"))
    yield* Effect.andThen(until(readProjection, ({ lastError }) => lastError?.event !== undefined), stop)
    // After a rollback, neither the first version nor the highest is the declared one.
    for (const version of [1, 3]) yield* Effect.flatten(run(makeUsers({ email: emailIndex({ version }) }).layer()))
    yield* run(makeUsers({ email: emailIndex({ version: 2 }) }).layer())
    yield* until(
      Tenant.transact(Admin.indexes.list("User")),
      (rows) => rows.some(({ isDeclared, version }) => isDeclared && version === 2)
    )
    const { navigate, page } = yield* openPage()
    const [dialog, notice] = [page.getByRole("dialog"), page.locator(".notice")]
    yield* navigate("projections")
    yield* browse(async () => {
      await page.getByText("not running").waitFor()
      await page.getByRole("button", { name: "Skip" }).click()
      await dialog.getByText(/1234.*<redacted>/).waitFor()
      await page.keyboard.press("Escape")
      await page.getByRole("button", { name: "Retry" }).click()
      await dialog.getByText("No attempt is made until you start a process").waitFor()
      await dialog.locator("[type=submit]").click()
      await notice.getByText("Requested a retry of the projection p of Bank.").waitFor()
    })
    yield* navigate("indexes")
    assert.strictEqual(yield* browse(() => page.getByRole("combobox").inputValue()), `["User","email",2]`)
    assert.strictEqual(yield* browse(() => notice.count()), 0)
    yield* Effect.andThen(navigate("projections"), browse(() => notice.waitFor()))
  })
)

browserTest(
  "the timeline shows the step that has stopped an execution, and a long retry dialog has checkboxes and visible buttons",
  Effect.gen(function*() {
    const Held = define("Held").annotate(Workflow.SuspendOnFailure, true)
    const Sale = define("Sale")
    const ship = step([], "ship", failOnce())
    const callCourier = Effect.tryPromise(() => Promise.reject(new Error("no courier")))
    const workflows = Layer.merge(
      Held.toLayer(() => step([], "ship", Effect.orDie(callCourier))),
      Sale.toLayer(() => Effect.tapError(ship, () => step([], "tell the team")))
    )
    yield* Layer.build(Layer.provide(workflows, DgenWorkflow.layer()))
    const { executionId: held } = yield* Tenant.transact(DgenWorkflow.startTx(Held, { n: 1 }))
    const { executionId: sale } = yield* Tenant.transact(DgenWorkflow.startTx(Sale, { n: 1 }))
    yield* Effect.andThen(untilStatus("Held", held, "stopped"), untilStatus("Sale", sale, "failed"))
    const { navigate, page } = yield* openPage()
    const dialog = page.getByRole("dialog")
    assert.strictEqual(yield* browse(() => page.locator(".problem-row summary").textContent()), "Error: no courier")
    yield* navigate(`execution?workflow=Held&id=${held}`)
    assert.match((yield* browse(() => page.locator(".timeline li").textContent()))!, /ship.*failed.*Error: no courier$/)
    yield* navigate(`execution?workflow=Sale&id=${sale}`)
    yield* browse(async () => {
      await page.setViewportSize({ width: 1280, height: 400 })
      await page.getByRole("button", { name: "Retry …" }).click()
      const [checkbox, submit] = [
        dialog.getByRole("checkbox", { name: "tell the team" }),
        dialog.locator("[type=submit]")
      ]
      await checkbox.waitFor()
      const { height, y } = (await submit.boundingBox())!
      assert.isBelow(y + height, 400)
      assert.isTrue(await submit.isDisabled())
      await checkbox.check()
      await dialog.getByText(`only if the function reaches it again: activity "tell the team"`).waitFor()
      assert.notInclude(await dialog.textContent(), "runs a second time")
      await submit.click()
    })
    yield* untilStatus("Sale", sale, "succeeded")
  })
)
