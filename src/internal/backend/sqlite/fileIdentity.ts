/**
 * Checks that the database paths still refer to the files that the connection has open. The operating system allows an
 * open file to be deleted, replaced or truncated, and SQLite would then keep writing data that no other process can
 * find.
 *
 * For example, a deployment moves another file to the path of `app.db` while a process has it open. Without the check,
 * that process would acknowledge commits to the unlinked file, and they would be gone after its restart.
 *
 * Owner: `database.ts`, which runs the check before and after every commit, and periodically for reads.
 *
 * 1. A commit is acknowledged only if a check after the commit shows that the files now at the database paths contain
 *    it.
 * 2. A detected failure is permanent: all operations fail until the database is reopened. When a connection to replaced
 *    files closes, SQLite does not touch the files that are now at those paths.
 * 3. Only SQLite opens the files (see `openChecks.ts`). This module uses `stat`, and reads through SQLite
 *    connections when `stat` shows that the database was modified or that the WAL has shrunk.
 * 4. Intact files never fail the check. A checkpoint by any process can grow or shrink the database file. Unlike a
 *    truncation or an overwrite, it updates the size in the header to match, and lowers the stored version only after a
 *    restore through SQLite, which raises the schema version (`storeIdentity.ts`). A checkpoint copies only what is in
 *    the WAL, so the file's schema version never exceeds the one that the open connection then reads.
 * 5. A deleted WAL is still readable through this connection, and is checkpointed immediately to preserve acknowledged
 *    commits. This is safe only if no other process has written a new WAL, so it is skipped if the database or the
 *    `-shm` file was replaced. A process that shares the original `-shm` file cannot write a new WAL: the WAL index in
 *    that file lists frames that the new, empty WAL lacks, so the process gets an error.
 * 6. The WAL is not passed to `stat` while the directory entries, the database and the WAL size are unchanged. After a
 *    `stat`, Linux updates the file's timestamp on the next write, and some file systems must then sync that metadata
 *    too.
 */
import { type BigIntStats, fstatSync, readSync, statSync } from "node:fs"
import { dirname } from "node:path"
import { DatabaseSync } from "node:sqlite"
import type { BackendError } from "../../../BackendError.ts"
import { DirectoryStat } from "./directoryStat.ts"
import { filesChangedError, isContentError } from "./errors.ts"
import {
  pragma,
  prepareVersionQuery,
  readHeader,
  readVersion,
  statIfExists,
  withImmutableConnection
} from "./openChecks.ts"

const isSameFile = (a: BigIntStats | undefined, b: BigIntStats | undefined): boolean =>
  a?.ino === b?.ino && a?.dev === b?.dev

const findReplacement = (name: string, stat: BigIntStats | undefined, opened: BigIntStats | undefined) => {
  if (isSameFile(stat, opened)) return undefined
  return stat === undefined ? `${name} was removed` : `${name} was replaced`
}

/** Converts an mtime to the `mtimeMs` that the cheaper, non-bigint `stat` returns. */
const mtimeMillis = ({ mtimeNs }: BigIntStats): number =>
  Number(mtimeNs / 1_000_000_000n) * 1_000 + Number(mtimeNs % 1_000_000_000n) / 1_000_000

const probeBuffer = Buffer.allocUnsafeSlow(2)

/** Returns whether an open file is exactly `bytes` long, without calling `stat`. Returns false for an empty file. */
const hasSize = (fd: number, bytes: number): boolean => {
  if (bytes === 0) return false
  // A read of two bytes returns one only if it starts at the last byte.
  return readSync(fd, probeBuffer, 0, 2, bytes - 1) === 1
}

export class FileIdentity {
  readonly #directory: DirectoryStat
  #walFd: number | undefined
  readonly #filename: string
  readonly #connection: DatabaseSync
  readonly #walStat: BigIntStats | undefined
  readonly #shmStat: BigIntStats | undefined
  #databaseStat: BigIntStats
  /** The last observed version of the main database file, ignoring the WAL. */
  #checkpointedVersion = 0
  #checkpointedSchemaVersion = 0
  #failure: BackendError | undefined
  /** Only the first check after a truncation of the WAL can detect it. */
  #hasTruncatedWal = false
  #lastCheckMillis = -Infinity
  walBytes = 0

