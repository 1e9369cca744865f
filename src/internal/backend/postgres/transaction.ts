/**
 * A driver's transaction on a server.
 *
 * Owner: one try of one transaction.
 *
 * 1. All its reads are from one snapshot (`snapshots.ts`), which it joins with the first of them, and leaves before its commit or
 *    at its end. Its lane is that of its first read or guess.
 * 2. It takes guesses until it has a snapshot. They are read with the first read, and no read is answered unless all were right:
 *    a body never sees a wrong guess beside what the store holds.
 * 3. Guesses that no read has checked travel with the commit, whose version is one from before it is sent. A commit that writes
 *    nothing, or arms a watch, reads them.
 * 4. A commit that relies on something and has read nothing takes a version that the layer knows, or reads one first.
 * 5. A commit that writes nothing commits nothing: PostgreSQL shows a commit to others when it is durable.
 */
import * as Effect from "effect/Effect"
import type { CommitRequest, DriverTransaction, SpeculativeReads, KeyRange, KeyValue, WatchRequest } from "../../../Backend.ts"
import { TRANSACTION_LIMIT_MILLIS } from "../../../Backend.ts"
import { BackendError, InvalidArgument } from "../../../BackendError.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { suspendEager } from "../../runtime/eager.ts"
import { sameValue } from "../embedded/pendingCommit.ts"
import { type Guess, guessAt, isGuessedEmpty } from "../shared/speculation.ts"
import type { Asked } from "./commitBatches.ts"
import { closedError, conflict, overTime, toBackendError } from "./errors.ts"
import type { Commits, Committed } from "./groupCommit.ts"
import { KEY_BYTES, type Lane, laneOf } from "./partitions.ts"
import type { Pool } from "./pool.ts"
import type { Snapshot, Snapshots } from "./snapshots.ts"
import type { Versions } from "./versionCache.ts"
import type { Watching } from "./watches.ts"
import { type Effects, effectsOf } from "./writeSet.ts"

const STAMP_BYTES = 10

/** What transactions of a layer share. */
export interface Shared {
  /** The schema's name as it stands in SQL. */
  readonly schema: string
  readonly readers: Pool
  readonly snapshots: Snapshots
  readonly versions: Versions
  readonly commits: Commits
  readonly watching: Watching
  isClosed: boolean
}

const severalDirectories = (): BackendError =>
  new BackendError({
    reason: new InvalidArgument({ message: "a transaction relies on keys of several directories" })
  })

export class PostgresTransaction implements DriverTransaction, SpeculativeReads {
  readonly #shared: Shared
  #snapshot: Snapshot | undefined
  #lane: Lane | undefined
  /** Those that no read has checked, by the texts of their first keys. */
  #guesses: Map<string, Guess> | undefined
  /** Its life begins with its first guess, as with a read. */
  #guessedMillis = Infinity
  #hasReadVersion = false
  /** So many guesses are being read. */
  #checking = 0
  #isWrong = false
  #ended = false

  constructor(shared: Shared) {
    this.#shared = shared
  }

  get speculativeReads(): SpeculativeReads {
    return this
  }

