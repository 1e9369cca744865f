/**
 * Sleeps until a definition's earliest alarm is due, and fires the due alarms. It also fires the alarms of servers that
 * are placed on other hosts, because enqueuing a timer's message notifies the server's host like any other enqueue.
 *
 * Owner: one watcher per host. Its loop runs in the host's scope.
 *
 * 1. The watcher knows a time that is not later than any alarm of this host's servers. It takes that time from the alarm
 *    index, and lowers it for each alarm that it is notified of.
 * 2. The index is read when that time has come, and every `READ_INTERVAL_MILLIS`, because the wall clock can be
 *    adjusted. A notification alone causes no read.
 */
import * as Array from "effect/Array"
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Tuple from "../../../Tuple.ts"
import { backgroundLoop } from "../../runtime/backgroundLoop.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import { PollGate } from "../../transaction/pollGate.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { type WatchLoop, withWatchLoop } from "../../transaction/watchLoop.ts"
import type { Definition } from "../definition/model.ts"
import { Alarms, dueMillisOf } from "../storage/alarmIndex.ts"
import { getIndexKeys, type IndexKeys } from "../storage/readyIndex.ts"
import { fireDueAlarms } from "./dueTimers.ts"

const READ_INTERVAL_MILLIS = 30_000

/** Maximum number of due alarms that one transaction reads. */
const MAX_ALARMS_PER_READ = 1_000

/**
 * Number of alarms fired per transaction. Several transactions run concurrently, so that some can read while others
 * wait for the disk.
 */
const ALARMS_PER_TRANSACTION = 25
const ALARM_CONCURRENCY = 16

export class AlarmWatcher {
  readonly #tenant: TenantRuntime
  readonly #definition: Definition
  readonly #indexes: IndexKeys
  #dueMillis = 0
  #readMillis = 0
  #loop: WatchLoop | undefined

  constructor(tenant: TenantRuntime, definition: Definition) {
    this.#tenant = tenant
    this.#definition = definition
    this.#indexes = getIndexKeys(tenant.prefix, definition.name)
  }

  /** Whether the definition may have an alarm. */
  get hasAlarm(): boolean {
    return this.#dueMillis < Infinity
  }

  wakeAt(alarmMillis: number): void {
    if (alarmMillis >= this.#dueMillis) return
    this.#dueMillis = alarmMillis
    this.#loop?.wake()
  }

  /** Runs until interrupted. */
  get run(): Effect.Effect<never> {
    return withWatchLoop(this.#tenant, (loop) => {
      this.#loop = loop
      const gate = new PollGate(this.#tenant)
      const step = Effect.flatMap(Clock.currentTimeMillis, (now) => {
        const isPoll = Math.abs(now - this.#readMillis) >= READ_INTERVAL_MILLIS
        if (isPoll && !gate.tryPoll(READ_INTERVAL_MILLIS)) this.#readMillis = now
        const pollMillis = READ_INTERVAL_MILLIS - Math.abs(now - this.#readMillis)
        if (this.#dueMillis > now && pollMillis > 0) {
          loop.wakeAfter(this.#dueMillis - now)
          loop.pollAfter(pollMillis, Math.abs(now - this.#readMillis))
          return Effect.void
        }
        this.#dueMillis = Infinity
        this.#readMillis = now
        return Effect.onError(this.#fireDue(), () => Effect.sync(() => this.#dueMillis = 0))
      })
      return backgroundLoop({ component: "hosts", name: `${this.#definition.name}: firing alarms` }, loop.iterate(step))
    })
  }

  #fireDue() {
    return Effect.flatMap(transact(this.#tenant, readAlarms(this.#indexes)), ({ dueKeys, firstMillis }) => {
      this.wakeAt(firstMillis)
      const batches = Array.chunksOf(dueKeys, ALARMS_PER_TRANSACTION)
      const fire = (keys: ReadonlyArray<Uint8Array>) =>
        transact(this.#tenant, fireDueAlarms(this.#tenant, this.#definition, this.#indexes, keys))
      return Effect.forEach(batches, fire, { concurrency: ALARM_CONCURRENCY, discard: true })
    })
  }
}

/** Reads the time of the earliest alarm and the keys of the due alarms. */
const readAlarms = Effect.fnUntraced(function*(indexes: IndexKeys) {
  const tx = yield* CurrentAttempt
  const alarms = Alarms.of(indexes)
  const [first] = yield* alarms.range(tx, { limit: 1, snapshot: true })
  const firstMillis = first === undefined ? Infinity : dueMillisOf(first)
  if (first === undefined || firstMillis > tx.timeMillis) return { firstMillis, dueKeys: [] }
  // A malformed alarm key counts as due but can sort anywhere in the index.
  const dueEnd = alarms.pack([Math.floor(tx.timeMillis) + 1])
  const end = Tuple.compareBytes(first.rawKey, dueEnd) < 0 ? dueEnd : undefined
  const rows = yield* alarms.range(tx, { begin: first.rawKey, end, limit: MAX_ALARMS_PER_READ, snapshot: true })
  return { firstMillis, dueKeys: rows.filter((row) => dueMillisOf(row) <= tx.timeMillis).map((row) => row.rawKey) }
})
