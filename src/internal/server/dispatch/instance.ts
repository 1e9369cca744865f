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
import { Arriving } from "../client/inFlightEnqueues.ts"
import { ServerKilled, ServerStopped } from "../definition/errors.ts"
import type { Behaviour, Definition, SideEffectHandlers, Options } from "../definition/model.ts"
import * as Header from "../storage/header.ts"
import { identityOf, type ServerKeys } from "../storage/layout.ts"
import { addToList, headOf, Outdated, readState, writeHead } from "../storage/state.ts"
import { atRest } from "./gauges.ts"
import { metricsOf, type ServerMetrics } from "./metrics.ts"
import type { PureRunner } from "./purity.ts"

type Stored = StateCodec.Stored<unknown>

/** What the parts of a running server share. */
export interface Server extends Ending {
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
  readonly inFlight: InFlight
  /** Where it has a consumer of its own, on a store across a network. */
  readonly arriving: Arriving | undefined
  /** What the server was started in: for its metrics. */
  readonly context: Context.Context<never>
  /** Whether a host runs it: any message makes it, and its entry says that it has something to do. */
  readonly isHosted: boolean
  /** What that host lends it. */
  readonly host?: Lent | undefined
  readonly metrics: ServerMetrics
  readonly expired: Deferred.Deferred<void>
  /** Whether the grace period has begun. */
  isClosing: boolean
  cache: Saved | undefined
  /** When the first key of a started server ends, as far as its consumer knows. */
  keysDueMillis: number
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
interface Ending {
  readonly ended: Deferred.Deferred<End>
  /** The calls that wait (3); made for the first one. */
  onEnd?: LinkedList<() => void> | undefined
}

/** Says that the end has come; whether that is news. */
export const tellEnd = (ending: Ending, why: End): boolean => {
  if (!Deferred.doneUnsafe(ending.ended, Exit.succeed(why))) return false
  ending.onEnd?.values.forEach((ended) => ended())
  return true
}

/** What a server has of its host. Calls wait until the host's end: a server that stops is loaded again for them. */
export interface Lent extends Ending {
  /** A place for the lock of an inline call, if one is free. */
  readonly sparePlace: () => LockPermit | undefined
}

/** Why a handle takes no messages any more. */
export interface End {
  readonly reason: string
  readonly killed: boolean
}

/**
 * What runs of a handle: its consumer, and messages past the queue. The scope waits for them itself, because it waits for
 * a bounded time, and a fiber belongs to a scope only when its first step has returned, which can be what closes it.
 */
class InFlight {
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
    Server,
    | "name"
    | "isHosted"
    | "codec"
    | "inFlight"
    | "arriving"
    | "onEnd"
    | "metrics"
    | "ended"
    | "expired"
    | "isClosing"
    | "cache"
    | "keysDueMillis"
    | "wakeIdle"
  >
): Server => ({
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
  inFlight: new InFlight(),
  arriving: parts.host === undefined && parts.tenant.backend.commitCanBeUnknown ? new Arriving() : undefined,
  onEnd: undefined,
  metrics: metricsOf(parts.definition.name),
  ended: Deferred.makeUnsafe<End>(),
  expired: Deferred.makeUnsafe<void>(),
  isClosing: false,
  cache: undefined,
  keysDueMillis: Infinity,
  wakeIdle: undefined
})

const end = (server: Server, why: End): void => {
  if (!tellEnd(server, why)) return
  atRest(server)
  server.wakeIdle?.()
}

/** Stops a server's handle, once (3). */
export const stop = (server: Server, reason: string): void => end(server, { reason, killed: false })

/** Ends a server's handle whose state is gone, once (3). */
export const gone = (server: Server): void => end(server, { reason: "the server was killed", killed: true })

/** Stops a server's handle whose state cannot be read: no message is to blame (rule R16). */
export const stopUnreadable = (server: Server, { error }: Unreadable): Effect.Effect<void> =>
  Effect.andThen(
    logError(`${server.name}: stops, because its state cannot be read`, error),
    Effect.sync(() => stop(server, formatThrownMessage(error)))
  )

/** Whether a server's handle has ended. */
export const isEnded = (server: Server): boolean => Deferred.isDoneUnsafe(server.ended)

/** The error of whoever meets the end of a handle. */
export const endError = (server: Server, end: End): ServerStopped | ServerKilled =>
  end.killed
    ? new ServerKilled(identityOf(server))
    : new ServerStopped({ ...identityOf(server), reason: end.reason })

/** The state of a server, which stops it when it cannot be read. */
export class Unreadable {
  readonly _tag = "Unreadable"
  readonly error: StateCodec.StateError
  constructor(error: StateCodec.StateError) {
    this.error = error
  }
}

/** The state of a server within a transaction, and its head. */
export interface Loaded {
  readonly head: Header.Head
  readonly state: unknown
  /** Absent of a server that `init` has just made. */
  readonly stored: Stored | Outdated | undefined
}

/** The head of its bytes, for who runs the server. */
export const readableHead = (bytes: Uint8Array): Effect.Effect<Header.Head, Unreadable> =>
  Effect.mapErrorEager(headOf(bytes), (error) => new Unreadable(error))

/** The state that belongs to a head, if the cache has that version (1). */
export const cachedState = ({ cache, options }: Server, head: Header.Head): Loaded | undefined =>
  options.cache && cache?.version === head.version ? { head, state: cache.state, stored: cache.stored } : undefined

/** The state that belongs to a head, from the cache or the store. */
export const loadState = (
  server: Server,
  head: Header.Head
): Effect.Effect<Loaded, StateCodec.StateError, Transaction> => {
  const cached = cachedState(server, head)
  return cached === undefined
    ? Effect.map(readState(server.definition, server.keys, head), (read) => ({ head, ...read }))
    : Effect.succeed(cached)
}

/** The state that a message is handled on: that of `init` where there is no head. */
export const loadOrInit = (
  server: Server,
  runner: PureRunner,
  head: Header.Head | undefined
): Effect.Effect<Loaded, Unreadable, Transaction> =>
  head === undefined
    ? newborn(server, runner)
    : Effect.mapErrorEager(loadState(server, head), (error) => new Unreadable(error))

/** What a transaction changes of the head besides the version. */
export type HeadChange = Partial<Pick<Header.Head, "lock" | "isKeyed">>

/** A state as the store has it after a commit, and its version. */
export interface Saved {
  readonly version: string
  readonly state: unknown
  readonly stored: Stored | Outdated | undefined
}

/**
 * Writes a changed state with a new version, and caches it when others of this process can read it (1). A server that
 * `init` has just made is written when it is another than that, or when something of it is left (`isNeeded`).
 */
export const save = (
  server: Server,
  transaction: Attempt,
  loaded: Loaded,
  state: unknown,
  change?: HeadChange,
  isNeeded = change !== undefined
): Effect.Effect<Saved, StateCodec.StateError | Unreadable, Transaction> => {
  if (loaded.state === state && (loaded.stored !== undefined || !isNeeded)) {
    if (change !== undefined) writeHead(transaction, server.keys, { ...loaded.head, ...change })
    return Effect.succeed(
      cacheAt(server, transaction, { version: loaded.head.version, state, stored: loaded.stored })
    )
  }
  const { codec, definition, keys } = server
  const written: Effect.Effect<Stored, StateCodec.StateError | Unreadable, Transaction> =
    loaded.stored instanceof Outdated
      ? Effect.flatMap(
        codec.replace(keys.state, state),
        (stored) => stored === undefined ? Effect.fail(tooLarge(loaded.head, definition)) : Effect.succeed(stored)
      )
      : writeOver(server, transaction, loaded.stored, state)
  return Effect.mapEager(written, (stored) => {
    const version = Bytes.toText(transaction.attemptId)
    if (loaded.stored === undefined) addToList(transaction, keys)
    writeHead(transaction, keys, { ...loaded.head, ...change, version, stateVersion: Header.newest(definition) })
    return cacheAt(server, transaction, { version, state: stored.value, stored })
  })
}

/**
 * Returns a function that turns each state of a batch into what the next handler would read had it been committed, so
 * that batching does not change what handlers see. A state that does not fit is passed on, and `save` rejects it.
 */
export const storedView = ({ codec, keys }: Server, loaded: Loaded): (state: unknown) => unknown => {
  let stored = loaded.stored instanceof Outdated ? undefined : loaded.stored
  let latest = loaded.state
  return (state) => {
    const next = Object.is(state, latest) ? undefined : codec.preview(keys.state, stored, state)
    if (next === undefined) return state
    stored = next
    return latest = next.value
  }
}

/** A cached state that is found changed in place is forgotten: no later message could be written over it (1). */
const writeOver = (server: Server, transaction: Attempt, stored: Stored | undefined, state: unknown) => {
  const written = server.codec.writeIn(transaction, server.keys.state, stored, state)
  if (written._tag === "Failure" && written.failure.problem === CHANGED_IN_PLACE) server.cache = undefined
  return Effect.fromResult(written)
}

/** The first write of a state in its newest shape is more than a transaction takes: that is the fault of no message. */
const tooLarge = ({ stateVersion }: Header.Head, definition: Definition): Unreadable =>
  new Unreadable(
    new StateCodec.StateError({
      operation: "encode",
      field: "",
      problem:
        `it has version ${stateVersion}, and what changes with version ${Header.newest(definition)} does not fit one ` +
        "transaction: make a version between them that changes less"
    })
  )

/** The state that `init` gives a server that has none: of a hosted one, whose first message makes it. */
const newborn = (
  server: Server,
  runner: PureRunner
): Effect.Effect<Loaded, never> =>
  Effect.map(
    Effect.orDie(runner.run("init", suspendEager(() => server.behaviour.init({ tuid: server.tuid })))),
    ({ state }) => ({
      head: Header.first(server.definition),
      state: (server.codec.preview(server.keys.state, undefined, state) ?? { value: state }).value,
      stored: undefined
    })
  )

const cacheAt = (server: Server, transaction: Attempt, saved: Saved): Saved => {
  if (server.options.cache && saved.stored !== undefined) {
    transaction.onPreCommitted.push(() => {
      server.cache = saved
    })
  }
  return saved
}
