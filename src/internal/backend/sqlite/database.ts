/**
 * The connection to one SQLite file, which stores a key-value table. Calls are synchronous and short. A lock held by
 * another process causes an error and never blocks. Methods throw SQLite's own errors, which `store.ts` converts.
 *
 * The database's _version_ is the number of its latest commit. The _version file_ beside it records the newest durable
 * version, so that lost commits are detected. A _range tombstone_ hides the rows of a large cleared range until they
 * are deleted in the background.
 *
 * 1. If `defersSync` is true, a commit returns before it is durable. SQLite writes the WAL without syncing it
 *    (`synchronous=NORMAL`), which keeps the database consistent across a power loss, and `sync` makes all earlier
 *    writes durable. Otherwise SQLite syncs every commit on this thread (`synchronous=FULL`).
 * 2. This module opens its own descriptor for the WAL. No process holds locks on the WAL, so closing the descriptor
 *    releases none (see `openChecks.ts`). SQLite never deletes or replaces the WAL while this connection is open, and
 *    `fileIdentity.ts` detects it if anything else does.
 * 3. Consecutive reads share one SQLite read transaction (the snapshot), because its locks cost as much as a read. The
 *    snapshot is released before the event loop continues, so it cannot block a WAL restart.
 *
 * Owner: `store.ts`. The file is validated before use (`openChecks.ts`, `versionFile.ts`) and monitored during use
 * (`fileIdentity.ts`, `storeIdentity.ts`).
 */
import * as fs from "node:fs"
import * as path from "node:path"
import { DatabaseSync, type StatementSync } from "node:sqlite"
import type { BackendError } from "../../../BackendError.ts"
import { tryOr } from "../../base/diagnostics/safeInspection.ts"
import { isBytes } from "../../base/platform/realms.ts"
import type { StringRange } from "../embedded/stringRanges.ts"
import type { Direction } from "../shared/sortedMap.ts"
import { ChangeLog } from "./changeLog.ts"
import { corruptFileError, filesChangedError, invalidPathError, syncFailedError, toBackendError } from "./errors.ts"
import { FileIdentity } from "./fileIdentity.ts"
import { KvTable, prepareArrayQuery } from "./kvTable.ts"
import {
  checkFile,
  checkVersion,
  checkWal,
  ensureFile,
  ensureTables,
  prepareVersionQuery,
  readSignedVersion
} from "./openChecks.ts"
import { StoreIdentity } from "./storeIdentity.ts"
import { VersionFile, versionFilePath } from "./versionFile.ts"

/**
 * Size to which an oversized WAL is truncated once it has no readers. In normal operation the WAL grows only slightly
 * beyond `CHECKPOINT_THRESHOLD_BYTES` and stays below this limit. The file is then reused without shrinking and
 * growing.
 */
export const WAL_SIZE_LIMIT_BYTES = 8_388_608

/** WAL size at which the worker thread runs a checkpoint. Each checkpoint blocks commits briefly. */
const CHECKPOINT_THRESHOLD_BYTES = 6_291_456

/**
 * Number of frames at which SQLite checkpoints inside a commit when there is no worker thread. This is SQLite's
 * default.
 */
const AUTO_CHECKPOINT_FRAMES = 1_000

/**
 * Maximum size of SQLite's page cache, enough for tens of thousands of small servers (actors). SQLite's default is an
 * eighth of this.
 */
const CACHE_KIBIBYTES = 16_384

/** Sizes and offsets of the WAL file format (https://sqlite.org/fileformat2.html#walformat). */
const WAL_HEADER_BYTES = 32
const FRAME_HEADER_BYTES = 24
const PAGE_SIZE_OFFSET = 8
const SALT_OFFSET = 16
const FRAME_SALT_OFFSET = 8
const SALT_BYTES = 8

/**
 * Returns whether the WAL may be synced on another thread through a separate descriptor. This is verified only on
 * Linux. It has not been tested against power loss on macOS or Windows.
 */
const canDeferSync = (): boolean => process.platform === "linux"

/** A resolved promise for scheduling microtasks, which is cheaper than `process.nextTick`. */
const RESOLVED = Promise.resolve()

