/** Tests that the timer operations of one transaction's fibers do not undo each other, in whatever order their reads end. */
import { assert } from "@effect/vitest"
import { Effect, Stream } from "effect"
import { Admin, type Backend, MemoryBackend, Tenant } from "effect-dgen"
import { Alarms } from "../../../../src/internal/server/storage/rows/alarmIndex.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { runOnce } from "../../../../src/internal/store/transaction/retries/runAttempt.ts"
import { makeRandom } from "../../../support/seed.ts"
import { withVirtualTime } from "../../../support/virtualTime.ts"
import { makeTests, rowsUnder } from "../../support.ts"
import { HOUR, makeReminders } from "./reminders.ts"

const test = makeTests(MemoryBackend.layer, "fibers", (test) => withVirtualTime(test, "10 minutes"))

const { Reminders } = makeReminders()

const CASES = [
  { name: "setting one id twice", stored: "abcde", sets: "ff", cancels: "" },
  { name: "cancelling one id twice", stored: "abcde", sets: "", cancels: "aa" },
  { name: "setting a timer and cancelling the only other", stored: "a", sets: "b", cancels: "a" },
  { name: "setting a timer while the agenda is packed", stored: "abcde", sets: "f", cancels: "abcde", stepMillis: 2 },
  { name: "replacing a timer during a split", stored: "ab", sets: "a", cancels: "b", isCallerManaged: true }
]

for (const { cancels, isCallerManaged, name, sets, stepMillis = 0, stored } of CASES) {
  test(
    `fibers of one transaction leave the right timers, count and alarm after ${name}`,
    Effect.gen(function*() {
      const random = makeRandom()
      const tenant = yield* CurrentTenant
      const late = <A, E>(read: Effect.Effect<A, E>) => Effect.delay(read, Math.ceil(random.next() * 10))
      const expected = [...new Set(stored + sets)].filter((id) => !cancels.includes(id))
      for (let round = 0; round < 30; round++) {
        const tuid = [`${round}`]
        yield* Tenant.transact(Effect.forEach(stored, (id) => Reminders.castLaterTx("Tick", { tuid, id, delay: HOUR })))
        const driver = yield* tenant.backend.begin
        const slowDriver: Backend.DriverTransaction = {
          readVersion: late(driver.readVersion),
          get: (key) => late(driver.get(key)),
          getRange: (begin, end, options) => late(driver.getRange(begin, end, options)),
          commit: (request, onPreCommitted) => driver.commit(request, onPreCommitted),
          close: () => driver.close()
        }
        const set = (id: string) => Reminders.castLaterTx("Ring", { text: id }, { tuid, id, delay: HOUR })
        const cancel = (id: string) => Reminders.cancelTimerTx(id, { tuid })
        const options = { concurrency: 2 }
        const setAll = Effect.delay(Effect.forEach(sets, set, options), round * stepMillis)
        const body = Effect.all([setAll, Effect.forEach(cancels, cancel, options)], options)
        yield* runOnce(isCallerManaged ? { ...tenant, isCallerManaged } : tenant, slowDriver, body)
        const timers = yield* (yield* Reminders.client({ tuid })).timers
        const alarms = yield* rowsUnder(Alarms.in(tenant.prefix, ["Reminders"]).prefix)
        assert.lengthOf(alarms, round + 1)
        assert.sameMembers(
          timers.map(({ id, tag }) => `${id} ${tag}`),
          expected.map((id) => `${id} ${sets.includes(id) ? "Ring" : "Tick"}`)
        )
      }
      assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
    })
  )
}
