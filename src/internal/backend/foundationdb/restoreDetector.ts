/**
 * Detects that the cluster was restored or replaced, or that the keys of an open directory were cleared. FoundationDB
 * cannot make a commit conditional on a value without reading it, so the check is periodic and not part of each
 * transaction (`docs/decisions/0038-store-identity.md`).
 *
 * Without the check, a process would assume that rows it once wrote, such as the descriptions of its definitions, still
 * exist after a restore has removed them. Each check reads the _format markers_, keys with a random id, of some open
 * tenants (_directories_). A backup has the same markers, so a restore between two checks can be missed. After one that
 * is detected, the `timeline` starts a new _epoch_, which makes the library drop its caches and retry its transactions.
 *
 * Owner: the backend layer's session. At most one check runs at a time, and none before a directory is opened.
 *
 * 1. The timeline advances if a directory's format marker is missing or different, if the cluster was locked, as it is
 *    during `fdbrestore`, or if its version is below one that this backend layer has seen.
 * 2. While the cluster's version is below one that was seen, no transaction begins, because new versionstamps would sort
 *    before existing ones.
 * 3. An attempt delivers data or commits only in the epoch in which it began, and only if a recent check has succeeded.
 *    After an outage or a freeze of the process, it therefore waits for a check.
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { backendError } from "../shared/errors.ts"
import { StoreTimeline } from "../shared/timeline.ts"
import { sameValue } from "../shared/values.ts"
import { DATABASE_LOCKED } from "./errors.ts"

const CHECK_INTERVAL_MILLIS = 1_000

/** Time in milliseconds for which a successful check counts as recent. */
const CHECK_TTL_MILLIS = 3 * CHECK_INTERVAL_MILLIS

/** Maximum number of format markers that one check reads. Further directories are checked in rotation. */
const FORMAT_MARKERS_PER_CHECK = 16

/**
 * Maximum number of format markers in the rotation. A sample is enough, because a restore affects the whole cluster.
 */
const MAX_FORMAT_MARKERS = 4_096

/** Reads the cluster's version and the values of some keys. */
export type ClusterReader = (keys: ReadonlyArray<Uint8Array>) => Effect.Effect<
  { readonly version: bigint; readonly values: ReadonlyArray<Uint8Array | undefined> },
  BackendError
>

interface FormatMarker {
  readonly path: ReadonlyArray<string>
  readonly value: Uint8Array
}

const changedError = (): BackendError =>
  backendError("Unavailable", "the cluster was restored or replaced during the transaction. Retry it")

const lowerVersionError = (highest: bigint): BackendError =>
  backendError(
    "ForeignDatabase",
    `the cluster's version is below ${highest}, which this process has seen, so the cluster was replaced. ` +
      `Correct the cluster file. If the cluster holds the restored store, run fdbcli --exec "advanceversion ${highest}"`
  )

export class RestoreDetector {
  readonly timeline = new StoreTimeline()
  /** The highest version that a check or a commit has reported. */
  highestVersion = 0n
  /** Set while no transaction may begin, because the cluster's version is below one that was seen. */
  refusal: BackendError | undefined
  readonly #read: ClusterReader
  /** The format markers of the open directories by their latin1 keys, in the order in which they will be checked. */
  readonly #formatMarkers = new Map<string, FormatMarker>()
  #timer: NodeJS.Timeout | undefined
  #check: Promise<BackendError | undefined> | undefined
  /** The time of the last successful check. It is `Infinity` until a directory is opened, so no check is due. */
  #checkedAtMillis = Infinity
  #wasLocked = false
  #isStopped = false

  constructor(read: ClusterReader) {
    this.#read = read
  }

  /** Includes a directory's format marker, which was just read or written, in the checks. */
  track(path: ReadonlyArray<string>, key: Uint8Array, value: Uint8Array): void {
    if (this.#isStopped) return
    const previous = this.#formatMarkers.get(Bytes.toLatin1(key))
    this.#formatMarkers.set(Bytes.toLatin1(key), { path, value })
    if (this.#formatMarkers.size > MAX_FORMAT_MARKERS) {
      this.#formatMarkers.delete(this.#formatMarkers.keys().next().value!)
    }
    if (previous !== undefined && !sameValue(previous.value, value)) this.timeline.advance()
    if (this.#timer !== undefined) return
    this.#checkedAtMillis = performance.now()
    this.#timer = setInterval(() => {
      void this.#joinCheck()
    }, CHECK_INTERVAL_MILLIS).unref()
  }

  /** Stops checking a directory and its descendants, because this backend layer is about to remove them. */
  forget(path: ReadonlyArray<string>): void {
    for (const [key, formatMarker] of this.#formatMarkers) {
      if (path.every((name, index) => formatMarker.path[index] === name)) this.#formatMarkers.delete(key)
    }
  }

  /** Records a version. `highestBefore` is the value that `highestVersion` had before the version was requested. */
  recordVersion(version: bigint, highestBefore: bigint): void {
    if (version >= this.highestVersion) {
      this.highestVersion = version
      this.refusal = undefined
    } else if (version < highestBefore && this.refusal === undefined) {
      this.refusal = lowerVersionError(this.highestVersion)
      this.timeline.advance()
    }
  }

  /** Succeeds with `value` if `epoch` is still current. It waits for a check unless a recent one has succeeded. */
  confirm<A>(epoch: number, value: A): Effect.Effect<A, BackendError> {
    const conclude = (failure?: BackendError) =>
      failure === undefined && epoch === this.timeline.epoch
        ? Effect.succeed(value)
        : Effect.fail(failure ?? changedError())
    return performance.now() - this.#checkedAtMillis <= CHECK_TTL_MILLIS
      ? conclude()
      : Effect.flatMap(Effect.promise(() => this.#joinCheck()), conclude)
  }

  stop(): void {
    this.#isStopped = true
    clearInterval(this.#timer)
  }

  /** Starts a check unless one is running. The result is its failure, if any. */
  #joinCheck(): Promise<BackendError | undefined> {
    this.#check ??= Effect.runPromise(this.#runCheck()).finally(() => {
      this.#check = undefined
    })
    return this.#check
  }

  #runCheck(): Effect.Effect<BackendError | undefined> {
    const formatMarkers = Array.from(this.#formatMarkers).slice(0, FORMAT_MARKERS_PER_CHECK)
    const highestBefore = this.highestVersion
    return Effect.match(this.#read(formatMarkers.map(([key]) => Bytes.fromLatin1(key))), {
      onFailure: (error) => {
        if (error.reason.code === DATABASE_LOCKED) this.#wasLocked = true
        return error
      },
      onSuccess: ({ values, version }) => {
        let hasChanged = this.#wasLocked
        this.#wasLocked = false
        formatMarkers.forEach(([key, formatMarker], index) => {
          if (this.#formatMarkers.get(key) !== formatMarker) return
          // An unchanged format marker moves to the end of the rotation.
          this.#formatMarkers.delete(key)
          if (sameValue(values[index], formatMarker.value)) this.#formatMarkers.set(key, formatMarker)
          else hasChanged = true
        })
        this.#checkedAtMillis = performance.now()
        this.recordVersion(version, highestBefore)
        if (hasChanged) this.timeline.advance()
        return undefined
      }
    })
  }
}
