/**
 * Serves an event log. A client receives only the events that the application's function returns, and only what the
 * group's schema encodes. A function that throws or returns an invalid value, and an event that cannot be decoded, are
 * internal errors. They end the stream after the events before them, so the client skips nothing.
 */
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import * as Stream from "effect/Stream"
import { formatValue } from "../../diagnostics/formatValue.ts"
import { getCodec } from "../../encoding/codec.ts"
import type { EventEntry } from "../../server/definition/events.ts"
import { LAST_EVENT_ID } from "../definition/events.ts"
import type { Exposure } from "../definition/options.ts"
import type { IncomingRequest, ProxiedClient, Serving } from "./forward.ts"
import { subscribe } from "./subscriptions.ts"

/** Default time for which a request waits for the check of its cursor. */
const CURSOR_CHECK_TIMEOUT = "5 seconds"

/**
 * Converts a stored event to the event that clients receive, or returns `undefined` to hide it.
 *
 * @since 0.1.0
 * @category models
 */
export type EventMapper<Event, Exposed> = (event: Event, entry: EventEntry<Event>) => Exposed | undefined

/** Validates the option `events` of a handler layer. Throws a `TypeError` that begins with `subject`. */
export const checkEventMapper = (subject: string, events: unknown): EventMapper<unknown, unknown> | undefined => {
  if (events === undefined || Predicate.isFunction(events)) return events as EventMapper<unknown, unknown> | undefined
  throw new TypeError(`${subject}: events must be a function, not ${formatValue(events)}`)
}

/**
 * Rejects the request if its cursor is invalid or has expired. An `EventSource` gives up after an error status, but would
 * reconnect forever to a stream that fails. It must not give up during an outage, so the stream then does the check.
 */
const checkCursor = ({ events }: ProxiedClient, cursor: string, { timeout = CURSOR_CHECK_TIMEOUT }: Exposure) =>
  Stream.runHead(events({ cursor, follow: false })).pipe(
    Effect.catchTag(["UndecodableEvent", "BackendError"], () => Effect.void),
    Effect.timeoutOption(timeout)
  )

/** Subscribes to an event log. `toElement` creates an element of the transport's stream. */
export const subscribeToEvents = (
  serving: Serving,
  exposure: Exposure,
  incoming: IncomingRequest,
  mapEvent: EventMapper<unknown, unknown>,
  toElement: (cursor: string, event: unknown) => unknown
) => {
  const { encode } = getCodec(exposure.event!)
  const expose = (entry: EventEntry<unknown>): ReadonlyArray<unknown> => {
    const event = mapEvent(entry.event, entry)
    if (event === undefined) return []
    const encoded = encode(event)
    if (Result.isSuccess(encoded)) return [toElement(entry.cursor, event)]
    const { field, problem } = encoded.failure
    throw new TypeError(`the exposed event does not match its schema${field && ` at "${field}"`}: ${problem}`)
  }
  const exposeAll = (entries: ReadonlyArray<EventEntry<unknown>>): Stream.Stream<unknown> => {
    const elements: Array<unknown> = []
    const result = Result.try(() => entries.forEach((entry) => elements.push(...expose(entry))))
    const exposed = Stream.fromArray(elements)
    return Result.isSuccess(result) ? exposed : Stream.concat(exposed, Stream.die(result.failure))
  }
  const { cursor } = incoming
  return subscribe(serving, exposure, incoming, (client) =>
    Effect.as(
      cursor === undefined ? Effect.void : checkCursor(client, cursor, exposure),
      client.events({ cursor }).pipe(
        Stream.catchTag("UndecodableEvent", Stream.die),
        Stream.chunks,
        Stream.flatMap(exposeAll)
      )
    ))
}

/** Returns the cursor of an HTTP request. A reconnecting `EventSource` repeats its URL, so the header takes precedence. */
export const cursorOfHttpRequest = (
  headers: IncomingRequest["headers"],
  query: { readonly cursor?: string | undefined } | undefined
): string | undefined => headers[LAST_EVENT_ID] || query?.cursor || undefined
