/** Tests that timers behave the same in a packed and in a split agenda, and while it changes its form. */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Stream } from "effect"
import { Admin, MemoryBackend, Tenant } from "effect-dgen"
import { KEEP_ONLY_ALARM } from "../../../../src/internal/server/storage/agenda/row.ts"
import { ServerKeys } from "../../../../src/internal/server/storage/layout/layout.ts"
import { CurrentAttempt } from "../../../../src/internal/store/transaction/attempt/service.ts"
import { makeRandom } from "../../../support/seed.ts"
import { withVirtualTime } from "../../../support/virtualTime.ts"
import { inTenant, interceptedTenant, makeTests, otherTenantLayer, until } from "../../support.ts"
import { address, HOUR, makeReminders, storedAgenda } from "./reminders.ts"

const test = makeTests(MemoryBackend.layer, "forms", (test) => withVirtualTime(test, "10 minutes"))

const assertConsistent = Effect.map(
  Stream.runCollect(Admin.tenants.check()),
  (found) => assert.deepStrictEqual(found, [])
)

const assertForm = (expected: string) => Effect.map(storedAgenda, ({ form }) => assert.strictEqual(form, expected))

describe.each([true, false])("the forms of an agenda (hosted: %s)", (hosted) => {
  const { client, Reminders, run } = makeReminders({ hosted })

  test(
    "timers of two application versions that cross the limits in both directions fire once and in order for a subscriber",
    Effect.gen(function*() {
      const random = makeRandom()
      const server = yield* run
      const newer = yield* inTenant(yield* otherTenantLayer)(makeReminders({ hosted, version: 2 }).client)
      let seen: ReadonlyArray<string> = []
      yield* Effect.forkScoped(Stream.runForEach(newer.changes, (state) => Effect.sync(() => seen = state?.rung ?? [])))
      const rung: Array<string> = []
      // The number of ids and the largest padding of a round, and the form in which it ends.
      const rounds = [
        [3, 0, "packed"],
        [9, 0, "split"],
        [4, 0, "packed"],
        [2, 200_000, "split"],
        [3, 900, "split"],
        [2, 0, "packed"]
      ] as const
      for (const [round, [idCount, padding, form]] of rounds.entries()) {
        const start = (yield* Clock.currentTimeMillis) + 10_000
        let timers: Array<{ id: string; text: string; at: number }> = []
        for (let step = 0; step < 20; step++) {
          const isFilling = step < idCount
          const id = `${isFilling ? step : Math.floor(random.next() * idCount)}`
          const isOwn = step === 0 || random.chance(0.5)
          const existed = timers.some((timer) => timer.id === id)
          timers = timers.filter((timer) => timer.id !== id)
          if (!isFilling && random.chance(0.3)) {
            assert.strictEqual(isOwn ? yield* server.call("Cancel", id) : yield* newer.cancelTimer(id), existed)
          } else {
            const text = `${round}.${step}`.padEnd(isFilling || random.chance(0.5) ? padding : 0)
            const at = start + (random.chance(0.5) ? 0 : 100)
            if (isOwn) yield* server.call("Set", { id, text, at }, { idempotencyKey: text.trim() })
            else yield* newer.castLater("Ring", { text }, { at, id })
            timers = [...timers, { id, text, at }].sort((a, b) => a.at - b.at)
          }
          assert.deepStrictEqual((yield* newer.timers).map(({ id }) => id), timers.map(({ id }) => id))
          assert.isBelow((yield* storedAgenda).bytes, 1_800)
          if (step === idCount - 1) yield* assertForm(form)
        }
        yield* assertConsistent
        yield* Effect.sleep("61 seconds")
        rung.push(...timers.map(({ text }) => text.trim()))
        assert.deepStrictEqual(seen, rung)
      }
      yield* assertConsistent
    })
  )

  test(
    "timers that one transaction sets concurrently all survive the split, and a cursor stays valid across it",
    Effect.gen(function*() {
      const set = (ids: ReadonlyArray<number>) =>
        Tenant.transact(
          Effect.forEach(ids, (n) => Reminders.castLaterTx("Tick", { ...address, delay: n * HOUR, id: `${n}` }), {
            concurrency: "unbounded"
          })
        )
      yield* set([3, 1, 2])
      const first = yield* Tenant.transact(Admin.servers.timers("Reminders", address.tuid, { limit: 2 }))
      yield* set([6, 5, 4])
      yield* assertForm("split")
      const rest = yield* Tenant.transact(Admin.servers.timers("Reminders", address.tuid, { cursor: first.cursor }))
      assert.strictEqual([...first.items, ...rest.items].map(({ id }) => id).join(""), "123456")
      for (const id of "123456") yield* (yield* client).cancelTimer(id)
      yield* assertForm("none")
    })
  )

  test(
    "a server that terminates with a split agenda leaves no agenda",
    Effect.gen(function*() {
      const server = yield* run
      for (const id of "abcde") yield* server.call("Postpone", { id, delay: HOUR })
      yield* assertForm("split")
      yield* server.cast("End")
      yield* until(storedAgenda, ({ form }) => form === "none")
      yield* assertConsistent
    })
  )

  for (const change of ["cut off after its alarm", "damaged"]) {
    test(
      `a split agenda whose row was ${change} fires its timers, and is deleted with the last one`,
      Effect.gen(function*() {
        const outside = yield* client
        const set = (id: string) => outside.castLater("Ring", { text: id }, { id, delay: 1_000 })
        yield* Effect.forEach("abcde", set)
        yield* Tenant.transact(Effect.map(CurrentAttempt, (tx) => {
          const { agenda } = new ServerKeys(tx.prefix, address.tuid, { name: "Reminders", hosted })
          if (change === "damaged") tx.set(agenda, Uint8Array.of(0))
          else tx.add(agenda, KEEP_ONLY_ALARM)
        }))
        yield* set("f")
        const server = yield* run
        yield* assertConsistent
        yield* until(server.state, (state) => state?.rung.join("") === "abcdef")
        yield* until(storedAgenda, ({ form }) => form === "none")
      })
    )
  }

  test(
    "a call writes the agenda only if it changes, and replaces a timer with rows of its own by one clear",
    Effect.gen(function*() {
      let writes: Array<string> = []
      const tenant = yield* interceptedTenant({
        before: ({ mutations }) =>
          Effect.sync(() => {
            for (const mutation of mutations) {
              const table = /agenda|timer\w*/.exec(
                Buffer.from("key" in mutation ? mutation.key : mutation.begin).toString()
              )
              if (table !== null) writes.push(`${mutation.op} ${table[0]}`)
            }
          })
      })
      const server = yield* inTenant(tenant)(run)
      yield* server.call("Postpone", { id: "a", delay: HOUR }, { idempotencyKey: "a" })
      yield* server.call("Cancel", "unknown")
      assert.deepStrictEqual(writes, ["set agenda"])
      for (const id of "bcde") yield* server.call("Postpone", { id, delay: HOUR })
      writes = []
      yield* server.call("Postpone", { id: "a", delay: HOUR }, { idempotencyKey: "b" })
      assert.deepStrictEqual(writes, ["clear timer", "set timer", "set timerId"])
    })
  )
})
