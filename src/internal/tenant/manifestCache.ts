/** Remembers which stored records a tenant layer has already brought up to date, so that it reads each of them once. */
import type { TransactionState } from "../transaction/attempt.ts"

export class OncePerTenant {
  readonly #done = new WeakMap<object, WeakSet<object>>()

  isDone(state: TransactionState, subject: object): boolean {
    return this.#done.get(state.target)?.has(subject) === true
  }

  /** Takes effect when the transaction commits. */
  markDone(state: TransactionState, subject: object): void {
    const { target } = state
    state.onCommit.push(() => this.#done.set(target, (this.#done.get(target) ?? new WeakSet()).add(subject)))
  }
}
