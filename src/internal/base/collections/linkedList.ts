/**
 * A doubly linked list for short-lived entries, in insertion order. A long-lived `Set` rehashes often, and its old
 * tables keep removed entries, and everything they reference, alive through V8's minor collections.
 */

export interface ListNode<A> {
  readonly value: A
  previous: ListNode<A> | undefined
  next: ListNode<A> | undefined
}

export class LinkedList<A> {
  #first: ListNode<A> | undefined
  #last: ListNode<A> | undefined

  get first(): A | undefined {
    return this.#first?.value
  }

  get last(): A | undefined {
    return this.#last?.value
  }

  /** A copy of the current values, in order. */
  get values(): ReadonlyArray<A> {
    const values: Array<A> = []
    for (let node = this.#first; node !== undefined; node = node.next) values.push(node.value)
    return values
  }

  append(value: A): ListNode<A> {
    const node: ListNode<A> = { value, previous: this.#last, next: undefined }
    if (this.#last === undefined) this.#first = node
    else this.#last.next = node
    this.#last = node
    return node
  }

  /** Like `append`, but passes the values at the end of the list for which `overtakes` is true. */
  insert(value: A, overtakes: (other: A) => boolean): ListNode<A> {
    let next: ListNode<A> | undefined
    for (let other = this.#last; other !== undefined && overtakes(other.value); other = other.previous) next = other
    if (next === undefined) return this.append(value)
    const node: ListNode<A> = { value, previous: next.previous, next }
    if (next.previous === undefined) this.#first = node
    else next.previous.next = node
    next.previous = node
    return node
  }

  /** Removes and returns the first value. */
  shift(): A | undefined {
    const first = this.#first
    this.remove(first)
    return first?.value
  }

  /** Removes a node and returns whether it was in the list. */
  remove(node: ListNode<A> | undefined): boolean {
    if (node === undefined) return false
    const isLinked = node.previous !== undefined || node === this.#first
    if (!isLinked) return false
    if (node.previous === undefined) this.#first = node.next
    else node.previous.next = node.next
    if (node.next === undefined) this.#last = node.previous
    else node.next.previous = node.previous
    node.previous = undefined
    node.next = undefined
    return true
  }
}
