/**
 * The input that the consistency checks of one server share (timers, idempotency records, indexes). `server.ts` reads
 * the rows once, so that all checks see the same moment.
 */
import type * as Tuple from "../../../../Tuple.ts"
import type * as Envelopes from "../../../queue/envelope.ts"
import type { ServerSpace } from "../../../queue/spaces.ts"
import type { AgendaRow } from "../../../server/storage/agenda/row.ts"
import type { ServerKeys } from "../../../server/storage/layout/layout.ts"
import type * as Header from "../../../server/storage/rows/header.ts"
import type * as Table from "../../../store/table/table.ts"
import type { Findings } from "./finding.ts"

/** A server's rows, read in one snapshot, and the findings so far. */
export interface ServerSnapshot {
  readonly keys: ServerKeys
  /** Includes the damaged rows, which `tables.ts` reports. */
  readonly rowsOf: <K extends Tuple.Tuple, V>(
    table: Table.Table<typeof ServerSpace, K, V>
  ) => ReadonlyArray<Table.Row<K, V>>
  /** The row with the server's next wake-up time and, unless `isSplit`, its timers. */
  readonly agenda: AgendaRow
  readonly findings: Findings
  readonly header: Header.ServerHeader | undefined
  /** All stored messages of the server: queued, locked and dead-lettered. */
  readonly messages: ReadonlyArray<Envelopes.Envelope>
  readonly queued: ReadonlyArray<Envelopes.Envelope>
}
