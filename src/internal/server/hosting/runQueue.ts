/**
 * Decides which of a host's servers handles its next batch of messages. In a single line, a call would wait behind a
 * whole backlog of casts. So each server waits in the line of a work class, such as `call` if a caller waits for it and
 * `background` if none does. A server that leaves its line holds a _slot_ until `release`.
 *
 * Owner: the host.
 *
 * 1. The work classes get turns in proportion to their weights in `FairQueue`, and the servers of one class get theirs
 *    in order.
 * 2. At most `concurrency` servers hold a slot.
 * 3. A server for which no caller waits stays here while transactions of its class already wait for the store
 *    (`hasRoom` is false). If it started, it would only wait there too. Here it needs little memory, and a call can
 *    still move it to the class `call`.
 */
import type { ListNode } from "../../base/collections/linkedList.ts"
import { FairQueue } from "../../base/scheduling/fairQueue.ts"
import { byClass, SHARED_CLASSES, type SharedClass } from "../../base/scheduling/workClass.ts"

/** Number of slots that a class gets even while the store is busy, so that its other users cannot starve the host. */
const MIN_SLOTS = 16

/** Maximum number of slots of a class other than `call`, which leaves the rest free for calls. */
const MAX_SLOTS = 128

interface Entry<A> {
  readonly item: A
  readonly workClass: SharedClass
  readonly sinceMillis: number
}

export class RunQueue<A> {
  readonly #queue = new FairQueue<Entry<A>>()
  readonly #nodes = new Map<A, ListNode<Entry<A>>>()
  readonly #slots = new Map<A, SharedClass>()
  readonly #slotCounts = byClass(() => 0)
  readonly #concurrency: number
  readonly #hasRoom: (workClass: SharedClass) => boolean

  constructor(concurrency: number, hasRoom: (workClass: SharedClass) => boolean) {
    this.#concurrency = concurrency
    this.#hasRoom = hasRoom
  }

  /** Returns the number of waiting servers of a class. */
  sizeOf(workClass: SharedClass): number {
    return this.#queue.sizeOf(workClass)
  }

  /** Returns the time for which the oldest server has waited, or 0. */
  delayMillis(nowMillis: number): number {
    return nowMillis - Math.min(...SHARED_CLASSES.map((name) => this.#queue.firstOf(name)?.sinceMillis ?? nowMillis))
  }

  /** Appends a server. One that already waits keeps its position, unless its class has changed. */
  push(item: A, workClass: SharedClass, nowMillis: number): void {
    const node = this.#nodes.get(item)
    if (node?.value.workClass === workClass) return
    if (node !== undefined) this.#queue.remove(node)
    this.#nodes.set(item, this.#queue.append({ item, workClass, sinceMillis: nowMillis }))
  }

  /** Dequeues the next server and gives it a slot. Returns `undefined` if no server can start. */
  take(): Entry<A> | undefined {
    if (this.#queue.size === 0 || this.#slots.size >= this.#concurrency) return undefined
    const entry = this.#queue.take(this.#mayStart)
    if (entry === undefined) return undefined
    this.#queue.charge(entry.workClass, 1)
    this.#nodes.delete(entry.item)
    this.#slots.set(entry.item, entry.workClass)
    this.#slotCounts[entry.workClass]++
    return entry
  }

  /** Frees the server's slot, if it holds one. */
  release(item: A): void {
    const workClass = this.#slots.get(item)
    if (workClass === undefined) return
    this.#slots.delete(item)
    this.#slotCounts[workClass]--
  }

  readonly #mayStart = (workClass: SharedClass): boolean => {
    const count = this.#slotCounts[workClass]
    if (workClass === "call" || count < MIN_SLOTS) return true
    return count < MAX_SLOTS && this.#hasRoom(workClass)
  }
}
