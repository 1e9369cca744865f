/**
 * What a host knows of a server: where it stands, what was heard of it, and what is kept of it between its turns. The numbers
 * are those of the host's invariants (`host.ts`).
 */
import type * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import type { ConsumerState } from "../consumer/batch.ts"
import type { ServerInstance } from "../dispatch/instance.ts"

type ActivationStatus = "queued" | "running" | "suspended" | "idle"

/** A server that has something to do here, or whose state is kept. */
export interface Activation {
  readonly id: string
  readonly tuid: Tuple.Tuple
  status: ActivationStatus
  /** The entry that was heard of last. */
  readyMarker: string
  /** Whether something was heard while it was at work (3). */
  wasNotified: boolean
  /** Locked sections and calls past the queue that are under way (6). */
  pinCount: number
  /** Whether its locked section runs, or the pause after a crash: nothing else can be done here (7). */
  isBlocked: boolean
  /** Whether its last turn, or its locked handler, crashed. */
  hasCrashed: boolean
  resident: ResidentServer | undefined
}

/** What is kept of a server between its turns. */
export interface ResidentServer {
  readonly server: ServerInstance
  readonly consumer: ConsumerState
  restartStep: ((input: unknown) => Effect.Effect<unknown, unknown>) | undefined
  /** The same after locked handlers that died; it starts over after one that lived. */
  lockRestartStep: ((input: unknown) => Effect.Effect<unknown, unknown>) | undefined
  unreadablePauseMillis: number
  lastUsedMillis: number
}

/** A server that is heard of for the first time. */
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

/** Whether something of it is under way that its state is kept for (6). */
export const isInUse = ({ pinCount, resident }: Activation): boolean => pinCount > 0 || resident?.server.inFlight.isIdle === false
