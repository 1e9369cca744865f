/**
 * Detects external commits while this process has active watches.
 *
 * Owner: `store.ts`. File system events report writes immediately. How they are handled depends on the watched file:
 *
 * 1. Every process writes `app.db-version` after each of its commits has become visible (see `versionFile.ts`). One
 *    check after the event therefore finds the commit.
 * 2. If the version file cannot be created, the WAL is watched instead. The WAL is written before the commit is
 *    visible, and a disk sync can separate the two. A check that finds nothing is therefore repeated with exponential
 *    backoff, for as long as a sync may take.
 * 3. A poll timer is the fallback. It covers a process that crashed between its commit and the version file write, file
 *    systems without events, and files that are deleted and recreated. Nothing else runs while the store is idle.
 * 4. Local commits also produce events. After several such events in a row, the detector ignores file system events and
 *    polls, until this process stops committing.
 */
import * as fs from "node:fs"
import type { SqliteFile } from "./database.ts"

/** Interval of the fallback poll, which bounds the detection delay when no file system event arrives. */
const POLL_MILLIS = 250

/**
 * Number of consecutive events without an external commit after which the detector switches to polling (invariant 4).
 */
const MAX_LOCAL_EVENTS = 8

/** Poll interval while this process commits continuously. */
const BUSY_POLL_MILLIS = 5

/** Backoff between checks after a WAL write. Beyond the maximum, the fallback poll takes over. */
const WAL_RECHECK_INITIAL_MILLIS = 1
const WAL_RECHECK_MAX_MILLIS = 64

export class ChangeDetector {
  readonly #file: SqliteFile
  readonly #check: () => boolean
  readonly #currentVersion: () => number
  #watcher: fs.FSWatcher | undefined
  #isWatchingWal = false
  #pollTimer: NodeJS.Timeout | undefined
  #busyPollTimer: NodeJS.Timeout | undefined
  #recheckTimer: NodeJS.Timeout | undefined
  #isCheckScheduled = false
  #localEvents = 0

  /**
   * `check` returns whether it found an external commit. `currentVersion` returns the newest version known to this
   * process.
   */
  constructor(file: SqliteFile, check: () => boolean, currentVersion: () => number) {
    this.#file = file
    this.#check = check
    this.#currentVersion = currentVersion
  }

  start(): void {
    this.#pollTimer ??= setInterval(() => {
      if (this.#watcher === undefined) this.#watch()
      this.#check()
    }, POLL_MILLIS)
    this.#watch()
  }

  stop(): void {
    for (const timer of [this.#pollTimer, this.#busyPollTimer, this.#recheckTimer]) clearTimeout(timer)
    this.#pollTimer = this.#busyPollTimer = this.#recheckTimer = undefined
    this.#closeWatcher()
  }

  #watch(): void {
    if (this.#watcher !== undefined || this.#busyPollTimer !== undefined) return
    this.#file.restoreVersionFile()
    const file = this.#file.versionFilePath
    this.#isWatchingWal = file === undefined
    try {
      this.#watcher = fs.watch(file ?? `${this.#file.filename}-wal`, { persistent: false }, (event) => {
        if (event === "rename") this.#closeWatcher()
        this.#scheduleCheck()
      })
      this.#watcher.on("error", () => this.#closeWatcher())
    } catch {
      // The file cannot be watched. The fallback poll still runs (invariant 3).
    }
  }

  #restartWatcher(): void {
    this.#closeWatcher()
    this.#watch()
  }

  #closeWatcher(): void {
    this.#watcher?.close()
    this.#watcher = undefined
  }

  /** Coalesces all events of one macrotask into one check. */
  #scheduleCheck(): void {
    if (this.#isCheckScheduled) return
    this.#isCheckScheduled = true
    setImmediate(() => {
      this.#isCheckScheduled = false
      if (this.#pollTimer === undefined) return
      // The event may mean that the version file was deleted while this process has it open.
      if (this.#watcher === undefined || this.#file.isVersionFileDeleted) this.#restartWatcher()
      if (this.#check()) this.#localEvents = 0
      else if (++this.#localEvents >= MAX_LOCAL_EVENTS) this.#pollWhileBusy()
      else if (this.#isWatchingWal) this.#recheckAfter(WAL_RECHECK_INITIAL_MILLIS)
    })
  }

  /** Repeats the check until the commit that was being written becomes visible (invariant 2). */
  #recheckAfter(millis: number): void {
    clearTimeout(this.#recheckTimer)
    if (millis > WAL_RECHECK_MAX_MILLIS) return
    this.#recheckTimer = setTimeout(() => {
      if (this.#check()) this.#localEvents = 0
      else this.#recheckAfter(2 * millis)
    }, millis)
  }

  /** Switches to polling, because handling one event per commit costs more than the commit itself (invariant 4). */
  #pollWhileBusy(): void {
    this.#localEvents = 0
    this.#closeWatcher()
    let previous = this.#currentVersion()
    this.#busyPollTimer = setInterval(() => {
      const current = this.#currentVersion()
      if (previous === current) {
        clearInterval(this.#busyPollTimer)
        this.#busyPollTimer = undefined
        this.#watch()
      }
      previous = current
      this.#check()
    }, BUSY_POLL_MILLIS)
  }
}
