/**
 * A server instance: the in-memory state of one server that runs in this process, and the functions that load and save
 * its stored state.
 *
 * Owner: `consumer/start.ts` or a host creates the instance, and it stops when their scope closes. The consumer fiber,
 * inline calls and out-of-band messages share it.
 *
 * 1. `cache` holds the state as it would be decoded from the store, with its version. It is used only if the stored
 *    header still has that version. A version is unique to the transaction attempt that wrote it, so a cache entry
 *    whose commit failed never matches.
 * 2. Transactions that run handlers hold `permit`, so they run one at a time in this process (`permit.ts`).
 * 3. `ended` completes once. After that, no message is dequeued and no call of this handle keeps waiting.
 *    `graceExpired` completes when the shutdown grace period is over, and application code that is still running is
 *    then interrupted (`consumer/shutdown.ts`).
 */
import type * as Cause from "effect/Cause"
import type * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Result from "effect/Result"
import type { BackendError } from "../../../BackendError.ts"
import * as StateCodec from "../../../StateCodec.ts"
import type { Transaction } from "../../../Transaction.ts"
import { formatThrownMessage } from "../../base/diagnostics/formatError.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { suspendEager } from "../../base/runtime/eager.ts"
import type { LinkedList } from "../../base/runtime/linkedList.ts"
import { WaitGroup } from "../../base/runtime/waitGroup.ts"
import { logError } from "../../base/telemetry/logging.ts"
import type { Attempt } from "../../store/transaction/attempt.ts"
import { withAttempt } from "../../store/transaction/service.ts"
import type { StoreSlot } from "../../store/transaction/storeLoad.ts"
import { Occupancy } from "../client/occupancy.ts"
import type { ClientTarget } from "../client/target.ts"
import { ServerKilled, ServerStopped } from "../definition/errors.ts"
import type { Behaviour, Options, SideEffectHandlers } from "../definition/model.ts"
import { Catalogs } from "../indexes/storage.ts"
import { getServerMetrics, type ServerMetrics } from "../metrics.ts"
import { type PackedState, toRetained } from "../state/packedState.ts"
import * as Header from "../storage/header.ts"
import { serverIdentity } from "../storage/layout.ts"
import { clearingLoadFailure, loadFailureKey, recordLoadFailure } from "../storage/loadFailure.ts"
import {
  addToList,
  decodeError,
  decodeHeader,
  firstStateRows,
  isLikelySplit,
  OutdatedState,
  readState,
  splitStates
} from "../storage/state.ts"
import { hasStateRows, type PreviousState, writeHeader, writeState } from "../storage/stateWrite.ts"
import { decodeTuid } from "../storage/tuid.ts"
import { resetGauges } from "./gauges.ts"
import { LARGE_STATE_BYTES, reportLargeState } from "./largeStates.ts"
import type { Limit } from "./limit.ts"
import { Permit } from "./permit.ts"
import type { PureRunner } from "./purity.ts"
import { ENTRY_BYTES, type StateEntry } from "./stateEntry.ts"

type Stored = StateCodec.Stored<unknown>

