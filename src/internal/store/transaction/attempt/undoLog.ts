/**
 * Lets a rollback to a savepoint restore the maps in which a module buffers writes. Copying them at each savepoint would make a
 * transaction with many savepoints quadratic.
 *
 * Owner: one transaction attempt.
 */
import type { Attempt } from "./attempt.ts"

const assign = <K, V>(map: Map<K, V>, key: K, value: V | undefined): void => {
  if (value === undefined) map.delete(key)
  else map.set(key, value)
}

export class UndoLog {
  readonly #changes: Array<readonly [map: Map<unknown, unknown>, key: unknown, previous: unknown]> = []

  constructor(tx: Attempt) {
    tx.addSavepointParticipant(() => {
      const { length } = this.#changes
      return () => {
        for (const [map, key, previous] of this.#changes.splice(length).reverse()) assign(map, key, previous)
      }
    })
  }

  /** Sets an entry of `map`, or deletes it if `value` is `undefined`. */
  set<K, V>(map: Map<K, V>, key: K, value: V | undefined): void {
    const previous = map.get(key)
    if (previous === value) return
    this.#changes.push([map, key, previous])
    assign(map, key, value)
  }
}
