/**
 * Records which manifests (the stored descriptions of server definitions and job types) a tenant layer has already
 * checked or updated, so that the layer reads each manifest only once per epoch of the store. A new _epoch_ begins when
 * the store may have lost commits, as after a restore, and a manifest may then be missing again.
 */
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"
import { isRunTwice } from "../transaction/guards/strictMode.ts"

export class ManifestCache {
  /** The epoch in which each manifest was up to date, by keyspace and subject. */
  readonly #epochs = new WeakMap<object, WeakMap<object, number>>()

  isDone(tx: Attempt, subject: object): boolean {
    // Another transaction can fill the cache between the two runs of a body that strict mode compares, which would then
    // write different keys.
    return this.#epochs.get(tx.keyspace)?.get(subject) === tx.epoch && !isRunTwice(tx)
  }

  /**
   * Marks a manifest as up to date when the transaction commits. `subject` is the object that the manifest is derived
   * from: a server definition, or the model or the redaction mask of a job type.
   */
  markDone(tx: Attempt, subject: object): void {
    const { epoch, keyspace } = tx
    tx.onCommit.push(() => {
      getOrCreate(this.#epochs, keyspace, () => new WeakMap()).set(subject, epoch)
    })
  }
}
