import { assert, it } from "@effect/vitest"
import { Effect, Random } from "effect"
import { fromLatin1 } from "../../../src/internal/base/encoding/bytes.ts"
import { Overlay } from "../../../src/internal/store/transaction/attempt/overlay.ts"
import { seed } from "../../support/seed.ts"

const keys = Array.from({ length: 300 }, (_, n) => `${100 + n}`)

it.effect("an overlay matches its model under many range clears and rollbacks", () =>
  Effect.gen(function*() {
    const overlay = new Overlay()
    let model = { written: new Set<string>(), cleared: new Set<string>() }
    for (let round = 0; round < 30; round++) {
      const [savepoint, before] = [overlay.savepoint(), structuredClone(model)]
      for (let step = 0; step < 40; step++) {
        const from = yield* Random.nextIntBetween(0, 290)
        const rangeKeys = keys.slice(from, from + (yield* Random.nextIntBetween(1, 8)))
        const [begin, end] = [keys[from]!, keys[from + rangeKeys.length]!]
        const { cleared, written } = model
        assert.strictEqual(overlay.touches(begin, end), rangeKeys.some((key) => written.has(key) || cleared.has(key)))
        if (step % 5 === 0) {
          overlay.clearRange(begin, end)
          for (const key of rangeKeys) written.delete(key)
          for (const key of rangeKeys) cleared.add(key)
        } else {
          overlay.set({ op: "clear", key: fromLatin1(begin), text: begin })
          written.add(begin)
        }
      }
      if (round % 2 === 0) {
        overlay.rollbackTo(savepoint)
        model = before
      }
      assert.deepStrictEqual(overlay.keysBetween("0", "9"), [...model.written].sort())
      assert.deepStrictEqual(keys.filter((key) => overlay.isCleared(key)), [...model.cleared].sort())
    }
  }).pipe(Random.withSeed(seed)))

it("a rollback restores a write whose range was cleared and whose key was then written again", () => {
  const overlay = new Overlay()
  const entry = (value: string) => ({ op: "set", key: fromLatin1("k"), value: fromLatin1(value), text: "k" }) as const
  overlay.set(entry("kept"))
  const savepoint = overlay.savepoint()
  overlay.clearRange("a", "z")
  overlay.set(entry("rolled back"))
  overlay.rollbackTo(savepoint)
  assert.deepStrictEqual(overlay.mutations(), [entry("kept")])
})