/** The state shared by the parts of a running server. */
export interface ServerInstance extends ClientTarget, ShutdownSignal {
  /** The definition name and the tuid, formatted for logs. */
  readonly name: string
  readonly behaviour: Behaviour
  readonly effects: SideEffectHandlers
  readonly options: Omit<Options, "tuid">
  /** The tuid that application code receives, or an `UnreadableState` if `keys.tuid` does not decode. No handler runs then. */
  readonly tuid: unknown
  readonly codec: StateCodec.StateCodec<unknown>
  /**
   * The running work: the consumer and direct messages. Shutdown waits for this group and not for scoped fibers, because
   * the wait must be bounded, and because a fiber may close its scope before it first suspends and is attached to it.
   */
  readonly inFlight: WaitGroup
  readonly permit: Permit
  /** The slot for which a turn waits while it holds `permit`. A caller who waits behind that turn raises it. */
  waitingTurn: StoreSlot | undefined
  /** True if the queue had messages or the server was locked when this process last looked. Calls are then enqueued. */
  hasBacklog: boolean
  /** `undefined` without a `maxQueueLength`. */
  readonly occupancy: Occupancy | undefined
  /** The context in which the server was started, used for metrics. */
  readonly context: Context.Context<never>
  /** Whether a host or a guest runs this instance. */
  readonly isHosted: boolean
  /** The services of the host that runs this instance, if any. */
  readonly host?: HostServices | undefined
  readonly metrics: ServerMetrics
  readonly graceExpired: Deferred.Deferred<void>
  /** Whether the shutdown grace period has begun. */
  isClosing: boolean
  cache: SavedState | undefined
  /** Accounts for `cache`. A callee has none, because its state moves to `transactional/stateCache.ts`. */
  cacheEntry: StateEntry<any> | undefined
  /** True if another process had changed the state when it was last loaded. */
  isCacheContended: boolean
  /** False once a load has looked for the server's recorded load failure. Only the servers of a host do that. */
  mayHaveLoadFailure: boolean
  /** The latest message whose state was too slow to encode, and how often it was (`pipeline/slowEncoding.ts`). */
  slowEncoding: { readonly id: string; readonly attempts: number } | undefined
  /** The causes of the messages whose handlers must not run again (`recovery/impureMessages.ts`). */
  impureMessages: Map<string, Cause.Cause<unknown>> | undefined
  /** The earliest expiry of a started server's idempotency records, as far as its consumer knows. */
  nextExpiryMillis: number
  /** Wakes the consumer while it is idle. */
  wakeIdle: (() => void) | undefined
  /** Whether the consumer, which counts as in-flight work, is waiting for messages. */
  isConsumerIdle: boolean
}

/** Signals that a handle or a host has stopped, which ends the calls that wait on it. */
interface ShutdownSignal {
  readonly ended: Deferred.Deferred<StopInfo>
  /** The listeners of waiting calls. The list is created for the first call. */
  onEnd?: LinkedList<() => void> | undefined
}

/** Completes the signal and runs its listeners. Returns `false` if it was already completed. */
export const signalShutdown = (signal: ShutdownSignal, info: StopInfo): boolean => {
  if (!Deferred.doneUnsafe(signal.ended, Exit.succeed(info))) return false
  signal.onEnd?.values.forEach((listener) => listener())
  return true
}

/**
 * The services that a host provides to its servers. A waiting call is cancelled by the host's shutdown signal and not
 * by the server's. When a hosted server stops, the host activates it again, so the call can still get its reply.
 */
export interface HostServices extends ShutdownSignal {
  /** Whether the definition has a host with other code, to which a server can be delegated. */
  readonly hasOtherVersions: Effect.Effect<boolean>
  /** What the host knows about the recorded load failures of its definition. */
  readonly loadFailures: { readonly mayExist: boolean; onRecorded(): void }
  readonly lockLimit: Limit
  readonly actionLimit: Limit
}

/** The reason why a handle has stopped. */
export interface StopInfo {
  readonly reason: string
  readonly killed: boolean
}

/** The side-effect handlers of an instance that neither locks nor runs an action. */
export const NO_SIDE_EFFECTS: SideEffectHandlers = { actions: new Map(), locked: new Map(), deadLetter: undefined }

/** Creates a server instance. The instance of a `callTx` exists only for that call, and takes no other messages. */
export const make = (
  parts: Pick<ServerInstance, keyof ClientTarget | "behaviour" | "effects" | "options" | "context" | "host"> & {
    readonly isCallee?: boolean
    readonly isHosted?: boolean
  }
): ServerInstance => ({
  definition: parts.definition,
  behaviour: parts.behaviour,
  effects: parts.effects,
  options: parts.options,
  tenant: parts.tenant,
  tuid: Result.getOrElse(decodeTuid(parts.definition, parts.keys.tuid), toUnreadableTuid),
  keys: parts.keys,
  context: parts.context,
  isHosted: parts.isHosted === true,
  host: parts.host,
  name: `${parts.definition.name} ${parts.keys.tuidText}`,
  codec: StateCodec.make(parts.definition.state),
  inFlight: new WaitGroup(),
  permit: new Permit(),
  waitingTurn: undefined,
  hasBacklog: false,
  occupancy: parts.isCallee === true ? undefined : Occupancy.acquire(parts),
  onEnd: undefined,
  metrics: getServerMetrics(parts.definition.name),
  ended: Deferred.makeUnsafe<StopInfo>(),
  graceExpired: Deferred.makeUnsafe<void>(),
  isClosing: false,
  cache: undefined,
  cacheEntry: undefined,
  isCacheContended: false,
  mayHaveLoadFailure: true,
  slowEncoding: undefined,
  impureMessages: undefined,
  nextExpiryMillis: Infinity,
  isConsumerIdle: false,
  wakeIdle: undefined
})

