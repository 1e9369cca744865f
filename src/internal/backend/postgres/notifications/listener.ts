/**
 * Learns of the commits of other processes through PostgreSQL's LISTEN, so that a watch fires without polling. A
 * notification names a _partition_ (normally one tenant), and has a summary of the keys that the commit wrote.
 *
 * Notifications can stop without an error: a pooler accepts LISTEN, takes the session away, and no commit is reported.
 * The listener therefore tests its connection, and lets the watches poll while it does not work.
 *
 * Owner: the backend layer. The connection is opened for the first watch and reopened whenever it is lost.
 *
 * 1. A connection is used once a _probe_ has arrived: a test notification, sent through another connection.
 * 2. A payload starts with the id of the partition's advisory lock, which serves as its name. `COMMIT_PAYLOAD` and
 *    `ANNOUNCEMENT_PAYLOAD` show how it continues. Any other payload makes the watches poll the table of recent
 *    commits.
 * 3. Every user of the database can send notifications. The signature is the HMAC of the rest of the payload
 *    (`hmac.ts`), so only users of the store can report a commit.
 * 4. The connection is checked periodically by one query, which reads the versions of all watched partitions. If that
 *    reveals a commit although no notification has arrived since the previous check, the probe is repeated.
 * 5. While a response or a probe is overdue, no partition counts as listening, so the watches poll. If it does not
 *    arrive, the connection is replaced. Each period without notifications is logged once.
 * 6. A busy process may send one notification for several commits, which would delay _subscribers_: application code
 *    that follows changes as a stream. While their watches fire, the listener therefore announces them on the
 *    partition's channel. Other backend layers that listen then notify of every commit (`notifier.ts`). A lost or
 *    forged announcement affects only speed.
 */
import { randomUUID, timingSafeEqual } from "node:crypto"
import { applyJitter } from "../../../base/background/backgroundLoop.ts"
import type { DriverLog } from "../../shared/driverLog.ts"
import { ConnectionLost } from "../common/errors.ts"
import { hmac } from "../common/hmac.ts"
import { type Partition, partitionLockId } from "../common/partitions.ts"
import { type Connection, frequentStatement, type Statement } from "../connections/connection.ts"
import { CHANNEL_COUNT, CHANNEL_PREFIX } from "../sql/notifyFunctions.ts"
import type { Execute, WatchRegistry } from "./watches.ts"
import type { SummaryCodec } from "./writeSummary.ts"

const MIN_RECONNECT_DELAY_MILLIS = 100
const MAX_RECONNECT_DELAY_MILLIS = 5_000

/** Time in milliseconds after which a response or a probe is overdue, and the further time after which it is lost. */
const OVERDUE_MILLIS = 500
const LOST_MILLIS = 1_500

/** A check must not wait for a lock: a waiting session delivers no notifications, and outlives its connection. */
const LIMIT_LOCK_WAIT: Statement = { text: "SELECT WHERE set_config('lock_timeout', '100', true) IS NULL", values: [] }

const PROBE_CHANNEL = `${CHANNEL_PREFIX}probe`

/** Returns the notification channel of the partition with the given lock id. */
export const channelName = (lockId: bigint): string => `${CHANNEL_PREFIX}${BigInt.asUintN(64, lockId) % CHANNEL_COUNT}`

/** `<lock id> <previous version> <version> <summary> <signature>`. The first group is the signed part. */
const COMMIT_PAYLOAD = /^(\S+ (\d+) (\d+) (\S+)) ([0-9a-f]{64})$/

/** `<lock id> subscribers <id of the listener>` */
const ANNOUNCEMENT_PAYLOAD = /^\S+ subscribers (\S+)$/

/** Minimum time between two announcements for a partition. Each is valid for twice as long. */
const ANNOUNCE_INTERVAL_MILLIS = 5_000

const notify = frequentStatement("notify", { text: "SELECT pg_catalog.pg_notify($1, $2)" })

/** Returns a statement that notifies the partition's listeners. Without a suffix, it asks them to poll. */
export const notifyStatement = (lockId: bigint, suffix = ""): Statement =>
  notify([channelName(lockId), `${lockId}${suffix}`])

export interface ListenerOptions {
  readonly open: () => Promise<Connection>
  /** Runs a statement through another connection. */
  readonly execute: (statement: Statement) => Promise<unknown>
  readonly summaries: SummaryCodec
  readonly watches: () => WatchRegistry
  /** Called for each notification of a watched partition. */
  readonly onNotification: () => void
  readonly log: DriverLog
}

/** The state of one connection. */
interface Session {
  readonly connection: Connection
  /** The channels on which the connection listens. */
  readonly channels: Set<string>
  /** The operations on the connection run one at a time, in this chain. */
  operations: Promise<void>
  pendingOperations: number
  isOverdue: boolean
  /** Whether a notification has arrived since the previous check. */
  hasNotification: boolean
  probe: { readonly payload: string; readonly resolve: () => void } | undefined
  timer: NodeJS.Timeout | undefined
  failure: unknown
}

