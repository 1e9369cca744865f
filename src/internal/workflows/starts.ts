/**
 * Spares the first run of an execution the reads before its first step. If the starting process runs the workflow, and its
 * worker has a free slot and no backlog, the starting transaction also leases the job (`jobs/worker/eagerStart.ts`).
 * Otherwise the transaction that claims the job also reads the history.
 *
 * Owner: the runner owns its `FreshRuns`. A `FreshRun` lives as long as its job value and its caller.
 *
 * 1. The history of a fresh run is just its payload. Only an execution with neither a state row nor a job starts eagerly.
 *    A claim has read the history while no run could write it, and conflicts with any change of the state row.
 * 2. `FreshRun.ended` always opens after a commit, whatever becomes of the run. A caller that gets no status reads the store.
 * 3. A short run usually ends with its first heartbeat and without a parent. Its last transaction predicts both.
 * 4. A run that may have missed a signal of this process is not fresh, and loads its history. The run itself listens for
 *    signals only from its start.
 */
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import * as Tuple from "../../Tuple.ts"
import * as Bytes from "../encoding/bytes.ts"
import * as Ranges from "../encoding/tuple/ranges.ts"
import type { JobScope, JobTypeModel } from "../jobs/definition/model.ts"
import { deferredWrites } from "../jobs/storage/deferredWrites.ts"
import type { Job } from "../jobs/storage/job.ts"
import { StoredSettings } from "../jobs/storage/settings.ts"
import type { OnClaimed, Preloader } from "../jobs/worker/claim.ts"
import { startEagerly } from "../jobs/worker/eagerStart.ts"
import type { Worker } from "../jobs/worker/worker.ts"
import { allReads } from "../runtime/eager.ts"
import type { TraceContext } from "../telemetry/traceContext.ts"
import type { Attempt } from "../transaction/attempt.ts"
import * as Chunks from "../transaction/chunks.ts"
import { MIN_HIT_STREAK, speculate } from "../transaction/speculation.ts"
import { allowLateNotification } from "../transaction/watch.ts"
import * as Executions from "./executions.ts"
import { type Address, decodeEntry, decodeState, type Entry, keyOf, type State } from "./layout.ts"
import type { StoredPayload } from "./values.ts"

/** The state of an execution, and its stored exit or the cause of its suspension. */
export interface Status {
  readonly state: State | undefined
  readonly result: unknown
}

/** Age up to which a run is unlikely to have had a heartbeat, in milliseconds (invariant 3). */
const SHORT_RUN_MILLIS = 1_000

/** The stored job row and state row of a running execution, and the decoded state. */
export interface LeasedRows {
  readonly jobRow: Uint8Array | undefined
  readonly stateRow: Uint8Array | undefined
  readonly state: State | undefined
}

/** What the first run of an execution and the transaction that has leased its job tell each other. */
export interface FreshRun {
  readonly epoch: number
  readonly rows: LeasedRows
  readonly payload: Entry
  /** The time of that transaction. */
  readonly leasedAt: number
  /** Present if the run was started eagerly, so that its caller is in this process. */
  readonly ended: Latch.Latch | undefined
  /** The value of the job's lease key, if it is known and the execution had no parent. */
  lease?: Uint8Array | undefined
  /** Set if the run has durably finished the execution. */
  finished?: Status
}

/** Predicts the remaining reads of the transaction that ends a run (invariant 3). */
export const predictEnd = (tx: Attempt, address: Address, fresh: FreshRun | undefined): void => {
  if (fresh?.lease === undefined || tx.timeMillis - fresh.leasedAt > SHORT_RUN_MILLIS) return
  const parents = keyOf(tx, address, "parent")
  speculate(tx, Bytes.singleKeyRange(Executions.jobScopeOf(tx, address).keys.lease(address.id)), fresh.lease)
  speculate(tx, { begin: parents, end: Ranges.endOf(parents) }, undefined)
}

export class FreshRuns implements Preloader {
  /** Set once the worker has started. */
  worker: Worker<unknown> | undefined
  readonly #workflow: string
  readonly #model: JobTypeModel
  readonly #runs = new WeakMap<Job<unknown>, FreshRun>()
  /** Number of consecutive starts that found none of the keys that they read. */
  #hitStreak = 0

  constructor(workflow: string, model: JobTypeModel) {
    this.#workflow = workflow
    this.#model = model
  }