const end = (server: ServerInstance, info: StopInfo): void => {
  if (!signalShutdown(server, info)) return
  server.cacheEntry?.remove()
  server.occupancy?.release(server)
  resetGauges(server)
  server.wakeIdle?.()
}

/** Stops a server's handle. Has no effect if the handle has already stopped. */
export const stop = (server: ServerInstance, reason: string): void => end(server, { reason, killed: false })

/** Stops the handle of a server that was killed. Has no effect if the handle has already stopped. */
export const stopKilled = (server: ServerInstance): void =>
  end(server, { reason: "the server was killed", killed: true })

const recordUnreadable = (server: ServerInstance, failure: UnreadableState): Effect.Effect<void> =>
  Effect.ensuring(recordLoadFailure(server, failure), Effect.sync(() => server.host?.loadFailures.onRecorded()))

/** Stops the handle of a server whose state cannot be read. No failed delivery attempt is recorded. */
export const stopUnreadable = (server: ServerInstance, failure: UnreadableState): Effect.Effect<void> =>
  logError(`${server.name}: stopping, because the state cannot be read`, failure.error).pipe(
    Effect.andThen(recordUnreadable(server, failure)),
    Effect.ensuring(Effect.sync(() => stop(server, formatThrownMessage(failure.error))))
  )

/** Records that a host cannot load a state, and makes the next load delete that record. */
export const reportUnreadable = (server: ServerInstance, failure: UnreadableState): Effect.Effect<void> => {
  server.mayHaveLoadFailure = true
  server.cache = undefined
  return recordUnreadable(server, failure)
}

/** Returns whether a server's handle has stopped. */
export const isEnded = (server: ServerInstance): boolean => Deferred.isDoneUnsafe(server.ended)

/** Returns the error for operations on a stopped handle. */
export const toStopError = (server: ServerInstance, info: StopInfo): ServerStopped | ServerKilled | BackendError => {
  if (info.killed) return new ServerKilled(serverIdentity(server))
  return server.tenant.recovery.finalError ?? new ServerStopped({ ...serverIdentity(server), reason: info.reason })
}

/** The failure for a stored state that cannot be read or migrated. It stops the server. */
export class UnreadableState {
  readonly _tag = "Unreadable"
  readonly error: StateCodec.StateError
  /** The version of the stored state, if it is known. */
  readonly version: string | undefined
  constructor(error: StateCodec.StateError, version?: string) {
    this.error = error
    this.version = version
  }
}

const toUnreadableTuid = (problem: string) => new UnreadableState(decodeError("SchemaMismatch", problem))

/** A server's header and state, as loaded in a transaction. */
export interface LoadedState extends PreviousState {
  /** Whether `init` has written. The state must then be stored, or the next message would repeat those writes. */
  hasInitWrites?: boolean
}

export const decodeHeaderOrUnreadable = (bytes: Uint8Array): Effect.Effect<Header.ServerHeader, UnreadableState> =>
  Effect.mapErrorEager(decodeHeader(bytes), (error) => new UnreadableState(error))

/** Returns the cached state if its version matches the header. */
const cachedState = ({ cache, options }: ServerInstance, header: Header.ServerHeader): LoadedState | undefined =>
  options.cache && cache?.version === header.version ? { header, state: cache.state, stored: cache.stored } : undefined

const mustCheckLoadFailure = ({ host, mayHaveLoadFailure }: ServerInstance): boolean =>
  mayHaveLoadFailure && host?.loadFailures.mayExist === true

