/** What the dialogs say in Chromium before a change, and how the page reads what an operator types. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { Admin, DgenServer, DgenWorkflow, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import type { Page } from "playwright-core"
import { define, step } from "../../workflows/support.ts"
import { browse, browserTest, openPage, useBrowser } from "./browser.ts"
import { addDeadJobs, Mail } from "./desk.ts"
import { tuidParam, until } from "./support.ts"
import { untilStatus } from "./workflowFixture.ts"

useBrowser()

const Booking = Schema.Struct({
  guest: Schema.String.check(Schema.makeFilter((name) => name !== "nobody" || "must be a real guest")),
  nights: Schema.Array(Schema.Date)
})

class Hotel extends DgenServer.Service<Hotel>()("Hotel", {
  state: Schema.Array(Schema.String),
  messages: { Book: DgenServer.cast({ payload: Booking }) }
}) {}

const tuid = ["hotel", "acme-1"]

const startHotel = (consume: boolean) =>
  Hotel.start(
    Hotel.behaviour({
      init: Effect.succeed([]),
      handlers: {
        Book: ({ nights }, state) => DgenServer.noReply([...state, ...nights.map((night) => night.toJSON())])
      }
    }),
    { tuid, consume }
  )

const openAt = (route: string) => Effect.flatMap(openPage(), ({ navigate, page }) => Effect.as(navigate(route), page))

const openHotel = openAt(`server?definition=Hotel&tuid=${tuidParam(...tuid)}`)

const see = (page: Page, text: string | RegExp) => browse(() => page.getByText(text).first().waitFor())

const seeInDialog = (page: Page, text: string | RegExp) =>
  browse(() => page.getByRole("dialog").getByText(text).first().waitFor())

const press = (page: Page, name: string, index = 0) =>
  browse(() => page.getByRole("button", { name }).nth(index).click())

const confirm = (page: Page) => browse(() => page.getByRole("dialog").locator("[type=submit]").click())

const typeBooking = (page: Page, guest: string, night: string) =>
  browse(() => page.getByLabel("Payload, as JSON").fill(JSON.stringify({ guest, nights: [night] })))

browserTest(
  "the Cast dialog refuses a date that is not ISO 8601, and the page says when the host dead-letters a cast",
  Effect.gen(function*() {
    yield* startHotel(true)
    const page = yield* openHotel
    yield* Effect.andThen(press(page, "Cast"), seeInDialog(page, `[date like "2030-01-31T10:00:00+01:00", …]`))
    yield* Effect.andThen(typeBooking(page, "ada", "04.03.2030"), confirm(page))
    yield* seeInDialog(page, /"nights.0": Expected a real date in ISO 8601, such as "2030-01-31"/)
    yield* Effect.all([typeBooking(page, "ada", "2030-03-04"), confirm(page), see(page, "2030-03-04T00:00:00.000Z")])

    yield* Effect.all([press(page, "Cast"), typeBooking(page, "nobody", "2030-03-05"), confirm(page)])
    const alert = page.getByRole("alert").filter({ hasText: /Your cast Book .* has become a dead letter of Hotel/ })
    assert.include(yield* browse(() => alert.innerText()), "must be a real guest")
    yield* Effect.andThen(press(page, "Dismiss"), browse(() => alert.waitFor({ state: "detached" })))
  })
)

browserTest.nightly(
  "the dialogs of one message or dead letter show its payload",
  Effect.gen(function*() {
    const hotel = yield* startHotel(false)
    for (const guest of ["ada", "grace"]) yield* hotel.cast("Book", { guest, nights: [] })
    const page = yield* openHotel
    yield* Effect.all([press(page, "Dead-letter Book", 1), seeInDialog(page, `"grace"`), confirm(page)])
    yield* until(Tenant.transact(Admin.servers.get("Hotel", tuid)), ({ deadLetters }) => deadLetters === 1)
    for (const [table, guest] of [["Dead letters", "grace"], ["Queue", "ada"]] as const) {
      yield* browse(() =>
        page.getByRole("group", { name: table, exact: true }).getByRole("button", { name: "Remove Book" }).click()
      )
      yield* Effect.all([seeInDialog(page, `"${guest}"`), seeInDialog(page, /^It was sent on /)])
      yield* browse(() => page.keyboard.press("Escape"))
    }
  })
)

browserTest.nightly(
  "\"Remove all\" on the tab \"dead\" counts the cancelled jobs, and \"Requeue all\" those with a dead parent",
  Effect.gen(function*() {
    yield* addDeadJobs("acme-1", "other")
    yield* Tenant.transact(Effect.all([
      Mail.add("acme-2", null, { dependsOn: { job: Mail, id: "other" } }),
      Effect.andThen(Mail.add("acme2-1", null), Mail.cancel("acme2-1"))
    ]))
    const page = yield* openAt("jobs?type=mail&state=dead&startsWith=acme")
    yield* press(page, "Requeue all")
    yield* seeInDialog(page, /^This requeues 1 job.* It skips 1 job whose parent is dead/)
    yield* Effect.andThen(browse(() => page.keyboard.press("Escape")), press(page, "Remove all"))
    yield* seeInDialog(page, `This removes 3 jobs (2 dead and 1 cancelled), such as "acme-1", "acme-2", and "acme2-1".`)
    yield* Effect.andThen(confirm(page), see(page, "Removed 3 jobs"))
  })
)

browserTest.nightly(
  "\"Tuid starts with\" needs no prefix, and a search that finds nothing says that it is case-sensitive",
  Effect.gen(function*() {
    yield* startHotel(true)
    const { navigate, page } = yield* openPage()
    yield* Effect.andThen(navigate("servers?startsWith=acme-"), see(page, `["hotel","acme-1"]`))
    for (const route of ["servers?startsWith=ACME-", "search?text=ACME-1"]) {
      yield* Effect.andThen(navigate(route), see(page, "case-sensitive"))
    }
  })
)

browserTest.nightly(
  "the queue marks a cast that was sent again, and \"Resume\" names the failed step that it repeats",
  Effect.gen(function*() {
    const hotel = yield* startHotel(false)
    yield* Effect.replicateEffect(hotel.cast("Book", { guest: "ada", nights: [] }, { idempotencyKey: "ada-1" }), 2)
    const Held = define("Held").annotate(Workflow.SuspendOnFailure, true)
    yield* Layer.build(
      Layer.provide(Held.toLayer(() => step([], "charge", Effect.fail("timeout"))), DgenWorkflow.layer())
    )
    const { executionId } = yield* Tenant.transact(DgenWorkflow.startTx(Held, { n: 1 }))
    yield* untilStatus("Held", executionId, "stopped")
    const { navigate, page } = yield* openPage()
    yield* Effect.andThen(navigate(`server?definition=Hotel&tuid=${tuidParam(...tuid)}`), see(page, "sent again"))
    assert.strictEqual(yield* browse(() => page.getByText("sent again, handled once").count()), 1)
    yield* Effect.andThen(navigate(`execution?workflow=Held&id=${executionId}`), press(page, "Resume"))
    yield* Effect.all([
      seeInDialog(page, `This runs the failed step "charge" again.`),
      confirm(page),
      see(page, "Resumed")
    ])
  })
)
