/**
 * One server as this process runs it: what its parts share.
 *
 * Owner: a start (`running/start.ts`) or a host makes it, and its scope ends it. The consumer fiber, inline calls and
 * priority messages use it.
 *
 * 1. `cache` is the state as a read of the store would give it, under the version that the store had with it. It is
 *    used only where the store still has that version. Versions are unique to the try that wrote them, so an entry
 *    whose commit failed is never met again (rule R17).
 * 2. Inline calls of this process go one after another, each from the moment it reads until
 *    later ones read what it wrote (`running/together.ts`).
 * 3. `ended` is done once; from then on no message is taken and no call of this handle waits. `expired` is done when the
 *    grace period after that is over: then nothing of a user's goes on (`running/closing.ts`).
 */
import type * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Latch from "effect/Latch"
import * as StateCodec from "../../../StateCodec.ts"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import { formatThrownMessage } from "../../diagnostics/formatError.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { suspendEager } from "../../runtime/eager.ts"
import type { LinkedList } from "../../runtime/linkedList.ts"
import { CHANGED_IN_PLACE } from "../../state/listDiff.ts"
import { logError } from "../../telemetry/logging.ts"
import type { TenantRuntime } from "../../tenant/service.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { InFlightEnqueues } from "../client/inFlightEnqueues.ts"
import { ServerKilled, ServerStopped } from "../definition/errors.ts"
import type { Behaviour, Definition, SideEffectHandlers, Options } from "../definition/model.ts"
import * as Header from "../storage/header.ts"
import { serverIdentity, type ServerKeys } from "../storage/layout.ts"
import { addToList, decodeHeader, OutdatedState, readState, writeHeader } from "../storage/state.ts"
import { resetGauges } from "./gauges.ts"
import { getServerMetrics, type ServerMetrics } from "./metrics.ts"
import type { PureRunner } from "./purity.ts"

type Stored = StateCodec.Stored<unknown>

/** What the parts of a running server share. */
export interface ServerInstance extends ShutdownSignal {
  readonly definition: Definition
  /** Its definition's name and its tuid, for people to read. */
  readonly name: string
  readonly behaviour: Behaviour
  readonly effects: SideEffectHandlers
  readonly options: Options
  readonly tenant: TenantRuntime
  readonly tuid: Tuple.Tuple
  readonly keys: ServerKeys
  readonly codec: StateCodec.StateCodec<unknown>
  readonly inFlight: InFlightWork
  /** Where it has a consumer of its own, on a store across a network. */
  readonly inFlightEnqueues: InFlightEnqueues | undefined
  /** What the server was started in: for its metrics. */
  readonly context: Context.Context<never>
  /** Whether a host runs it: any message makes it, and its entry says that it has something to do. */
  readonly isHosted: boolean
  /** What that host lends it. */
  readonly host?: HostServices | undefined
  readonly metrics: ServerMetrics
  readonly graceExpired: Deferred.Deferred<void>
  /** Whether the grace period has begun. */
  isClosing: boolean
  cache: SavedState | undefined
  /** When the first key of a started server ends, as far as its consumer knows. */
  nextExpiryMillis: number
  /** Ends the wait of a consumer that has nothing to do. */
  wakeIdle: (() => void) | undefined
}

/** A claim to one of a host's places for locked handlers. */
export interface LockPermit {
  /** Whether it has a place: one that it had, or one that was free. */
  readonly tryAcquire: () => boolean
  readonly release: () => void
}

/** What calls wait until: the end of a handle, or of a host. */
interface ShutdownSignal {
  readonly ended: Deferred.Deferred<StopInfo>
  /** The calls that wait (3); made for the first one. */
  onEnd?: LinkedList<() => void> | undefined
}

/** Says that the end has come; whether that is news. */
export const signalShutdown = (signal: ShutdownSignal, info: StopInfo): boolean => {
  if (!Deferred.doneUnsafe(signal.ended, Exit.succeed(info))) return false
  signal.onEnd?.values.forEach((listener) => listener())
  return true
}

/** What a server has of its host. Calls wait until the host's end: a server that stops is loaded again for them. */
export interface HostServices extends ShutdownSignal {
  /** A place for the lock of an inline call, if one is free. */
  readonly tryAcquireLockPermit: () => LockPermit | undefined
}

/** Why a handle takes no messages any more. */
export interface StopInfo {
  readonly reason: string
  readonly killed: boolean
}

/**
 * What runs of a handle: its consumer, and messages past the queue. The scope waits for them itself, because it waits for
 * a bounded time, and a fiber belongs to a scope only when its first step has returned, which can be what closes it.
 */
