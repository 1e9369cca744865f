/**
 * A thread that copies the log of a file into the database and begins the log anew: both sync, and take milliseconds.
 *
 * Owner: `checkpointPolicy.ts`, one a store, started at the first need. Its connection is one like that of another process.
 *
 * 1. What is copied is SQLite's to order: it syncs the log before it copies, and the database before the log is begun anew.
 * 2. The log is begun anew by a commit of the thread itself, which counts the logs and changes nothing else (SQLite writes no
 *    page that stays as it was). So its header, which must be on the disk
 *    before anything comes after it, is synced here and not by the next commit of the store.
 * 3. The thread opens no other file than the one that the store has open, and makes none.
 * 4. It does not keep the process running while it has nothing to do, and is ended before the store's connection is closed,
 *    so that the last connection is the store's.
 */
import { pathToFileURL } from "node:url"
import { Worker } from "node:worker_threads"

/** What is done with the log. */
export type CheckpointTask =
  /** Copies what can be copied while others read and write. */
  | { readonly _tag: "Copy" }
  /** Copies the rest and begins the log anew; waits for so long for those who read or write. */
  | { readonly _tag: "Restart"; readonly waitMillis: number }

/** What became of it. */
export interface CheckpointResult {
  /** The frames of the log that are not in the database yet; 0 when it was begun anew. */
  readonly remainingFrames: number
  /** Whether the log was begun anew. */
  readonly isRestarted: boolean
  readonly error?: { readonly message: string; readonly errcode: number } | undefined
}

/** As text, because a bundle has no file of this name to start a thread with. */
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
    throw new Error("the file was replaced")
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
    const { log, checkpointed } = checkpoint("PASSIVE")
    return { remainingFrames: log - checkpointed, isRestarted: false }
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

/** SQLite's codes for a sync of a file that failed, and of its folder. */
const SYNC_ERRCODES: ReadonlySet<number | undefined> = new Set([1_034, 1_290])

/** Whether an result leaves nobody knowing what is on the disk. */
export const isSyncFailure = ({ error }: CheckpointResult): boolean => SYNC_ERRCODES.has(error?.errcode)

/** A thread for one file. */
export class Checkpointer {
  readonly #worker: Worker
  #hasExited = false
  #onResult: ((result: CheckpointResult | undefined) => void) | undefined

  constructor(filename: string, identity: string, limitBytes: number) {
    const url = `${pathToFileURL(filename).href}?mode=rw`
    this.#worker = new Worker(WORKER_SOURCE, {
      eval: true,
      // the program has been told already (Node 22)
      execArgv: ["--disable-warning=ExperimentalWarning"],
      name: "effect-dgen checkpoints",
      workerData: { filename, identity, limitBytes, url }
    })
    this.#worker.unref()
    this.#worker.on("message", (result: CheckpointResult) => this.#deliver(result))
    this.#worker.on("error", () => this.#deliver(undefined))
    this.#worker.on("exit", () => {
      this.#hasExited = true
      this.#deliver(undefined)
    })
  }

  /** Runs one task at a time; tells `undefined` when the thread is no more. */
  run(task: CheckpointTask, onResult: (result: CheckpointResult | undefined) => void): void {
    if (this.#hasExited) return onResult(undefined)
    this.#onResult = onResult
    this.#send(task)
  }

  /** Ends the thread; tells when its connection is closed. */
  stop(onStopped: () => void): void {
    if (this.#hasExited) return onStopped()
    this.#worker.once("exit", onStopped)
    this.#send({ _tag: "Stop" })
  }

  #send(task: CheckpointTask | { readonly _tag: "Stop" }): void {
    // whoever waits for it must live to hear of it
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
