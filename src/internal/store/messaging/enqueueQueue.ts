/**
 * Holds the calls, casts and events that wait to be written to the store (`enqueueBatcher.ts`), and chooses which of
 * them share the next transaction. In a plain FIFO, a spike of casts would make every call behind it time out.
 *
 * _Accepted work_ is a cast or event from background work or from running work, such as a job or a locked handler. A
 * _new request_ is any other cast or event of the application.
 *
 * Owner: the batcher.
 *
 * 1. The casts and events for one server leave in the order of their arrival. So do all enqueues within a batch.
 * 2. If more wait than fit in a batch, calls go first, but take at most half of it. Accepted work takes at most half of
 *    the rest. Neither therefore waits behind a spike of new requests, nor shuts those out.
 * 3. In a lasting overload, `base/scheduling/newestFirst.ts` gives some places in a batch to the newest requests, whose
 *    callers are still there. Because of invariant 1, each goes to the oldest enqueue of the server that most recently
 *    began to have requests waiting.
 * 4. Every other batch begins with the oldest enqueue, which may be too large to join a batch that has begun.
 */
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import { LinkedList, type ListNode } from "../../base/collections/linkedList.ts"
import { NewestFirst } from "../../base/scheduling/newestFirst.ts"

const MAX_BATCH_BYTES = 1_000_000

export interface Enqueue {
  /** `request` is a new request of the application, and `accepted` comes from a job, an action or a locked handler. */
  readonly kind: "call" | "accepted" | "request"
  /** Identifies the server. Calls have none, because they do not wait for its casts. */
  readonly server: string | undefined
  readonly bytes: number
  readonly startMillis: number
}

/** The waiting casts and events for one server. */
interface Line<A> {
  readonly entries: LinkedList<Entry<A>>
  /** The line's node in `#requestLines`. It is `undefined` until the line gets an enqueue of the kind `request`. */
  node: ListNode<Line<A>> | undefined
}

export interface Entry<A> {
  readonly value: A
  /** The order of arrival. */
  readonly number: number
  readonly line: Line<A> | undefined
  /** The entry's nodes in `#all`, in `#byKind` and in its server's line. */
  node?: ListNode<Entry<A>>
  kindNode?: ListNode<Entry<A>> | undefined
  lineNode?: ListNode<Entry<A>> | undefined
}

export class EnqueueQueue<A extends Enqueue> {
  readonly order = new NewestFirst()
  readonly #all = new LinkedList<Entry<A>>()
  readonly #byKind = { call: new LinkedList<Entry<A>>(), accepted: new LinkedList<Entry<A>>(), request: undefined }
  readonly #lines = new Map<string, Line<A>>()
  readonly #requestLines = new LinkedList<Line<A>>()
  #nextNumber = 0
  #startsWithOldest = false
  #size = 0

  get size(): number {
    return this.#size
  }

  get oldest(): A | undefined {
    return this.#all.first?.value
  }

  append(value: A): Entry<A> {
    const line = value.server === undefined ? undefined : this.#lineOf(value.server)
    const entry: Entry<A> = { value, number: this.#nextNumber++, line }
    entry.node = this.#all.append(entry)
    entry.kindNode = this.#byKind[value.kind]?.append(entry)
    entry.lineNode = line?.entries.append(entry)
    if (line !== undefined && value.kind === "request") line.node ??= this.#requestLines.append(line)
    this.#size++
    return entry
  }

  /** Removes an entry, and returns whether it was waiting. */
  remove({ kindNode, line, lineNode, node, value }: Entry<A>): boolean {
    if (!this.#all.remove(node)) return false
    this.#size--
    this.#byKind[value.kind]?.remove(kindNode)
    line?.entries.remove(lineNode)
    if (line !== undefined && line.entries.first === undefined) {
      this.#lines.delete(value.server!)
      this.#requestLines.remove(line.node)
    }
    return true
  }

  takeAll(): ReadonlyArray<A> {
    const entries = this.#all.values
    for (const entry of entries) this.remove(entry)
    return entries.map(({ value }) => value)
  }

  /** Takes a batch of at most `maxSize` enqueues. The queue must not be empty. */
  takeBatch(maxSize: number, nowMillis: number): ReadonlyArray<A> {
    const batch: Array<Entry<A>> = []
    let bytes = 0
    /**
     * Fills a share of the remaining room. If `next` returns an enqueue that is not its server's oldest, the oldest is
     * taken instead (invariant 1).
     */
    const fill = (share: number, next: () => Entry<A> | undefined) => {
      const endSize = batch.length + share * (maxSize - batch.length)
      const endBytes = bytes + share * (MAX_BATCH_BYTES - bytes)
      while (batch.length < endSize && bytes < endBytes) {
        const wanted = next()
        const entry = wanted?.line?.entries.first ?? wanted
        if (entry === undefined || (batch.length > 0 && bytes + entry.value.bytes > MAX_BATCH_BYTES)) return
        this.remove(entry)
        batch.push(entry)
        bytes += entry.value.bytes
      }
    }
    const oldest = () => this.#all.first
    const oldestMillis = nowMillis - this.oldest!.startMillis
    this.#startsWithOldest = !this.#startsWithOldest
    if (this.#startsWithOldest) fill(1 / maxSize, oldest)
    fill(1 / 2, () => this.#byKind.call.first)
    fill(1 / 2, () => this.#byKind.accepted.first)
    const picks = Math.min(maxSize - batch.length, this.#size)
    let newestPicks = 0
    for (let pick = 0; pick < picks; pick++) if (this.order.picksNewest(oldestMillis)) newestPicks++
    if (newestPicks > 0) {
      fill(1 - newestPicks / picks, oldest)
      fill(1, () => this.#requestLines.last?.entries.first)
    }
    fill(1, oldest)
    return batch.sort((a, b) => a.number - b.number).map(({ value }) => value)
  }

  #lineOf(server: string): Line<A> {
    return getOrCreate(this.#lines, server, () => ({ entries: new LinkedList(), node: undefined }))
  }
}