  /** Records the identity of the files that `connection` has just opened. */
  constructor(filename: string, connection: DatabaseSync) {
    this.#filename = filename
    this.#connection = connection
    this.#directory = new DirectoryStat(dirname(filename))
    this.#databaseStat = statIfExists(filename)!
    this.#walStat = statIfExists(`${filename}-wal`)
    this.#shmStat = statIfExists(`${filename}-shm`)
    this.walBytes = Number(this.#walStat?.size ?? 0)
    this.#inspectModifiedDatabase(this.#databaseStat)
  }

  /** The device and inode of the database, which are the same for all of its paths. */
  get identity(): string {
    return `${this.#databaseStat.dev}:${this.#databaseStat.ino}`
  }

  /**
   * Returns whether `fd` refers to the WAL. If so, later size checks use `fd`. The caller must still close the
   * descriptor.
   */
  attachWal(fd: number): boolean {
    if (isSameFile(fstatSync(fd, { bigint: true }), this.#walStat)) this.#walFd = fd
    return this.#walFd === fd
  }

  /**
   * Records the WAL's size after a commit. Otherwise the WAL could be truncated to its old size during the sync, and
   * the next check would see no change.
   */
  afterCommit(): void {
    try {
      if (this.#walFd === undefined || hasSize(this.#walFd, this.walBytes)) return
      this.walBytes = Math.max(this.walBytes, fstatSync(this.#walFd).size)
    } catch {
      // The commit has succeeded. The check after its sync reports the error.
    }
  }

  /**
   * Throws if the files have changed. Reuses a result newer than `maxAgeMillis`. `salvageWal` checkpoints a deleted
   * WAL.
   */
  check(maxAgeMillis: number, salvageWal: () => boolean): void {
    if (this.#failure === undefined && performance.now() - this.#lastCheckMillis >= maxAgeMillis) {
      this.#verify(salvageWal)
    }
    if (this.#failure !== undefined) throw this.#failure
  }

  /** Throws if the latest commit is not in the files that are now at the database paths. */
  checkCommitted(salvageWal: () => boolean): void {
    if (!this.#verify(salvageWal)) throw this.#failure!
  }

  /**
   * Checks the files and records any failure. Returns whether the next process to open the database will see all
   * commits. That can be true after a failure, for example if a deleted WAL was checkpointed in time.
   */
  #verify(salvageWal: () => boolean): boolean {
    this.#lastCheckMillis = performance.now()
    try {
      return this.#isUnchanged() || this.#compareFiles(salvageWal)
    } catch {
      this.#directory.invalidate()
      // `stat` failed, for example because the process dropped its privileges. That does not show that the files
      // changed, so report no failure.
      return true
    }
  }

  /** Returns true if a cheap check shows that the full comparison can be skipped. */
  #isUnchanged(): boolean {
    if (this.#failure !== undefined || this.#walFd === undefined || !this.#directory.isUnchanged()) return false
    try {
      const { mtimeMs, size } = statSync(this.#filename)
      const known = this.#databaseStat
      const isDatabaseUnchanged = mtimeMs === mtimeMillis(known) && size === Number(known.size)
      return isDatabaseUnchanged && hasSize(this.#walFd, this.walBytes)
    } catch {
      return false
    }
  }

  #compareFiles(salvageWal: () => boolean): boolean {
    const name = this.#filename
    const walStat = statIfExists(`${name}-wal`)
    const shmStat = statIfExists(`${name}-shm`)
    const databaseProblem = this.#findDatabaseProblem()
    let problem = databaseProblem
    problem ??= findReplacement(`${name}-wal`, walStat, this.#walStat)
    problem ??= this.#findWalTruncation(walStat)
    problem ??= findReplacement(`${name}-shm`, shmStat, this.#shmStat)
    // An earlier failure still applies, even if the files look intact now.
    if (problem === undefined) return this.#failure === undefined
    this.#failure = filesChangedError(name, problem)
    // Another process may already be writing through the replacement file.
    const isShmReplaced = shmStat !== undefined && !isSameFile(shmStat, this.#shmStat)
    if (databaseProblem !== undefined || isShmReplaced) return false
    if (this.#hasTruncatedWal) return false
    // SQLite rebuilds a deleted `-shm` file from the WAL.
    if (isSameFile(walStat, this.#walStat)) return shmStat === undefined
    const hasNewWal = walStat !== undefined && walStat.size > 0n
    if (hasNewWal) return false
    return salvageWal()
  }

  #findDatabaseProblem(): string | undefined {
    const stat = statIfExists(this.#filename)
    if (stat === undefined) return `${this.#filename} was removed`
    if (!isSameFile(stat, this.#databaseStat)) return `${this.#filename} was replaced by another file`
    if (stat.mtimeNs === this.#databaseStat.mtimeNs && stat.size === this.#databaseStat.size) return undefined
    return this.#inspectModifiedDatabase(stat)
  }

  /** Distinguishes a checkpoint from a truncation or an overwrite. Returns a description of the problem, if any. */
  #inspectModifiedDatabase(stat: BigIntStats): string | undefined {
    const isShorter = stat.size < this.#databaseStat.size
    try {
      const { bytes, schemaVersion, version } = withImmutableConnection(this.#filename, (db) => ({
        bytes: isShorter ? readHeader(db).bytes : 0,
        schemaVersion: pragma(db, "schema_version"),
        version: readVersion(this.#filename, prepareVersionQuery(db))
      }))
      if (stat.size < bytes) return `${this.#filename} was truncated`
      const hasGoneBack = version < this.#checkpointedVersion && schemaVersion <= this.#checkpointedSchemaVersion
      // A copy from `VACUUM INTO` has a higher schema version than its source, so it would pass for a restore.
      if (hasGoneBack || schemaVersion > pragma(this.#connection, "schema_version")) {
        return `${this.#filename} was overwritten with an older copy`
      }
      this.#checkpointedSchemaVersion = schemaVersion
      this.#checkpointedVersion = version
      this.#databaseStat = stat
    } catch (cause) {
      // The file cannot be read. If it did not shrink, assume that a checkpoint is writing it. The next check inspects
      // it again.
      if (isShorter && isContentError(cause)) return `${this.#filename} was truncated`
    }
    return undefined
  }

  /** Detects a WAL truncation that made commits unreadable. SQLite itself truncates only a fully checkpointed WAL. */
  #findWalTruncation(walStat: BigIntStats | undefined): string | undefined {
    const bytes = Number(walStat?.size ?? 0)
    const isShorter = bytes < this.walBytes
    this.walBytes = bytes
    if (!isShorter) return undefined
    let db: DatabaseSync | undefined
    try {
      db = new DatabaseSync(this.#filename, { readOnly: true, timeout: 0 })
      readVersion(this.#filename, prepareVersionQuery(db))
      return undefined
    } catch (cause) {
      if (!isContentError(cause)) return undefined
      this.#hasTruncatedWal = true
      return `${this.#filename}-wal was truncated`
    } finally {
      db?.close()
    }
  }
}
