/**
 * The LISTEN connection, which receives notifications of commits by other processes.
 *
 * Owner: the backend layer. The connection is opened for the first watch and reopened whenever it is lost.
 *
 * 1. A partition's subscription becomes active when a probe notification, sent by this backend layer through another
 *    connection, arrives. The probe is needed because a pooler may accept LISTEN and never deliver notifications. An
 *    active subscription misses no notification until the connection is lost.
 * 2. A payload starts with the partition's lock id. The notification of a commit continues with the previous version,
 *    the commit version, the write summary and a signature. An announcement continues with a version whose
 *    notification may never come. Any other payload asks the listener to poll the conflict log.
 * 3. Every user of the database can send notifications. The signature is a truncated hash of the store id and the rest
 *    of the payload, so only users of the store can report a commit.
 */
import { createHash, randomUUID } from "node:crypto"
import type { Connection, Statement } from "./connection.ts"
import { ConnectionLost } from "./errors.ts"
import { type Partition, partitionLockId } from "./partitions.ts"
import type { PartitionWatches } from "./watches.ts"
import type { SummaryCodec } from "./writeSummary.ts"

const MIN_RECONNECT_DELAY_MILLIS = 100
const MAX_RECONNECT_DELAY_MILLIS = 5_000

/** Time in milliseconds to wait for a probe notification. */
const PROBE_TIMEOUT_MILLIS = 2_000

/** Delay in milliseconds before a probe that timed out is repeated. */
const PROBE_RETRY_DELAY_MILLIS = 60_000

/**
 * Number of notification channels. Partitions share channels, so a process also receives notifications for partitions
 * that it does not watch. The number is a power of two.
 */
const CHANNEL_COUNT = 64n

const CHANNEL_PREFIX = "effect_dgen_"

/** Returns the notification channel of the partition with the given lock id. */
export const channelName = (lockId: bigint): string => `${CHANNEL_PREFIX}${BigInt.asUintN(64, lockId) % CHANNEL_COUNT}`

/** Maximum length of a summary in a payload. PostgreSQL limits a payload to 8,000 bytes. */
const MAX_SUMMARY_LENGTH = 7_900

/** Number of hexadecimal digits in a signature (invariant 3). */
const SIGNATURE_LENGTH = 32

const ANNOUNCEMENT_PAYLOAD = /^\S+ (\d+)$/
const COMMIT_PAYLOAD = /^(\S+ (\d+) (\d+) (\S+)) (\S+)$/

/**
 * Builds the part of a `PERFORM` statement that sends the notification of a commit (invariant 2). `s` is the schema, and
 * the other arguments are SQL expressions.
 */
export const notifySql = (s: string, lockId: string, previousVersion: string, version: string, summary: string) =>
  `pg_notify('${CHANNEL_PREFIX}' || (${lockId} & ${CHANNEL_COUNT - 1n}),
    body || ' ' || left(encode(sha256(textsend(m.store::text || body)), 'hex'), ${SIGNATURE_LENGTH}))
    FROM ${s}.meta m, concat_ws(' ', ${lockId}, ${previousVersion}, ${version},
      CASE WHEN octet_length(${summary}) <= ${MAX_SUMMARY_LENGTH} THEN ${summary} END) body`

/** Builds an expression that asks the listeners of a partition to poll. */
export const pollSql = (lockId: string): string =>
  `pg_notify('${CHANNEL_PREFIX}' || (${lockId} & ${CHANNEL_COUNT - 1n}), ${lockId}::text)`

/** Builds a SQL expression that sends an announcement (invariant 2). The arguments are SQL expressions. */
export const announceSql = (lockId: string, version: string) =>
  `pg_notify('${CHANNEL_PREFIX}' || (${lockId} & ${CHANNEL_COUNT - 1n}), concat_ws(' ', ${lockId}, ${version}))`

const sign = (storeId: string, body: string): string =>
  createHash("sha256").update(storeId + body).digest("hex").slice(0, SIGNATURE_LENGTH)

/** Returns a statement that sends a notification. By default it asks the partition's listeners to poll. */
export const notifyStatement = (lockId: bigint, payload = String(lockId)): Statement => ({
  text: "SELECT pg_notify($1, $2)",
  values: [channelName(lockId), payload]
})

export interface ListenerOptions {
  readonly open: () => Promise<Connection>
  /** Runs a statement through another connection. */
  readonly execute: (statement: Statement) => Promise<unknown>
  readonly summaries: SummaryCodec
  readonly watchesOf: (partition: Partition) => PartitionWatches
  /** Called for each notification of a subscribed partition. */
  readonly onNotification: () => void
}

interface Subscription {
  readonly partition: Partition
  readonly lockId: bigint
}

