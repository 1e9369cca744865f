/**
 * Runs the transactions of a workflow's run under the lease of its job, so that only one run at a time extends a
 * history. Otherwise a process could stall in an activity, lose its lease, and then overwrite a result that the next
 * run has recorded and acted on.
 *
 * Each transaction needs two rows: the job's row, with the lease's fencing token, and the execution's state row, with
 * its status and any requested interrupt. Reading them for every step (the commit of an activity's result) would cost a
 * round trip, so this class remembers them.
 *
 * Owner: the job handler (`workflows/worker/worker.ts`). A run that is kept in memory continues under another lease.
 *
 * 1. Every transaction first checks the fencing token. If the lease is lost, or the store may have lost commits
 *    (`epoch`), the transaction ends with interruption, and so does every later one.
 * 2. A failure of the store is retried, or loses the lease. The workflow's code never sees it.
 * 3. A transaction assumes that the job's row is as the run last saw it (`speculate`). The store validates that with
 *    the commit, so a step is one round trip.
 * 4. The state row is read again only after the job's row has changed or the run has written the state. To be noticed,
 *    an interrupt therefore also changes the job's row. An operator's `resume` does not: it only sets `isResumed` in
 *    the state row, so a transaction that must not overwrite that flag reads the state itself.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { singleKeyRange } from "../../base/encoding/singleKey.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { getJobKeys } from "../../jobs/definition/model.ts"
import { isLeasedWith } from "../../jobs/storage/load.ts"
import { decodeRow, type StoredJobRow, writeRow } from "../../jobs/storage/row.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import type { Transaction } from "../../store/transaction/attempt/service.ts"
import { speculate } from "../../store/transaction/reads/speculation.ts"
import type { Joining, JointTransactions } from "../storage/jointTransactions.ts"
import { type Address, keyOf, requireState, type State } from "../storage/layout.ts"
import { persist } from "../storage/persist.ts"
import { jobScopeOf, jobTypeOf } from "../storage/stateMachine.ts"

/** Runs `body` once, in a transaction other than the store's own (`sqlActivities.ts`). It fails unless that has committed. */
export type Transactor<E> = <A, E2>(body: (tx: Attempt) => Effect.Effect<A, E2, Transaction>) => Effect.Effect<A, E>

const LEASE_LOST = Symbol.for("effect-dgen/workflows/leaseLost")

/** The stored job row of a running execution, and its state. */
export interface LeasedRows {
  readonly jobRow: Uint8Array
  readonly state: State | undefined
}

/** A transaction under a lease. */
export interface LeasedCommit<B, A, E> {
  /** Shares the round trip that checks the lease. */
  readonly read?: (tx: Attempt) => Effect.Effect<B>
  /** Runs only if the lease is held. It gets the result of `read`, and the execution's state. */
  readonly write: (tx: Attempt, value: B, state: State | undefined) => Effect.Effect<A, E, Transaction>
  /** Whether `write` runs the application's code, which strict mode then checks. */
  readonly runsUserCode?: boolean
  readonly transactor?: Transactor<E> | undefined
  /** Set if the commit may be part of a joint transaction with those of other runs (`jointTransactions.ts`). */
  readonly joining?: Joining | undefined
}

/** The part of a worker that its leases use. */
export interface LeaseOwner {
  readonly tenant: TenantRuntime
  readonly jointTransactions: JointTransactions
  /** Returns the real time, as a transaction's `timeMillis` does. */
  readonly now: () => number
}

export class Lease {
  readonly token: Uint8Array
  /** The store's epoch when the run got the lease. It changes when the store may have lost commits, as in a restore. */
  readonly epoch: number
  readonly #owner: LeaseOwner
  readonly #address: Address
  readonly #jobKey: Tuple.KeyRange
  readonly #stateKey: Uint8Array
  /** The rows as the run last saw them (3), or `undefined` if the next transaction must read them. */
  #lastSeenRows: LeasedRows | undefined
  #state: State | undefined
  #expectedRevision = 0
  #lostRuns = 0
  #isLost = false
  #answeredAt: number | undefined

  constructor(owner: LeaseOwner, address: Address, token: Uint8Array, rows: LeasedRows | undefined) {
    const { tenant } = owner
    this.token = token
    this.epoch = tenant.backend.timeline.epoch
    this.#owner = owner
    this.#address = address
    const jobKey = getJobKeys(tenant.prefix, jobTypeOf(address.workflow)).job(address.id)
    this.#jobKey = singleKeyRange(jobKey)
    this.#stateKey = Bytes.intern(Bytes.detach(keyOf(tenant, address, "state")))
    this.#lastSeenRows = rows
    this.#state = rows?.state
  }

  /** The state that the latest transaction has read. */
  get state(): State | undefined {
    return this.#state
  }

  get isLost(): boolean {
    return this.#isLost
  }

  /** Number of runs whose lease has expired since the latest step. */
  get lostRuns(): number {
    return this.#lostRuns
  }

  /** The time since the store has answered the latest transaction, in milliseconds. */
  get millisSinceAnswer(): number {
    return this.#answeredAt === undefined ? 0 : this.#owner.now() - this.#answeredAt
  }

  /** Whether the next transaction can check the lease without a read (3). */
  get knowsRows(): boolean {
    return this.#lastSeenRows !== undefined
  }

