/** The parts that the procedures and endpoints of all reads and subscriptions have in common. */
import * as HttpApiEndpoint from "effect/http-api/HttpApiEndpoint"
import * as HttpApiSchema from "effect/http-api/HttpApiSchema"
import * as Rpc from "effect/rpc/Rpc"
import * as Schema from "effect/Schema"
import { streamErrors } from "./errors.ts"
import { Exposed, type Exposure } from "./options.ts"

/** The schemas of a read or a subscription. */
export interface ReadSchemas {
  /** The result of a read, or one element of a subscription. */
  readonly success: Schema.Top
  /** The errors, each with its HTTP status. */
  readonly errors: ReadonlyArray<Schema.Top>
}

/** Creates the procedure `<server>.<name>`, without middleware. The procedure of a subscription is a stream. */
export const makeReadRpc = (
  name: string,
  exposure: Exposure,
  payload: Schema.Struct.Fields & { readonly tuid: Schema.Top },
  { errors, success }: ReadSchemas
): Rpc.Any =>
  Rpc.make(`${exposure.server}.${name}`, {
    payload,
    success,
    error: Schema.Union(errors),
    stream: exposure.kind === "subscription"
  }).annotate(Exposed, exposure)

/** Creates a `GET` endpoint, without middleware. The `success` of a subscription comes from `serverSentEvents`. */
export const makeReadEndpoint = (
  name: string,
  path: `/${string}`,
  exposure: Exposure,
  request: { readonly params: { readonly tuid: Schema.Top }; readonly query?: object; readonly headers?: object },
  { errors, success }: ReadSchemas
): HttpApiEndpoint.Top =>
  HttpApiEndpoint.get(name, path, { ...request, success, error: errors } as any).annotate(Exposed, exposure) as any

/**
 * Returns the schema of a response of server-sent events. Its elements are the values of `data`, or the values of
 * `events`, which can also have ids. `errors` can end the stream after it has begun, as `streamErrors` can.
 */
export const serverSentEvents = (
  elements: { readonly data: Schema.Top } | { readonly events: Schema.Top },
  errors: ReadonlyArray<Schema.Top> = []
): Schema.Top =>
  HttpApiSchema.StreamSse({
    ...elements as { readonly data: Schema.Top },
    error: Schema.Union([...streamErrors, ...errors])
  })
