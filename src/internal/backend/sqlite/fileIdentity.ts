/**
 * Whether the files that a connection has open are still the ones at their paths. The system lets anybody remove, replace
 * or cut a file that is in use, and SQLite goes on in what nobody will find again.
 *
 * Owner: `database.ts`, which asks around every commit and now and then for its readers.
 *
 * 1. No commit is answered unless database, log and `-shm` were there after it.
 * 2. What was found missing once stays so: from then on everything fails, until all is opened again. SQLite itself does
 *    not touch the files at the paths when a connection to others is closed.
 * 3. Nobody but SQLite opens the files (see `openChecks.ts`): here they are asked for with `stat`, and looked into, when that
 *    shows something unusual, through connections of their own.
 * 4. There is no false alarm. A database grows and shrinks when some process copies the log into it, which is seen in its
 *    header; what it says without its log never becomes older.
 * 5. A log that was removed is copied into the database at once, so that what was answered before is not lost, if no other
 *    process can have written a new one: with this one's `-shm` it finds what its own empty log has not, and is refused.
 * 6. While the folder's names, the database and the log's length are as they were, the log is not asked for with `stat`: Linux
 *    gives a file whose time was asked for a new one at its next write, and some file systems then have more to sync.
 */
import { type BigIntStats, fstatSync, readSync, statSync } from "node:fs"
import { dirname } from "node:path"
import { DatabaseSync } from "node:sqlite"
import type { BackendError } from "../../../BackendError.ts"
import { DirectoryStat } from "./directoryStat.ts"
import { isContentError, filesChangedError } from "./errors.ts"
import { readHeader, withImmutableConnection, prepareVersionQuery, readVersion, statIfExists } from "./openChecks.ts"

const isSameFile = (a: BigIntStats | undefined, b: BigIntStats | undefined): boolean =>
  a?.ino === b?.ino && a?.dev === b?.dev

/** When a file was written, as a `stat` without bigints says it, which costs less. */
const mtimeMillis = ({ mtimeNs }: BigIntStats): number =>
  Number(mtimeNs / 1_000_000_000n) * 1_000 + Number(mtimeNs % 1_000_000_000n) / 1_000_000

const probeBuffer = Buffer.allocUnsafeSlow(2)

/** Whether an open file has a last byte at this length. */
const hasSize = (fd: number, bytes: number): boolean => bytes > 0 && readSync(fd, probeBuffer, 0, 2, bytes - 1) === 1

export class FileIdentity {
  readonly #directory: DirectoryStat
  #walFd: number | undefined
  readonly #filename: string
  readonly #walStat: BigIntStats | undefined
  readonly #shmStat: BigIntStats | undefined
  #databaseStat: BigIntStats
  /** The version that the database has without its log, as far as it was seen. */
  #checkpointedVersion = 0
  #failure: BackendError | undefined
  #lastCheckMillis = -Infinity
  walBytes = 0

