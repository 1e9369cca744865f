/** Aggregates server statistics over a paginated scan. This module does not read the store. */
import type * as Admin from "../../../Admin.ts"

/** Totals over the scanned servers of one definition. */
export interface DefinitionTotals {
  scanned: number
  waiting: number
  locked: number
  dead: number
  oldestAt: number | undefined
}

/** The totals of a definition with no scanned servers. */
export const EMPTY_TOTALS: Readonly<DefinitionTotals> = {
  scanned: 0,
  waiting: 0,
  locked: 0,
  dead: 0,
  oldestAt: undefined
}

/** The running totals of one scan of all servers. */
export class ServerScan {
  readonly byDefinition = new Map<string, DefinitionTotals>()

  add(rows: ReadonlyArray<Admin.ServerRow>): void {
    for (const row of rows) this.#count(row)
  }

  #count(row: Admin.ServerRow): void {
    const name = row.definition
    let totals = this.byDefinition.get(name)
    if (totals === undefined) this.byDefinition.set(name, totals = { ...EMPTY_TOTALS })
    totals.scanned++
    totals.waiting += row.queueLength
    totals.dead += row.deadLetters
    if (row.lock !== undefined) totals.locked++
    if (row.oldestAt !== undefined) {
      totals.oldestAt = Math.min(totals.oldestAt ?? Infinity, row.oldestAt.epochMilliseconds)
    }
  }
}

/**
 * Computes the rate of a monotonic counter from consecutive readings. A decrease means that the counter was reset, and
 * yields no rate.
 */
export class RateMeter {
  #last: { readonly value: number; readonly at: number } | undefined

  perSecond(value: number, at: number): number | undefined {
    const last = this.#last
    this.#last = { value, at }
    if (last === undefined || at <= last.at || value < last.value) return undefined
    return ((value - last.value) * 1000) / (at - last.at)
  }
}
