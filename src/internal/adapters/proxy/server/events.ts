/**
 * Streams a server's event log to a remote client of the proxy. Stored events can contain private data, so a client
 * receives only what the application's `EventMapper` returns, encoded with the schema of the exposed events.
 *
 * A mapper that throws or returns an invalid value, and an event that cannot be decoded, are defects. They end the
 * stream after the events before them, so the client skips nothing.
 */
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import { formatArgument } from "../../../base/diagnostics/formatValue.ts"
import { hidingQuotedSecrets } from "../../../base/redaction/quotedSecrets.ts"
import type { EventEntry } from "../../../server/definition/declarations/events.ts"
import { isPeriodOver } from "../../../server/features/events/accessPeriod.ts"
import { makeEventReader } from "../../../server/features/events/read.ts"
import { LAST_EVENT_ID } from "../definition/events.ts"
import { asEffect, type Exposure } from "../definition/options.ts"
import type { IncomingRequest } from "./forward.ts"
import { type Batch, type Element, END, type OpenReader, toElement } from "./subscriptions.ts"

/**
 * Converts a stored event to the event that clients receive, or returns `undefined` to hide it. It can return an effect that
 * uses the services `R` of the authorization middleware.
 *
 * @stability unstable
 */
export type EventMapper<Event, Exposed, R = never> = (
  event: Event,
  entry: EventEntry<Event>
) => Exposed | undefined | Effect.Effect<Exposed | undefined, never, R>

/** Validates the option `events` of a handler layer. Throws a `TypeError` that begins with `subject`. */
export const checkEventMapper = (subject: string, events: unknown): EventMapper<unknown, unknown> | undefined => {
  if (events === undefined || Predicate.isFunction(events)) return events as EventMapper<unknown, unknown> | undefined
  throw new TypeError(`${subject}: events must be a function, not ${formatArgument(events)}`)
}

/**
 * Opens the log for one subscription, and returns the function that reads its next batch. The log's position moves only
 * when the subscription calls the batch's `accept`.
 *
 * A client resumes from the last cursor that it has received, so it sometimes gets a cursor without an event:
 *
 * - first, if it starts at the end of the log or asks for every cursor;
 * - last in a batch that ends with hidden events, because an earlier cursor would expire with those events.
 */
export const openEvents = (
  exposure: Exposure,
  { cursor, cursors: wantsEveryCursor, from }: IncomingRequest,
  mapEvent: EventMapper<unknown, unknown>
): OpenReader =>
  Effect.fnUntraced(function*(target) {
    const read = yield* makeEventReader(target, { cursor, from }, "proxy")
    const startsAtEnd = cursor === undefined && from === "end"
    let needsFirstCursor = wantsEveryCursor === true || startsAtEnd
    const acceptCursor = () => {
      needsFirstCursor = false
    }
    const expose = (entry: EventEntry<unknown>) =>
      Effect.map(
        hidingQuotedSecrets(
          Effect.suspend(() => asEffect("the function of events", mapEvent(entry.event, entry))),
          entry.event,
          "defects"
        ),
        (event): Element => ({
          ...event === undefined ? {} : toElement("the exposed event", exposure.event!, event),
          cursor: entry.cursor
        })
      ) as Effect.Effect<Element>
    return Effect.fnUntraced(function*(authorizedPeriod): Effect.fn.Return<Batch, unknown> {
      const { advance, changed, cursor, entries, period } = yield* Effect.catchTag(read, "UndecodableEvent", Effect.die)
      // Since the client was authorized, the server was deleted or has ended its subscriptions (`accessPeriod.ts`).
      if (authorizedPeriod !== undefined && isPeriodOver(authorizedPeriod, period!)) return END
      if (needsFirstCursor) return { period, elements: [{ cursor: cursor() }], accept: acceptCursor }
      const mapped: Array<Element> = []
      // The events before a failing one are sent first. The next read starts at that event, and fails.
      yield* Effect.forEach(entries, (entry) => Effect.map(expose(entry), (element) => mapped.push(element))).pipe(
        Effect.catchCauseIf(() => mapped.length > 0, () => Effect.void)
      )
      const elements = mapped.filter(({ json }, index) => json !== undefined || index === mapped.length - 1)
      return { period, elements, accept: () => advance(mapped.length), changed }
    })
  })

/** Returns the cursor of an HTTP request. A reconnecting `EventSource` repeats its URL, so the header takes precedence. */
export const cursorOfHttpRequest = (
  headers: IncomingRequest["headers"],
  query: { readonly cursor?: string | undefined } | undefined
): string | undefined => headers[LAST_EVENT_ID] || query?.cursor || undefined
