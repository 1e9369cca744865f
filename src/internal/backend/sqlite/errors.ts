/**
 * Maps SQLite and file system errors to `BackendError`, and builds the errors for invalid database files. Each error
 * message says how to recover.
 */
import * as fs from "node:fs"
import * as path from "node:path"
import * as BackendError from "../../../BackendError.ts"
import { formatThrownMessage } from "../../base/diagnostics/formatError.ts"
import { backendError, type ReasonTag } from "../shared/errors.ts"
import { versionFilePath } from "./versionFile.ts"

const SQLITE_ERROR = 1
const SQLITE_PERM = 3
const SQLITE_BUSY = 5
const SQLITE_LOCKED = 6
const SQLITE_READONLY = 8
const SQLITE_IOERR = 10
const SQLITE_IOERR_SHORT_READ = 522
const SQLITE_CORRUPT = 11
const SQLITE_FULL = 13
const SQLITE_CANTOPEN = 14
const SQLITE_NOTADB = 26

/** The low byte of an extended result code is its primary code. */
const toPrimaryCode = (errcode: number): number => errcode & 0xff

/** Returns whether an error means that another connection holds the lock. */
export const isBusy = (error: BackendError.BackendError): boolean =>
  error.reason._tag === "Unavailable" && (error.reason.code === SQLITE_BUSY || error.reason.code === SQLITE_LOCKED)

type Diagnosis = readonly [tag: ReasonTag, description: string]

const NOT_WRITABLE: Diagnosis = ["ReadOnly", "the file is not writable. Give the process write access"]

const diagnose = (filename: string, code: string | number | undefined): Diagnosis => {
  switch (code) {
    case SQLITE_BUSY:
    case SQLITE_LOCKED:
      return ["Unavailable", "another process holds the database lock. Wait for it to finish, or stop it"]
    case SQLITE_READONLY:
    case SQLITE_PERM:
      return NOT_WRITABLE
    case SQLITE_FULL:
      return ["DiskFull", "the disk is full and the commit was not written. Free some disk space"]
    case SQLITE_ERROR:
      // The statements are fixed, so a SQL error means that the schema was altered.
      return ["Corrupt", "the tables do not have the expected schema. Restore the file from a backup"]
    case SQLITE_CORRUPT:
      return ["Corrupt", "the file is corrupt. Restore it from a backup"]
    case SQLITE_NOTADB:
      return ["ForeignDatabase", "the file is not a SQLite database. Choose another filename"]
    case SQLITE_IOERR:
      return ["Unavailable", "reading or writing the file failed. Check the disk"]
    case SQLITE_CANTOPEN:
      return isReadOnly(filename)
        ? ["ReadOnly", "the directory is not writable. Give the process write access"]
        : ["InvalidArgument", "the file cannot be opened. Its directory must exist and be writable"]
    case "EISDIR":
    case "ENOTDIR":
      return ["InvalidArgument", "the path is a directory or has a file as a parent. Choose another filename"]
    case "ENAMETOOLONG":
    case "ELOOP":
      return ["InvalidArgument", "the file cannot be opened. Choose another filename"]
  }
  return READ_ONLY_CODES.has(code) ? NOT_WRITABLE : ["Unavailable", "a store operation failed"]
}

/** Converts a SQLite or file system error to a `BackendError`. */
export const toBackendError = (filename: string, cause: unknown): BackendError.BackendError => {
  if (BackendError.isBackendError(cause)) return cause
  const thrown = Object(cause) as { readonly code?: string; readonly errcode?: number }
  const code = thrown.errcode === undefined ? thrown.code : toPrimaryCode(thrown.errcode)
  if (code === "ERR_OUT_OF_RANGE") return corruptFileError(filename, "contains an out-of-range number")
  const [tag, description] = diagnose(filename, code)
  const message = `${filename}: ${description} (${formatThrownMessage(cause)})`
  return backendError(tag, message, code === undefined ? { cause } : { cause, code })
}

const READ_ONLY_CODES: ReadonlySet<unknown> = new Set(["EROFS", "EACCES", "EPERM"])

export const errorCode = (cause: unknown): string | undefined => (cause as { readonly code?: string }).code

/**
 * Returns whether the directory or the file is read-only, which SQLite does not report when an open fails. This
 * function must not open the database file (see `openChecks.ts`).
 */
