/** What hosts find by looking, where no bell leads: entries that are missing, and wake-ups of clocks that were wrong. */
import { assert, describe } from "@effect/vitest"
import { Effect } from "effect"
import { Tenant } from "effect-dgen"
import { ServerKeys } from "../../src/internal/server/storage/layout.ts"
import { moveAlarm } from "../../src/internal/server/storage/alarmIndex.ts"
import * as Rows from "../../src/internal/server/timers/storage.ts"
import { CurrentAttempt } from "../../src/internal/transaction/service.ts"
import { CurrentTenant } from "../../src/internal/tenant/service.ts"
import { Bee, host, test, tuidOf } from "./counters.ts"

const keysOf = (tuid: ReadonlyArray<string | number>) =>
  Effect.map(CurrentTenant, ({ prefix }) => new ServerKeys(prefix, tuid, { name: "Bee", hosted: true }))

describe("a host that looks", () => {
  test("finds servers whose queue is not empty and that have no entry, a few a minute", (world) =>
    Effect.gen(function*() {
      const bees = yield* Effect.forEach([0, 1, 2], (bee) => Bee.client({ tuid: tuidOf(bee) }))
      for (const [bee, client] of bees.entries()) {
        yield* client.cast("Fly")
        const { ref } = yield* keysOf(tuidOf(bee))
        yield* Tenant.transact(Effect.map(CurrentAttempt, (tx) => tx.clear(ref.readyKey)))
      }
      yield* world.spawn("host", host)
      yield* Effect.sleep("40 seconds")
      for (const client of bees) assert.isUndefined(yield* client.state)
      yield* Effect.sleep("1 minute")
      for (const client of bees) assert.strictEqual(yield* client.state, 1)
    }))

  test("finds timers that nobody is woken for", (world) =>
    Effect.gen(function*() {
      const bee = yield* Bee.client({ tuid: tuidOf(1) })
      yield* bee.castLater("Fly", { delay: "1 second" })
      const { ref } = yield* keysOf(tuidOf(1))
      yield* Tenant.transact(Effect.map(CurrentAttempt, (tx) => {
        tx.clearRange(ref.indexes.alarmKey(0, ref.tuid), ref.indexes.alarmKey(1e14, ref.tuid))
      }))
      yield* world.spawn("host", host)
      yield* Effect.sleep("100 seconds")
      assert.strictEqual(yield* bee.state, 1)
    }))

  test("begins timers anew that a wrong clock has put further ahead than they can reach, behind many that are not", (world) =>
    Effect.gen(function*() {
      for (let other = 10; other < 40; other++) {
        const client = yield* Bee.client({ tuid: tuidOf(other) })
        yield* client.castLater("Fly", { delay: "36500 days" })
      }
      const bee = yield* Bee.client({ tuid: tuidOf(1) })
      yield* bee.castLater("Fly", { every: "10 seconds", id: "often" })
      yield* putAhead(365 * 86_400_000)
      yield* world.spawn("host", host)
      yield* Effect.sleep("10 minutes")
      assert.isAbove((yield* bee.state) ?? 0, 10)
    }))
})

/** Moves the timer and its wake-up, as if a clock that was ahead had sent it last. */
const putAhead = (millis: number) =>
  Effect.gen(function*() {
    const keys = yield* keysOf(tuidOf(1))
    yield* Tenant.transact(Effect.gen(function*() {
      const tx = yield* CurrentAttempt
      const id = Rows.idKey(keys, "often")
      const held = Rows.decodeIdRecord(yield* tx.get(id))!
      const rows = yield* tx.getRange(
        keys.timers,
        new ServerKeys(tx.prefix, tuidOf(2), { name: "Bee", hosted: true }).prefix
      )
      const [row] = Rows.assemble(keys, rows.slice(0, 1), true)
      const position = { ...held.position!, due: held.position!.due + millis }
      Rows.clear(tx, keys, held.position!, held.generation)
      Rows.write(tx, keys, { ...row!.timer!, ...position })
      tx.set(id, Rows.encodeIdRecord({ generation: held.generation, position }))
      moveAlarm(tx, keys, held.position!.due, position.due)
    }))
  })