class InFlightWork {
  #count = 0
  readonly #idle = Latch.makeUnsafe(true)

  enter(): void {
    if (this.#count++ === 0) this.#idle.closeUnsafe()
  }

  leave(): void {
    if (--this.#count === 0) this.#idle.openUnsafe()
  }

  get isIdle(): boolean {
    return this.#count === 0
  }

  /** Ends when none runs. */
  get idle(): Effect.Effect<void> {
    return this.#idle.await
  }
}

/** A server from its parts. */
export const make = (
  parts: Omit<
    ServerInstance,
    | "name"
    | "isHosted"
    | "codec"
    | "inFlight"
    | "inFlightEnqueues"
    | "onEnd"
    | "metrics"
    | "ended"
    | "graceExpired"
    | "isClosing"
    | "cache"
    | "nextExpiryMillis"
    | "wakeIdle"
  >
): ServerInstance => ({
  definition: parts.definition,
  behaviour: parts.behaviour,
  effects: parts.effects,
  options: parts.options,
  tenant: parts.tenant,
  tuid: parts.tuid,
  keys: parts.keys,
  context: parts.context,
  isHosted: parts.host !== undefined,
  host: parts.host,
  name: `${parts.definition.name} ${parts.keys.tuidText}`,
  codec: StateCodec.make(parts.definition.state),
  inFlight: new InFlightWork(),
  inFlightEnqueues: parts.host === undefined && parts.tenant.backend.commitCanBeUnknown ? new InFlightEnqueues() : undefined,
  onEnd: undefined,
  metrics: getServerMetrics(parts.definition.name),
  ended: Deferred.makeUnsafe<StopInfo>(),
  graceExpired: Deferred.makeUnsafe<void>(),
  isClosing: false,
  cache: undefined,
  nextExpiryMillis: Infinity,
  wakeIdle: undefined
})

const end = (server: ServerInstance, info: StopInfo): void => {
  if (!signalShutdown(server, info)) return
  resetGauges(server)
  server.wakeIdle?.()
}

/** Stops a server's handle, once (3). */
export const stop = (server: ServerInstance, reason: string): void => end(server, { reason, killed: false })

/** Ends a server's handle whose state is gone, once (3). */
export const stopKilled = (server: ServerInstance): void => end(server, { reason: "the server was killed", killed: true })

/** Stops a server's handle whose state cannot be read: no message is to blame (rule R16). */
export const stopUnreadable = (server: ServerInstance, { error }: UnreadableState): Effect.Effect<void> =>
  Effect.andThen(
    logError(`${server.name}: stops, because its state cannot be read`, error),
    Effect.sync(() => stop(server, formatThrownMessage(error)))
  )

/** Whether a server's handle has ended. */
export const isEnded = (server: ServerInstance): boolean => Deferred.isDoneUnsafe(server.ended)

/** The error of whoever meets the end of a handle. */
export const toStopError = (server: ServerInstance, info: StopInfo): ServerStopped | ServerKilled =>
  info.killed
    ? new ServerKilled(serverIdentity(server))
    : new ServerStopped({ ...serverIdentity(server), reason: info.reason })

/** The state of a server, which stops it when it cannot be read. */
export class UnreadableState {
  readonly _tag = "Unreadable"
  readonly error: StateCodec.StateError
  constructor(error: StateCodec.StateError) {
    this.error = error
  }
}

/** The state of a server within a transaction, and its head. */
export interface LoadedState {
  readonly header: Header.ServerHeader
  readonly state: unknown
  /** Absent of a server that `init` has just made. */
  readonly stored: Stored | OutdatedState | undefined
}

/** The head of its bytes, for who runs the server. */
export const decodeHeaderOrUnreadable = (bytes: Uint8Array): Effect.Effect<Header.ServerHeader, UnreadableState> =>
  Effect.mapErrorEager(decodeHeader(bytes), (error) => new UnreadableState(error))

/** The state that belongs to a head, if the cache has that version (1). */
export const cachedState = ({ cache, options }: ServerInstance, header: Header.ServerHeader): LoadedState | undefined =>
  options.cache && cache?.version === header.version ? { header, state: cache.state, stored: cache.stored } : undefined

/** The state that belongs to a head, from the cache or the store. */
export const loadState = (
  server: ServerInstance,
  header: Header.ServerHeader
): Effect.Effect<LoadedState, StateCodec.StateError, Transaction> => {
  const cached = cachedState(server, header)
  return cached === undefined
    ? Effect.map(readState(server.definition, server.keys, header), (read) => ({ header, ...read }))
    : Effect.succeed(cached)
}

/** The state that a message is handled on: that of `init` where there is no head. */
export const loadOrInit = (
  server: ServerInstance,
  runner: PureRunner,
  header: Header.ServerHeader | undefined
): Effect.Effect<LoadedState, UnreadableState, Transaction> =>
  header === undefined
    ? runInit(server, runner)
    : Effect.mapErrorEager(loadState(server, header), (error) => new UnreadableState(error))

/** What a transaction changes of the head besides the version. */
export type HeaderChange = Partial<Pick<Header.ServerHeader, "lock" | "hasIdempotencyRecords">>

/** A state as the store has it after a commit, and its version. */
export interface SavedState {
  readonly version: string
  readonly state: unknown
  readonly stored: Stored | OutdatedState | undefined
}

/**
 * Writes a changed state with a new version, and caches it when others of this process can read it (1). A server that
 * `init` has just made is written when it is another than that, or when something of it is left (`isNeeded`).
 */
export const save = (
  server: ServerInstance,
  tx: Attempt,
  loaded: LoadedState,
  state: unknown,
  change?: HeaderChange,
  mustCreate = change !== undefined
): Effect.Effect<SavedState, StateCodec.StateError | UnreadableState, Transaction> => {
  if (loaded.state === state && (loaded.stored !== undefined || !mustCreate)) {
    if (change !== undefined) writeHeader(tx, server.keys, { ...loaded.header, ...change })
    return Effect.succeed(
      cacheOnPreCommit(server, tx, { version: loaded.header.version, state, stored: loaded.stored })
    )
  }
  const { codec, definition, keys } = server
  const written: Effect.Effect<Stored, StateCodec.StateError | UnreadableState, Transaction> =
    loaded.stored instanceof OutdatedState
      ? Effect.flatMap(
        codec.replace(keys.state, state),
        (stored) => stored === undefined ? Effect.fail(migrationTooLarge(loaded.header, definition)) : Effect.succeed(stored)
      )
      : writeState(server, tx, loaded.stored, state)
  return Effect.mapEager(written, (stored) => {
    const version = Bytes.toText(tx.attemptId)
    if (loaded.stored === undefined) addToList(tx, keys)
    writeHeader(tx, keys, { ...loaded.header, ...change, version, stateVersion: Header.latestStateVersion(definition) })
    return cacheOnPreCommit(server, tx, { version, state: stored.value, stored })
  })
}

/**
 * Returns a function that turns each state of a batch into what the next handler would read had it been committed, so
 * that batching does not change what handlers see. A state that does not fit is passed on, and `save` rejects it.
 */
export const makeStateNormalizer = ({ codec, keys }: ServerInstance, loaded: LoadedState): (state: unknown) => unknown => {
  let stored = loaded.stored instanceof OutdatedState ? undefined : loaded.stored
  let latest = loaded.state
  return (state) => {
    const next = Object.is(state, latest) ? undefined : codec.preview(keys.state, stored, state)
    if (next === undefined) return state
    stored = next
    return latest = next.value
  }
}

/** A cached state that is found changed in place is forgotten: no later message could be written over it (1). */
const writeState = (server: ServerInstance, tx: Attempt, stored: Stored | undefined, state: unknown) => {
  const written = server.codec.writeIn(tx, server.keys.state, stored, state)
  if (written._tag === "Failure" && written.failure.problem === CHANGED_IN_PLACE) server.cache = undefined
  return Effect.fromResult(written)
}

/** The first write of a state in its newest shape is more than a transaction takes: that is the fault of no message. */
const migrationTooLarge = ({ stateVersion }: Header.ServerHeader, definition: Definition): UnreadableState =>
  new UnreadableState(
    new StateCodec.StateError({
      operation: "encode",
      field: "",
      problem:
        `it has version ${stateVersion}, and what changes with version ${Header.latestStateVersion(definition)} does not fit one ` +
        "transaction: make a version between them that changes less"
    })
  )

/** The state that `init` gives a server that has none: of a hosted one, whose first message makes it. */
const runInit = (
  server: ServerInstance,
  runner: PureRunner
): Effect.Effect<LoadedState, never> =>
  Effect.map(
    Effect.orDie(runner.run("init", suspendEager(() => server.behaviour.init({ tuid: server.tuid })))),
    ({ state }) => ({
      header: Header.initialHeader(server.definition),
      state: (server.codec.preview(server.keys.state, undefined, state) ?? { value: state }).value,
      stored: undefined
    })
  )

const cacheOnPreCommit = (server: ServerInstance, tx: Attempt, saved: SavedState): SavedState => {
  if (server.options.cache && saved.stored !== undefined) {
    tx.onPreCommitted.push(() => {
      server.cache = saved
    })
  }
  return saved
}
