/** The input that the checks of one server share. */
import type * as Envelopes from "../../../queue/envelope.ts"
import type * as Header from "../../../server/storage/header.ts"
import type { ServerKeys } from "../../../server/storage/layout.ts"
import type { Findings } from "./finding.ts"
import type { ParsedRow } from "./rows.ts"

/** A server's rows, read in one snapshot, and the findings so far. */
export interface ServerSnapshot {
  readonly keys: ServerKeys
  readonly rowsOfKind: (kind: string) => ReadonlyArray<ParsedRow>
  readonly findings: Findings
  readonly header: Header.ServerHeader | undefined
  /** All stored messages of the server: queued, locked and dead-lettered. */
  readonly messages: ReadonlyArray<SnapshotMessage>
}

export interface SnapshotMessage {
  readonly id: string
  readonly envelope: Envelopes.Envelope
}