  assume(range: KeyRange, value: Uint8Array | undefined): boolean {
    // the commit would walk through what a read steps over
    if (this.#shared.snapshots.floors.isSlow(range)) return false
    const text = Bytes.toText(range.begin)
    if (text.length >= KEY_BYTES || this.#guesses?.has(text) || !this.#takesGuess(laneOf(range.begin))) return false
    this.#guesses ??= new Map()
    this.#guesses.set(text, { range, value })
    return true
  }

  /** See (2). Without a known version it would have to read all the same (4). */
  #takesGuess(lane: Lane): boolean {
    if (this.#snapshot !== undefined || this.#hasReadVersion || (this.#lane ?? lane) !== lane) return false
    if (this.#guessedMillis !== Infinity) return true
    if (this.#shared.versions.known(lane) === undefined) return false
    this.#lane = lane
    this.#guessedMillis = performance.now()
    return true
  }

  get #version(): bigint | undefined {
    return this.#snapshot?.version
  }

  get readVersion(): Effect.Effect<bigint, BackendError> {
    return Effect.suspend(() => {
      if (this.#version !== undefined) return Effect.succeed(this.#version)
      // the reads under way bring it
      if (this.#lane !== undefined) return Effect.map(this.#ask(undefined, undefined), () => this.#version!)
      this.#hasReadVersion = true
      return Effect.callback<bigint, BackendError>((resume) => {
        this.#versionOfAll().then(
          (version) => resume(Effect.succeed(version)),
          (cause) => resume(Effect.fail(toBackendError(cause, "read")))
        )
      })
    })
  }

  get(key: Uint8Array): Effect.Effect<Uint8Array | undefined, BackendError> {
    const guess = guessAt(this.#guesses, key)
    if (guess !== undefined) return Effect.succeed(guess.value)
    return Effect.map(this.#ask(key, undefined), (rows) => rows[0]?.value)
  }

  getRange(
    begin: Uint8Array,
    end: Uint8Array,
    { limit, reverse }: { readonly limit: number; readonly reverse: boolean }
  ): Effect.Effect<ReadonlyArray<KeyValue>, BackendError> {
    if (isGuessedEmpty(this.#guesses, { begin, end })) return Effect.succeed([])
    return this.#ask(undefined, { begin, end }, limit, reverse)
  }

  commit(request: CommitRequest): Effect.Effect<Uint8Array, BackendError> {
    return suspendEager(() => {
      const failure = this.#failure()
      if (failure !== undefined) return Effect.fail(failure)
      if (this.#mustCheck(request)) return Effect.flatMap(this.#ask(undefined, undefined), () => this.commit(request))
      return request.mutations.length === 0 ? this.#commitRead(request) : this.#commitWrite(request)
    })
  }

  close(): void {
    if (!this.#ended) this.#snapshot?.leave()
    this.#ended = true
  }

  /** Whether a commit waits for a read of the guesses (3), also for one that is under way, and that the body has given up. */
  #mustCheck({ mutations, watches }: CommitRequest): boolean {
    return this.#guesses === undefined
      ? this.#checking > 0
      : mutations.length === 0 || watches.length > 0
  }

  /** Why it cannot go on. */
  #failure(): BackendError | undefined {
    if (this.#shared.isClosed) return closedError()
    if (this.#isWrong) return conflict()
    return performance.now() - this.#guessedMillis > TRANSACTION_LIMIT_MILLIS ? overTime() : this.#snapshot?.failure()
  }

  #ask(
    key: Uint8Array | undefined,
    range: KeyRange | undefined,
    limit = Infinity,
    reverse = false
  ): Effect.Effect<ReadonlyArray<KeyValue>, BackendError> {
    return Effect.callback((resume) => {
      const failed = (error: BackendError) => resume(Effect.fail(error))
      const failure = this.#failure() ?? (this.#ended ? closedError() : undefined)
      if (failure !== undefined) return failed(failure)
      this.#lane ??= laneOf(key ?? range!.begin)
      this.#snapshot ??= this.#join(this.#lane)
      const done = (rows: ReadonlyArray<KeyValue>) => this.#isWrong ? failed(conflict()) : resume(Effect.succeed(rows))
      this.#snapshot.ask({ key, range, limit, reverse, done, failed })
    })
  }

  /** Joins a snapshot, and asks it of the guesses before all else (2). */
  #join(lane: Lane): Snapshot {
    const snapshot = this.#shared.snapshots.join(lane)
    for (const { range, value } of this.#guesses?.values() ?? []) {
      const done = (rows: ReadonlyArray<KeyValue>) => {
        this.#checking--
        this.#isWrong ||= !sameValue(rows[0]?.value, value)
      }
      this.#checking++
      snapshot.ask({ key: undefined, range, limit: 1, reverse: false, done, failed: () => {} })
    }
    this.#guesses = undefined
    return snapshot
  }

  /** Of a try that has read nothing: a version that every later commit of every lane is above. */
  async #versionOfAll(): Promise<bigint> {
    const { connection, first } = await this.#shared.readers.take()
    try {
      const answers = await connection.query(`${first}SELECT last_value FROM ${this.#shared.schema}.version`)
      return BigInt(answers[0]![0]![0] as string)
    } finally {
      this.#shared.readers.give(connection, false)
    }
  }

  /** See (5). A watch needs to know which version it is about. */
  #commitRead({ watches }: CommitRequest): Effect.Effect<Uint8Array, BackendError> {
    const none = new Uint8Array(STAMP_BYTES)
    if (watches.length === 0) return Effect.succeed(none)
    const lane = laneOf(watches[0]!.key)
    this.#lane ??= lane
    const version = this.#version === undefined
      ? Effect.map(this.#ask(undefined, undefined), () => this.#version!)
      : Effect.succeed(this.#version)
    return Effect.map(version, (base) => {
      for (const watch of watches) this.#shared.watching.arm(watch, base)
      return none
    })
  }

  #commitWrite(request: CommitRequest): Effect.Effect<Uint8Array, BackendError> {
    return Effect.flatMapEager(this.asked(request), (asked) => this.#submit(request, asked))
  }

  /** What a commit of it asks for, and the version of the snapshot that it relies on, if it does (4). */
  asked(request: CommitRequest): Effect.Effect<Asked, BackendError> {
    let effects: Effects
    try {
      effects = effectsOf(request)
    } catch (cause) {
      return Effect.fail(toBackendError(cause, "read"))
    }
    const failure = this.#failure()
    if (failure !== undefined) return Effect.fail(failure)
    if (this.#guessedMillis !== Infinity && effects.lanes[0] !== this.#lane) return Effect.fail(severalDirectories())
    if (effects.readKeys.length + effects.readRanges.length === 0) {
      return Effect.succeed({ effects, readVersion: undefined })
    }
    const lane = effects.lanes[0]!
    if (this.#version !== undefined) {
      return lane === this.#lane
        ? Effect.succeed({ effects, readVersion: this.#version })
        : Effect.fail(severalDirectories())
    }
    const known = this.#shared.versions.known(lane)
    if (known !== undefined) return Effect.succeed({ effects, readVersion: known })
    this.#lane = lane
    return Effect.map(this.#ask(undefined, undefined), () => ({ effects, readVersion: this.#version }))
  }

  #submit(
    request: CommitRequest,
    { effects, readVersion }: Asked
  ): Effect.Effect<Uint8Array, BackendError> {
    return Effect.callback((resume) => {
      this.close()
      this.#shared.commits.submit({
        effects,
        readVersion,
        guesses: this.#guesses && [...this.#guesses.values()],
        done: (committed) => {
          for (const watch of request.watches) this.#arm(watch, effects, committed)
          resume(Effect.succeed(committed.stamp))
        },
        failed: (error) => resume(Effect.fail(error))
      })
    })
  }

  /** A watch is about what was written, or else about what was seen. */
  #arm(watch: WatchRequest, effects: Effects, { version }: Committed): void {
    const text = Bytes.toText(watch.key)
    const isWritten = effects.points.has(text) ||
      effects.clears.some(({ begin, end }) => Bytes.toText(begin) <= text && text < Bytes.toText(end)) ||
      effects.stamped.some((one) => one.op === "versionstampedValue" && Bytes.toText(one.key) === text)
    this.#shared.watching.arm(watch, isWritten ? version : this.#version ?? version)
  }
}

/** Begins a transaction. */
export const begin = (shared: Shared): Effect.Effect<DriverTransaction, BackendError> =>
  suspendEager(() => shared.isClosed ? Effect.fail(closedError()) : Effect.succeed(new PostgresTransaction(shared)))
