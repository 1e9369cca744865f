/**
 * Declares the RPC procedures and HTTP endpoints of views, through which remote clients see a value that is computed
 * from a server's state, and not the state itself. A view `total` gets a read, `total`, and a subscription,
 * `totalChanges`.
 */
import type * as HttpApiEndpoint from "effect/http-api/HttpApiEndpoint"
import type * as HttpApiSchema from "effect/http-api/HttpApiSchema"
import * as Predicate from "effect/Predicate"
import type * as Rpc from "effect/rpc/Rpc"
import type * as RpcMiddleware from "effect/rpc/RpcMiddleware"
import type * as RpcSchema from "effect/rpc/RpcSchema"
import * as Schema from "effect/Schema"
import { formatArgument } from "../../../base/diagnostics/formatValue.ts"
import type { PureSchema } from "../../../server/definition/declarations/protocol.ts"
import { readErrors, type streamErrors, subscriptionErrors } from "./errors.ts"
import { PATH_SEGMENT, type ResolvedGroup } from "./options.ts"
import type { Read } from "./reads.ts"

/**
 * The schemas of a group's views, by name.
 *
 * @stability unstable
 */
export type ViewSchemas = Readonly<Record<string, PureSchema>>

/**
 * The errors of reading a view.
 *
 * @stability unstable
 * @since 0.1.0
 * @category errors
 */
export type ReadError = typeof readErrors[number]["Type"]

/**
 * The errors of a subscription.
 *
 * @stability unstable
 * @since 0.1.0
 * @category errors
 */
export type SubscriptionError = typeof subscriptionErrors[number]["Type"]

type ErrorSchema<E> = Schema.Codec<E, any, never, never>

/**
 * The procedures derived from a group's views.
 *
 * @stability unstable
 * @since 0.1.0
 * @category types
 */
export type ViewRpcs<
  Name extends string,
  Views extends ViewSchemas,
  Address extends Schema.Top,
  Middleware extends RpcMiddleware.AnyService,
  Requires
> = {
  [View in keyof Views & string]:
    | Rpc.Rpc<
      `${Name}.${View}`,
      Schema.Struct<{ readonly tuid: Address }>,
      Views[View],
      ErrorSchema<ReadError>,
      Middleware,
      Requires
    >
    | Rpc.Rpc<
      `${Name}.${View}Changes`,
      Schema.Struct<{ readonly tuid: Address }>,
      RpcSchema.Stream<Schema.NullOr<Views[View]>, ErrorSchema<SubscriptionError>>,
      Schema.Never,
      Middleware,
      Requires
    >
}[keyof Views & string]

/**
 * The HTTP endpoints derived from a group's views.
 *
 * @stability unstable
 * @since 0.1.0
 * @category types
 */
export type ViewEndpoints<Views extends ViewSchemas, Address extends Schema.Top, Middleware, Requires> = {
  [View in keyof Views & string]:
    | HttpApiEndpoint.HttpApiEndpoint<
      View,
      "GET",
      `/${Lowercase<View>}/:tuid`,
      Schema.Struct<{ readonly tuid: Address }>,
      never,
      never,
      never,
      Views[View],
      ErrorSchema<ReadError>,
      Middleware,
      Requires
    >
    | HttpApiEndpoint.HttpApiEndpoint<
      `${View}Changes`,
      "GET",
      `/${Lowercase<View>}/:tuid/changes`,
      Schema.Struct<{ readonly tuid: Address }>,
      never,
      never,
      never,
      HttpApiSchema.StreamSse<
        HttpApiSchema.SseEventFromData<Schema.NullOr<Views[View]>>,
        ErrorSchema<typeof streamErrors[number]["Type"]>,
        Views[View]["Type"] | null
      >,
      ErrorSchema<SubscriptionError>,
      Middleware,
      Requires
    >
}[keyof Views & string]

/** Returns the name of the procedure or endpoint that subscribes to a view. */
export const subscriptionName = (view: string): string => `${view}Changes`

/** Validates the views of a group, and returns their reads and subscriptions. */
export const resolveViews = ({ expose, invalid, options: { views = {} } }: ResolvedGroup): ReadonlyArray<Read> => {
  if (!Predicate.isObject(views)) throw invalid(`views must be an object of schemas, not ${formatArgument(views)}`)
  return Object.entries(views).flatMap(([name, view]): ReadonlyArray<Read> => {
    if (!Schema.isSchema(view)) throw invalid(`the view "${name}" must be a schema, not ${formatArgument(view)}`)
    if (!PATH_SEGMENT.test(name)) {
      throw invalid(`the view ${JSON.stringify(name)} has an invalid name: use letters, digits, _ and -`)
    }
    const path = `/${name.toLowerCase()}/:tuid` as const
    const read: Read = { name, path, exposure: { ...expose(name, "read"), view }, success: view, errors: readErrors }
    const subscription: Read = {
      name: subscriptionName(name),
      path: `${path}/changes`,
      exposure: { ...expose(name, "subscription"), view },
      success: Schema.NullOr(view),
      errors: subscriptionErrors
    }
    return [read, subscription]
  })
}
