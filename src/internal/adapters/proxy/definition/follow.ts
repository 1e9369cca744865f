/**
 * Implements `DgenProxy.follow`, which subscribes again, with a backoff, when a subscription to a view or an event log
 * ends, falls silent or fails temporarily. A page thus sees one stream across outages and deployments. It runs in
 * browsers, and works with any of Effect's HTTP and RPC clients.
 *
 * A _view_ is a value computed from the state of a server (a durable actor), and only its latest value matters. An
 * _event log_ is the sequence of a server's events, and a _cursor_ is a position in it.
 *
 * Owner: the fiber that runs the stream. Each run has its own position.
 *
 * 1. A subscription counts as connected from its first element, because RPC has no other sign of success, and a captive
 *    portal answers with status 200. A view begins with its value, and a log with its cursor.
 * 2. The cursor moves with the update that carries its events, so a new subscription neither repeats nor skips one.
 */
import type { NonEmptyReadonlyArray } from "effect/Array"
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import type * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Equal from "effect/Equal"
import * as Predicate from "effect/Predicate"
import * as Random from "effect/Random"
import * as Schema from "effect/Schema"
import * as Stream from "effect/Stream"
import { catchIfPromise, notAnEffect } from "../../../base/diagnostics/unresolved.ts"
import { adviseOnMonths, durationToMillis } from "../../../base/options/timeInput.ts"
import { throwIfUnknownOption } from "../../../base/options/unknownOptions.ts"
import { getStatus } from "./errors.ts"

/**
 * The connection of a followed view or log. A subscription that is only renewed, as after its lifetime, stays `"connected"`.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface Connection {
  readonly status: "connecting" | "connected" | "reconnecting"
  /** While reconnecting, the failure of the latest attempt. It is `undefined` if that attempt just got no answer. */
  readonly error?: unknown
}

/**
 * An element of a followed view. It is complete, so a page needs only the latest one.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface ViewUpdate<out A> extends Connection {
  /** The latest value, which stays during an outage. It is `undefined` until the first one has arrived. */
  readonly value: A | undefined
}

/**
 * An element of a followed event log.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface EventsUpdate<out A> extends Connection {
  /** The events since the previous update. There may be none. */
  readonly events: ReadonlyArray<A>
  /** The position after these events, from which a later `follow` can resume. */
  readonly cursor: string | undefined
  /** Whether the cursor had expired, so that the stream has begun again. Discard the events of earlier updates. */
  readonly expired: boolean
}

/**
 * The options of `follow`. Only an event log has `cursor` and `from`.
 *
 * @stability unstable
 */
export interface FollowOptions {
  /** The cursor after which the events begin. */
  readonly cursor?: string | undefined
  /** Where the events begin without a cursor, and after it has expired. Default: `"start"`. */
  readonly from?: "start" | "end" | undefined
  /**
   * The silence after which a subscription is renewed, because its connection may have been dropped without notice. RPC over
   * a WebSocket detects that itself, and can use `Infinity`. Default: 1 minute.
   */
  readonly idleTimeout?: Duration.Input | undefined
}

/**
 * The fields that `follow` passes to its function, which adds them to the request for an event log.
 *
 * @stability unstable
 */
export type FollowStart = Pick<FollowOptions, "cursor" | "from"> & { readonly cursors: true }

/** An RPC client returns a stream, and an HTTP client an effect of one. */
export type Subscription<A, E, R, E2 = E, R2 = R> =
  | Stream.Stream<A, E, R>
  | Effect.Effect<Stream.Stream<A, E, R>, E2, R2>

/** An element of a log over RPC, or over HTTP. */
export type LogElement =
  | { readonly cursor: string; readonly event?: unknown }
  | { readonly id: string; readonly event: "message" | "cursor"; readonly data: unknown }

export type EventOf<Element> = Element extends { readonly cursor: string; readonly event?: infer A } ? A
  : Element extends { readonly event: "message"; readonly data: infer A } ? A
  : never

const TEMPORARY = ["StoreUnavailable", "InternalError", "TooManySubscriptions", "TimeoutError", "Retry"] as const

/**
 * The errors of `follow` for a subscription that fails with `E`: those after which it does not reconnect.
 *
 * @stability unstable
 * @since 0.1.0
 * @category errors
 */
export type FollowError<E> =
  | Exclude<E, { readonly _tag: typeof TEMPORARY[number] | "CursorExpired" }>
  | Schema.SchemaError

/** The longest delay before the first attempt to reconnect, and before any later one. */
const FIRST_DELAY_MILLIS = 250
const MAX_DELAY_MILLIS = 5_000

/** Returns the HTTP status of a transport's error, or the one that the class of a declared error has. */
const statusOf = (error: any): number | undefined => {
  const response = error?.reason?.response ?? error?.reason?.cause?.response
  if (response !== undefined) return response.status
  return Schema.isSchema(error?.constructor) ? getStatus(error.constructor.ast) : undefined
}

const isPermanent = (cause: Cause.Cause<unknown>): boolean => {
  const error = Cause.squash(cause)
  // An RPC client dies on data that it cannot decode. Its other defects and its interrupts come from the serving process.
  if (!Cause.hasFails(cause)) return Schema.isSchemaError(error)
  if (TEMPORARY.some((tag) => Predicate.isTagged(error, tag))) return false
  const status = statusOf(error)
  // A gateway can answer with any other status during a deployment, even with 404.
  if (Predicate.isTagged(error, "HttpClientError") || Predicate.isTagged(error, "RpcClientError")) {
    return status === 401 || status === 403
  }
  if (status === undefined) return true
  return status !== 429 && status < 500
}

