/** Tests the reconciler, which repairs missing ready markers, missing alarms, and alarms set by a wrong clock. */
import { assert, describe } from "@effect/vitest"
import { Effect } from "effect"
import { Tenant } from "effect-dgen"
import { openAgenda } from "../../../src/internal/server/storage/agenda/access.ts"
import { Backoff, ServerKeys } from "../../../src/internal/server/storage/layout/layout.ts"
import { alarmKey } from "../../../src/internal/server/storage/rows/alarmIndex.ts"
import { readTimerPage } from "../../../src/internal/server/storage/timers/read.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { Counter, host, makeTuid, test } from "./counters.ts"

const serverKeys = (tuid: ReadonlyArray<string | number>) =>
  Effect.map(CurrentTenant, ({ prefix }) => new ServerKeys(prefix, tuid, { name: "Counter", hosted: true }))

describe("the reconciler", () => {
  test("the reconciler finds servers that have queued messages but no ready marker", (world) =>
    Effect.gen(function*() {
      const counters = yield* Effect.forEach([0, 1, 2], (counter) => Counter.client({ tuid: makeTuid(counter) }))
      for (const [counter, client] of counters.entries()) {
        yield* client.cast("Increment")
        const { ref } = yield* serverKeys(makeTuid(counter))
        yield* Tenant.transact(Effect.map(CurrentAttempt, (tx) => tx.clear(ref.readyKey)))
      }
      yield* world.spawn("host", host)
      yield* Effect.sleep("40 seconds")
      for (const client of counters) assert.isUndefined(yield* client.state)
      yield* Effect.sleep("1 minute")
      for (const client of counters) assert.strictEqual(yield* client.state, 1)
    }))

  test("the reconciler deletes an abandoned request for a pause, and keeps one that is renewed", (world) =>
    Effect.gen(function*() {
      const requests = Backoff.in((yield* CurrentTenant).prefix, ["Counter"])
      const request = (slot: number, id: string) =>
        Tenant.transact(Effect.map(CurrentAttempt, (tx) => requests.set(tx, [slot], { id, ticket: 1n, millis: 5 })))
      const isStored = (slot: number) =>
        Tenant.transact(Effect.flatMap(CurrentAttempt, (tx) => requests.has(tx, [slot])))
      yield* request(1, "abandoned")
      yield* world.spawn("host", host)
      for (let renewal = 0; renewal < 20; renewal++) {
        yield* request(2, `renewal ${renewal}`)
        assert.isTrue(yield* Effect.delay(isStored(2), "5 seconds"))
      }
      assert.isFalse(yield* isStored(1))
    }))

  test("the reconciler finds timers that have no alarm", (world) =>
    Effect.gen(function*() {
      const counter = yield* Counter.client({ tuid: makeTuid(1) })
      yield* counter.castLater("Increment", { delay: "1 second" })
      const { ref } = yield* serverKeys(makeTuid(1))
      yield* Tenant.transact(Effect.map(CurrentAttempt, (tx) => {
        tx.clearRange(alarmKey(ref, 0), alarmKey(ref, 1e14))
      }))
      yield* world.spawn("host", host)
      yield* Effect.sleep("100 seconds")
      assert.strictEqual(yield* counter.state, 1)
    }))

  test("the reconciler restarts a repeating timer that a wrong clock moved far ahead, among many valid timers", (world) =>
    Effect.gen(function*() {
      for (let other = 10; other < 40; other++) {
        const client = yield* Counter.client({ tuid: makeTuid(other) })
        yield* client.castLater("Increment", { delay: "36500 days" })
      }
      const counter = yield* Counter.client({ tuid: makeTuid(1) })
      yield* counter.castLater("Increment", { every: "10 seconds", id: "often" })
      yield* moveTimerAhead(365 * 86_400_000)
      yield* world.spawn("host", host)
      yield* Effect.sleep("10 minutes")
      assert.isAbove((yield* counter.state) ?? 0, 10)
    }))
})

/** Moves the timer and its alarm ahead, as if a process with a fast clock had last fired it. */
const moveTimerAhead = (millis: number) =>
  Effect.gen(function*() {
    const keys = yield* serverKeys(makeTuid(1))
    yield* Tenant.transact(Effect.gen(function*() {
      const tx = yield* CurrentAttempt
      const agenda = yield* openAgenda(tx, keys)
      const timer = (yield* readTimerPage(tx, keys, { limit: 1 })).items[0]!.timer!
      agenda.putTimer({ ...timer, due: timer.due + millis }, yield* agenda.findTimer("often"))
      agenda.setAlarm(timer.due + millis)
    }))
  })
