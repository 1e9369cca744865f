/**
 * Detects that another connection has replaced the contents of the open database, as SQLite's backup API and the
 * `.restore` command do. The files stay the same, so `fileIdentity.ts` cannot detect it.
 *
 * Without the check, a process would go on writing after the backup of a different store was restored into its file, or
 * after a later library has changed the format version to begin a migration (a _format fence_). The store's id and
 * format are read again only when SQLite's schema version has changed.
 *
 * Owner: `database.ts`, one instance per connection.
 *
 * 1. A restore increments the schema version in the database header. So do another program's `VACUUM` and `ANALYZE`,
 *    so `store.ts` then consults the change log.
 * 2. Each store has a random id, which its backups share. A database with another id or format is not read or written.
 *    The failure lasts only until the right contents are back.
 * 3. A format fence also increments the schema version (decision 33). It can follow the checks that opened the file, so
 *    the first `check` is never skipped.
 */
import type { DatabaseSync, StatementSync } from "node:sqlite"
import { differentStoreError } from "./errors.ts"
import { prepareArrayQuery } from "./kvTable.ts"
import { checkFormat, pragma } from "./openChecks.ts"

export class StoreIdentity {
  readonly id: number
  /** The schema version at the last successful check. */
  schemaVersion = -1
  readonly #filename: string
  readonly #db: DatabaseSync
  readonly #selectSchemaVersion: StatementSync

  constructor(filename: string, db: DatabaseSync) {
    this.#filename = filename
    this.#db = db
    this.#selectSchemaVersion = prepareArrayQuery(db, "PRAGMA schema_version")
    this.id = this.#readId()
  }

  /** Throws if the database no longer contains this store. */
  check(): void {
    const schemaVersion = this.#selectSchemaVersion.get()![0] as number
    if (schemaVersion === this.schemaVersion) return
    checkFormat(this.#filename, pragma(this.#db, "application_id"), pragma(this.#db, "user_version"))
    if (this.#readId() !== this.id) throw differentStoreError(this.#filename)
    this.schemaVersion = schemaVersion
  }

  #readId(): number {
    return Number(this.#db.prepare("SELECT value FROM meta WHERE name = 'store'").get()?.value ?? 0)
  }
}
