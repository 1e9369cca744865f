/**
 * The version file (`app.db-version`), which records the newest version that any process knows to be durable. A
 * database with a lower version has lost commits. SQLite cannot detect this, because a database without its WAL is
 * consistent, only older.
 *
 * 1. Only synced versions are written, and the version file itself is not synced. It survives process crashes. After a
 *    power loss it may be too low but never too high, so an intact database is never reported as having lost commits.
 *    Every commit up to the recorded version is therefore durable.
 * 2. Processes write the file without a lock. Overwriting a newer version with an older one only weakens the check
 *    until the next commit.
 * 3. The file is read before the database. A commit between the two reads can only make the database newer.
 * 4. The write, which follows the sync, also notifies other processes of the commit (see `changeDetector.ts`).
 *    The file also contains the request for the write lock (see `lockQueue.ts`).
 * 5. An invalid record is ignored and overwritten. A problem with this file never fails a commit or prevents an intact
 *    database from opening. If the file cannot be read or written, only the check is weakened.
 */
import * as fs from "node:fs"
import { crc32 } from "node:zlib"
import { tryOr } from "../../base/diagnostics/safeInspection.ts"

const MAGIC = Buffer.from("dgenver1", "latin1")
const VERSION_OFFSET = 8
const CHECKSUM_OFFSET = 16
const RECORD_BYTES = 20
const LOCK_REQUEST_BYTES = 4
const FILE_BYTES = RECORD_BYTES + LOCK_REQUEST_BYTES
const LITTLE_ENDIAN = true

/** The stored request if no process requests the write lock. */
export const NO_LOCK_REQUEST = 0

/** Flags that avoid following a symbolic link or blocking on a pipe. Windows has neither flag. */
const OPEN_FLAGS = (fs.constants.O_NOFOLLOW ?? 0) | (fs.constants.O_NONBLOCK ?? 0)

/** Mask of the permission bits of a file mode. */
const MODE_BITS = 0o777

/** Marks an unknown version. The first version of a database is 1. */
const NO_VERSION = 0

export const versionFilePath = (database: string): string => `${database}-version`

/** The buffer in which all records are encoded. */
const recordBuffer = Buffer.allocUnsafeSlow(RECORD_BYTES).fill(MAGIC)
const checksummedBytes = recordBuffer.subarray(0, CHECKSUM_OFFSET)
const recordView = new DataView(recordBuffer.buffer, recordBuffer.byteOffset)

/** Encodes a version. The result is valid until the next call. */
const encodeRecord = (version: number): Buffer => {
  recordView.setUint32(VERSION_OFFSET, version, LITTLE_ENDIAN)
  recordView.setUint32(VERSION_OFFSET + 4, version / 2 ** 32, LITTLE_ENDIAN)
  recordView.setUint32(CHECKSUM_OFFSET, crc32(checksummedBytes), LITTLE_ENDIAN)
  return recordBuffer
}

/** Reads the version from an open file. Returns `undefined` if the file is not a valid record. */
const readRecord = (fd: number): number | undefined => {
  const stat = fs.fstatSync(fd)
  if (!stat.isFile() || stat.size !== FILE_BYTES) return undefined
  const record = Buffer.alloc(RECORD_BYTES)
  fs.readSync(fd, record, 0, RECORD_BYTES, 0)
  return decodeRecord(record)
}

const readVersionOf = (database: string): number | undefined => {
  const fd = fs.openSync(versionFilePath(database), fs.constants.O_RDONLY | OPEN_FLAGS)
  try {
    return readRecord(fd)
  } finally {
    fs.closeSync(fd)
  }
}

/** Decodes a record. Returns `undefined` if it is invalid. */
const decodeRecord = (record: Buffer): number | undefined => {
  const version = Number(record.readBigUInt64LE(VERSION_OFFSET))
  return Number.isSafeInteger(version) && encodeRecord(version).equals(record) ? version : undefined
}