  get(job: Job<unknown>): FreshRun | undefined {
    return this.#runs.get(job)
  }

  preload(jobScope: JobScope, id: Tuple.Element): Effect.Effect<OnClaimed> {
    const { keys, tx } = jobScope
    const address = { workflow: this.#workflow, id: String(id) }
    const stateKey = keyOf(tx, address, "state")
    const readFirst = (prefix: Uint8Array, limit: number) =>
      tx.getRange(prefix, Ranges.endOf(prefix), { limit, snapshot: true })
    const history = readFirst(keyOf(tx, address, "history"), 2)
    const reads = allReads([tx.get(stateKey, true), history, readFirst(keyOf(tx, address, "parent"), 1)])
    return Effect.mapEager(reads, ([stateRow, rows, parents]) => (job) => {
      const state = stateRow && decodeState(stateRow)
      const payloadKey = Chunks.chunkKey(keyOf(tx, address, "history", ["payload"]), 1, 1)
      const isFresh = state?.status === "running" && rows.length === 1 && Tuple.equalsBytes(rows[0]!.key, payloadKey)
      const payload = isFresh ? decodeEntry(Chunks.assemble(rows, true)[0]!) : undefined
      if (payload === undefined) return Effect.void
      tx.addReadConflict(Bytes.singleKeyRange(stateKey))
      return Effect.mapEager(tx.get(keys.job(id)), (jobRow) => {
        this.#add(jobScope, job, { rows: { jobRow, stateRow, state }, payload, ended: undefined }, parents.length > 0)
      })
    })
  }

  discard(job: Job<unknown>): void {
    this.#runs.delete(job)
  }

  /** Starts an execution eagerly. Writes nothing and returns `undefined` if it exists or must be queued. */
  start(
    tx: Attempt,
    address: Address,
    payload: StoredPayload,
    trace: TraceContext | undefined,
    isChild: boolean
  ): Effect.Effect<FreshRun | undefined> {
    const { worker } = this
    return worker?.canStartEagerly !== true ? Effect.undefined : Effect.gen({ self: this }, function*() {
      const jobScope = { ...Executions.jobScopeOf(tx, address), model: this.#model }
      const rowKeys = [jobScope.keys.job(address.id), keyOf(tx, address, "state")] as const
      const keys = [...rowKeys, StoredSettings.prefixOf(jobScope.keys)]
      if (this.#hitStreak >= MIN_HIT_STREAK) keys.forEach((key) => speculate(tx, Bytes.singleKeyRange(key), undefined))
      // The callers' later reads of these keys then need no round trip.
      yield* tx.prefetch(() => keys)
      const [jobRow, stateRow, settings] = yield* allReads(keys.map((key) => tx.get(key)))
      this.#hitStreak = (jobRow ?? stateRow ?? settings) === undefined ? this.#hitStreak + 1 : 0
      if (jobRow !== undefined || stateRow !== undefined) return undefined
      const ended = Latch.makeUnsafe(false)
      const row = Executions.newJobRow(tx, trace)
      const job = yield* startEagerly(worker, jobScope, address.id, row, () => ended.openUnsafe())
      if (job === undefined) return undefined
      const state = yield* Executions.create(tx, address, payload, trace)
      const rows = { jobRow: yield* tx.get(rowKeys[0]), stateRow: yield* tx.get(rowKeys[1]), state }
      allowLateNotification(tx)
      return this.#add(jobScope, job, { rows, payload: { at: tx.timeMillis, ...payload }, ended }, isChild)
    })
  }

  #add(
    { keys, tx }: JobScope,
    job: Job<unknown>,
    { ended, payload, rows }: Pick<FreshRun, "ended" | "payload" | "rows">,
    isChild: boolean
  ): FreshRun {
    const run: FreshRun = { epoch: tx.epoch, leasedAt: tx.timeMillis, rows, payload, ended }
    this.#runs.set(job, run)
    // Invariant 4. An attempt whose commit had an unknown result has ended before its hooks run.
    const signalKey = Bytes.toLatin1(keyOf(tx, { workflow: this.#workflow, id: String(job.id) }, "signal"))
    tx.onEnd.push(tx.keyspace.backend.notifier.listen(signalKey, () => this.discard(job)))
    tx.onCommit.unshift(() => tx.isAborted() && this.discard(job))
    if (!isChild) tx.onCommit.push(() => run.lease = deferredWrites(tx).committedStamp(keys, job.id))
    return run
  }
}