export class SqliteFile {
  readonly filename: string
  readonly versionFile: VersionFile
  readonly changeLog: ChangeLog
  readonly storeIdentity: StoreIdentity
  readonly #db: DatabaseSync
  readonly #table: KvTable
  readonly #selectVersion: StatementSync
  readonly #updateVersion: StatementSync
  readonly #compareAndSetVersion: StatementSync
  readonly #selectDataVersion: StatementSync
  readonly #statements = new Map<string, StatementSync>()
  #fileIdentity: FileIdentity | undefined
  #walFd: number | undefined
  #hasSyncedDirectory = false
  #hasSnapshot = false
  #isReleaseScheduled = false
  /** The version that `beginWrite` wrote in the current transaction. */
  #advancedTo: number | undefined
  #fatalError: BackendError | undefined

  private constructor(filename: string, db: DatabaseSync, versionFile: VersionFile) {
    this.filename = filename
    this.#db = db
    this.versionFile = versionFile
    this.storeIdentity = new StoreIdentity(filename, db)
    this.#table = new KvTable(db)
    this.#selectVersion = prepareVersionQuery(db)
    this.#updateVersion = db.prepare("UPDATE meta SET value = ? WHERE name = 'version'")
    this.#compareAndSetVersion = db.prepare(
      "UPDATE meta SET value = ? WHERE name = 'version' AND value = ? " +
        `AND (SELECT value FROM meta WHERE name = 'store') = ${this.storeIdentity.id}`
    )
    this.changeLog = new ChangeLog(db)
    this.#selectDataVersion = prepareArrayQuery(db, "PRAGMA data_version")
    for (const sql of ["BEGIN", "BEGIN IMMEDIATE", "COMMIT", "ROLLBACK"]) this.#statements.set(sql, db.prepare(sql))
  }

  /** Opens or creates a database. On failure, throws a `BackendError` and leaves the files unchanged. */
  static open(filename: string): SqliteFile {
    try {
      const directory = path.dirname(filename)
      const problem = `cannot be created: the directory ${directory} does not exist. Create it first`
      if (!fs.existsSync(directory)) throw invalidPathError(filename, problem)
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
    ensureFile(filename)
    const db = new DatabaseSync(filename, { timeout: 0 })
    try {
      ensureTables(filename, db)
      const file = new SqliteFile(filename, db, versionFile)
      checkVersion(filename, file.version(), versionFile.minVersion)
      const defersSync = canDeferSync()
      configureConnection(db, defersSync)
      versionFile.open()
      file.#fileIdentity = new FileIdentity(filename, db)
      if (defersSync) file.#walFd = file.#openWal()
      return file
    } catch (cause) {
      versionFile.close()
      db.close()
      throw cause
    }
  }

  /** Opens a descriptor for the same WAL file that the connection uses. */
  #openWal(): number {
    const fd = fs.openSync(`${this.filename}-wal`, fs.constants.O_RDONLY | fs.constants.O_NOFOLLOW)
    if (this.#fileIdentity?.attachWal(fd) === true) return fd
    fs.closeSync(fd)
    throw filesChangedError(this.filename, `${this.filename}-wal was replaced`)
  }

  /** Whether commits must be followed by a `sync`. */
  get defersSync(): boolean {
    return this.#walFd !== undefined
  }

  /** Makes all earlier WAL writes durable. The sync runs on Node's thread pool. */
  sync(done: (failure: Error | null) => void): void {
    if (this.#hasSyncedDirectory) return fs.fdatasync(this.#walFd!, done)
    this.#hasSyncedDirectory = true
    // The process that created the WAL may have crashed before it synced the directory entry.
    syncDirectory(path.dirname(this.filename), (failure) => {
      if (failure === null) fs.fdatasync(this.#walFd!, done)
      else done(failure)
    })
  }

  /** Syncs the WAL on the calling thread. */
  syncBlocking(): void {
    fs.fdatasyncSync(this.#walFd!)
  }

  /**
   * Marks the connection as permanently failed, because the on-disk state is unknown. Returns the error for all later
   * operations.
   */
  markSyncFailed(cause: unknown): BackendError {
    this.#fatalError ??= syncFailedError(this.filename, cause)
    return this.#fatalError
  }

  /** Whether the frames in the WAL exceed the checkpoint threshold. */
  get needsCheckpoint(): boolean {
    if (this.#walFd === undefined || this.walBytes < WAL_HEADER_BYTES) return false
    const header = Buffer.allocUnsafe(WAL_HEADER_BYTES)
    const salt = Buffer.allocUnsafe(SALT_BYTES)
    fs.readSync(this.#walFd, header, 0, WAL_HEADER_BYTES, 0)
    const frameBytes = FRAME_HEADER_BYTES + header.readUInt32BE(PAGE_SIZE_OFFSET)
    const frameOffset = WAL_HEADER_BYTES + Math.floor(CHECKPOINT_THRESHOLD_BYTES / frameBytes) * frameBytes
    // Check whether a frame exists at the threshold offset. A frame with a different salt than the header is left over
    // from before the last WAL restart, and does not count.
    const bytesRead = fs.readSync(this.#walFd, salt, 0, SALT_BYTES, frameOffset + FRAME_SALT_OFFSET)
    return bytesRead === SALT_BYTES && salt.equals(header.subarray(SALT_OFFSET, SALT_OFFSET + SALT_BYTES))
  }

  /**
   * Enables SQLite's automatic checkpoints, which run inside commits. This is the fallback when there is no worker
   * thread.
   */
  enableAutoCheckpoint(): void {
    this.#db.exec(`PRAGMA wal_autocheckpoint = ${AUTO_CHECKPOINT_FRAMES}`)
  }

  /**
   * Begins a write transaction. If the database is at `version` and has no range tombstones, sets its version to `next`
   * and returns true. This compare-and-set saves a small commit several statements.
   */
  beginWrite(version: number, next: number): boolean {
    this.execute("BEGIN IMMEDIATE")
    const isAdvanced = this.#compareAndSetVersion.run(next, version).changes === 1
    this.#advancedTo = isAdvanced ? next : undefined
    if (isAdvanced) this.#table.refreshTombstones({ hasTombstones: false })
    return isAdvanced
  }

  execute(sql: "BEGIN IMMEDIATE" | "COMMIT" | "ROLLBACK"): void {
    this.#advancedTo = undefined
    if (sql === "ROLLBACK") this.#table.invalidateTombstones()
    this.releaseSnapshot()
    this.#statements.get(sql)!.get()
    if (sql === "COMMIT") this.#fileIdentity?.afterCommit()
  }

  /** Whether reads use the snapshot from `acquireSnapshot`. */
  get hasSnapshot(): boolean {
    return this.#hasSnapshot
  }

  /** Takes a snapshot of the latest state for the reads that follow immediately. Returns its `dataVersion`. */
  acquireSnapshot(): number {
    this.releaseSnapshot()
    this.#statements.get("BEGIN")!.get()
    this.#hasSnapshot = true
    this.#scheduleRelease()
    return this.dataVersion()
  }

  #scheduleRelease(): void {
    if (this.#isReleaseScheduled) return
    this.#isReleaseScheduled = true
    void RESOLVED.then(() => {
      this.#isReleaseScheduled = false
      this.releaseSnapshot()
    })
  }

  /** Releases the snapshot, so that later reads see the latest state. */
  releaseSnapshot(): void {
    if (!this.#hasSnapshot) return
    this.#hasSnapshot = false
    try {
      this.#statements.get("ROLLBACK")!.get()
    } catch {
      // A failed read has already ended the transaction.
    }
  }

  get inTransaction(): boolean {
    return this.#db.isTransaction
  }

  /** Returns the version of the latest commit by any process. Throws if the database now has another store. */
  version(): number {
    this.storeIdentity.check()
    const signed = readSignedVersion(this.filename, this.#selectVersion)
    this.#table.refreshTombstones({ hasTombstones: signed < 0 })
    return Math.abs(signed)
  }

  /** Returns SQLite's `data_version`, which changes when another connection commits. It is unrelated to `version`. */
  dataVersion(): number {
    return (this.#selectDataVersion.get() as unknown as [number])[0]
  }

  /** Stores the version, negated while there are range tombstones, unless `beginWrite` has already stored it. */
  setVersion(version: number): void {
    const signed = this.#table.hasTombstones ? -version : version
    if (signed !== this.#advancedTo) this.#updateVersion.get(signed)
  }

  get(key: string): Uint8Array | undefined {
    const value = this.#table.get(key)
    return value === undefined ? undefined : this.#requireBytes(value)
  }

  range(begin: string, end: string, limit: number, direction: Direction): Array<readonly [string, Uint8Array]> {
    return this.#table.range(begin, end, limit, direction).map(([key, value]) => [key, this.#requireBytes(value)])
  }

  /** Checks the type of a stored value. SQLite columns are dynamically typed, so another writer can store any type. */
  #requireBytes(value: unknown): Uint8Array {
    if (isBytes(value)) return value
    throw corruptFileError(this.filename, "contains a value that is not a BLOB")
  }

  write(key: string, value: Uint8Array | undefined): void {
    this.#table.write(key, value)
  }

  /** Clears a range inside a write transaction. The rows of a large range are left for `deleteDeadRows`. */
  clear(range: StringRange): void {
    this.#table.clear(range)
  }

  /** Whether any cleared range still has rows to delete. */
  get hasTombstones(): boolean {
    return this.#table.hasTombstones
  }

  /** Deletes up to `maxRows` rows of cleared ranges, inside a write transaction. */
  deleteDeadRows(maxRows: number): void {
    this.#table.deleteDeadRows(maxRows)
  }

  /** Size of the WAL file as of the last identity check. */
  get walBytes(): number {
    return this.#fileIdentity?.walBytes ?? 0
  }

  /**
   * Throws if a sync has failed or the paths no longer refer to the open files. Both failures are permanent. Reuses the
   * last result if it is newer than `maxAgeMillis`.
   */
  checkIdentity(maxAgeMillis: number): void {
    if (this.#fatalError !== undefined) throw this.#fatalError
    this.#fileIdentity?.check(maxAgeMillis, () => this.#salvageWal())
  }

  /**
   * Records a durable version in the version file. Must be called before the commit is acknowledged. Throws if the
   * commit went to files that are no longer at their paths, because the next process to open the database would not see
   * the commit.
   */
  recordDurableVersion(version: number): void {
    this.#fileIdentity?.checkCommitted(() => this.#salvageWal())
    if (version > this.versionFile.read()) this.versionFile.write(version)
  }

  /**
   * The file to watch for external commits, or `undefined` if only the WAL can be watched (see `changeDetector.ts`).
   */
  get versionFilePath(): string | undefined {
    return this.versionFile.isOpen ? versionFilePath(this.filename) : undefined
  }

  /** Recreates the version file if it was deleted and the database was not. Returns whether it was deleted. */
  restoreVersionFile(): boolean {
    if (!this.versionFile.isDeleted) return false
    try {
      this.checkIdentity(0)
      this.versionFile.open()
    } catch {
      // The database is gone too, so no version file is needed.
    }
    return true
  }

  /** The device and inode of the database, which identify it independently of its path. */
  get identity(): string {
    return this.#fileIdentity!.identity
  }

  /**
   * Checkpoints a deleted WAL to preserve its commits. This is safe only if no other process can have started a new
   * WAL.
   */
  #salvageWal(): boolean {
    this.releaseSnapshot()
    const result = tryOr(() => this.#db.prepare("PRAGMA wal_checkpoint(PASSIVE)").get(), undefined)
    return result?.busy === 0 && result.log === result.checkpointed
  }

  close(): void {
    this.releaseSnapshot()
    try {
      if (this.#walFd !== undefined) fs.closeSync(this.#walFd)
      this.#walFd = undefined
      this.#db.close()
    } finally {
      this.versionFile.close()
    }
  }
}

/** Makes the entries of a directory durable. */
const syncDirectory = (directory: string, done: (failure: Error | null) => void): void => {
  fs.open(directory, fs.constants.O_RDONLY, (failure, fd) => {
    // A directory without read permission cannot be opened. SQLite's own directory sync then has to suffice.
    if (failure !== null) return done(null)
    // Some file systems cannot sync a directory, so only EIO counts as a failure.
    fs.fsync(fd, (syncError) => fs.close(fd, () => done(syncError?.code === "EIO" ? syncError : null)))
  })
}

/** Sets the durability and cache options. The file must already be validated as an effect-dgen database. */
const configureConnection = (db: DatabaseSync, defersSync: boolean): void => {
  db.exec("PRAGMA journal_mode = WAL")
  db.exec(`PRAGMA journal_size_limit = ${WAL_SIZE_LIMIT_BYTES}`)
  db.exec(`PRAGMA synchronous = ${defersSync ? "NORMAL" : "FULL"}`)
  db.exec(`PRAGMA wal_autocheckpoint = ${defersSync ? 0 : AUTO_CHECKPOINT_FRAMES}`)
  db.exec(`PRAGMA cache_size = -${CACHE_KIBIBYTES}`)
  // On macOS, a plain fsync does not flush the drive's write cache.
  db.exec("PRAGMA fullfsync = 1")
  db.exec("PRAGMA checkpoint_fullfsync = 1")
  // Detect a read-only file now instead of at the first commit.
  db.exec("BEGIN IMMEDIATE")
  db.exec("ROLLBACK")
}
