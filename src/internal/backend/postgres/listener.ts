/**
 * The connection that hears of commits of other processes.
 *
 * Owner: the layer. It is opened when somebody waits for the first time, and opened again whenever it is lost.
 *
 * 1. A lane is heard from the moment on at which a notification that this layer sent through another connection has come in:
 *    a pooler may take LISTEN and deliver nothing. From then on nothing is missed until the connection is lost.
 * 2. `heard` is called once for each lane when it begins to be heard, and for each notification that is not of this layer.
 */
import type { Connection } from "./connection.ts"
import { type Partition, partitionLockId } from "./partitions.ts"

const MIN_RECONNECT_DELAY_MILLIS = 100
const MAX_RECONNECT_DELAY_MILLIS = 5_000

/** How long the notification of a test may take. */
const PROBE_TIMEOUT_MILLIS = 2_000

/** How soon it is tried again where notifications do not come in. */
const PROBE_RETRY_DELAY_MILLIS = 60_000

/** Few channels: a process hears of the lanes that share one with those it waits for. */
export const CHANNEL_COUNT = 64n

export const CHANNEL_PREFIX = "effect_dgen_"

/** The channel of a lane by the number of its lock. */
export const channelName = (lockId: bigint): string => `${CHANNEL_PREFIX}${BigInt.asUintN(64, lockId) % CHANNEL_COUNT}`

/** What a notification says: the lane's lock, and the layer that it comes from. */
export const formatPayload = (lockId: bigint, writerId: bigint): string => `${lockId} ${writerId}`

/** What it asks of the layer. */
export interface ListenerOptions {
  readonly open: () => Promise<Connection>
  /** Sends a notification through another connection. */
  readonly notify: (channel: string, payload: string) => Promise<void>
  readonly writerId: () => bigint
  readonly onNotification: (partition: Partition) => void
  /** What is heard has changed. */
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
  /** By their locks. */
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

  /** Listens, and tries whether it hears (1). */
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
    // a connection that fails meanwhile is opened again, and a test that cannot be sent is made again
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
    if (subscription !== undefined && writerId !== String(this.#options.writerId())) this.#options.onNotification(subscription.partition)
  }
}