export class NotificationListener {
  readonly #storeId: string
  readonly #options: ListenerOptions
  /** Keyed by lock id. */
  readonly #subscriptions = new Map<string, Subscription>()
  readonly #active = new Set<Partition>()
  readonly #probes = new Map<string, () => void>()
  #connection: Connection | undefined
  #isOpening = false
  #closed = false
  #timers = new Set<NodeJS.Timeout>()
  #reconnectDelayMillis = MIN_RECONNECT_DELAY_MILLIS

  constructor(storeId: string, options: ListenerOptions) {
    this.#storeId = storeId
    this.#options = options
  }

  subscribe(partition: Partition): void {
    const lockId = partitionLockId(this.#storeId, partition)
    const subscription = { partition, lockId }
    this.#subscriptions.set(String(lockId), subscription)
    if (this.#connection === undefined) this.#open()
    else this.#listen(this.#connection, subscription)
  }

  isListening(partition: Partition): boolean {
    return this.#active.has(partition)
  }

  /** Replaces the connection, which may lead to a former primary. */
  reconnect(): void {
    this.#connection?.destroy(new ConnectionLost("the PostgreSQL server or the store has changed"))
  }

  async close(): Promise<void> {
    this.#closed = true
    for (const timer of this.#timers) clearTimeout(timer)
    await this.#connection?.end()
  }

  #open(): void {
    if (this.#isOpening || this.#closed) return
    this.#isOpening = true
    this.#options.open().then(
      (connection) => {
        this.#isOpening = false
        if (this.#closed) return void connection.end()
        this.#connection = connection
        this.#reconnectDelayMillis = MIN_RECONNECT_DELAY_MILLIS
        connection.onNotification(({ payload }) => this.#handleNotification(payload ?? ""))
        connection.onLost(() => this.#onConnectionLost())
        for (const subscription of this.#subscriptions.values()) this.#listen(connection, subscription)
      },
      () => {
        this.#isOpening = false
        this.#scheduleReconnect()
      }
    )
  }

  #onConnectionLost(): void {
    this.#connection = undefined
    const lost = [...this.#active]
    this.#active.clear()
    for (const partition of lost) this.#options.watchesOf(partition).restartTimer()
    this.#scheduleReconnect()
  }

  #scheduleReconnect(): void {
    this.#setTimer(this.#reconnectDelayMillis, () => this.#open())
    this.#reconnectDelayMillis = Math.min(MAX_RECONNECT_DELAY_MILLIS, 2 * this.#reconnectDelayMillis)
  }

  #setTimer(millis: number, run: () => void): NodeJS.Timeout | undefined {
    if (this.#closed) return undefined
    const timer = setTimeout(() => {
      this.#timers.delete(timer)
      run()
    }, millis)
    this.#timers.add(timer)
    return timer
  }

  /** Runs LISTEN and sends a probe to verify that notifications arrive (invariant 1). */
  #listen(connection: Connection, subscription: Subscription): void {
    const { lockId, partition } = subscription
    const probe = `probe ${randomUUID()}`
    const probeTimer = this.#setTimer(PROBE_TIMEOUT_MILLIS, () => {
      this.#probes.delete(probe)
      this.#setTimer(PROBE_RETRY_DELAY_MILLIS, () => {
        if (this.#connection === connection && !this.#active.has(partition)) this.#listen(connection, subscription)
      })
    })
    this.#probes.set(probe, () => {
      clearTimeout(probeTimer)
      if (probeTimer !== undefined) this.#timers.delete(probeTimer)
      if (this.#connection !== connection) return
      this.#active.add(partition)
      const watches = this.#options.watchesOf(partition)
      watches.restartTimer()
      watches.poll()
    })
    // Errors can be ignored: a lost connection is reopened, and a probe that could not be sent is repeated.
    connection.query(`LISTEN ${channelName(lockId)}`)
      .then(() => this.#options.execute(notifyStatement(lockId, probe)))
      .catch(() => {})
  }

  #handleNotification(payload: string): void {
    const probe = this.#probes.get(payload)
    if (probe !== undefined) {
      this.#probes.delete(payload)
      return probe()
    }
    const subscription = this.#subscriptions.get(payload.split(" ", 1)[0]!)
    if (subscription === undefined) return
    this.#options.onNotification()
    const watches = this.#options.watchesOf(subscription.partition)
    const announced = ANNOUNCEMENT_PAYLOAD.exec(payload)?.[1]
    if (announced !== undefined) return watches.expect(BigInt(announced))
    const [, body, previous, version, text, signature] = COMMIT_PAYLOAD.exec(payload) ?? []
    if (body === undefined) return watches.poll()
    // The backend layer's own commits are usually recorded before their notifications arrive.
    if (watches.hasRecorded(BigInt(previous!), BigInt(version!))) return
    if (signature !== sign(this.#storeId, body)) return watches.poll()
    const summary = this.#options.summaries.decode(text!)
    watches.recordNotification({ previousVersion: BigInt(previous!), version: BigInt(version!), summary })
  }
}
