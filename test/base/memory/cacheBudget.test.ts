/** Tests which entries of the budget for caches give way when the heap fills up. */
import { expect, it } from "vitest"
import { CacheEntry, giveWay, makeCacheBudget } from "../../../src/internal/base/memory/cacheBudget.ts"

it.each([
  [0.5, []],
  [0.6, ["run 2", "run 3"]],
  [0.75, ["run 2", "run 3", "run 4", "run 1"]]
])("with a share of %d of the heap in use, the budget evicts the unmeasured entries %j", (share, expected) => {
  const [budget, evicted] = [makeCacheBudget(), [] as Array<string>]
  const entryOf = (name: string) => new CacheEntry(budget, name, (owner) => evicted.push(owner))
  const [woken, ...runs] = [0, 1, 2, 3, 4].map((n) => entryOf(`run ${n}`))
  entryOf("state").use(10)
  for (const run of [woken!, ...runs, runs[0]!]) run.useUnmeasured(10)
  woken!.remove()
  giveWay(budget, share)
  expect([evicted, budget.totalBytes]).toEqual([expected, 50 - 10 * expected.length])
})
