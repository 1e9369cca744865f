/**
 * A worker thread that checkpoints and restarts the WAL. Both operations sync to disk and take milliseconds.
 *
 * Owner: `checkpointPolicy.ts`. Each store starts one thread on demand. The thread has its own connection, which
 * behaves like a connection from another process.
 *
 * 1. SQLite orders the syncs: it syncs the WAL before a checkpoint, and the database before a WAL restart.
 * 2. The first commit after a complete checkpoint restarts the WAL, and must sync the new WAL header. The thread makes
 *    that commit itself, so that the store's next commit does not wait for the sync. The commit increments a counter,
 *    because SQLite writes nothing if no page has changed.
 * 3. The thread opens only the file that the store has open, and never creates a database.
 * 4. An idle thread does not keep the process alive. The thread stops before the store closes its connection, so the
 *    store's connection is the last to close.
 */
import { pathToFileURL } from "node:url"
import { Worker } from "node:worker_threads"
import { runClean } from "../../base/platform/asyncContext.ts"

/** A request to the worker thread. */
export type CheckpointTask =
  /** Checkpoints as many frames as possible without blocking readers or writers. */
  | { readonly _tag: "Copy" }
  /** Checkpoints the remaining frames and restarts the WAL. Waits up to `waitMillis` for readers and writers. */
  | { readonly _tag: "Restart"; readonly waitMillis: number }

/** The result of a `CheckpointTask`. */
export interface CheckpointResult {
  /** Number of WAL frames that are not yet checkpointed. It is 0 after a restart, and infinite if unknown. */
  readonly remainingFrames: number
  /** Whether the WAL was restarted. */
  readonly isRestarted: boolean
  readonly error?: { readonly message: string; readonly errcode: number } | undefined
}

/**
 * Source code of the worker. It is a string because a bundled application has no separate file to start the thread
 * from.
 */
const WORKER_SOURCE = `
const { statSync } = require("node:fs")
const { DatabaseSync } = require("node:sqlite")
const { parentPort, workerData } = require("node:worker_threads")

let db
const open = () => {
  const opened = new DatabaseSync(workerData.url)
  const { dev, ino } = statSync(workerData.filename, { bigint: true })
  if (dev + ":" + ino !== workerData.identity) {
    opened.close()
    throw new Error("the database file was replaced")
  }
  opened.exec("PRAGMA synchronous = NORMAL")
  opened.exec("PRAGMA wal_autocheckpoint = 0")
  opened.exec("PRAGMA journal_size_limit = " + workerData.limitBytes)
  db = opened
}

const checkpoint = (mode) => db.prepare("PRAGMA wal_checkpoint(" + mode + ")").get()

const run = (task) => {
  if (db === undefined) open()
  if (task._tag === "Copy") {
    const { busy, log, checkpointed } = checkpoint("PASSIVE")
    return { remainingFrames: busy === 0 ? log - checkpointed : Infinity, isRestarted: false }
  }
  db.exec("PRAGMA busy_timeout = " + task.waitMillis)
  const { busy, log, checkpointed } = checkpoint("RESTART")
  if (busy !== 0) return { remainingFrames: log - checkpointed, isRestarted: false }
  db.exec("INSERT INTO meta VALUES ('wal_restarts', 1) ON CONFLICT (name) DO UPDATE SET value = value + 1")
  return { remainingFrames: 0, isRestarted: true }
}

parentPort.on("message", (task) => {
  if (task._tag === "Stop") {
    db?.close()
    return parentPort.close()
  }
  let result
  try {
    result = run(task)
  } catch (cause) {
    result = { remainingFrames: 0, isRestarted: false, error: { message: cause.message, errcode: cause.errcode ?? 0 } }
  }
  parentPort.postMessage(result)
})
`

/** The result codes `SQLITE_IOERR_FSYNC` and `SQLITE_IOERR_DIR_FSYNC`. */
const SYNC_ERRCODES: ReadonlySet<number | undefined> = new Set([1_034, 1_290])

/** Returns whether a task failed in a sync, which leaves the on-disk state unknown. */
export const isSyncFailure = ({ error }: CheckpointResult): boolean => SYNC_ERRCODES.has(error?.errcode)

/** The worker thread for one database. */
export class Checkpointer {
  readonly #worker: Worker
  #hasExited = false
  #onResult: ((result: CheckpointResult | undefined) => void) | undefined

  constructor(filename: string, identity: string, limitBytes: number) {
    const url = `${pathToFileURL(filename).href}?mode=rw`
    this.#worker = runClean(() =>
      new Worker(WORKER_SOURCE, {
        eval: true,
        // The thread must not inherit the application's flags, which can preload modules or change how its source is read.
        execArgv: [],
        name: "effect-dgen checkpoints",
        workerData: { filename, identity, limitBytes, url }
      })
    )
    this.#worker.unref()
    this.#worker.on("message", (result: CheckpointResult) => this.#deliver(result))
    this.#worker.on("error", () => this.#deliver(undefined))
    this.#worker.on("exit", () => {
      this.#hasExited = true
      this.#deliver(undefined)
    })
  }

  /**
   * Runs a task. Only one task may run at a time. `onResult` receives `undefined` if the thread has failed or exited.
   */
  run(task: CheckpointTask, onResult: (result: CheckpointResult | undefined) => void): void {
    if (this.#hasExited) return onResult(undefined)
    this.#onResult = onResult
    this.#send(task)
  }

  /** Stops the thread and calls `onStopped` once its connection is closed. */
  stop(onStopped: () => void): void {
    if (this.#hasExited) return onStopped()
    this.#worker.once("exit", onStopped)
    this.#send({ _tag: "Stop" })
  }

  #send(task: CheckpointTask | { readonly _tag: "Stop" }): void {
    // Keep the process alive until the thread responds.
    this.#worker.ref()
    this.#worker.postMessage(task, [])
  }

  #deliver(result: CheckpointResult | undefined): void {
    const onResult = this.#onResult
    this.#onResult = undefined
    this.#worker.unref()
    onResult?.(result)
  }
}
