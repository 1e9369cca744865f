/** The layout of every view in a window of 1,280 pixels, in Chromium. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
import { hostBanks, leaveDeadActions, leaveDeadLetter } from "../admin/bank.ts"
import { browse, browserTest, openPage, useBrowser } from "./browser.ts"
import { orderRoute, seedIncident } from "./incident.ts"
import { serveAndSignIn, tuidParam, until } from "./support.ts"
import { seedOrder } from "./workflowFixture.ts"

const { transact } = Tenant

const TYPE = "customer-notifications-weekly-invoice-reminders"
const KEY = "initech-international-holdings-europe-west"

const Reminders = Jobs.make(TYPE, { data: Schema.Null, maxAttempts: 1 })

/** Returns the buttons that reach beyond the window or an element that clips them, or that another element covers. */
const FIND_CUT_OFF = `[...document.querySelectorAll("#main .button")].filter((button) => {
    if (!button.checkVisibility()) return false
    const { left, right } = button.getBoundingClientRect()
    for (let parent = button; parent !== null; parent = parent.parentElement) {
      const box = parent.getBoundingClientRect()
      if (getComputedStyle(parent).overflowX !== "visible" && (left < box.left || right > box.right)) return true
    }
    return right > innerWidth || button.scrollWidth > button.clientWidth
  }).map((button) => button.textContent)`

useBrowser()

const seedReminders = Effect.gen(function*() {
  const add = (id: string, delay = 0) => Reminders.add([KEY, id], null, { concurrencyKey: KEY, delay })
  yield* transact(add("0b9d6c1e-5a1f-4c57-9d0e-3f6f4c1b7a52"))
  yield* transact(Reminders.fail(yield* Effect.flatMap(Reminders.accept(), Effect.fromOption), "no ".repeat(99)))
  yield* transact(Effect.all([add("due"), add("delayed", 86_400_000)]))
  const { mutate } = yield* serveAndSignIn()
  const limits = { maxRunning: "10", rateLimit: "100/minute", pausedUntil: "2100-01-01T00:00:00Z" }
  yield* mutate({ operation: "jobs.setLimits", type: TYPE, concurrencyKey: KEY, ...limits })
  yield* Layer.build(
    Reminders.layerCron("monday_morning_reminders_for_europe", {
      cron: "0 9 * * 1",
      data: null,
      timeZone: "America/Argentina/Buenos_Aires"
    })
  )
  yield* until(transact(Admin.schedules.list(TYPE)), ({ items }) => items.length === 1)
})

browserTest.nightly(
  "no button is cut off, even beside long names",
  Effect.gen(function*() {
    yield* Effect.all([leaveDeadLetter(KEY), hostBanks(), leaveDeadActions(KEY, 2), seedIncident, seedReminders])
    const { id } = yield* seedOrder
    const { navigate, page } = yield* openPage()
    const type = `type=${encodeURIComponent(JSON.stringify(TYPE))}`
    const routes = [
      ..."overview servers?stuck=1 jobs workflows?workflow=Order schedules projections indexes processes audit".split(
        " "
      ),
      ...["poisoned", "blocked", "locked"].map(orderRoute),
      `server?definition=Bank&tuid=${tuidParam(KEY)}`,
      `jobs?${type}`,
      `jobs?${type}&state=dead`,
      `job?${type}&id=${tuidParam(KEY, "due")}`,
      `keys?${type}`,
      `execution?workflow=Order&id=${id}`
    ]
    const cutOff: Record<string, unknown> = {}
    for (const route of routes) {
      yield* navigate(route)
      assert.strictEqual(yield* browse(() => page.getByRole("alert").count()), 0, route)
      const buttons = yield* browse(() => page.evaluate<Array<string>>(FIND_CUT_OFF))
      if (buttons.length > 0) cutOff[route] = buttons
      yield* browse(() => page.screenshot({ path: `/tmp/lists/s${routes.indexOf(route)}.png`, fullPage: true })) // SHOT
    }
    assert.deepStrictEqual(cutOff, {})
  })
)
