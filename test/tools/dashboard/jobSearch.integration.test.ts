/** An operator finds and changes one customer's jobs in Chromium, and repairs a schedule. */
import { assert } from "@effect/vitest"
import { Array as Arr, Effect, Layer, Schema } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
import type { Page } from "playwright-core"
import { browse, browserTest, openPage, useBrowser } from "./browser.ts"
import { cast, until } from "./support.ts"

useBrowser()

const Mails = Jobs.make("mails", { data: Schema.Null, maxAttempts: 1 })

const press = async (page: Page, label: string, warning: string | RegExp, verb = label) => {
  await page.getByRole("button", { name: label }).click()
  await page.getByRole("dialog").getByText(warning).waitFor()
  await page.getByRole("dialog").getByRole("button", { name: verb, exact: true }).click()
}

browserTest(
  "an operator finds dead jobs by the start of their ids behind many others, cancels a parent, and removes a schedule",
  Effect.gen(function*() {
    const add = (ids: ReadonlyArray<string>) => Tenant.transact(Mails.addAll(ids.map((id) => ({ id, data: null }))))
    yield* add(["initech-welcome-7", "initech-welcome-8", "initech2-welcome-1"])
    yield* Effect.scoped(Effect.andThen(
      Layer.build(Mails.layerWorker(() => Effect.tryPromise(() => Promise.reject(new Error("no mailbox"))))),
      until(Tenant.transact(Mails.counts), ({ dead }) => dead === 3)
    ))
    for (let batch = 0; batch < 11; batch++) yield* add(Arr.makeBy(1_000, (n) => `initech-news-${batch}-${n}`))
    yield* Tenant.transact(Effect.all([
      Mails.add("acme-1", null),
      Mails.add("acme-2", null, { dependsOn: { job: Mails, id: "acme-1" } }),
      Mails.add(["42", 1], null),
      Mails.pause
    ]))
    yield* Effect.all([cast("Add", "", ["initech-eu"]), cast("Add", "", ["acme-eu"])])
    yield* Effect.scoped(Effect.andThen(
      Layer.build(Mails.layerCron("yearly", { cron: "0 0 1 1 *", data: null })),
      until(Tenant.transact(Admin.schedules.list("mails")), ({ items }) => items[0]?.nextOccurrenceAt !== undefined)
    ))
    const { navigate, page } = yield* openPage()
    const rows = page.getByRole("group", { name: "Jobs" }).locator("tbody tr")

    yield* navigate("jobs?type=mails&state=dead")
    yield* browse(async () => {
      await page.getByLabel("Id starts with").fill("initech-")
      await page.getByRole("button", { name: "Filter" }).click()
      await rows.filter({ hasText: "initech2" }).waitFor({ state: "detached" })
      await rows.locator("summary", { hasText: /^Error: no mailbox$/ }).nth(1).waitFor()
      await press(page, "Remove all", `This removes 2 dead jobs, such as "initech-welcome-7" and "initech-welcome-8".`)
      await page.getByText("No jobs.").waitFor()
    })
    assert.deepInclude(yield* Tenant.transact(Mails.counts), { dead: 1, pending: 11_003 })

    yield* navigate("jobs?type=mails&prefix=42")
    yield* browse(() => page.getByRole("alert").getByText(`write ["42"]`).waitFor())

    yield* navigate("jobs?type=mails&startsWith=acme")
    yield* browse(async () => {
      await press(page, `Cancel job "acme-1"`, `This also cancels 1 dependent job: "acme-2"`, "Cancel job")
      await page.getByRole("link", { name: "2 cancelled" }).click()
      await page.locator("[aria-current=page]", { hasText: "cancelled" }).waitFor()
      await press(page, "Remove all", "This removes 2 cancelled jobs.")
      await page.getByText("No jobs.").waitFor()
    })
    assert.strictEqual((yield* Tenant.transact(Mails.counts)).dead, 1)

    yield* navigate("servers?startsWith=initech-")
    assert.deepStrictEqual(yield* browse(() => page.locator("tbody th").allInnerTexts()), [`["initech-eu"]`])

    yield* navigate("schedules")
    yield* browse(async () => {
      assert.match(await page.getByRole("row", { name: /yearly/ }).innerText(), /\d\d:\d\d:00.*job type paused/s)
      await press(page, "Remove yearly", "only if its code is gone", "Remove")
      await page.getByText("No schedules.").waitFor()
    })
  })
)
