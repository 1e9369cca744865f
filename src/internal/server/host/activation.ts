/**
 * An activation is a host's in-memory record of one server: its scheduling status, its last ready marker and its cached
 * state. Invariant numbers refer to `host.ts`.
 */
import type * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import type { ConsumerState } from "../consumer/consumerState.ts"
import type { ServerInstance } from "../dispatch/instance.ts"

type ActivationStatus = "queued" | "running" | "suspended" | "idle"

/** The host's record of a server that has work on this host or whose state is cached here. */
export interface Activation {
  readonly id: string
  readonly tuid: Tuple.Tuple
  status: ActivationStatus
  /** The most recently seen value of the server's ready marker. */
  readyMarker: string
  /** True if a new ready marker arrived during the current turn (invariant 3). */
  wasNotified: boolean
  /** Number of locked sections and direct messages in progress. They prevent passivation (invariant 6). */
  pinCount: number
  /** True during a locked section or the backoff after a crash. A blocked activation is not scheduled (invariant 7). */
  isBlocked: boolean
  /** True if the last turn crashed. */
  hasCrashed: boolean
  resident: ResidentServer | undefined
}

/** The server instance and scheduling state that are cached between turns. */
export interface ResidentServer {
  readonly server: ServerInstance
  readonly consumer: ConsumerState
  /** Advances the restart schedule after a crash. A successful turn resets it to `undefined`. */
  restartStep: ((input: unknown) => Effect.Effect<unknown, unknown>) | undefined
  /** Like `restartStep`, but for crashes of locked handlers. It is reset when a locked section completes. */
  lockRestartStep: ((input: unknown) => Effect.Effect<unknown, unknown>) | undefined
  /** Delay before the next retry if the stored state is unreadable. It doubles with each failure. */
  unreadablePauseMillis: number
  lastUsedMillis: number
}

export const makeActivation = (id: string, tuid: Tuple.Tuple, status: ActivationStatus): Activation => ({
  id,
  tuid,
  status,
  readyMarker: "",
  wasNotified: false,
  pinCount: 0,
  isBlocked: false,
  hasCrashed: false,
  resident: undefined
})

/** Returns whether the activation has work in progress that prevents its passivation (invariant 6). */
export const isInUse = ({ pinCount, resident }: Activation): boolean =>
  pinCount > 0 || resident?.server.inFlight.isIdle === false