/** Loads the state for a header from the cache, or else from the store. */
export const loadState = (
  server: ServerInstance,
  header: Header.ServerHeader
): Effect.Effect<LoadedState, UnreadableState, Transaction> => {
  const cached = cachedState(server, header)
  server.isCacheContended = cached === undefined && server.cache !== undefined
  const isLarge = (header.stateSize ?? 0) >= LARGE_STATE_BYTES
  const load = cached === undefined ? readAndCache(server, header, isLarge) : Effect.succeed(cached)
  // A large state can have been cached by an attempt that did not commit.
  if (cached !== undefined && !isLarge) return load
  if (!mustCheckLoadFailure(server)) return load
  return withAttempt((tx) => {
    tx.onCommit.push(() => {
      server.mayHaveLoadFailure = false
    })
    const reads = cached === undefined ? prefetchStoredState(server, tx) : prefetchState(server, tx)
    return Effect.flatMapEager(reads, () => clearingLoadFailure(tx, server.keys, load))
  })
}

/** Reads the state. A large state is cached at once, so that a transaction that fails does not cause another load. */
const readAndCache = (
  server: ServerInstance,
  header: Header.ServerHeader,
  isLarge: boolean
): Effect.Effect<LoadedState, UnreadableState, Transaction> =>
  withAttempt((tx) =>
    Effect.mapBoth(readState(server.definition, server.keys, header, "write"), {
      onSuccess: (read) => {
        if (isLarge && server.options.cache && !tx.hasSpeculated) setCache(server, { version: header.version, ...read })
        return { header, ...read }
      },
      onFailure: (error) => new UnreadableState(error, header.version)
    })
  )

/** Starts reading the state together with the header, unless the cached state is probably current. */
export const prefetchState = (server: ServerInstance, tx: Attempt): Effect.Effect<unknown> =>
  server.cache !== undefined && !server.isCacheContended ? Effect.void : prefetchStoredState(server, tx)

/**
 * Starts reading the rows of a split state, and a load failure that may be recorded. A server that is not cached may be
 * new, and then needs the catalog of indexes. On a sharded store, that key is read only once the server has proved new.
 */
export const prefetchStoredState = (server: ServerInstance, tx: Attempt): Effect.Effect<unknown> => {
  const { cache, definition, keys } = server
  const isSplit = cache === undefined ? isLikelySplit(tx, definition) : cache.packedState === undefined
  const readsCatalog = cache === undefined && tx.keyspace.backend.isSharded !== true
  return tx.prefetch(() => [
    ...isSplit ? [firstStateRows(keys)] : [],
    ...readsCatalog ? [Catalogs.prefixOf(keys.ref.indexes)] : [],
    ...mustCheckLoadFailure(server) ? [loadFailureKey(keys)] : []
  ])
}

/** Loads the state, or runs `init` if the server has no header. */
export const loadOrInit = (
  server: ServerInstance,
  tx: Attempt,
  runner: PureRunner,
  header: Header.ServerHeader | undefined
): Effect.Effect<LoadedState, UnreadableState, Transaction> => {
  if (header !== undefined) return loadState(server, header)
  if (tx.keyspace.backend.isSharded !== true) return runInit(server, tx, runner)
  // A read in the middle of the batch would start a look-ahead, which runs the handlers once more.
  const catalog = tx.prefetch(() => [Catalogs.prefixOf(server.keys.ref.indexes)])
  return Effect.flatMap(catalog, () => runInit(server, tx, runner))
}

/** The header fields, other than the versions, that a transaction can change. */
export type HeaderChange = Partial<Pick<Header.ServerHeader, "lock" | "hasIdempotencyRecords" | "indexes">>

/** A state and its version, as stored after a commit. */
export interface SavedState {
  readonly version: string
  readonly state: unknown
  readonly stored: Stored | OutdatedState | undefined
  /** What the header had. It only predicts reads, because a state can be split without getting a new version. */
  readonly packedState?: PackedState | undefined
}

/**
 * Writes a changed state under a new version. The state is cached at pre-commit, when it becomes visible to other
 * transactions of this process.
 *
 * A new server whose state is still the result of `init` is normally not stored. `mustCreate` stores it anyway, for a
 * transaction that writes other data for the server. A look-ahead only keeps the state, for a later `callTx`.
 */
