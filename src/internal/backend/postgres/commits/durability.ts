/**
 * Makes a transaction wait until the data that it has read is safely on disk. In PostgreSQL, a commit can be visible
 * before it is flushed or replicated. Without the wait, a read-only transaction could return that commit's data, and a
 * crash then lose it.
 *
 * The waiters of one _partition_ (normally one tenant) share a query, which calls the SQL procedure `confirm`.
 *
 * Owner: the backend layer.
 *
 * 1. A partition has at most one query in flight. It names the highest version that was waiting when it was sent, and
 *    completes exactly those waiters.
 * 2. A query names the _incarnation_ in which its versions were read: the period since the last restart, failover or
 *    restore. It fails if that period has ended, because the versions may have been lost.
 * 3. A waiter must hold no connection, because the query needs one.
 */
import { runClean } from "../../../base/platform/asyncContext.ts"
import { incarnationEndedError } from "../common/errors.ts"
import type { Partition } from "../common/partitions.ts"
import type { Pool } from "../connections/pool.ts"
import { array, withParameters } from "../sql/parameters.ts"
import type { IncarnationTracker } from "../timeline/incarnation.ts"

/** The incarnation, the partitions and the version. */
const PARAMETERS = ["uuid", "bytea[]", "bigint"] as const

interface Waiter {
  readonly incarnation: string
  readonly version: bigint
  readonly resolve: () => void
  readonly reject: (cause: unknown) => void
}

export class DurabilityWaits {
  readonly #schema: string
  readonly #pool: Pool
  readonly #incarnations: IncarnationTracker
  /** The waiters for the next query, for each partition that has a query in flight. */
  readonly #waiting = new Map<Partition, Array<Waiter>>()

  constructor(schema: string, pool: Pool, incarnations: IncarnationTracker) {
    this.#schema = schema
    this.#pool = pool
    this.#incarnations = incarnations
  }

  /** Resolves when a version that was read in `incarnation` is durable. */
  confirm(incarnation: string, partition: Partition, version: bigint): Promise<void> {
    return new Promise((resolve, reject) => {
      const waiter = { incarnation, version, resolve, reject }
      const waiting = this.#waiting.get(partition)
      if (waiting === undefined) void runClean(() => this.#serveWaiters(partition, [waiter]))
      else waiting.push(waiter)
    })
  }

  async #serveWaiters(partition: Partition, waiting: Array<Waiter>): Promise<void> {
    this.#waiting.set(partition, waiting)
    do {
      // Wait so that the other transactions that have read the same snapshot share the query.
      await new Promise((resolve) => setImmediate(resolve))
      const { current } = this.#incarnations
      const waiters = waiting.splice(0)
      const batch = waiters.filter(({ incarnation }) => incarnation === current)
      for (const { incarnation, reject } of waiters) if (incarnation !== current) reject(incarnationEndedError())
      if (batch.length === 0) continue
      const highestVersion = batch.reduce((max, { version }) => version > max ? version : max, 0n)
      await this.#queryDurability(current, partition, highestVersion).then(
        () => batch.forEach(({ resolve }) => resolve()),
        (cause) => batch.forEach(({ reject }) => reject(cause))
      )
    } while (waiting.length > 0)
    this.#waiting.delete(partition)
  }

  /**
   * Calls the SQL procedure `confirm`, which waits for the flush. With synchronous standbys, that wait can be
   * cancelled, and PostgreSQL tells only the client. `confirm` then cannot record the version as durable itself. It
   * returns the version, and this client records it with `publish`.
   */
  #queryDurability(incarnation: string, partition: Partition, version: bigint): Promise<void> {
    const target = [incarnation, array("bytea", [partition])]
    const schema = this.#schema
    return this.#pool.use(async (connection) => {
      const [row] = await connection.execute([
        {
          ...withParameters(PARAMETERS, (list) => `CALL ${schema}.confirm(NULL::bigint,${list})`),
          values: [...target, String(version)]
        }
      ])
      const confirmed = row![0] ?? null
      if (confirmed !== null) {
        const publish = withParameters(PARAMETERS, (list) => `CALL ${schema}.publish(${list})`)
        await connection.execute([{ ...publish, values: [...target, confirmed] }])
      }
      if (incarnation !== this.#incarnations.current) throw incarnationEndedError()
    })
  }
}