  /** Of files that a connection has just opened. */
  constructor(filename: string) {
    this.#filename = filename
    this.#directory = new DirectoryStat(dirname(filename))
    this.#databaseStat = statIfExists(filename)!
    this.#walStat = statIfExists(`${filename}-wal`)
    this.#shmStat = statIfExists(`${filename}-shm`)
    this.walBytes = Number(this.#walStat?.size ?? 0)
    this.#inspectModifiedDatabase(this.#databaseStat)
  }

  /** What all names of the database have in common. */
  get identity(): string {
    return `${this.#databaseStat.dev}:${this.#databaseStat.ino}`
  }

  /** Takes a descriptor to read from, if it is one of the log, and says so. It stays the caller's to close. */
  attachWal(fd: number): boolean {
    if (isSameFile(fstatSync(fd, { bigint: true }), this.#walStat)) this.#walFd = fd
    return this.#walFd === fd
  }

  /** A commit may have made the log longer: cut back while it is synced, that would look as it did before (1). */
  afterCommit(): void {
    try {
      if (this.#walFd === undefined || hasSize(this.#walFd, this.walBytes)) return
      this.walBytes = Math.max(this.walBytes, fstatSync(this.#walFd).size)
    } catch {
      // the commit is made, and its sync meets what is wrong
    }
  }

  /** Throws what is wrong, if anything is, as of so many milliseconds ago; `saveLog` copies a log that was removed (5). */
  check(maxAgeMillis: number, salvageWal: () => boolean): void {
    if (this.#failure === undefined && performance.now() - this.#lastCheckMillis >= maxAgeMillis) this.#verify(salvageWal)
    if (this.#failure !== undefined) throw this.#failure
  }

  /** Throws when a commit that was just made is not in the files at the paths. */
  checkCommitted(salvageWal: () => boolean): void {
    if (!this.#verify(salvageWal)) throw this.#failure!
  }

  /** Finds out; whether all that was committed is safe though something may be missing. */
  #verify(salvageWal: () => boolean): boolean {
    this.#lastCheckMillis = performance.now()
    try {
      return this.#isUnchanged() || this.#compareFiles(salvageWal)
    } catch {
      this.#directory.invalidate()
      // a process that gave up the right to look has the files open all the same (4)
      return true
    }
  }

  /** Whether a closer look would find nothing new (6). */
  #isUnchanged(): boolean {
    if (this.#failure !== undefined || this.#walFd === undefined || !this.#directory.isUnchanged()) return false
    try {
      const { mtimeMs, size } = statSync(this.#filename)
      return mtimeMs === mtimeMillis(this.#databaseStat) && size === Number(this.#databaseStat.size) &&
        hasSize(this.#walFd, this.walBytes)
    } catch {
      return false
    }
  }

  #compareFiles(salvageWal: () => boolean): boolean {
    const name = this.#filename
    const walStat = statIfExists(`${name}-wal`)
    const shmStat = statIfExists(`${name}-shm`)
    const databaseProblem = this.#findDatabaseProblem()
    const problem = databaseProblem ??
      (isSameFile(walStat, this.#walStat) ? this.#findWalTruncation(walStat) : `${name}-wal was ${walStat === undefined ? "removed" : "replaced"}`) ??
      (isSameFile(shmStat, this.#shmStat) ? undefined : `${name}-shm was ${shmStat === undefined ? "removed" : "replaced"}`)
    // a log that was cut is shorter at one look alone (2)
    if (problem === undefined) return this.#failure === undefined
    this.#failure = filesChangedError(name, problem)
    // somebody else may have begun to write with what is in its place
    if (databaseProblem !== undefined || (shmStat !== undefined && !isSameFile(shmStat, this.#shmStat))) return false
    return (walStat?.size ?? 0n) === 0n && !isSameFile(walStat, this.#walStat)
      ? salvageWal()
      : isSameFile(walStat, this.#walStat) && shmStat === undefined
  }

  #findDatabaseProblem(): string | undefined {
    const stat = statIfExists(this.#filename)
    if (stat === undefined) return `${this.#filename} was removed`
    if (!isSameFile(stat, this.#databaseStat)) return `${this.#filename} was replaced by another file`
    if (stat.mtimeNs === this.#databaseStat.mtimeNs && stat.size === this.#databaseStat.size) return undefined
    return this.#inspectModifiedDatabase(stat)
  }

  /** Somebody wrote into the database: as SQLite does, when it copies the log (4), or otherwise. */
  #inspectModifiedDatabase(stat: BigIntStats): string | undefined {
    const isShorter = stat.size < this.#databaseStat.size
    try {
      const { bytes, version } = withImmutableConnection(this.#filename, (db) => ({
        bytes: isShorter ? readHeader(db).bytes : 0,
        version: readVersion(this.#filename, prepareVersionQuery(db))
      }))
      if (stat.size < bytes) return `${this.#filename} was cut off`
      if (version < this.#checkpointedVersion) return `${this.#filename} was overwritten with an older one`
      this.#checkpointedVersion = version
      this.#databaseStat = stat
    } catch (cause) {
      // longer, it is being written at this moment: another look will show
      if (isShorter && isContentError(cause)) return `${this.#filename} was cut off`
    }
    return undefined
  }

  /** A log is cut by SQLite when all of it is in the database. Otherwise what was committed cannot be read any more. */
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
      return isContentError(cause) ? `${this.#filename}-wal was cut off` : undefined
    } finally {
      db?.close()
    }
  }
}