const isReadOnly = (filename: string): boolean => {
  try {
    fs.rmdirSync(fs.mkdtempSync(path.join(path.dirname(filename), "probe-")))
    if (fs.existsSync(filename)) fs.accessSync(filename, fs.constants.R_OK | fs.constants.W_OK)
    return false
  } catch (cause) {
    return READ_ONLY_CODES.has(errorCode(cause))
  }
}

export const foreignDatabaseError = (filename: string, problem: string) =>
  backendError("ForeignDatabase", `${filename} ${problem}. Choose another filename. The file was not changed`)

export const differentStoreError = (filename: string) =>
  backendError(
    "ForeignDatabase",
    `${filename} now contains a different store than when this process opened it. Nothing was written. ` +
      "Restore the original store, or restart the process to use this one"
  )

export const corruptFileError = (filename: string, problem: string) =>
  backendError("Corrupt", `${filename} ${problem}. The file is corrupt. Restore it from a backup`)

export const truncatedFileError = (filename: string) =>
  backendError("Corrupt", `${filename} is truncated. Restore it from a backup. The file was not changed`)

export const creationInProgressError = (filename: string) =>
  backendError(
    "Unavailable",
    `${filename} is being created by another process. If no such process is running, it crashed and ` +
      `the file contains no data. In that case, delete the file and ${filename}-journal`,
    { code: SQLITE_BUSY }
  )

export const invalidPathError = (filename: string, problem: string) =>
  backendError("InvalidArgument", `${filename} ${problem}`)

const orRestore = (filename: string): string => `or restore a backup and delete ${versionFilePath(filename)}`

export const missingFileError = (filename: string, minVersion: number) =>
  backendError(
    "Corrupt",
    `${filename} is missing or empty, but it contained commits up to version ${minVersion}. ` +
      `Put the file back, with its -wal file if it had one, ${orRestore(filename)}. ` +
      `To start a new database, delete ${versionFilePath(filename)}. Nothing was changed`
  )

/** A larger difference of versions is not a number of commits, because versions are skipped after a restore. */
const MAX_COUNTED_COMMITS = 1_000_000_000

const formatLost = (count: number): string => count > MAX_COUNTED_COMMITS ? "some" : `about ${count}`

export const lostCommitsError = (filename: string, version: number, minVersion: number) =>
  backendError(
    "Corrupt",
    `${filename} has lost ${formatLost(minVersion - version)} of its latest commits: it is at version ` +
      `${version} but had reached version ${minVersion}. Either ${filename}-wal was deleted or corrupted, or the database was ` +
      `replaced by an older copy. Put the original files back, ${orRestore(filename)}. ` +
      `If the older copy is intended, delete ${versionFilePath(filename)}. The file was not changed`
  )

/** Returns the error for all operations once the paths no longer refer to the open files. */
export const filesChangedError = (filename: string, problem: string) =>
  backendError(
    "Corrupt",
    `${problem} while this process had ${filename} open. All further reads and commits fail. Stop all ` +
      "processes that use the database, check that it and its -wal file are the intended ones, and restart. " +
      "If another file was copied over it, the database may be corrupt: restore a backup before you restart"
  )

/** Returns the error for all operations after a failed sync. Earlier writes may or may not be on disk. */
export const syncFailedError = (filename: string, cause: unknown) =>
  backendError(
    "Corrupt",
    `${filename}: sync failed (${formatThrownMessage(cause)}), so the latest commits may not be on disk. ` +
      "All further reads and commits fail. Check the disk and restart the process",
    { cause }
  )

/** Converts a sync failure to `CommitUnknown`, for a commit that was waiting for that sync. */
export const toCommitUnknown = ({ reason }: BackendError.BackendError) =>
  backendError("CommitUnknown", reason.message, { cause: reason })

const sqliteErrorCode = (cause: unknown): number => (cause as { readonly errcode?: number }).errcode ?? 0

/** Returns whether SQLite reported missing or invalid pages. */
export const isMalformed = (cause: unknown): boolean => toPrimaryCode(sqliteErrorCode(cause)) === SQLITE_CORRUPT

/** Returns whether an error was caused by the contents of a file, as opposed to a failure to access it. */
export const isContentError = (cause: unknown): boolean => {
  if (BackendError.isBackendError(cause)) return true
  const code = sqliteErrorCode(cause)
  return code === SQLITE_IOERR_SHORT_READ || [SQLITE_ERROR, SQLITE_CORRUPT, SQLITE_NOTADB].includes(toPrimaryCode(code))
}
