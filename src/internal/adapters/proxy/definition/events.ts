/**
 * Declares the RPC procedure and the HTTP endpoint through which a remote client follows a server's event log. Each
 * element has a cursor, so that the client can resume after a disconnection. `../server/events.ts` serves them.
 */
import type * as HttpApiEndpoint from "effect/http-api/HttpApiEndpoint"
import type * as HttpApiSchema from "effect/http-api/HttpApiSchema"
import type * as Rpc from "effect/rpc/Rpc"
import type * as RpcMiddleware from "effect/rpc/RpcMiddleware"
import type * as RpcSchema from "effect/rpc/RpcSchema"
import * as Schema from "effect/Schema"
import { formatArgument } from "../../../base/diagnostics/formatValue.ts"
import type { PureSchema } from "../../../server/definition/declarations/protocol.ts"
import type { cursorExpired } from "./errors.ts"
import { eventErrors, type streamErrors } from "./errors.ts"
import type { ResolvedGroup } from "./options.ts"
import type { Read } from "./reads.ts"

/** The name of the procedure and of the endpoint. */
export const EVENTS = "events"

/** The header in which an `EventSource` sends the id of its last event when it reconnects. */
export const LAST_EVENT_ID = "last-event-id"

/**
 * The errors of a subscription to an event log.
 *
 * @stability unstable
 * @since 0.1.0
 * @category errors
 */
export type EventsError = typeof eventErrors[number]["Type"]

type Codec<A> = Schema.Codec<A, any, never, never>

/**
 * Where a stream starts. With `cursors: true`, its first element is the starting cursor, and every kind of client
 * receives the elements that only move the cursor.
 */
const start = {
  cursor: Schema.optional(Schema.String),
  from: Schema.optional(Schema.Literals(["start", "end"])),
  cursors: Schema.optional(Schema.Boolean)
}

/**
 * The procedure derived from a group's `events`, or `never` if the group has none. An element without an `event` only moves
 * the cursor.
 *
 * @stability unstable
 * @since 0.1.0
 * @category types
 */
export type EventsRpc<
  Name extends string,
  Event extends PureSchema,
  Address extends Schema.Top,
  Middleware extends RpcMiddleware.AnyService,
  Requires
> = [Event] extends [never] ? never : Rpc.Rpc<
  `${Name}.events`,
  Schema.Struct<{ readonly tuid: Address } & Readonly<typeof start>>,
  RpcSchema.Stream<
    Schema.Struct<{ readonly cursor: Schema.String; readonly event: Schema.optionalKey<Event> }>,
    Codec<EventsError>
  >,
  Schema.Never,
  Middleware,
  Requires
>

/**
 * The HTTP endpoint derived from a group's `events`, or `never` if the group has none. The `id` of a server-sent event
 * is its cursor. An event of the type `cursor` has no data, and only moves the cursor. The derived client receives it with
 * the query parameter `cursors: true`.
 *
 * @stability unstable
 * @since 0.1.0
 * @category types
 */
export type EventsEndpoint<Event extends PureSchema, Address extends Schema.Top, Middleware, Requires> = [Event] extends
  [never] ? never
  : HttpApiEndpoint.HttpApiEndpoint<
    "events",
    "GET",
    "/events/:tuid",
    Schema.Struct<{ readonly tuid: Address }>,
    Schema.Struct<Readonly<typeof start>>,
    never,
    never,
    HttpApiSchema.StreamSse<
      Codec<
        | { readonly id: string; readonly event: "message"; readonly data: Event["Type"] }
        | { readonly id: string; readonly event: "cursor"; readonly data: "" }
      >,
      Codec<typeof streamErrors[number]["Type"] | typeof cursorExpired["Type"]>
    >,
    Codec<EventsError>,
    Middleware,
    Requires
  >

/** Returns the subscription to a group's event log, or nothing if the group has no `events`. */
export const resolveEvents = ({ expose, invalid, options: { events } }: ResolvedGroup): ReadonlyArray<Read> => {
  if (events === undefined) return []
  if (!Schema.isSchema(events)) throw invalid(`events must be a schema, not ${formatArgument(events)}`)
  const exposure = { ...expose(EVENTS, "subscription"), event: events as PureSchema }
  const success = Schema.Struct({ cursor: Schema.String, event: Schema.optionalKey(events) })
  return [{ name: EVENTS, path: `/${EVENTS}/:tuid`, exposure, query: start, success, errors: eventErrors }]
}
