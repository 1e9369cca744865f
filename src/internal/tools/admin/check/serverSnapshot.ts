/** A server whose rows were read in one snapshot, for the parts of its check. */
import type * as Envelopes from "../../../queue/envelope.ts"
import type * as Header from "../../../server/storage/header.ts"
import type { ServerKeys } from "../../../server/storage/layout.ts"
import type { Findings } from "./finding.ts"
import type { ParsedRow } from "./rows.ts"

/** A server's rows, and what is found of them. */
export interface ServerSnapshot {
  readonly keys: ServerKeys
  readonly rowsOfKind: (kind: string) => ReadonlyArray<ParsedRow>
  readonly findings: Findings
  readonly header: Header.ServerHeader | undefined
  /** The messages that it has anywhere: in the queue, under locks, among the dead letters. */
  readonly messages: ReadonlyArray<SnapshotMessage>
}

/** A message, and what it is called by. */
export interface SnapshotMessage {
  readonly id: string
  readonly envelope: Envelopes.Envelope
}
