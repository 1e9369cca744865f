/**
 * An activation is a host's in-memory record of one server: its scheduling status, its last ready marker and its cached
 * state. A definition can have millions of servers, so a host keeps activations only for those that have work or were
 * used recently, and passivates (drops from memory) the others.
 *
 * The ready marker is the stored key that says that a server has work. A new value of it tells the host of new work.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import type * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { hash } from "../../queue/readyIndex.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import { ConsumerState } from "../core/consumer/consumerState.ts"
import { Supervisor } from "../core/consumer/supervisor.ts"
import type { ServerInstance } from "../core/instance/instance.ts"
import type { Behaviour, HostOptions, SideEffectHandlers } from "../definition/model/model.ts"

export interface HostConfig {
  readonly tenant: TenantRuntime
  readonly behaviour: Behaviour
  readonly effects: SideEffectHandlers
  readonly options: HostOptions
  readonly context: Context.Context<never>
}

/**
 * Time for which a server keeps its ready marker after other processes have sent it work twice within that time.
 * Clearing the marker would conflict with the next enqueue, which would also have to write it again.
 */
const KEEP_READY_MARKER_MILLIS = 1_000

/** That time is rounded down to a multiple of this, so that the turns that clear ready markers share round trips. */
const KEEP_STEP_MILLIS = 250

/**
 * A server is queued for a turn (one batch of messages with its side effects), running one, suspended until something
 * such as a lock or a delay ends, or idle without work.
 */
type ActivationStatus = "queued" | "running" | "suspended" | "idle"

interface Declined {
  /** The id of the message at the head of the queue when this host declined the server. */
  readonly itemId: string | undefined
  /** Number of consecutive earlier turns that declined that message. */
  readonly repeats: number
  /** Whether the server's own state has a newer version. */
  readonly isNewerState: boolean
}

interface Delegation {
  /** The hosts to ask if this host declines too. */
  readonly route: ReadonlyArray<string>
  /** Monotonic time after which this host stops running the server, even if messages remain. */
  readonly expiryMillis: number
}

/** The host's record of a server that has work on this host or whose state is cached here. */
export class Activation {
  readonly id: string
  readonly tuid: Tuple.Tuple
  /** The hash of the packed tuid, which determines the server's placement. */
  readonly hash: number
  status: ActivationStatus = "idle"
  /** The most recently seen value of the server's ready marker. */
  readyMarker = ""
  /** The wall-clock time until which a caller waits for a queued call, or 0. */
  awaitedUntilMillis = 0
  /** True if a new ready marker arrived during the current turn. */
  wasNotified = false
  /** True from a turn that finds the server locked until the first batch after that lock. */
  isAwaitingLock = false
  /** Set if this host declined the latest turn, because its code cannot decode the state or the next message. */
  declined: Declined | undefined = undefined
  /** Set while this host runs the server at the request of another host. */
  delegation: Delegation | undefined = undefined
  /** Monotonic time of the last notification from another process. */
  remoteWorkMillis = -Infinity
  /** Monotonic time until which turns leave the ready marker in place (`KEEP_READY_MARKER_MILLIS`). */
  keepReadyMarkerUntilMillis = -Infinity
  /** Number of inline calls and out-of-band messages in progress. They prevent passivation. */
  pinCount = 0
  /** Cancels the timer that ends a suspension. */
  cancelTimer: (() => void) | undefined = undefined
  server: ServerInstance | undefined = undefined
  resident: ResidentServer | undefined = undefined
  /** Monotonic time at which the activation last became idle. */
  lastUsedMillis = 0

  constructor(packed: Uint8Array, tuid: Tuple.Tuple) {
    this.id = Bytes.toLatin1(packed)
    this.tuid = tuid
    this.hash = hash(packed)
  }
}

/** What a server's turns share. It refers to the latest batch and its messages, so an idle activation has none. */
export interface ResidentServer {
  readonly server: ServerInstance
  readonly consumer: ConsumerState
  readonly supervisor: Supervisor
  /** Forks a turn. It is created for the first turn and reused. */
  forkTurn: (() => void) | undefined
}

export const makeResident = (server: ServerInstance): ResidentServer => {
  const consumer = new ConsumerState(server, Context.get(server.context, Clock.Clock).currentTimeMillisUnsafe())
  return { server, consumer, supervisor: new Supervisor(server, consumer), forkTurn: undefined }
}

/** Records a notification from another process, at the given monotonic time. */
export const recordRemoteWork = (activation: Activation, nowMillis: number): void => {
  const isBusy = nowMillis - activation.remoteWorkMillis < KEEP_READY_MARKER_MILLIS
  if (isBusy) {
    const roundedMillis = nowMillis - (nowMillis % KEEP_STEP_MILLIS)
    activation.keepReadyMarkerUntilMillis = roundedMillis + KEEP_READY_MARKER_MILLIS
  }
  activation.remoteWorkMillis = nowMillis
}

/** Returns whether the activation has work in progress that prevents its passivation. */
export const isInUse = ({ pinCount, server }: Activation): boolean => pinCount > 0 || server?.inFlight.isIdle === false
