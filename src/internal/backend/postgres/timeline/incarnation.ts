/**
 * Detects for one backend layer that the store may have lost commits. An _incarnation_ is a period without a restart, a
 * failover or a restore, and PostgreSQL stores its id (`sql/incarnationFunctions.ts`). When the id changes, the
 * `timeline` tells the library to drop its caches.
 *
 * Otherwise a transaction could read a deposit on the primary, a standby that lacks it be promoted, and the transaction
 * commit a withdrawal of that money there.
 *
 * Owner: the backend layer.
 *
 * 1. A connection is used only after `verify` has found a writable primary that has this store in this format.
 * 2. An attempt belongs to the incarnation that was current when it began, and each of its queries names it. If
 *    PostgreSQL refuses a query for that reason, the connection is closed (`isWrongServer` in `errors.ts`). Its
 *    replacement resolves the host name again, and `verify` finds the new incarnation or the reason for the refusal.
 * 3. The timeline advances in the same step that changes `current`. A response to a query of an earlier incarnation is
 *    discarded.
 * 4. A failed check changes nothing, so the backend layer continues when its store is back.
 * 5. Some restores leave the incarnation's row valid, such as that of a virtual machine with its memory. If the commit
 *    version of a _partition_ (normally one tenant) goes back, `current` becomes an id that PostgreSQL refuses, and the
 *    next `verify` starts a new incarnation.
 * 6. A read-only layer has no incarnation, because starting one is a write and a standby cannot read its table. Its
 *    queries name none, so PostgreSQL reports neither versions nor unapplied writes of `transactWith` to it. It calls
 *    `checkFormat` in each snapshot.
 */
import { randomUUID } from "node:crypto"
import type { BackendError } from "../../../../BackendError.ts"
import { backendError } from "../../shared/errors.ts"
import { FORMAT_VERSION, formatMismatch } from "../../shared/format.ts"
import { StoreTimeline } from "../../shared/timeline.ts"
import { isMissingObject, unavailable } from "../common/errors.ts"
import type { Connection, Row, Statement } from "../connections/connection.ts"
import type { PostgresSettings } from "../connections/settings.ts"
import { IS_SET_READ_ONLY_SQL } from "../sql/incarnationFunctions.ts"
import * as Literals from "../sql/literals.ts"
import { VersionCache } from "./versionCache.ts"

const foreignDatabase = (problem: string): BackendError =>
  backendError(
    "ForeignDatabase",
    `${problem}. Nothing was written. Restore the store or correct the server's address. To use another ` +
      "store, restart the process"
  )

export class IncarnationTracker {
  /** The id of the current incarnation. It is empty until the first `verify`. */
  current = ""
  /** The versions that this backend layer has seen. Its entries are dropped when the incarnation changes. */
  readonly versionCache = new VersionCache()
  readonly timeline = new StoreTimeline()
  readonly storeId: string
  readonly isReadOnly: boolean
  readonly #schema: string
  /** The id of the latest incarnation in which a version went back. */
  #ended: string | null = null

  constructor({ readOnly, schema }: Pick<PostgresSettings, "readOnly" | "schema">, storeId: string) {
    this.isReadOnly = readOnly
    this.#schema = schema
    this.storeId = storeId
  }

  /** Checks the server and the store behind a connection, in one round trip, and adopts the store's incarnation. */
  async verify(connection: Connection): Promise<void> {
    if (this.isReadOnly) return
    const known = this.current
    const id = await this.#open(connection)
    // If another check has finished in the meantime, its result may be the newer one.
    if (known === "") this.current = id
    else if (id !== known && this.current === known) this.#change(id)
  }

  /** Runs `begin`, and throws if the store has another format in its snapshot. */
  async checkFormat(connection: Connection, begin: Statement): Promise<void> {
    const text = `SELECT format FROM ${Literals.identifier(this.#schema)}.meta WHERE format <> ${FORMAT_VERSION}`
    const [row] = await connection.execute([begin, { text, values: [] }])
    if (row !== undefined) throw formatMismatch(`The store in schema ${this.#schema}`, Number(row[0]))
  }

  /**
   * Ends the incarnation if a partition was `found` at a lower version than was `known` before the query was sent.
   * Version 0 is that of a partition without any logged commit, such as a removed tenant's.
   */
  checkProgress(found: bigint, known: bigint): void {
    if (found >= known || found === 0n) return
    this.#ended = this.current
    // PostgreSQL refuses this id, which leads to a new connection, whose `verify` starts the next incarnation.
    this.#change(randomUUID())
  }

  #change(id: string): void {
    this.current = id
    this.versionCache.clear()
    this.timeline.advance()
  }

  async #open(connection: Connection): Promise<string> {
    const s = Literals.identifier(this.#schema)
    const rows: Array<Row> = []
    const failure = await connection.execute([
      { text: "BEGIN ISOLATION LEVEL READ COMMITTED", values: [] },
      { text: `SELECT pg_is_in_recovery() OR ${IS_SET_READ_ONLY_SQL}`, values: [] },
      { text: "SET TRANSACTION READ WRITE", values: [] },
      { text: `SELECT format, store FROM ${s}.meta`, values: [] },
      {
        text: `SELECT ${s}.open_incarnation($1::int, $2::uuid, $3::uuid, $4::bigint)`,
        values: [String(FORMAT_VERSION), this.storeId, this.#ended, String(this.versionCache.highestEver)]
      },
      { text: "COMMIT", values: [] }
    ], rows).then(() => undefined, (cause: unknown) => ({ cause }))
    connection.needsRollback = failure !== undefined
    // The rows that arrived before a failure explain it better than its error does.
    const [readOnlyRow, metaRow, incarnationRow] = rows
    if (readOnlyRow?.[0] === "t") {
      throw unavailable("the PostgreSQL server is a standby or read-only. Point its address at the primary")
    }
    const [format, storeId] = metaRow ?? []
    if (storeId !== undefined && Number(format) !== FORMAT_VERSION) {
      throw formatMismatch(`The store in schema ${this.#schema}`, Number(format))
    }
    if (storeId !== undefined && storeId !== this.storeId) {
      throw foreignDatabase(`schema ${this.#schema} now has a different store than when the backend layer was built`)
    }
    if (failure !== undefined) {
      if (!isMissingObject(failure.cause)) throw failure.cause
      throw foreignDatabase(`the store in schema ${this.#schema}, or a part of it, no longer exists`)
    }
    const id = incarnationRow?.[0]
    if (typeof id === "string") return id
    throw unavailable(`the store in schema ${this.#schema} lacks rows or primary keys. Wait for its restore to finish`)
  }
}