/**
 * Copies the database's mode, and its owner when running as root, as SQLite does for the WAL. Any user who can write
 * the database can then write this file.
 */
const copyPermissions = (fd: number, database: string): void => {
  const { gid, mode, uid } = fs.statSync(database)
  fs.fchmodSync(fd, mode & MODE_BITS)
  if (process.geteuid?.() === 0) fs.fchownSync(fd, uid, gid)
}

export class VersionFile {
  /** The recorded version at construction time, which the database must have reached. It is 0 if unknown. */
  readonly minVersion: number
  readonly #database: string
  readonly #readBuffer = Buffer.alloc(RECORD_BYTES)
  readonly #lockRequestBuffer = Buffer.alloc(LOCK_REQUEST_BYTES)
  #fd: number | undefined

  /** Reads the version file of `database` without creating or modifying it. */
  constructor(database: string) {
    this.#database = database
    // The file may be missing or unreadable.
    this.minVersion = tryOr(() => readVersionOf(database), undefined) ?? NO_VERSION
  }

  /** Whether the file is open for writing. */
  get isOpen(): boolean {
    return this.#fd !== undefined
  }

  /** Whether the open file has been unlinked. */
  get isDeleted(): boolean {
    return tryOr(() => this.#fd !== undefined && fs.fstatSync(this.#fd).nlink === 0, false)
  }

  /**
   * Opens the file for writing, and creates it at full size so that later writes succeed on a full disk. Failures are
   * ignored.
   */
  open(): void {
    this.close()
    try {
      const flags = fs.constants.O_RDWR | fs.constants.O_CREAT | OPEN_FLAGS
      const fd = fs.openSync(versionFilePath(this.#database), flags, 0o600)
      try {
        const { size } = fs.fstatSync(fd)
        if (size === 0) copyPermissions(fd, this.#database)
        if (readRecord(fd) === undefined) {
          fs.ftruncateSync(fd, FILE_BYTES)
          fs.writeSync(fd, encodeRecord(NO_VERSION), 0, RECORD_BYTES, 0)
        }
        this.#fd = fd
      } catch (cause) {
        fs.closeSync(fd)
        throw cause
      }
    } catch {
      // The loss of this process's commits cannot be detected until the database is reopened.
    }
  }

  /** Reads the version that is currently recorded as durable. */
  read(): number {
    if (!this.#readAt(this.#readBuffer, 0)) return NO_VERSION
    return decodeRecord(this.#readBuffer) ?? NO_VERSION
  }

  /** Records a synced version. */
  write(version: number): void {
    this.#writeAt(encodeRecord(version), 0)
  }

  readLockRequest(): number {
    return this.#readAt(this.#lockRequestBuffer, RECORD_BYTES)
      ? this.#lockRequestBuffer.readUInt32LE()
      : NO_LOCK_REQUEST
  }

  writeLockRequest(request: number): void {
    this.#lockRequestBuffer.writeUInt32LE(request)
    this.#writeAt(this.#lockRequestBuffer, RECORD_BYTES)
  }

  /** Causes a file system event in the processes that watch the file, without changing its contents. */
  touch(): void {
    this.#writeAt(MAGIC, 0)
  }

  /** Fills `buffer` from the file, and returns whether that succeeded. */
  #readAt(buffer: Buffer, position: number): boolean {
    try {
      return this.#fd !== undefined && fs.readSync(this.#fd, buffer, 0, buffer.length, position) === buffer.length
    } catch {
      return false
    }
  }

  #writeAt(buffer: Buffer, position: number): void {
    try {
      if (this.#fd !== undefined) fs.writeSync(this.#fd, buffer, 0, buffer.length, position)
    } catch {
      // The file stays out of date until the next write.
    }
  }

  close(): void {
    if (this.#fd !== undefined) fs.closeSync(this.#fd)
    this.#fd = undefined
  }
}