export const save = (
  server: ServerInstance,
  tx: Attempt,
  loaded: LoadedState,
  state: unknown,
  change: HeaderChange | undefined,
  mustCreate: boolean
): Effect.Effect<SavedState, StateCodec.StateError | UnreadableState, Transaction> => {
  const keepsStoredState = loaded.state === state || tx.isLookAhead
  const createsServer = loaded.stored === undefined && mustCreate
  if (keepsStoredState && !createsServer) {
    const { packedState, version } = change === undefined
      ? loaded.header
      : writeHeader(tx, server.keys, { ...loaded.header, ...change })
    return Effect.succeed(
      cacheOnPreCommit(server, tx, { version, state, stored: loaded.stored, packedState: toRetained(packedState) })
    )
  }
  const { definition, keys } = server
  const written = Effect.mapErrorEager(writeState(server, tx, loaded, state), (error) => onWriteError(server, error))
  return Effect.mapEager(written, ({ packedState, stored }) => {
    const version = Bytes.toLatin1(tx.attemptId)
    const stateVersion = Header.latestStateVersion(definition)
    if (loaded.stored === undefined) addToList(tx, keys)
    if (stored.size >= LARGE_STATE_BYTES) reportLargeState(server, tx, stored.size, loaded.header.stateSize ?? 0)
    const stateSize = stored.size
    const header = writeHeader(tx, keys, { ...loaded.header, ...change, version, stateVersion, stateSize, packedState })
    if (!hasStateRows(loaded) && header.packedState === undefined) splitStates.record(tx, definition, "needed")
    return cacheOnPreCommit(server, tx, {
      version,
      state: stored.value,
      stored,
      packedState: toRetained(header.packedState)
    })
  })
}

/**
 * Returns a function that normalizes the state between two messages of a batch. The function returns the value that
 * would be read back if the state were committed, so batching does not change what handlers see. It returns `undefined`
 * for a state that does not match the schema.
 */
export const makeStateNormalizer = (
  { codec, keys }: ServerInstance,
  loaded: LoadedState
): (state: unknown) => Pick<Stored, "value" | "size"> | undefined => {
  let stored: Stored | undefined = loaded.stored instanceof OutdatedState ? loaded.stored.draft : loaded.stored
  return (state) => {
    if (Object.is(state, loaded.state)) return { value: state, size: loaded.header.stateSize ?? 0 }
    const next = codec.preview(keys.state, stored, state)
    stored = next ?? stored
    return next
  }
}

/**
 * A mismatch can mean that the cached state was mutated in place. The cache is then dropped, because every later write would
 * fail in the same way. No message is at fault if the result of a migration cannot be stored, so the server stops.
 */
const onWriteError = (server: ServerInstance, error: StateCodec.StateError) => {
  if (error.reason === "SchemaMismatch") server.cache = undefined
  return error.reason === "MigrationFailed" || error.operation === "decode" ? new UnreadableState(error) : error
}

/** Runs `init` for a server that has no state, such as a hosted server on its first message. */
const runInit = (
  server: ServerInstance,
  tx: Attempt,
  runner: PureRunner
): Effect.Effect<LoadedState, never> => {
  const { writeCount } = tx
  splitStates.record(tx, server.definition, "unneeded")
  const init = runner.run("init", suspendEager(() => server.behaviour.init({ tuid: server.tuid })))
  return Effect.map(Effect.orDie(init), ({ state }) => {
    const header = Header.initialHeader(server.definition)
    const normalized = server.codec.preview(server.keys.state, undefined, state)
    const hasInitWrites = tx.writeCount > writeCount
    return { header, state: normalized === undefined ? state : normalized.value, stored: undefined, hasInitWrites }
  })
}

/** Counts the cached state, and the activation of a hosted server, in the process's budget. That can evict them. */
export const recordCacheUse = (server: ServerInstance): void => {
  if (!isEnded(server)) {
    server.cacheEntry?.useState(server.cache, server.isHosted ? ENTRY_BYTES + server.keys.cachedBytes : 0)
  }
}

const setCache = (server: ServerInstance, saved: SavedState): void => {
  server.cache = saved
  recordCacheUse(server)
}

export const dropCache = (server: ServerInstance): void => {
  server.cache = undefined
}

const cacheOnPreCommit = (server: ServerInstance, tx: Attempt, saved: SavedState): SavedState => {
  if (server.options.cache && saved.stored !== undefined) tx.onPreCommitted.push(() => setCache(server, saved))
  return saved
}
