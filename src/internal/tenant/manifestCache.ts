/**
 * Records which manifests (the stored descriptions of server definitions and job types) a tenant layer has already
 * checked or updated, so that the layer reads each manifest only once.
 */
import type { Attempt } from "../transaction/attempt.ts"

export class ManifestCache {
  readonly #upToDate = new WeakMap<object, WeakSet<object>>()

  isDone(tx: Attempt, subject: object): boolean {
    return this.#upToDate.get(tx.keyspace)?.has(subject) === true
  }

  /**
   * Marks a manifest as up to date when the transaction commits. `subject` is the object that the manifest is derived
   * from: a server definition, or the redaction mask of a job type.
   */
  markDone(tx: Attempt, subject: object): void {
    const { keyspace } = tx
    tx.onCommit.push(() => this.#upToDate.set(keyspace, (this.#upToDate.get(keyspace) ?? new WeakSet()).add(subject)))
  }
}
