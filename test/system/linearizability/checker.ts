/**
 * A linearizability checker for an append-only list whose values are unique.
 *
 * The final list fixes the order of the appends, and the length that a read saw fixes its position among them. So only
 * one order has to be checked, in O(n log n) time. `Check.linearizable` accepts any model, but at most 24 operations.
 */

/** Identifies a state of the list. */
export interface Prefix {
  readonly length: number
  /** The last value, or `null` if the list is empty. */
  readonly last: number | null
}

export interface Operation {
  /** The value to append, or `undefined` for a read. The resends of an idempotent append have the same value. */
  readonly value: number | undefined
  /** When the operation was sent. For a resend, when its value was first sent. */
  readonly begin: number
  /**
   * When the reply arrived, and the list just after the operation. Without a reply, the operation is indeterminate: it
   * may take effect at any time after `begin`, or never.
   */
  readonly reply: { readonly end: number; readonly list: Prefix } | undefined
}

export const prefixOf = (list: ReadonlyArray<number>, length = list.length): Prefix => ({
  length,
  last: list[length - 1] ?? null
})

const show = (operation: Operation) => JSON.stringify(operation)

const checkValues = (history: ReadonlyArray<Operation>, final: ReadonlyArray<number>): Array<string> => {
  const unapplied = new Set(history.map(({ value }) => value))
  const violations = final.flatMap((value) =>
    unapplied.delete(value) ? [] : [`${value} was appended twice, or was never sent`]
  )
  for (const operation of history) {
    if (operation.reply === undefined) continue
    const { last, length } = operation.reply.list
    if (length > final.length || prefixOf(final, length).last !== last) {
      violations.push(`${show(operation)} saw a list that is not a prefix of the final list`)
    } else if (operation.value !== undefined && operation.value !== last) {
      violations.push(`${show(operation)} received the reply of another operation`)
    }
  }
  return violations
}

/** Finds operations that took effect before another one although they began after it had ended. */
const checkOrder = (history: ReadonlyArray<Operation>, final: ReadonlyArray<number>): Array<string> => {
  const lengthAfter = new Map(final.map((value, index) => [value, index + 1]))
  // The append that makes the length n has rank n, and the reads that see this length follow it.
  const ordered = history.flatMap((operation) => {
    const rank = operation.value === undefined
      ? operation.reply && operation.reply.list.length + 0.5
      : lengthAfter.get(operation.value)
    return rank === undefined ? [] : [{ operation, rank }]
  }).sort((a, b) => a.rank - b.rank || a.operation.begin - b.operation.begin)
  const violations: Array<string> = []
  let latest: Operation | undefined
  for (const { operation } of ordered) {
    if (latest === undefined || operation.begin > latest.begin) latest = operation
    if (operation.reply !== undefined && operation.reply.end < latest.begin) {
      violations.push(`${show(latest)} began after ${show(operation)} had ended, but took effect before it`)
    }
  }
  return violations
}

/** Returns the violations of linearizability. `final` is the list as read after the last reply of the history. */
export const findViolations = (history: ReadonlyArray<Operation>, final: ReadonlyArray<number>): Array<string> => [
  ...checkValues(history, final),
  ...checkOrder(history, final)
]
