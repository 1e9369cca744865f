/**
 * Holds the calls, casts and events that wait to be written to the store (`enqueueBatcher.ts`), and chooses which of
 * them share the next transaction. Each is an `Enqueue`. In a plain FIFO, a spike of new casts would make every call
 * behind it time out, and would stall the jobs that are already running. Each `kind` therefore gets a share of a batch.
 *
 * Owner: the batcher.
 *
 * 1. The casts and events for one server leave in the order of their arrival. So do all enqueues within a batch.
 * 2. If more wait than fit in a batch, calls go first, but take at most half of it. The kind `accepted` takes at most
 *    half of the rest. Neither therefore waits behind a spike of the kind `request`, nor shuts it out.
 * 3. In a lasting overload, the senders of the oldest requests are about to give up. Some places in a batch then go to
 *    the newest requests (`base/scheduling/newestFirst.ts`). To keep (1), such a place goes to the server that most
 *    recently began to have requests waiting, and that server's oldest enqueue takes it.
 * 4. Every second batch begins with the oldest enqueue. A large one might otherwise never fit into a batch.
 */
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import { LinkedList, type ListNode } from "../../base/collections/linkedList.ts"
import { NewestFirst } from "../../base/scheduling/newestFirst.ts"

const MAX_BATCH_BYTES = 1_000_000

export interface Enqueue {
  /**
   * A cast or event is `accepted` if it comes from work that is already under way, such as a job, an action or a locked
   * handler, or from background work. Any other is a new `request` of the application.
   */
  readonly kind: "call" | "accepted" | "request"
  /** Identifies the server. Calls have none, because they do not wait for its casts. */
  readonly server: string | undefined
  readonly bytes: number
  readonly startMillis: number
}

/** The waiting casts and events for one server. */
interface ServerLine<A> {
  readonly entries: LinkedList<Entry<A>>
  /** The line's node in `#requestLines`. It is `undefined` until the line gets an enqueue of the kind `request`. */
  node: ListNode<ServerLine<A>> | undefined
}

export interface Entry<A> {
  readonly value: A
  /** The order of arrival. */
  readonly number: number
  readonly line: ServerLine<A> | undefined
  /** The entry's nodes in `#all`, in `#byKind` and in its server's line. */
  node?: ListNode<Entry<A>>
  kindNode?: ListNode<Entry<A>> | undefined
  lineNode?: ListNode<Entry<A>> | undefined
}

export class EnqueueQueue<A extends Enqueue> {
  /** Decides which places of a batch go to the newest requests (3). */
  readonly order = new NewestFirst()
  readonly #all = new LinkedList<Entry<A>>()
  readonly #byKind = { call: new LinkedList<Entry<A>>(), accepted: new LinkedList<Entry<A>>(), request: undefined }
  readonly #lines = new Map<string, ServerLine<A>>()
  /** The servers that have had a `request` waiting, in the order in which they got their first. */
  readonly #requestLines = new LinkedList<ServerLine<A>>()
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
    const longestWaitMillis = nowMillis - this.oldest!.startMillis
    this.#startsWithOldest = !this.#startsWithOldest
    if (this.#startsWithOldest) fill(1 / maxSize, oldest)
    fill(1 / 2, () => this.#byKind.call.first)
    fill(1 / 2, () => this.#byKind.accepted.first)
    const freePlaces = Math.min(maxSize - batch.length, this.#size)
    let placesForNewest = 0
    for (let place = 0; place < freePlaces; place++) if (this.order.picksNewest(longestWaitMillis)) placesForNewest++
    if (placesForNewest > 0) {
      fill(1 - placesForNewest / freePlaces, oldest)
      fill(1, () => this.#requestLines.last?.entries.first)
    }
    fill(1, oldest)
    return batch.sort((a, b) => a.number - b.number).map(({ value }) => value)
  }

  #lineOf(server: string): ServerLine<A> {
    return getOrCreate(this.#lines, server, () => ({ entries: new LinkedList(), node: undefined }))
  }
}
