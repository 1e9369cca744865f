/** The size of an agenda's row is checked before the row is encoded. */
import { assert, it } from "@effect/vitest"
import {
  type AgendaRow,
  EMPTY,
  ENCODER,
  fits,
  MAX_VALUE_BYTES
} from "../../../../src/internal/server/storage/agenda/row.ts"

it("an agenda never exceeds its size bound, and fits exactly if its encoded row does", () => {
  const fired = { id: "é".repeat(128), generation: new Uint8Array(26) }
  const widest = { ...fired, due: 8e15, version: 2n ** 64n - 1n, index: 2 ** 32 }
  for (const recurrence of [undefined, { every: 1e12, first: 1e12, start: 1e12, missed: "latest" } as const]) {
    for (let length = 0; length <= MAX_VALUE_BYTES; length++) {
      const timers = [{ ...widest, recurrence, message: new Uint8Array(length) }]
      const row: AgendaRow = { ...EMPTY, timers, fired: length % 2 === 0 ? [] : [fired] }
      const bytes = ENCODER.encode(row).length
      assert.isAtMost(bytes, ENCODER.maxBytes(row))
      assert.strictEqual(fits(row, new Uint8Array(20)), bytes <= MAX_VALUE_BYTES)
    }
  }
})