  /**
   * The revision that the state row has unless someone else has written it since the run loaded its history. A
   * suspension compares the two to notice a newer `resume`.
   */
  get expectedRevision(): number {
    return this.#expectedRevision
  }

  /** Notes the revision that the state row has after the run's load. */
  noteLoad(revision: number): void {
    this.#expectedRevision = revision
  }

  /** Notes that the run itself writes the state row, which raises its revision. */
  noteStateWrite(): void {
    this.#expectedRevision++
  }

  /** Makes the next transaction read the state row. */
  forgetRows(): void {
    this.#lastSeenRows = undefined
  }

  /** Runs a transaction under the lease. Ends with interruption if the lease is lost. */
  commit<B, A, E = never>(commit: LeasedCommit<B, A, E>): Effect.Effect<A, E> {
    const { joining, runsUserCode = false, transactor } = commit
    const { jointTransactions, tenant } = this.#owner
    const body = (tx: Attempt) => this.#runIfHeld(tx, commit)
    const alone = () => transactor?.(body) ?? persist(tenant, this.#address, body, this.#lose, { runsUserCode })
    const committed = joining === undefined
      ? alone()
      : jointTransactions.commit({
        kind: joining.kind,
        bytes: joining.bytes,
        executionId: this.#address.id,
        body,
        alone
      })
    return Effect.catch(committed, (error) => error === LEASE_LOST ? this.#lose : Effect.fail(error as E))
  }

  /** Returns whether the lease is held. If it is, `tx` conflicts with whatever ends the lease. */
  isHeldIn(tx: Attempt): Effect.Effect<boolean> {
    return Effect.map(
      tx.get(this.#jobKey.begin),
      (row) => !this.#isLost && tx.epoch === this.epoch && isLeasedWith(row && decodeRow(row), this.token)
    )
  }

  /** Resets `lostRuns`, in the transaction that records a step. */
  recordProgress(tx: Attempt): Effect.Effect<void> {
    return this.#lostRuns > 0 ? this.#updateJob(tx, () => ({ expiredLeases: 0 })) : Effect.void
  }

  /**
   * Ends the doubt about a transaction that was interrupted while its commit was under way. That transaction has read
   * the job's row, so after this change of the row it either has been applied or never will be.
   */
  get blockLateCommit(): Effect.Effect<void> {
    return this.commit({ write: (tx) => this.#updateJob(tx, ({ revision }) => ({ revision: revision + 1 })) })
  }

  // --- internal ---

  readonly #lose: Effect.Effect<never> = Effect.suspend(() => {
    this.#isLost = true
    return Effect.interrupt
  })

  #runIfHeld<B, A, E>(
    tx: Attempt,
    { read, write }: LeasedCommit<B, A, E>
  ): Effect.Effect<A, E | typeof LEASE_LOST, Transaction> {
    const lastSeen = this.#lastSeenRows
    if (lastSeen !== undefined) speculate(tx, this.#jobKey, lastSeen.jobRow)
    const stateRow = lastSeen === undefined ? tx.prefetch(() => [this.#stateKey]) : Effect.void
    // Heartbeats renew the lease in another row. That row is not read, so they cause no conflict.
    const reads = allReads([tx.get(this.#jobKey.begin), read?.(tx) ?? Effect.undefined as Effect.Effect<B>, stateRow])
    return Effect.flatMapEager(reads, ([jobRow, value]): Effect.Effect<A, E | typeof LEASE_LOST, Transaction> => {
      if (this.#isLost || tx.epoch !== this.epoch || jobRow === undefined) return Effect.fail(LEASE_LOST)
      const isJobUnchanged = lastSeen !== undefined && Tuple.equalsBytes(jobRow, lastSeen.jobRow)
      if (!isJobUnchanged) {
        const job = decodeRow(jobRow)
        if (!isLeasedWith(job, this.token)) return Effect.fail(LEASE_LOST)
        this.#lostRuns = job.expiredLeases
      }
      return Effect.flatMapEager(isJobUnchanged ? Effect.succeed(lastSeen.state) : this.#readState(tx), (state) => {
        tx.onCommit.push(() => this.#rememberRows(tx, { jobRow, state }))
        return write(tx, value, state)
      })
    })
  }

  /** Keeps the rows that a committed attempt has read, unless it has also written one of them (4). */
  #rememberRows(tx: Attempt, rows: LeasedRows): void {
    this.#answeredAt = this.#owner.now()
    this.#state = rows.state
    this.#lastSeenRows = tx.hasSet(this.#stateKey) || tx.hasSet(this.#jobKey.begin) ? undefined : rows
  }

  #readState(tx: Attempt): Effect.Effect<State | undefined> {
    return Effect.flatMapEager(tx.get(this.#stateKey, "snapshot"), (row) => requireState(this.#address, row))
  }

  /** Reads the job row again, because user code in `tx` may have changed it, as by interrupting this execution. */
  #updateJob(tx: Attempt, change: (job: StoredJobRow) => Partial<StoredJobRow>): Effect.Effect<void> {
    const { keys } = jobScopeOf(tx, this.#address)
    return Effect.map(tx.get(this.#jobKey.begin), (row) => {
      const job = row && decodeRow(row)
      if (job !== undefined) writeRow(tx, keys, this.#address.id, job, { ...job, ...change(job) })
    })
  }
}
