/**
 * Collects items during a transaction attempt and writes them together, just before the commit. Many items can then
 * share one row, as the replies of a batch to one process do.
 */
import type { Attempt } from "./attempt.ts"

/**
 * Defines a buffer, and returns the function that gets an attempt's items. Callers only append to that array. A
 * rollback to a savepoint removes the items added since. `flush` runs once after the body has succeeded, unless the
 * array is empty.
 */
export const commitBuffer = <A>(
  subject: string,
  flush: (tx: Attempt, items: ReadonlyArray<A>) => void
): (tx: Attempt) => Array<A> => {
  const name = Symbol.for(`effect-dgen/commitBuffer/${subject}`)
  return (tx) => {
    const existing = tx.getLocal<Array<A>>(name)
    if (existing !== undefined) return existing
    const items: Array<A> = []
    tx.setLocal(name, items)
    tx.addSavepointParticipant(() => {
      const { length } = items
      return () => {
        items.length = length
      }
    })
    tx.beforeCommit.push(() => {
      if (items.length > 0) flush(tx, items)
    })
    return items
  }
}
