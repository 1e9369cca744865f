/**
 * The transactions with which the active runner of a projection reads batches and stores their results. A projection
 * consumes a definition's events in commit order. Its row has its position, its last failure and the lease, which says
 * which process's runner is active.
 *
 * Suppose that runner A reads events 1 to 10 and stalls, and B takes the lease and advances to event 50. When A wakes,
 * it must not move the position back to 10. Its batch is stale, and it stores nothing.
 *
 * 1. A result is stored only if the runner still has the lease, the stored position is the one at which the batch
 *    begins, and the store has lost no commits since the batch was read (it has the same `epoch`). The position alone
 *    ensures that no batch commits twice and that no event is skipped. The lease only keeps other runners from doing
 *    the same work.
 * 2. The log is read with snapshot reads, so no append conflicts with a projection.
 * 3. Each delivery attempt reads its batch again, so it has no event of a server that was killed in the meantime.
 * 4. Once a batch of a single event has failed (`failure.isolated`), every runner retries it as a batch of one, so the
 *    stored failure keeps naming it.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import type { Attempt, ReadMode } from "../../../store/transaction/attempt/attempt.ts"
import type { Definition } from "../../definition/model/model.ts"
import { positionOfId } from "../../features/events/entry.ts"
import { EventOrder, positionOf } from "../../features/events/layout.ts"
import {
  DeletionReceivers,
  ERASED_MESSAGE,
  NO_POSITION,
  type ProjectionKeys,
  type ProjectionRow,
  readTrimmedPosition
} from "../../features/events/projectionRows.ts"
import { hasKilledServer, type LogPage, readDeletions, readLogPage } from "./log.ts"

/** A page of the log that begins after the stored position `start`. */
export interface Batch extends LogPage {
  readonly start: Uint8Array
  readonly epoch: number
  /** The failure that any runner has stored at this position. */
  readonly failure: ProjectionRow["failure"]
}

/**
 * Why there is no batch: every event is consumed, the runner no longer has the lease, or no work may start, for example
 * because the tenant is paused.
 */
export type NoBatch = "idle" | "lost" | "gateClosed"

/** Identifies a projection in log lines and errors. */
export const formatProjection = (definition: string, name: string): string =>
  `${definition}: the projection ${JSON.stringify(name)}`

/** The options that a registration depends on. */
export interface Registration {
  readonly from: "start" | "end" | undefined
  readonly onDelete: unknown
}

/**
 * Registers a projection unless it is registered. Returns whether it begins after events that retention has deleted. The
 * end of the log is a snapshot read, because an event that commits after the snapshot has a later position.
 */
export const register = Effect.fnUntraced(
  function*(tx: Attempt, keys: ProjectionKeys, { from, onDelete }: Registration) {
    if (onDelete !== undefined) DeletionReceivers.of(keys.events).set(tx, [keys.name], null)
    if ((yield* tx.get(keys.row)) !== undefined) return false
    const trimmed = yield* readTrimmedPosition(tx, keys.events)
    const [last] = from === "end"
      ? yield* EventOrder.of(keys.events).range(tx, { limit: 1, reverse: true, snapshot: true })
      : []
    keys.initialize(tx, last === undefined ? trimmed : positionOf(last.rawKey))
    return trimmed.length > 0
  }
)

export class ProjectionCursor {
  readonly tenant: TenantRuntime
  readonly keys: ProjectionKeys
  readonly label: string
  /** The lease that this runner writes. Its owner is unique to the runner. */
  readonly lease: { readonly owner: string; timeoutMillis: number }
  readonly #definition: Definition

  constructor(
    tenant: TenantRuntime,
    definition: Definition,
    keys: ProjectionKeys,
    lease: ProjectionCursor["lease"]
  ) {
    this.tenant = tenant
    this.keys = keys
    this.label = formatProjection(keys.events.name, keys.name)
    this.lease = lease
    this.#definition = definition
  }

  /** Returns the row if this runner has the lease. */
  readOwnRow(tx: Attempt, mode: ReadMode = "conflict"): Effect.Effect<ProjectionRow | undefined> {
    return Effect.map(
      this.keys.read(tx, mode),
      (row) => row?.value?.lease?.owner === this.lease.owner ? row.value : undefined
    )
  }

  /** Reads the next batch. It has no events if they are all erased, or if only the last error remains to be cleared. */
  read(tx: Attempt, limit: number): Effect.Effect<Batch | NoBatch> {
    return Effect.gen({ self: this }, function*() {
      const [row, deletions] = yield* allReads([this.readOwnRow(tx, "snapshot"), readDeletions(tx, this.keys)])
      if (row === undefined) return "lost"
      const { failure, position } = row
      const size = failure?.isolated.length ? 1 : limit
      const page = yield* readLogPage(tx, this.keys.events, this.#definition, position, deletions, size)
      if (!this.tenant.gate.isOpen) return "gateClosed"
      return failure === null && Tuple.equalsBytes(page.end, position)
        ? "idle"
        : { ...page, start: position, epoch: tx.epoch, failure }
    })
  }

  /** Moves the position to the end of a batch. Returns `false`, and writes nothing, if the batch is stale. */
  advance(tx: Attempt, batch: Batch): Effect.Effect<boolean> {
    return Effect.map(this.#readRowOf(tx, batch), (row) => {
      if (row !== undefined) this.keys.advance(tx, { ...row, lease: this.lease }, batch.end, batch.isDeletion)
      return row !== undefined
    })
  }

  /**
   * Stores the error of a batch and releases the lease, so that a process with other code or a working connection can
   * try. Returns `false`, and writes nothing, if the batch is stale.
   */
  fail(tx: Attempt, batch: Batch, error: string, hasStopped: boolean): Effect.Effect<boolean> {
    return Effect.zipWith(this.#readRowOf(tx, batch), hasKilledServer(tx, this.keys.events, batch), (row, isKilled) => {
      if (row === undefined) return false
      const isolated = batch.entries.length === 1 ? positionOfId(batch.entries[0]!.id) : NO_POSITION
      const attempts = row.failure && Tuple.equalsBytes(row.failure.isolated, isolated) ? row.failure.attempts + 1 : 1
      // A purge may have erased the stored errors since the batch was read.
      const message = isKilled ? ERASED_MESSAGE : error
      const retries = row.failure?.retries ?? 0
      this.#release(tx, {
        ...row,
        failure: { message, timeMillis: tx.timeMillis, attempts, isolated, hasStopped, retries }
      })
      return true
    })
  }

  /** Releases the lease if this runner has it. */
  release(tx: Attempt): Effect.Effect<void> {
    return Effect.map(this.readOwnRow(tx), (row) => {
      if (row) this.#release(tx, row)
    })
  }

  // --- internal ---

  #release(tx: Attempt, row: ProjectionRow): void {
    this.keys.write(tx, { ...row, lease: null })
    this.keys.notify(tx, "change")
  }

  /** Returns the row, unless the batch is stale: the lease, the position or the epoch has changed since it was read. */
  #readRowOf(tx: Attempt, { epoch, start }: Batch): Effect.Effect<ProjectionRow | undefined> {
    return Effect.map(
      this.readOwnRow(tx),
      (row) => row !== undefined && tx.epoch === epoch && Tuple.equalsBytes(row.position, start) ? row : undefined
    )
  }
}
