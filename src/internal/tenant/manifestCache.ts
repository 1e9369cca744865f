/** Remembers which stored records a tenant layer has already brought up to date, so that it reads each of them once. */
import type { Attempt } from "../transaction/attempt.ts"

export class OncePerTenant {
  readonly #done = new WeakMap<object, WeakSet<object>>()

  isDone(tx: Attempt, subject: object): boolean {
    return this.#done.get(tx.target)?.has(subject) === true
  }

  /** Takes effect when the transaction commits. */
  markDone(tx: Attempt, subject: object): void {
    const { target } = tx
    tx.onCommit.push(() => this.#done.set(target, (this.#done.get(target) ?? new WeakSet()).add(subject)))
  }
}