/** What differs between a view and a log. */
interface Follower<Element, Update> {
  readonly subscribe: () => Subscription<Element, unknown, unknown>
  readonly receive: (elements: NonEmptyReadonlyArray<Element>) => Update
  /** Returns an update that has no new data. */
  readonly report: (connection: Connection) => Update
  /** Returns whether it has dealt with an error, so that the next subscription can succeed. */
  readonly recover?: (error: unknown) => boolean
}

const keepSubscribed = <Element, Update>(
  { receive, recover, report, subscribe }: Follower<Element, Update>,
  { idleTimeout = "1 minute" }: FollowOptions
): Stream.Stream<Update, unknown, unknown> => {
  if (!(durationToMillis(idleTimeout) > 0)) {
    throw new TypeError(`DgenProxy.follow: idleTimeout must be a positive duration${adviseOnMonths(idleTimeout)}`)
  }
  let delayMillis = FIRST_DELAY_MILLIS
  const backOff = Effect.fnUntraced(function*(startedAt: number) {
    // Success alone does not reset the delay, because a subscription can fail again right after its first element.
    if ((yield* Clock.currentTimeMillis) - startedAt > MAX_DELAY_MILLIS) delayMillis = FIRST_DELAY_MILLIS
    yield* Effect.sleep(yield* Random.nextBetween(delayMillis / 4, delayMillis))
    delayMillis = Math.min(MAX_DELAY_MILLIS, 2 * delayMillis)
  })
  const onFailure = (cause: Cause.Cause<unknown>): Stream.Stream<{ readonly error: unknown }, unknown> => {
    const error = Cause.squash(cause)
    if (recover?.(error)) return Stream.empty
    return isPermanent(cause) ? Stream.fail(error) : Stream.succeed({ error })
  }
  const attempt = (startedAt: number) => {
    const subscription = subscribe()
    if (catchIfPromise(subscription)) return Stream.die(notAnEffect(subscription))
    const elements = Effect.isEffect(subscription) ? Stream.unwrap(subscription) : subscription
    return (elements as Stream.Stream<Element, unknown, unknown>).pipe(
      Stream.timeout(idleTimeout),
      Stream.chunks,
      Stream.map((chunk) => ({ chunk })),
      Stream.orElseIfEmpty(() => Stream.succeed({ error: undefined })),
      Stream.catchCause(onFailure),
      Stream.map((result) => "chunk" in result ? receive(result.chunk) : report({ status: "reconnecting", ...result })),
      Stream.concat(Stream.fromEffectDrain(backOff(startedAt)))
    )
  }
  const attempts = Stream.flatMap(Stream.fromEffectRepeat(Clock.currentTimeMillis), attempt)
  return Stream.concat(Stream.succeed(report({ status: "connecting" })), attempts)
}

const followView = (subscription: Subscription<unknown, unknown, unknown>, options: FollowOptions) => {
  let value: unknown
  const updates = keepSubscribed<unknown, ViewUpdate<unknown>>({
    subscribe: () => subscription,
    receive: (values) => {
      value = values.at(-1)
      return { status: "connected", value }
    },
    report: (connection) => ({ ...connection, value })
  }, options)
  // A renewed subscription begins with the value that the previous one has sent.
  return Stream.changesWith(
    updates,
    (a, b) => a.status === b.status && a.error === b.error && Equal.equals(a.value, b.value)
  )
}

const isLogElement = (element: unknown): boolean => {
  if (Predicate.hasProperty(element, "cursor")) return true
  return Predicate.hasProperty(element, "id") && "event" in element
}

const eventsOf = (element: LogElement): ReadonlyArray<unknown> => {
  if ("id" in element) return element.event === "message" ? [element.data] : []
  return "event" in element ? [element.event] : []
}

const followEvents = (
  subscribe: (start: FollowStart) => Subscription<LogElement, unknown, unknown>,
  options: FollowOptions
) => {
  let { cursor } = options
  let expired = false
  return keepSubscribed<LogElement, EventsUpdate<unknown>>({
    subscribe: () => subscribe({ cursor, from: options.from, cursors: true }),
    receive: (elements) => {
      const last = elements.at(-1)!
      if (!isLogElement(last)) {
        throw new TypeError("DgenProxy.follow: pass the subscription of a view itself, not a function")
      }
      cursor = "id" in last ? last.id : last.cursor
      // An expiry is reported only now, so that a page keeps its content until it can be replaced.
      const update = { status: "connected", events: elements.flatMap(eventsOf), cursor, expired } as const
      expired = false
      return update
    },
    report: (connection) => ({ ...connection, events: [], cursor, expired: false }),
    recover: (error) => {
      // A cursor is also lost if the address now leads to another server, as after a change of the user.
      const isForeign = Predicate.isTagged(error, "InvalidOption") && cursor !== undefined
      const isCursorLost = isForeign || Predicate.isTagged(error, "CursorExpired") || statusOf(error) === 410
      if (!isCursorLost) return false
      cursor = undefined
      expired = true
      return true
    }
  }, options)
}

export const follow = (source: Parameters<typeof followEvents | typeof followView>[0], options: FollowOptions) =>
  Stream.suspend((): Stream.Stream<Connection, unknown, unknown> => {
    throwIfUnknownOption("DgenProxy.follow", options, ["cursor", "from", "idleTimeout"])
    return typeof source === "function" ? followEvents(source, options) : followView(source, options)
  })
