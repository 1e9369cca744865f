/**
 * One SQLite file with one connection: the table of keys and values. All calls are synchronous and short; a lock that
 * another process holds is reported, never waited for.
 *
 * 1. Where `syncsBeside` is true a commit ends before it is on the disk: SQLite writes the log without a sync
 *    (`synchronous=NORMAL`), which leaves the file whole whenever the power goes, and `sync` makes durable what was written
 *    before it. Elsewhere each commit is synced by SQLite, on this thread (`synchronous=FULL`).
 * 2. The log has a descriptor of its own here. No process holds locks on the log, so nothing is lost when it is closed (see
 *    `openChecks.ts`); while this connection is open nobody deletes the log or begins another one, and `fileIdentity.ts` notices
 *    who does.
 * 3. Reads that follow each other share a transaction of SQLite, whose locks cost as much as a read. It ends before the
 *    event loop goes on: no reader is left that keeps the log from being begun anew. A flush that comes earlier goes on in it;
 *    SQLite refuses that when anybody has committed since it began.
 *
 * Owner: `store.ts`. Before a file is used it is looked at (`openChecks.ts`, `versionFile.ts`), and while it is used it is
 * watched over (`fileIdentity.ts`).
 */
import * as fs from "node:fs"
import * as path from "node:path"
import { DatabaseSync, type StatementSync } from "node:sqlite"
import type { BackendError } from "../../../BackendError.ts"
import type { StringRange } from "../embedded/pendingCommit.ts"
import type { Segments } from "./changeLog.ts"
import { corruptFileError, filesChangedError, toBackendError, syncFailedError, invalidPathError } from "./errors.ts"
import { FileIdentity } from "./fileIdentity.ts"
import { prepareArrayQuery, type RawRow, KvTable } from "./kvTable.ts"
import { checkFile, ensureTables, checkVersion, checkWal, prepareVersionQuery, readSignedVersion } from "./openChecks.ts"
import { VersionFile, versionFilePath } from "./versionFile.ts"

/**
 * To this length a log that was longer is cut, once nobody reads from it. Between two checkpoints it grows to little more than
 * `LONG_LOG_BYTES`: an ordinary log is never cut, and so never grown again.
 */
export const WAL_SIZE_LIMIT_BYTES = 8_388_608

/** At this length the log is copied into the database by another thread; each time, commits wait for a moment. */
const CHECKPOINT_THRESHOLD_BYTES = 6_291_456

/** With so many frames SQLite does it in a commit, where there is no such thread; its own measure. */
const AUTO_CHECKPOINT_FRAMES = 1_000

/** Pages that SQLite keeps at the most: those of some ten thousand small servers. Its own measure is an eighth of this. */
const CACHE_KIBIBYTES = 16_384

/** Where they are in the log (https://sqlite.org/fileformat2.html#walformat). */
const WAL_HEADER_BYTES = 32
const FRAME_HEADER_BYTES = 24
const PAGE_SIZE_OFFSET = 8
const SALT_OFFSET = 16
const FRAME_SALT_OFFSET = 8
const SALT_BYTES = 8

/**
 * Whether a log may be synced on another thread, through another descriptor than SQLite's. Known of Linux alone: on macOS and
 * Windows nobody has tried what the power does.
 */
const canDeferSync = (): boolean => process.platform === "linux"

/** What is chained to it runs before the event loop goes on, and costs less than a tick. */
const RESOLVED = Promise.resolve()

/** The connection to one file. */
export class SqliteFile {
  readonly filename: string
  readonly #db: DatabaseSync
  readonly #versionFile: VersionFile
  readonly #table: KvTable
  readonly #selectVersion: StatementSync
  readonly #updateVersion: StatementSync
  readonly #compareAndSetVersion: StatementSync
  readonly #selectMeta: StatementSync
  readonly #upsertMeta: StatementSync
  readonly #selectDataVersion: StatementSync
  readonly #statements = new Map<string, StatementSync>()
  #fileIdentity: FileIdentity | undefined
  #walFd: number | undefined
  #hasSyncedDirectory = false
  #hasSnapshot = false
  #isReleaseScheduled = false
  #task: (() => void) | undefined
  /** The version that `begin` wrote in the running transaction. */
  #advancedTo: number | undefined
  #fatalError: BackendError | undefined

