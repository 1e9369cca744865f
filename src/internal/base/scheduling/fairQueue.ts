/**
 * A queue that serves the work classes in proportion to their shares, by stride scheduling (Waldspurger and Weihl,
 * 1995). A _work class_ says what work is for, such as `call` or `background` (`workClass.ts`). In a FIFO, a call would
 * wait behind a whole backlog of jobs, and with strict priorities the jobs could starve.
 *
 * 1. The entries of one class leave in the order of their arrival, unless one overtakes others when it is added.
 * 2. The next entry is from the class that has used the least, relative to its share.
 * 3. A class saves no credit while it does not wait, so it cannot shut the others out afterwards.
 */
import { LinkedList, type ListNode } from "../collections/linkedList.ts"
import { byClass, SHARED_CLASSES, type SharedClass, SHARES } from "./workClass.ts"

const always = () => true
const never = () => false

/** An entry's class must not change while the entry is queued. */
export class FairQueue<A extends { readonly workClass: SharedClass }> {
  /** One _lane_ per class: its waiting entries, and its `usage`, the cost charged so far divided by its share. */
  readonly #lanes = byClass(() => ({ entries: new LinkedList<A>(), size: 0, usage: 0 }))
  /** The usage of the class that was served last, before it was charged. */
  #virtualTime = 0
  #size = 0

  get size(): number {
    return this.#size
  }

  sizeOf(workClass: SharedClass): number {
    return this.#lanes[workClass].size
  }

  /** Returns the entry of a class that leaves next. */
  firstOf(workClass: SharedClass): A | undefined {
    return this.#lanes[workClass].entries.first
  }

  lastOf(workClass: SharedClass): A | undefined {
    return this.#lanes[workClass].entries.last
  }

  append(entry: A, overtakes: (other: A) => boolean = never): ListNode<A> {
    const lane = this.#lanes[entry.workClass]
    lane.size++
    this.#size++
    return lane.entries.insert(entry, overtakes)
  }

  /** Removes an entry, unless it has left the queue. */
  remove(node: ListNode<A>): void {
    const lane = this.#lanes[node.value.workClass]
    const wasQueued = lane.entries.remove(node)
    if (!wasQueued) return
    lane.size--
    this.#size--
  }

  /** Takes the next entry of the classes that are eligible. The caller then charges its class. */
  take(isEligible: (workClass: SharedClass) => boolean): A | undefined {
    const entry = this.peek(isEligible)
    if (entry === undefined) return undefined
    const lane = this.#lanes[entry.workClass]
    lane.size--
    this.#size--
    return lane.entries.shift()
  }

  /** Like `take`, for a caller that then removes this entry or another of its class. */
  peek(isEligible: (workClass: SharedClass) => boolean = always): A | undefined {
    let next
    for (const workClass of SHARED_CLASSES) {
      const lane = this.#lanes[workClass]
      if (lane.size === 0 || !isEligible(workClass)) continue
      lane.usage = Math.max(lane.usage, this.#virtualTime)
      if (next === undefined || lane.usage < next.usage) next = lane
    }
    if (next === undefined) return undefined
    this.#virtualTime = next.usage
    return next.entries.first
  }

  /** Records what an entry has used. One queue has one unit, such as milliseconds or starts. */
  charge(workClass: SharedClass, cost: number): void {
    this.#lanes[workClass].usage += cost / SHARES[workClass]
  }
}
