/** The overview's problems and tiles, and the lists that they open, in Chromium. */
import { assert } from "@effect/vitest"
import { Array as Arr, Effect, Layer, Schema } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
import { inBatches } from "../../support/inBatches.ts"
import { hostBanks, leaveDeadLetter, leaveFailing } from "../admin/bank.ts"
import { browse, browserTest, openPage, useBrowser } from "./browser.ts"
import { Order, orderHostLayer, seedBlockedAction, seedIncident, seedPoisonMessage } from "./incident.ts"
import { seedJobs, serveAndSignIn, tuidParam, until } from "./support.ts"
import { seedOrder } from "./workflowFixture.ts"

const { transact } = Tenant

useBrowser()

browserTest(
  "thirty servers with blocked actions do not hide a crashing one, and the overview says how many it leaves out",
  Effect.gen(function*() {
    yield* Effect.all([Layer.build(orderHostLayer), seedBlockedAction, seedPoisonMessage])
    yield* inBatches(Arr.range(1, 29), (n) => Order.castTx("Confirm", undefined, { tuid: [`a-${n}`] }))
    yield* until(transact(Admin.servers.list({ problem: "blockedActions" })), ({ items }) => items.length === 30)
    const { consoleMessages, page } = yield* openPage()
    yield* browse(async () => {
      await page.locator(".problem-row", { hasText: /crashing.*poisoned/ }).waitFor()
      assert.match((await page.locator(".omitted").textContent())!, /^blocked actions5 more in Order\./)
      await page.getByRole("link", { name: "List all 30" }).click()
      await page.getByText("30 servers", { exact: true }).waitFor()
      await page.getByRole("link", { name: "crashing (1)" }).click()
      await page.getByText("1 server", { exact: true }).waitFor()
      assert.match((await page.locator("tbody").textContent())!, /^\["poisoned"]/)
    })
    assert.isEmpty(consoleMessages)
  })
)

browserTest.nightly(
  "each tile opens what it counts",
  Effect.gen(function*() {
    yield* Effect.all([leaveDeadLetter("dora"), seedIncident, seedJobs(), seedOrder])
    const Parcels = Jobs.make("parcels", { data: Schema.Null, maxAttempts: 1 })
    const { navigate, page } = yield* openPage()
    const open = (label: string, expected: ReadonlyArray<string>) =>
      Effect.andThen(
        navigate("overview"),
        browse(async () => {
          await page.locator("a.tile", { has: page.getByText(label, { exact: true }) }).click()
          await page.locator(".tiles").waitFor({ state: "detached" })
          const names = page.locator("#main .card:last-child tbody th > a:first-child")
          await names.first().waitFor()
          assert.deepStrictEqual(await names.allTextContents(), expected, label)
        })
      )
    yield* open("Dead letters", [`["dora"]`])
    yield* open("Locked", [`["locked"]`])
    yield* open("Queued messages", [`["locked"]`, `["poisoned"]`])
    yield* open("Dead jobs", [`"dies"`])
    yield* open("Executions", ["Order", "Shipment"])

    yield* transact(Parcels.add(1, null))
    yield* transact(Parcels.fail(yield* Effect.flatMap(Parcels.accept(), Effect.fromOption), "no"))
    yield* Effect.andThen(navigate("overview"), browse(() => page.locator("a.tile[href*=deadJobs]").waitFor()))
    yield* open("Dead jobs", [`"letters"`, `"parcels"`])

    yield* navigate("overview")
    yield* browse(async () => {
      assert.strictEqual(await page.locator("div.tile").count(), 0)
      await page.locator("a.tile", { hasText: "Oldest message" }).click()
      await page.getByRole("heading", { name: `["poisoned"]` }).waitFor()
    })
  })
)

browserTest.nightly(
  "the page of a server whose only message was removed says that this is normal, and the audit trail leads to it",
  Effect.gen(function*() {
    const id = yield* Effect.andThen(Effect.all([hostBanks(), seedJobs()]), leaveFailing("zoe"))
    const { mutate } = yield* serveAndSignIn()
    yield* mutate({ operation: "messages.remove", definition: "Bank", tuid: "zoe", id })
    yield* mutate({ operation: "jobs.requeue", type: "letters", id: "dies" })
    const { consoleMessages, navigate, page } = yield* openPage()
    yield* navigate("audit")
    yield* browse(async () => {
      await page.getByRole("link", { name: `"dies"` }).click()
      await page.getByRole("heading", { name: /dies/, level: 1 }).waitFor()
      await page.goBack()
      await page.getByLabel("Input contains").fill("ZOE")
      await page.getByRole("button", { name: "Filter" }).click()
      await page.getByText("jobs.requeue").waitFor({ state: "detached" })
      await page.getByLabel("Outcome").selectOption("denied")
      await page.getByText("No record matches the filter.").waitFor()
      await page.getByLabel("Outcome").selectOption("succeeded")
      assert.isEmpty(consoleMessages)
      await page.getByRole("link", { name: `["zoe"]` }).click()
      await page.getByText("normal after you have removed its only message").waitFor()
      assert.notInclude(await page.locator("#main").textContent(), "there is no server")
    })
    yield* navigate(`server?definition=Bonk&tuid=${tuidParam("zoe")}`)
    yield* browse(() => page.getByText("there is no definition").waitFor())
  })
)