  private constructor(filename: string, db: DatabaseSync, versionFile: VersionFile) {
    this.filename = filename
    this.#db = db
    this.#versionFile = versionFile
    this.#table = new KvTable(db)
    this.#selectVersion = prepareVersionQuery(db)
    this.#updateVersion = db.prepare("UPDATE meta SET value = ? WHERE name = 'version'")
    this.#compareAndSetVersion = db.prepare("UPDATE meta SET value = ? WHERE name = 'version' AND value = ?")
    this.#selectMeta = db.prepare("SELECT value FROM meta WHERE name = ?")
    this.#upsertMeta = db.prepare(
      "INSERT INTO meta VALUES (?, ?) ON CONFLICT (name) DO UPDATE SET value = excluded.value"
    )
    this.#selectDataVersion = prepareArrayQuery(db, "PRAGMA data_version")
    for (const sql of ["BEGIN", "BEGIN IMMEDIATE", "COMMIT", "ROLLBACK"]) this.#statements.set(sql, db.prepare(sql))
  }

  /** Opens a file, or makes it. Throws a `BackendError`, and then changed nothing. */
  static open(filename: string): SqliteFile {
    try {
      const directory = path.dirname(filename)
      if (!fs.existsSync(directory)) throw invalidPathError(filename, `: the folder ${directory} does not exist: make it first`)
      const versionFile = new VersionFile(filename)
      checkFile(filename, versionFile.minVersion)
      const readOnlyConnection = checkWal(filename, versionFile.minVersion)
      try {
        return SqliteFile.#connect(filename, versionFile)
      } finally {
        readOnlyConnection?.close()
      }
    } catch (cause) {
      throw toBackendError(filename, cause)
    }
  }

  static #connect(filename: string, versionFile: VersionFile): SqliteFile {
    const db = new DatabaseSync(filename, { timeout: 0 })
    try {
      ensureTables(filename, db)
      const file = new SqliteFile(filename, db, versionFile)
      checkVersion(filename, file.version(), versionFile.minVersion)
      const defersSync = canDeferSync()
      configureConnection(db, defersSync)
      versionFile.open()
      file.#fileIdentity = new FileIdentity(filename)
      if (defersSync) file.#walFd = file.#openWal()
      return file
    } catch (cause) {
      versionFile.close()
      db.close()
      throw cause
    }
  }

  /** The descriptor of the log that the connection has open (2). */
  #openWal(): number {
    const fd = fs.openSync(`${this.filename}-wal`, fs.constants.O_RDONLY | fs.constants.O_NOFOLLOW)
    if (this.#fileIdentity?.attachWal(fd) === true) return fd
    fs.closeSync(fd)
    throw filesChangedError(this.filename, `${this.filename}-wal was replaced`)
  }

  /** Whether commits must be followed by a `sync` (1). */
  get defersSync(): boolean {
    return this.#walFd !== undefined
  }

  /** Makes durable what was written to the log before this call, on another thread. */
  sync(done: (failure: Error | null) => void): void {
    const sync = (failure: Error | null) => failure === null ? fs.fdatasync(this.#walFd!, done) : done(failure)
    if (this.#hasSyncedDirectory) return sync(null)
    this.#hasSyncedDirectory = true
    // whoever made the log may have died before it made its name durable
    syncDirectory(path.dirname(this.filename), sync)
  }

  /** The same on this thread. */
  syncBlocking(): void {
    fs.fdatasyncSync(this.#walFd!)
  }

  /** From now on everything fails: nobody knows what is on the disk. Gives what with. */
  markSyncFailed(cause: unknown): BackendError {
    return this.#fatalError ??= syncFailedError(this.filename, cause)
  }

  /** The version that some process knows to be on the disk. */
  durableVersion(): number {
    return this.#versionFile.read()
  }

  /** Whether the log has so many frames that it should be copied into the database. */
  get needsCheckpoint(): boolean {
    if (this.#walFd === undefined || this.walBytes < WAL_HEADER_BYTES) return false
    const header = Buffer.allocUnsafe(WAL_HEADER_BYTES)
    const salt = Buffer.allocUnsafe(SALT_BYTES)
    fs.readSync(this.#walFd, header, 0, WAL_HEADER_BYTES, 0)
    const frameBytes = FRAME_HEADER_BYTES + header.readUInt32BE(PAGE_SIZE_OFFSET)
    const offset = WAL_HEADER_BYTES + Math.floor(CHECKPOINT_THRESHOLD_BYTES / frameBytes) * frameBytes + FRAME_SALT_OFFSET
    // frames of a log that was begun anew since have other salts
    return fs.readSync(this.#walFd, salt, 0, SALT_BYTES, offset) === SALT_BYTES &&
      salt.equals(header.subarray(SALT_OFFSET, SALT_OFFSET + SALT_BYTES))
  }

  /** What SQLite does by itself from now on, in commits: nobody else copies the log. */
  enableAutoCheckpoint(): void {
    this.mapErrors(() => this.#db.exec(`PRAGMA wal_autocheckpoint = ${AUTO_CHECKPOINT_FRAMES}`))
  }

  /** Runs statements; SQLite's errors come out as `BackendError`. */
  mapErrors<A>(run: () => A): A {
    try {
      return run()
    } catch (cause) {
      throw toBackendError(this.filename, cause)
    }
  }

  /**
   * Begins to write. Gives whether the file had a version and no cleared ranges; it then has the next one already, which spares
   * a small commit some of its statements.
   */
  beginWrite(version: number, next: number): boolean {
    if (this.#hasSnapshot) {
      try {
        return this.#advanceFrom(version, next)
      } catch {
        // somebody else writes, or has written (3); any other fault comes again
      }
    }
    this.execute("BEGIN IMMEDIATE")
    return this.mapErrors(() => this.#advanceFrom(version, next))
  }

  #advanceFrom(version: number, next: number): boolean {
    const isAdvanced = this.#compareAndSetVersion.run(next, version).changes === 1
    this.#hasSnapshot = false
    this.#advancedTo = isAdvanced ? next : undefined
    if (isAdvanced) this.#table.refreshTombstones(false)
    return isAdvanced
  }

  execute(sql: "BEGIN IMMEDIATE" | "COMMIT" | "ROLLBACK"): void {
    this.#advancedTo = undefined
    if (sql === "ROLLBACK") this.#table.invalidateTombstones()
    this.releaseSnapshot()
    this.mapErrors(() => this.#statements.get(sql)!.get())
    if (sql === "COMMIT") this.#fileIdentity?.afterCommit()
  }

  /** Whether reads are of the state that `hold` found (3). */
  get hasSnapshot(): boolean {
    return this.#hasSnapshot
  }

  /** Holds the file's newest state for the reads that follow at once (3); gives its `dataVersion`. */
  acquireSnapshot(): number {
    this.releaseSnapshot()
    if (this.#db.isTransaction) return this.dataVersion()
    this.mapErrors(() => this.#statements.get("BEGIN")!.get())
    this.#hasSnapshot = true
    this.#scheduleRelease()
    return this.dataVersion()
  }

  /** Runs a task, one at a time, before the event loop goes on and before what is held is let go (3). */
  runInMicrotask(task: () => void): void {
    this.#task = task
    this.#scheduleRelease()
  }

  #scheduleRelease(): void {
    if (this.#isReleaseScheduled) return
    this.#isReleaseScheduled = true
    void RESOLVED.then(() => {
      const task = this.#task
      this.#task = undefined
      this.#isReleaseScheduled = false
      task?.()
      // whom the task has answered may be reading already
      if (!this.#isReleaseScheduled) this.releaseSnapshot()
    })
  }

  /** Reads are of the newest state again. */
  releaseSnapshot(): void {
    if (!this.#hasSnapshot) return
    this.#hasSnapshot = false
    try {
      this.#statements.get("ROLLBACK")!.get()
    } catch {
      // a read that failed has ended the transaction
    }
  }

  get inTransaction(): boolean {
    return this.#db.isTransaction
  }

  /** The version of the newest commit of any process. */
  version(): number {
    return this.mapErrors(() => {
      const signed = readSignedVersion(this.filename, this.#selectVersion)
      this.#table.refreshTombstones(signed < 0)
      return Math.abs(signed)
    })
  }

  /** SQLite's count of the commits by other connections, in no relation to `version`. */
  dataVersion(): number {
    return this.mapErrors(() => (this.#selectDataVersion.get() as unknown as [number])[0])
  }

  setVersion(version: number): void {
    const signed = this.#table.hasTombstones ? -version : version
    if (signed !== this.#advancedTo) this.mapErrors(() => this.#updateVersion.get(signed))
  }

  /** What the newest commits changed, see `changeLog.ts`. */
  readChangeLog(): Segments {
    const read = (name: string) => {
      const value = this.mapErrors(() => this.#selectMeta.get(name)?.value)
      return value instanceof Uint8Array ? Buffer.from(value) : Buffer.alloc(0)
    }
    // a commit between the two reads leaves a gap, which says nothing
    return { older: read("changes_old"), newer: read("changes_new") }
  }

  /** Writes a log over the one that it was made of. */
  writeChangeLog({ newer, older }: Segments, previous: Segments): void {
    this.mapErrors(() => {
      if (older !== previous.older) this.#upsertMeta.get("changes_old", older)
      this.#upsertMeta.get("changes_new", newer)
    })
  }

  get(key: string): Uint8Array | undefined {
    const value = this.mapErrors(() => this.#table.get(key))
    return value === undefined ? undefined : this.#requireBytes(value)
  }

  range(begin: string, end: string, limit: number, reverse: boolean): Array<readonly [string, Uint8Array]> {
    const rows: ReadonlyArray<RawRow> = this.mapErrors(() => this.#table.range(begin, end, limit, reverse))
    return rows.map(([key, value]) => [key, this.#requireBytes(value)])
  }

  /** SQLite's columns hold values of any type, whoever writes them. */
  #requireBytes(value: unknown): Uint8Array {
    if (value instanceof Uint8Array) return value
    throw corruptFileError(this.filename, "holds a value that is not bytes")
  }

  write(key: string, value: Uint8Array | undefined): void {
    this.mapErrors(() => this.#table.write(key, value))
  }

  /** Clears a range within a transaction, and leaves the rows of a long one to `sweep`. */
  clear(range: StringRange): void {
    this.mapErrors(() => this.#table.clear(range))
  }

  /** Whether rows of cleared ranges are left to delete. */
  get hasTombstones(): boolean {
    return this.#table.hasTombstones
  }

  /** Deletes so many of them at the most, within a transaction. */
  deleteDeadRows(maxRows: number): void {
    this.mapErrors(() => this.#table.deleteDeadRows(maxRows))
  }

  /** How long the log is, at the last look whether it is there. */
  get walBytes(): number {
    return this.#fileIdentity?.walBytes ?? 0
  }

  /** Throws when the files at the paths are no longer those that are open, for good; looks unless it just did. */
  checkIdentity(maxAgeMillis: number): void {
    if (this.#fatalError !== undefined) throw this.#fatalError
    this.mapErrors(() => this.#fileIdentity?.check(maxAgeMillis, () => this.#salvageWal()))
  }

  /**
   * Notes that a commit is on the disk, before anybody is told of it. Throws when it is not in the files at the paths,
   * and for whoever opens them was never made.
   */
  recordDurableVersion(version: number): void {
    this.mapErrors(() => this.#fileIdentity?.checkCommitted(() => this.#salvageWal()))
    this.#versionFile.write(version)
  }

  /** What to watch for commits of others; `undefined` where only the log tells, and too early (see `changeDetector.ts`). */
  get versionFilePath(): string | undefined {
    return this.#versionFile.isOpen ? versionFilePath(this.filename) : undefined
  }

  /** Whether somebody deleted the version's file. */
  get isVersionFileDeleted(): boolean {
    return this.#versionFile.isDeleted
  }

  /** Makes the version's file again, if somebody deleted it, and not the database too. */
  restoreVersionFile(): void {
    if (!this.#versionFile.isDeleted) return
    try {
      this.checkIdentity(0)
      this.#versionFile.open()
    } catch {
      // there is nothing to guard
    }
  }

  /** What the file is, whatever its name: an id of device and inode. */
  get identity(): string {
    return this.#fileIdentity!.identity
  }

  /** Saves what was committed into a log that was removed, while no other process can have begun a new one. */
  #salvageWal(): boolean {
    this.releaseSnapshot()
    try {
      const result = this.#db.prepare("PRAGMA wal_checkpoint(PASSIVE)").get()!
      return result.busy === 0 && result.log === result.checkpointed
    } catch {
      return false
    }
  }

  close(): void {
    this.releaseSnapshot()
    try {
      if (this.#walFd !== undefined) fs.closeSync(this.#walFd)
      this.#walFd = undefined
      this.#db.close()
    } finally {
      this.#versionFile.close()
    }
  }
}

/** Makes the names in a folder durable. */
const syncDirectory = (directory: string, done: (failure: Error | null) => void): void => {
  fs.open(directory, fs.constants.O_RDONLY, (failure, fd) => {
    // one that may be used and not listed cannot be opened; then SQLite's own sync of it must do
    if (failure !== null) return done(null)
    // not every file system knows how
    fs.fsync(fd, (syncError) => fs.close(fd, () => done(syncError?.code === "EIO" ? syncError : null)))
  })
}

/** Sets how commits are made durable, of a file that is ours. */
const configureConnection = (db: DatabaseSync, defersSync: boolean): void => {
  db.exec("PRAGMA journal_mode = WAL")
  db.exec(`PRAGMA journal_size_limit = ${WAL_SIZE_LIMIT_BYTES}`)
  db.exec(`PRAGMA synchronous = ${defersSync ? "NORMAL" : "FULL"}`)
  db.exec(`PRAGMA wal_autocheckpoint = ${defersSync ? 0 : AUTO_CHECKPOINT_FRAMES}`)
  db.exec(`PRAGMA cache_size = -${CACHE_KIBIBYTES}`)
  // where a plain sync does not reach the disk's platter (macOS)
  db.exec("PRAGMA fullfsync = 1")
  db.exec("PRAGMA checkpoint_fullfsync = 1")
  // a file that can be read but not written is found out now, not at the first commit
  db.exec("BEGIN IMMEDIATE")
  db.exec("ROLLBACK")
}
