/**
 * Predicts whether a transaction will need rows that only a server's header can show it to need. Reading them beside the
 * header saves a round trip if they are needed, and wastes a read if not. A hint affects only the cost.
 *
 * For example, a small state is inside the header row, and a large one has rows of its own. If the last 16 servers of a
 * definition were small, the next transaction reads only the header.
 */
import { getOrCreate } from "../../../base/collections/getOrCreate.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"

/** A round trip costs far more than a read beside others, so one server that needs the rows outweighs this many that do not. */
const READS_PER_ROUND_TRIP = 16

export class ReadHint {
  /** How many more reads may be wasted, by tenant layer and definition. The first server is assumed to need the rows. */
  readonly #credits = new WeakMap<object, WeakMap<object, number>>()

  isLikely(tx: Attempt, definition: object): boolean {
    return this.#credits.get(tx.keyspace.services)?.get(definition) !== 0
  }

  record(tx: Attempt, definition: object, rows: "needed" | "unneeded"): void {
    // A look-ahead is a trial run that collects reads. It sees unread headers as missing, so it proves nothing.
    if (tx.isLookAhead) return
    const { services } = tx.keyspace
    const credits = getOrCreate(this.#credits, services, () => new WeakMap<object, number>())
    credits.set(definition, rows === "needed" ? READS_PER_ROUND_TRIP : Math.max(0, (credits.get(definition) ?? 0) - 1))
  }
}
