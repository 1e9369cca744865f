/**
 * What a consumer or host remembers about a server from one batch of queued messages (`batch.ts`) to the next, and the
 * result by which a batch says what to do next. None of it is stored. A ready marker is the key that tells hosts that a
 * server has work.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import type { SharedClass } from "../../../base/scheduling/workClass.ts"
import { capSleep, type ChangeTimer } from "../../../base/time/clock.ts"
import type * as Queue from "../../../queue/queue.ts"
import type { WatchLoop } from "../../../store/watches/watchLoop.ts"
import type { NewDeadLetter } from "../deadLetters/requeue.ts"
import type { DecodeFailure } from "../handlers/invoke.ts"
import type { ServerInstance } from "../instance/instance.ts"
import type { LimitPermit } from "../instance/limit.ts"
import { MAX_BATCH_MESSAGES } from "../pipeline/batchSize.ts"
import { type AcquiredLock, type AppliedMessage, BatchProgress } from "../pipeline/model.ts"

/** The result of a batch transaction. */
export type BatchResult =
  /** There is no work until a watch fires or `dueMillis` have elapsed. */
  | {
    readonly _tag: "Idle"
    readonly dueMillis: number
    /** The decode failure, if an undecodable message blocks the queue. */
    readonly undecodable?: DecodeFailure
  }
  /**
   * The queue of a hosted server is empty. `isReadyMarkerCleared` is true if the server no longer has a ready marker.
   */
  | { readonly _tag: "Empty"; readonly isReadyMarkerCleared: boolean }
  /** The message at the head of the queue may acquire the lock, and the host is at `maxLocked`. */
  | { readonly _tag: "NoLockPermit" }
  /**
   * No handler ran, for example because the transaction fired timers or broke a lock. The next batch can start
   * immediately.
   */
  | { readonly _tag: "Continue"; readonly deadLetter: NewDeadLetter | undefined }
  | { readonly _tag: "Killed" }
  | {
    readonly _tag: "Processed"
    readonly applied: ReadonlyArray<AppliedMessage>
    readonly acquired: AcquiredLock | undefined
    /** True if the batch took every queued message. */
    readonly isDrained: boolean
    /** True if the server has no more work and no longer has a ready marker. */
    readonly isReadyMarkerCleared: boolean
  }

/** The result of a batch that ran no handler and wrote no dead letter. */
export const CONTINUE: BatchResult = { _tag: "Continue", deadLetter: undefined }

/** A consumer's wait for an undecodable message. Times are monotonic. */
export interface UndecodableWait {
  readonly itemId: string
  readonly firstSeenMillis: number
  isLogged: boolean
}

/** The mutable state that a consumer or host carries from one batch of a server to the next. */
export class ConsumerState extends BatchProgress {
  /** Maximum number of messages in the next batch. */
  batchLimit: number
  /** The scheduling class of the next batch, which decides its share of the CPU and the store. */
  workClass: SharedClass = "background"
  /** Whether a batch that reaches the end of a hosted server's queue may clear the ready marker. */
  mayClearReadyMarker = true
  /** The permit to acquire before handling a message that may lock. Only hosts limit the number of locks. */
  lockPermit: LimitPermit | undefined = undefined
  /** Time at which this consumer last rescheduled timers that were set under a skewed clock. */
  rescheduledMillis = -Infinity
  /** The time at which the next timer is due, and the time of the last timer check. */
  timers: { readonly dueMillis: number; readonly checkedMillis: number }
  /** Whether the latest committed batch fired timers. Waiting messages then go first in the next batch. */
  hasFiredTimers = false
  /**
   * The messages of the current transaction attempt. The array is empty until handling starts, so that a failure before
   * that point is not attributed to a message.
   */
  items: ReadonlyArray<Queue.Item> = []
  /** Time of the last measurement of the queue length. */
  queueMeasuredMillis: number
  /** The wait for the undecodable message at the head of the queue. */
  undecodableWait: UndecodableWait | undefined = undefined
  /** Tracks the server's current lock. It is created when this consumer first finds the server locked. */
  lockTimer: ChangeTimer | undefined = undefined
  /** Whether the previous turn failed through the store's fault. The owner of a lock could then not release it either. */
  hasStoreFailed = false
  /** The loop in which a started server waits. A host watches its notification log instead. */
  readonly watchLoop: WatchLoop | undefined

  /**
   * For a hosted server, the first timer check and the first queue length measurement are postponed: its host wakes it
   * for due timers, and only queues that stay busy are measured. A server that is activated for one message therefore
   * skips those reads.
   */
  constructor(server: ServerInstance, nowMillis: number, watchLoop?: WatchLoop) {
    super()
    this.batchLimit = maxBatchSize(server)
    this.timers = { dueMillis: server.runsOnHostOrGuest ? Infinity : 0, checkedMillis: nowMillis }
    this.queueMeasuredMillis = nowMillis
    this.watchLoop = watchLoop
  }

  /**
   * Drops the invoker, which refers to its transaction and would keep an evicted state in memory while the server
   * waits.
   */
  releaseAttempt(): void {
    this.invoker = undefined
    this.input = undefined
  }
}

/** Returns the time until the next timer, limited by `capSleep`, or `Infinity` if there is no timer. */
export const millisUntilNextTimer = (
  { context }: ServerInstance,
  { timers }: ConsumerState,
  nowMillis: number
): number =>
  timers.dueMillis === Infinity
    ? Infinity
    : capSleep(Context.get(context, Clock.Clock), Math.max(1, timers.dueMillis - nowMillis))

const maxBatchSize = ({ options }: ServerInstance): number => options.isAdaptive ? MAX_BATCH_MESSAGES : options.consumeK
