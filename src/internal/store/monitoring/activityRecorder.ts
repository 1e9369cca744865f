/**
 * Counts what a tenant layer does, such as handled messages and failed jobs, for `Admin.tenants.activity`. The counts
 * accumulate in memory, so that they cost no write per message. They are then added to the _roll-ups_: stored rows that
 * sum up all processes for one interval (`activityRows.ts`).
 *
 * Owner: the tenant layer. Closing its scope writes the remaining values, and waits for that for a limited time.
 *
 * 1. The first value starts a period. It is written `PERIOD_MILLIS` later, as the activity of the minute in which it
 *    began. A layer without activity therefore has no timer and writes nothing.
 * 2. At most one write runs at a time, and no other work waits for it. If it fails, its values are dropped.
 * 3. A period has at most `MAX_SUBJECTS` definitions and as many job types. Others count only for the whole tenant.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import type * as Tuple from "../../../Tuple.ts"
import { runForkClean } from "../../base/platform/asyncContext.ts"
import { optionalReference } from "../../base/runtime/optionalReference.ts"
import { logDebug } from "../../base/telemetry/logging.ts"
import { EXACT_RESOLUTION, setSharedTimeout } from "../../base/time/sharedTimers.ts"
import type { Keyspace } from "../transaction/attempt/attempt.ts"
import { withAttempt } from "../transaction/attempt/service.ts"
import { transact } from "../transaction/retries/retryLoop.ts"
import type { TransactionTarget } from "../transaction/retries/transactionState.ts"
import { storeTimeMillis } from "../transaction/time/storeTime.ts"
import { awaitStoreDuringShutdown } from "../transaction/time/storeWaits.ts"
import {
  accumulate,
  accumulateAll,
  type ActivitySubject,
  emptyValues,
  type Field,
  type Values,
  writeActivity
} from "./activityRows.ts"

const PERIOD_MILLIS = 15_000

const MAX_SUBJECTS = 200

type Kind = "server" | "job"

interface Period extends Record<Kind, Map<string, readonly [ActivitySubject, Values]>> {
  readonly startMillis: number
  /** The values of the subjects beyond `MAX_SUBJECTS`. */
  readonly others: Values
  /** For each definition, how many of the messages that were handled in the period had been sent before it. */
  readonly waited: Map<string, number>
  readonly cancelTimer: () => void
}

export const CurrentActivityRecorder = optionalReference<ActivityRecorder>("tenant/ActivityRecorder")

/** Records a value of a definition or a job type. `mapKey` identifies a `name` that may not be a string. */
export const recordActivity = (
  { services }: Keyspace,
  kind: Kind,
  name: Tuple.Element,
  field: Field,
  value: number,
  mapKey = name as string
): void => {
  if (!(value >= 1 && value <= Number.MAX_SAFE_INTEGER)) return
  const values = Context.get(services, CurrentActivityRecorder)?.getValues(kind, name, mapKey)
  if (values !== undefined) accumulate(values, field, Math.floor(value))
}

export class ActivityRecorder {
  readonly #target: TransactionTarget
  readonly #context: Context.Context<never>
  #period: Period | undefined
  #writer: Fiber.Fiber<void> | undefined
  #isClosed = false

  constructor(target: TransactionTarget, context: Context.Context<never>) {
    this.#target = target
    this.#context = context
  }

  /** Returns a subject's values in the current period, or `undefined` if the layer has closed. */
  getValues(kind: Kind, name: Tuple.Element, mapKey: string): Values | undefined {
    if (this.#isClosed) return undefined
    this.#period ??= {
      startMillis: storeTimeMillis(this.#target.backend, Context.get(this.#context, Clock.Clock)),
      server: new Map(),
      job: new Map(),
      others: emptyValues(),
      waited: new Map(),
      cancelTimer: this.#startTimer()
    }
    const rows = this.#period[kind]
    const row = rows.get(mapKey)
    if (row !== undefined) return row[1]
    if (rows.size >= MAX_SUBJECTS) return this.#period.others
    const values = emptyValues()
    rows.set(mapKey, [[kind, name], values])
    return values
  }

  /** When the current period began, or `-Infinity` if there is none. */
  get periodStartMillis(): number {
    return this.#period?.startMillis ?? -Infinity
  }

  /** Counts handled messages that were sent before `periodStartMillis`. They were all queued then, so their sum is a backlog. */
  addWaited(definition: string, count: number): void {
    const values = this.getValues("server", definition, definition)
    if (values === undefined) return
    const { waited } = this.#period!
    const total = (waited.get(definition) ?? 0) + count
    waited.set(definition, total)
    accumulate(values, "maxQueueLength", total)
  }

  #startTimer(): () => void {
    const context = this.#context
    return setSharedTimeout(Context.get(context, Clock.Clock), context, PERIOD_MILLIS, EXACT_RESOLUTION, () => {
      const isWriting = this.#writer !== undefined && this.#writer.pollUnsafe() === undefined
      // Only one write runs at a time, so a slow one extends the period.
      if (isWriting) this.#period = { ...this.#period!, cancelTimer: this.#startTimer() }
      else this.#writer = runForkClean(context)(this.#endPeriod())
    })
  }

  /** Ends the current period, and returns the effect that writes it. */
  #endPeriod(): Effect.Effect<void> {
    const period = this.#period
    if (period === undefined) return Effect.void
    this.#period = undefined
    period.cancelTimer()
    const { job, others: total, server, startMillis } = period
    const rows = [...server.values(), ...job.values()]
    for (const [, values] of rows) accumulateAll(total, values)
    const body = withAttempt((tx) => writeActivity(tx, startMillis, [[["tenant"], total], ...rows]))
    return Effect.catchCause(
      transact(this.#target, body, { isPoll: true }),
      (cause) => logDebug("failed to store the tenant's activity", cause)
    )
  }

  close(): Effect.Effect<void> {
    this.#isClosed = true
    const writer = this.#writer?.pollUnsafe() === undefined ? this.#writer : undefined
    if (writer === undefined && this.#period === undefined) return Effect.void
    const writes = Effect.andThen(writer === undefined ? Effect.void : Fiber.await(writer), this.#endPeriod())
    return Effect.map(awaitStoreDuringShutdown(this.#target.backend, writes), () => writer?.interruptUnsafe())
  }
}
