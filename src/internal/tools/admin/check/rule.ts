/**
 * Declares the rules of `Admin.tenants.check`. A rule says what else must be stored if a table has a row: a pending
 * job, for example, needs its index entry. The check applies it to each intact (decodable) row, in the snapshot in
 * which it has read that row, so that a concurrent commit does not look like damage.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import type * as Table from "../../../store/table/table.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { FindingKind } from "./finding.ts"

export interface CheckedRow<Path, K, V> extends Table.Intact<K, V> {
  /** The key elements of the table's space, such as the name of a definition. */
  readonly path: Path
  /** Reports a finding about the server, definition or job type that owns the row. */
  readonly report: (kind: FindingKind, problem: string) => void
  /** Reports a finding unless a read returns `true`. */
  readonly expect: (holds: Effect.Effect<boolean>, kind: FindingKind, problem: string) => Effect.Effect<void>
}

/** Returns whether a stored key exists. */
export const hasKey = (tx: Attempt, key: Uint8Array) =>
  Effect.map(tx.get(key, "snapshot"), (value) => value !== undefined)

export interface Rule {
  readonly table: Table.AnyTable
  readonly apply: (tx: Attempt, row: CheckedRow<any, any, any>) => Effect.Effect<void>
  readonly bytesRead: (value: any) => number
}

/**
 * Declares a rule. `apply` must use only snapshot reads. If it reads a long value that the row refers to, `bytesRead` gives
 * that size, because the rules of a page run at the same time.
 */
export const rule = <S extends Table.AnySpace, K extends Tuple.Tuple, V>(
  table: Table.Table<S, K, V>,
  apply: (tx: Attempt, row: CheckedRow<Table.PathOf<S>, K, V>) => Effect.Effect<void> | undefined,
  bytesRead: (value: V) => number = () => 0
): Rule => ({ table, bytesRead, apply: (tx, row) => apply(tx, row) ?? Effect.void })
