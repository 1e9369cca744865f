/**
 * Reports the activity of other processes while this process needs it: while it has watches or waits for the write
 * lock.
 *
 * SQLite does not notify a connection of the commits of others. Without this module, a consumer's watch would not fire
 * when another process sends it a message.
 *
 * Owner: `store.ts`. File system events report writes immediately. How they are handled depends on the watched file:
 *
 * 1. Every process writes its newest durable version to the _version file_, `app.db-version`, after each of its syncs
 *    (see `versionFile.ts`). One check after the event therefore finds the commit.
 * 2. If the version file cannot be created, the WAL is watched instead. The WAL is written before the commit is
 *    visible, and a disk sync can separate the two. The check is therefore repeated with exponential backoff, for as
 *    long as a sync may take.
 * 3. A poll timer is the fallback. It covers a process that crashed between its commit and the version file write, file
 *    systems without events, and files that are deleted and recreated. Nothing else runs while the store is idle.
 * 4. The detector stops at the first poll at which it is not needed, so a watch that is armed again after each change
 *    does not restart it. It keeps the process alive only while it is needed.
 */
import * as fs from "node:fs"
import { runClean } from "../../base/platform/asyncContext.ts"
import type { SqliteFile } from "./database.ts"

/** Interval of the fallback poll, which bounds the detection delay when no file system event arrives. */
const POLL_MILLIS = 250

/** Backoff between checks after a WAL write. Beyond the maximum, the fallback poll takes over. */
const WAL_RECHECK_INITIAL_MILLIS = 1
const WAL_RECHECK_MAX_MILLIS = 64

/** Callbacks to the store. */
export interface DetectorHooks {
  /** Called after any process, including this one, has written the version file, which records `version`. */
  readonly onVersionFileWrite: (version: number) => void
  /** Checks the database for external commits. */
  readonly check: () => void
}

export class ChangeDetector {
  readonly #file: SqliteFile
  readonly #hooks: DetectorHooks
  #watcher: fs.FSWatcher | undefined
  #pollTimer: NodeJS.Timeout | undefined
  #recheckTimer: NodeJS.Timeout | undefined
  #isNeeded = false
  /** The version in the version file at the last event. */
  #recordedVersion = 0

  constructor(file: SqliteFile, hooks: DetectorHooks) {
    this.#file = file
    this.#hooks = hooks
  }

  /** Starts the detector, or lets it stop at its next poll. */
  setNeeded(isNeeded: boolean): void {
    this.#isNeeded = isNeeded
    if (!isNeeded) {
      this.#pollTimer?.unref()
      return
    }
    this.#pollTimer ??= runClean(() =>
      setInterval(() => {
        if (!this.#isNeeded) return this.stop()
        this.#watch()
        this.#hooks.check()
      }, POLL_MILLIS)
    )
    this.#pollTimer.ref()
    if (this.#watcher === undefined) this.#watch()
  }

  stop(): void {
    clearInterval(this.#pollTimer)
    clearTimeout(this.#recheckTimer)
    this.#pollTimer = undefined
    this.#closeWatcher()
  }

  /**
   * Watches the version file, and recreates it first if it was deleted while this process has it open. Returns whether
   * events may have been missed.
   */
  #watch(): boolean {
    const wasDeleted = this.#file.restoreVersionFile()
    if (wasDeleted) this.#closeWatcher()
    if (this.#watcher !== undefined) return false
    const file = this.#file.versionFilePath
    try {
      this.#watcher = runClean(() =>
        fs.watch(file ?? `${this.#file.filename}-wal`, { persistent: false }, (event) => {
          if (event === "rename") this.#closeWatcher()
          if (file === undefined || this.#watcher === undefined) this.#onUnknownWrite()
          else this.#onVersionFileEvent()
        })
      )
      this.#watcher.on("error", () => this.#closeWatcher())
    } catch {
      // The file cannot be watched. The fallback poll still runs.
    }
    return true
  }

  /**
   * An event without a new version may mean that the file was deleted. Other events skip that check, because a `stat`
   * makes the file's next write more expensive (see `fileIdentity.ts`).
   */
  #onVersionFileEvent(): void {
    const previous = this.#recordedVersion
    const version = this.#file.versionFile.read()
    this.#recordedVersion = version
    if (version === previous) {
      const mayHaveMissedEvents = this.#watch()
      if (mayHaveMissedEvents) this.#hooks.check()
    }
    this.#hooks.onVersionFileWrite(version)
  }

  #onUnknownWrite(): void {
    this.#watch()
    this.#recheck(WAL_RECHECK_INITIAL_MILLIS)
  }

  #closeWatcher(): void {
    this.#watcher?.close()
    this.#watcher = undefined
  }

  /** Checks now and after each backoff, until the commit that was being written must be visible. */
  #recheck(millis: number): void {
    clearTimeout(this.#recheckTimer)
    if (millis <= WAL_RECHECK_MAX_MILLIS) this.#recheckTimer = setTimeout(() => this.#recheck(2 * millis), millis)
    this.#hooks.check()
  }
}
