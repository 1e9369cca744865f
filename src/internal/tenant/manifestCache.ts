/**
 * Remembers which manifests a tenant layer has already brought up to date, so that it reads each manifest only once.
 */
import type { Attempt } from "../transaction/attempt.ts"

export class ManifestCache {
  readonly #done = new WeakMap<object, WeakSet<object>>()

  isDone(tx: Attempt, subject: object): boolean {
    return this.#done.get(tx.keyspace)?.has(subject) === true
  }

  /** Marks `subject` as up to date when the transaction commits. */
  markDone(tx: Attempt, subject: object): void {
    const { keyspace } = tx
    tx.onCommit.push(() => this.#done.set(keyspace, (this.#done.get(keyspace) ?? new WeakSet()).add(subject)))
  }
}
