/** Tests the order and the shares of a fair queue on generated histories. */
import { assert, it } from "@effect/vitest"
import { Schema } from "effect"
import { SeededRandom } from "../../../src/internal/backend/memory/simulation/random.ts"
import type { ListNode } from "../../../src/internal/base/collections/linkedList.ts"
import { FairQueue } from "../../../src/internal/base/scheduling/fairQueue.ts"
import { SHARED_CLASSES, type SharedClass, SHARES } from "../../../src/internal/base/scheduling/workClass.ts"

const seed = Schema.Int.check(Schema.isBetween({ minimum: 1, maximum: 1_000_000 }))

interface Entry {
  readonly workClass: SharedClass
}

const pick = <A>(random: SeededRandom, items: ReadonlyArray<A>) => items[Math.floor(random.next() * items.length)]!

it.prop(
  "a fair queue yields each entry once, in the order of its class, unless it was removed",
  { seed },
  ({ seed }) => {
    const random = new SeededRandom(seed)
    const queue = new FairQueue<Entry>()
    const nodes: Array<ListNode<Entry>> = []
    const model = new Set<Entry>()
    const entriesOf = (workClass: SharedClass) => [...model].filter((entry) => entry.workClass === workClass)
    for (let step = 0; step < 100; step++) {
      const workClass = pick(random, SHARED_CLASSES)
      if (step === 0 || random.chance(0.5)) {
        const entry = { workClass }
        nodes.push(queue.append(entry))
        model.add(entry)
      } else if (random.chance(0.4)) {
        const node = pick(random, nodes)
        queue.remove(node)
        model.delete(node.value)
      } else {
        const entry = queue.take((other) => other !== workClass)
        if (entry === undefined) assert(entriesOf(workClass).length === model.size, "no entry was eligible")
        else {
          assert(entry.workClass !== workClass && entry === entriesOf(entry.workClass)[0], "the entry was next")
          model.delete(entry)
          queue.charge(entry.workClass, random.next())
        }
      }
      const entries = entriesOf(workClass)
      assert(queue.size === model.size && queue.sizeOf(workClass) === entries.length, "the sizes are right")
      assert(
        queue.firstOf(workClass) === entries[0] && queue.lastOf(workClass) === entries.at(-1),
        "the ends are right"
      )
    }
  }
)

it.prop("the waiting classes are served by their shares, whichever of them waited before", { seed }, ({ seed }) => {
  const random = new SeededRandom(seed)
  const queue = new FairQueue<Entry>()
  for (let phase = 0; phase < 4; phase++) {
    const classes = new Set([0, 1, 2, 3].map(() => pick(random, SHARED_CLASSES)))
    const lanes = new Map([...classes].map((workClass) => [workClass, { node: queue.append({ workClass }), usage: 0 }]))
    for (let turn = 0; turn < 200; turn++) {
      const { workClass } = queue.take(() => true)!
      const [lane, cost] = [lanes.get(workClass)!, random.next()]
      queue.charge(workClass, cost)
      lane.usage += cost / SHARES[workClass]
      lane.node = queue.append({ workClass })
    }
    const usages = [...lanes.values()].map(({ usage }) => usage)
    // A class can be one entry ahead at the start of a phase, and another class at its end.
    const maxStep = 1 / Math.min(...[...classes].map((workClass) => SHARES[workClass]))
    assert.isAtMost(Math.max(...usages) - Math.min(...usages), 2 * maxStep)
    for (const { node } of lanes.values()) queue.remove(node)
  }
})
