import { assert, it } from "@effect/vitest"
import { Effect, Random } from "effect"
import * as PersistentMap from "../../../src/internal/server/state/persistentMap.ts"
import { seed } from "../../support/seed.ts"

it.effect("every version of a persistent map matches its model after later updates", () =>
  Effect.gen(function*() {
    const ids = Array.from({ length: 3_000 }, (_, n) => `${n}`)
    const versions: Array<readonly [PersistentMap.PersistentMap<number>, ReadonlyMap<string, number>]> = [[
      PersistentMap.empty,
      new Map()
    ]]
    for (let step = 0; step < 100; step++) {
      const [old, before] = versions[yield* Random.nextIntBetween(step >> 1, step)]!
      const some = Effect.map(Random.shuffle(ids), (all) => all.slice(0, 5 ** (Number(all[0]) % 6)))
      const [removed, set] = [yield* some, yield* some]
      const model = new Map(before)
      for (const id of removed) model.delete(id)
      for (const id of set) model.set(id, step)
      const next = PersistentMap.update(old, (put) => {
        for (const id of removed) put(id, undefined)
        for (const id of set) put(id, step)
      })
      versions.push([next, model])
    }
    for (const [all, model] of versions) {
      assert.strictEqual(all.size, model.size)
      assert.isEmpty(ids.filter((id) => PersistentMap.get(all, id) !== model.get(id)))
    }
    const none = PersistentMap.update(versions.at(-1)![0], (put) => ids.forEach((id) => put(id, undefined)))
    assert.deepStrictEqual(none, PersistentMap.empty)
  }).pipe(Random.withSeed(seed)))

it("an id does not get the value of another id with the same hash", () => {
  // The hash has a random seed, so the collision is made by renaming the entry in its leaf.
  const { root } = PersistentMap.update<string>(PersistentMap.empty, (put) => put("a", "value"))
  const collided = { root: (root as Array<string>).map((part) => part === "a" ? "b" : part), size: 1 }
  assert.isUndefined(PersistentMap.get(collided, "a"))
})
