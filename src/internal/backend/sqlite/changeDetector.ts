/**
 * Notices commits of other processes, while somebody in this one waits for them.
 *
 * Owner: `store.ts`. The file system tells at once that a file was written; which one, matters:
 *
 * 1. `app.db-version` is written by each process after each of its commits, when others can see it (see
 *    `versionFile.ts`). One look finds it.
 * 2. Where that file cannot be made, the log is watched. It is written before the commit can be seen, and the sync of the
 *    disk lies between. So a look that finds nothing is followed by others, after pauses that double, for as long as a
 *    sync may take.
 * 3. Behind both there is a timer, for a process that died between its commit and the word of it, for file systems that
 *    tell nothing, and for files that come and go. While nothing happens nothing else runs.
 * 4. The file system tells of this process's own commits too. After some of them in a row a timer looks instead, until this
 *    process pauses.
 */
import * as fs from "node:fs"
import type { SqliteFile } from "./database.ts"

/** How late a commit of another process is seen where the file system does not tell. */
const POLL_MILLIS = 250

/** After so many looks that found nothing of others, the file system is asked less often. */
const MAX_LOCAL_EVENTS = 8

/** How late a commit of another process is seen while this one commits again and again. */
const BUSY_POLL_MILLIS = 5

/** The pauses between looks after a write to the log: the first one, and the one after which the timer is soon enough. */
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

  /** `look` finds out whether others committed, and says so; `known` is the newest version that this process knows. */
  constructor(file: SqliteFile, check: () => boolean, known: () => number) {
    this.#file = file
    this.#check = check
    this.#currentVersion = known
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
      // none that can be watched: the timer notices (3)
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

  /** One look for all events of a macrotask. */
  #scheduleCheck(): void {
    if (this.#isCheckScheduled) return
    this.#isCheckScheduled = true
    setImmediate(() => {
      this.#isCheckScheduled = false
      if (this.#pollTimer === undefined) return
      // an event may tell that the file was deleted, while this process has it open
      if (this.#watcher === undefined || this.#file.isVersionFileDeleted) this.#restartWatcher()
      if (this.#check()) this.#localEvents = 0
      else if (++this.#localEvents >= MAX_LOCAL_EVENTS) this.#pollWhileBusy()
      else if (this.#isWatchingWal) this.#recheckAfter(WAL_RECHECK_INITIAL_MILLIS)
    })
  }

  /** Looks until the commit can be seen that was being written (2). */
  #recheckAfter(millis: number): void {
    clearTimeout(this.#recheckTimer)
    if (millis > WAL_RECHECK_MAX_MILLIS) return
    this.#recheckTimer = setTimeout(() => {
      if (this.#check()) this.#localEvents = 0
      else this.#recheckAfter(2 * millis)
    }, millis)
  }

  /** An event a commit costs more than the commit (4). */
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
