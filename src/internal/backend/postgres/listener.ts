/**
 * The LISTEN connection, which receives notifications of commits by other processes.
 *
 * Owner: the backend layer. The connection is opened for the first watch and reopened whenever it is lost.
 *
 * 1. A partition's subscription becomes active when a probe notification, sent by this backend layer through another
 *    connection, arrives. The probe is needed because a pooler may accept LISTEN and never deliver notifications. An
 *    active subscription misses no notification until the connection is lost.
 * 2. `onNotification` is called once when a subscription becomes active, and for every notification from another
 *    backend layer.
 */
import type { Connection } from "./connection.ts"
import { type Partition, partitionLockId } from "./partitions.ts"

const MIN_RECONNECT_DELAY_MILLIS = 100
const MAX_RECONNECT_DELAY_MILLIS = 5_000

/** Time in milliseconds to wait for a probe notification. */
const PROBE_TIMEOUT_MILLIS = 2_000

/** Delay in milliseconds before a probe that timed out is repeated. */
const PROBE_RETRY_DELAY_MILLIS = 60_000

/**
 * Number of notification channels. Partitions share channels, so a process also receives notifications for partitions
 * that it does not watch.
 */
export const CHANNEL_COUNT = 64n

export const CHANNEL_PREFIX = "effect_dgen_"

/** Returns the notification channel of the partition with the given lock id. */
export const channelName = (lockId: bigint): string => `${CHANNEL_PREFIX}${BigInt.asUintN(64, lockId) % CHANNEL_COUNT}`

/** Formats a notification payload: the partition's lock id and the sender's writer id. */
export const formatPayload = (lockId: bigint, writerId: bigint): string => `${lockId} ${writerId}`

export interface ListenerOptions {
  readonly open: () => Promise<Connection>
  /** Sends a notification through another connection. */
  readonly notify: (channel: string, payload: string) => Promise<void>
  readonly writerId: () => bigint
  readonly onNotification: (partition: Partition) => void
  /** Called when a subscription becomes active or the connection is lost. */
  readonly onStatusChange: () => void
}

interface Subscription {
  readonly partition: Partition
  readonly lockId: bigint
  isActive: boolean
}

export class NotificationListener {
  readonly #storeId: string
  readonly #options: ListenerOptions
  /** Keyed by lock id. */
  readonly #subscriptions = new Map<string, Subscription>()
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
    if (this.#subscriptions.has(String(lockId))) return
    const subscription = { partition, lockId, isActive: false }
    this.#subscriptions.set(String(lockId), subscription)
    if (this.#connection === undefined) this.#open()
    else this.#listen(this.#connection, subscription)
  }

  isListening(partition: Partition): boolean {
    return this.#subscriptions.get(String(partitionLockId(this.#storeId, partition)))?.isActive === true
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
    for (const subscription of this.#subscriptions.values()) subscription.isActive = false
    this.#options.onStatusChange()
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
    const channel = channelName(subscription.lockId)
    const probe = `probe ${subscription.lockId} ${this.#options.writerId()}`
    const probeTimer = this.#setTimer(PROBE_TIMEOUT_MILLIS, () => {
      this.#probes.delete(probe)
      this.#setTimer(PROBE_RETRY_DELAY_MILLIS, () => {
        if (this.#connection === connection && !subscription.isActive) this.#listen(connection, subscription)
      })
    })
    this.#probes.set(probe, () => {
      clearTimeout(probeTimer)
      if (probeTimer !== undefined) this.#timers.delete(probeTimer)
      if (this.#connection !== connection) return
      subscription.isActive = true
      this.#options.onStatusChange()
      this.#options.onNotification(subscription.partition)
    })
    // Errors can be ignored: a lost connection is reopened, and a probe that could not be sent is repeated.
    connection.query(`LISTEN ${channel}`).then(() => this.#options.notify(channel, probe)).catch(() => {})
  }

  #handleNotification(payload: string): void {
    const probe = this.#probes.get(payload)
    if (probe !== undefined) {
      this.#probes.delete(payload)
      return probe()
    }
    const [lockId, writerId] = payload.split(" ")
    const subscription = this.#subscriptions.get(lockId ?? "")
    if (subscription !== undefined && writerId !== String(this.#options.writerId())) {
      this.#options.onNotification(subscription.partition)
    }
  }
}