const NOT_LISTENING =
  "notifications are not arriving. Polling for the commits of other processes until they arrive again"

const failSession = (session: Session, cause: unknown): void => {
  session.failure ??= cause
  session.connection.destroy(new ConnectionLost("the listening connection failed"))
}

export class NotificationListener {
  readonly #storeId: string
  readonly #options: ListenerOptions
  /** The watched partitions by lock id, and their channels. */
  readonly #partitions = new Map<string, Partition>()
  readonly #channels = new Map<Partition, string>()
  /** The times of the latest announcements of subscribers that this listener has sent and received. */
  readonly #announcedMillis = new Map<Partition, number>()
  readonly #heardAnnouncementMillis = new Map<Partition, number>()
  readonly #id = randomUUID()
  #session: Session | undefined
  #isStarted = false
  #closed = false
  #hasWarned = false
  #reconnectTimer: NodeJS.Timeout | undefined
  #reconnectDelayMillis = MIN_RECONNECT_DELAY_MILLIS

  constructor(storeId: string, options: ListenerOptions) {
    this.#storeId = storeId
    this.#options = options
  }

  addPartition(partition: Partition): void {
    const lockId = partitionLockId(this.#storeId, partition)
    this.#partitions.set(String(lockId), partition)
    this.#channels.set(partition, channelName(lockId))
    if (!this.#isStarted) this.#open()
    else if (!this.isListening(partition)) this.#run((session) => this.#listen(session))
  }

  /** Forgets a partition. The connection keeps listening on its channel, because there are only a few. */
  removePartition(partition: Partition): void {
    this.#partitions.delete(String(partitionLockId(this.#storeId, partition)))
    this.#channels.delete(partition)
    this.#announcedMillis.delete(partition)
    this.#heardAnnouncementMillis.delete(partition)
  }

  /** Tells other processes that the partition's commits have subscribers in this one. */
  announceSubscribers(partition: Partition): void {
    const now = performance.now()
    if (now - (this.#announcedMillis.get(partition) ?? -Infinity) < ANNOUNCE_INTERVAL_MILLIS) return
    this.#announcedMillis.set(partition, now)
    const statement = notifyStatement(partitionLockId(this.#storeId, partition), ` subscribers ${this.#id}`)
    this.#options.execute(statement).catch(() => this.#announcedMillis.delete(partition))
  }

  /** Returns whether another process has recently announced subscribers. */
  hasSubscribers(partition: Partition): boolean {
    const heardMillis = this.#heardAnnouncementMillis.get(partition)
    return heardMillis !== undefined && performance.now() - heardMillis < 2 * ANNOUNCE_INTERVAL_MILLIS
  }

  isListening(partition: Partition): boolean {
    const session = this.#session
    return session !== undefined && !session.isOverdue && session.channels.has(this.#channels.get(partition)!)
  }

  /** Checks the connection, unless it is busy or not in use. */
  check(): void {
    if (this.#session?.pendingOperations === 0) this.#run((session) => this.#check(session))
  }

  /** Replaces the connection, which may lead to a former primary. */
  reconnect(): void {
    this.#session?.connection.destroy(new ConnectionLost("the PostgreSQL server or the store has changed"))
  }

  async close(): Promise<void> {
    this.#closed = true
    clearTimeout(this.#reconnectTimer)
    clearTimeout(this.#session?.timer)
    await this.#session?.connection.end()
  }

  #open(): void {
    this.#isStarted = true
    this.#options.open().then((connection) => {
      if (this.#closed) {
        void connection.end()
        return
      }
      const session: Session = {
        connection,
        channels: new Set(),
        operations: Promise.resolve(),
        pendingOperations: 0,
        isOverdue: false,
        hasNotification: false,
        probe: undefined,
        timer: undefined,
        failure: undefined
      }
      this.#session = session
      connection.onNotification(({ payload = "" }) => {
        if (payload === session.probe?.payload) session.probe.resolve()
        else if (this.#session === session) this.#handleNotification(session, payload)
      })
      connection.onLost(() => {
        clearTimeout(session.timer)
        this.#onFailure(session.failure)
      })
      this.#run(async () => {
        await this.#awaitInTime(session, connection.query(`LISTEN ${PROBE_CHANNEL}`))
        await this.#probe(session)
        await this.#listen(session)
        this.#hasWarned = false
        this.#reconnectDelayMillis = MIN_RECONNECT_DELAY_MILLIS
      })
    }, (cause) => this.#onFailure(cause))
  }

  /** Falls back to polling, and opens another connection after a delay. */
  #onFailure(cause: unknown): void {
    this.#session = undefined
    if (this.#closed) return
    if (!this.#hasWarned) this.#options.log.warn(NOT_LISTENING, cause)
    this.#hasWarned = true
    this.#options.watches().startFrequentChecks()
    // @effect-diagnostics-next-line globalRandom:off
    this.#reconnectTimer = setTimeout(() => this.#open(), applyJitter(this.#reconnectDelayMillis, Math.random()))
    this.#reconnectDelayMillis = Math.min(MAX_RECONNECT_DELAY_MILLIS, 2 * this.#reconnectDelayMillis)
  }

  /** Runs an operation on the current connection, if there is one. A failure ends the connection. */
  #run(operation: (session: Session) => Promise<void>): void {
    const session = this.#session
    if (session === undefined) return
    session.pendingOperations++
    session.operations = session.operations
      .then(() => session.connection.isLost ? undefined : operation(session))
      .catch((cause) => failSession(session, cause))
      .finally(() => {
        session.pendingOperations--
      })
  }

  /**
   * Waits for a response or a probe, by invariant 5. With two timers, a pause of this process cannot use up the wait.
   */
  async #awaitInTime<A>(session: Session, arrival: Promise<A>): Promise<A> {
    if (session.connection.isLost) return arrival
    session.timer = setTimeout(() => {
      session.isOverdue = true
      this.#options.watches().startFrequentChecks()
      const problem = session.probe === undefined
        ? "the listening connection did not respond"
        : "a test notification did not arrive. Behind a pooler, set the option listen to a direct connection"
      session.timer = setTimeout(() => failSession(session, new ConnectionLost(problem)), LOST_MILLIS)
    }, OVERDUE_MILLIS)
    try {
      return await arrival
    } finally {
      clearTimeout(session.timer)
      session.isOverdue = false
    }
  }

  /** Sends a notification to this session, because a pooler may accept LISTEN and never deliver anything. */
  async #probe(session: Session): Promise<void> {
    const payload = randomUUID()
    const arrival = new Promise<void>((resolve) => {
      session.probe = { payload, resolve }
    })
    await this.#options.execute(notify([PROBE_CHANNEL, payload]))
    await this.#awaitInTime(session, arrival)
    session.probe = undefined
  }

  /** Listens on the channels that are missing, and then polls their partitions for the commits before that. */
  async #listen(session: Session): Promise<void> {
    const missing = new Set([...this.#channels.values()].filter((channel) => !session.channels.has(channel)))
    if (missing.size === 0) return
    await this.#awaitInTime(session, session.connection.query(...Array.from(missing, (channel) => `LISTEN ${channel}`)))
    for (const channel of missing) session.channels.add(channel)
    for (const [partition, channel] of this.#channels) {
      if (missing.has(channel)) this.#options.watches().of(partition)?.poll()
    }
  }

  /** Reads the versions of the watched partitions, and probes again if commits have come without notifications. */
  async #check(session: Session): Promise<void> {
    const { channels, connection } = session
    // The repeated LISTEN has no effect, except that `pg_stat_activity` keeps showing what the session is for.
    const listen = { text: `LISTEN ${[...channels].at(-1) ?? PROBE_CHANNEL}`, values: [] }
    const execute: Execute = (statements) =>
      this.#awaitInTime(session, connection.execute([LIMIT_LOCK_WAIT, ...statements, listen]))
    const watches = this.#options.watches()
    try {
      const hasUnreportedCommit = await watches.check(execute)
      if (!hasUnreportedCommit || session.hasNotification) return
    } catch (cause) {
      if (connection.isLost) throw cause
      // The server has responded. The table may be locked, or the role of the option `listen` may not read it.
      return watches.checkThroughPool()
    } finally {
      session.hasNotification = false
    }
    await this.#probe(session)
  }

  #handleNotification(session: Session, payload: string): void {
    const lockId = payload.split(" ", 1)[0]!
    const partition = this.#partitions.get(lockId)
    if (partition === undefined) return
    session.hasNotification = true
    const [, announcer] = ANNOUNCEMENT_PAYLOAD.exec(payload) ?? []
    if (announcer === this.#id) return
    if (announcer !== undefined) {
      this.#heardAnnouncementMillis.set(partition, performance.now())
      return
    }
    this.#options.onNotification()
    const watches = this.#options.watches().of(partition)!
    const [, body, previous, version, text, signature] = COMMIT_PAYLOAD.exec(payload) ?? []
    if (body === undefined) return watches.poll()
    // The backend layer's own commits are usually recorded before their notifications arrive.
    if (watches.hasRecorded(BigInt(previous!), BigInt(version!))) return
    if (!timingSafeEqual(Buffer.from(signature!, "hex"), hmac(this.#storeId, "notification", body))) {
      return watches.poll()
    }
    const summary = this.#options.summaries.decode(text!)
    watches.recordNotification({ previousVersion: BigInt(previous!), version: BigInt(version!), summary })
  }
}
