/**
 * Builds a proxy's RPC procedure and HTTP endpoint for reading or following a view or an event log. Both come from one
 * description, a `Read`, so that the two transports have the same schemas and errors.
 */
import * as HttpApiEndpoint from "effect/http-api/HttpApiEndpoint"
import * as HttpApiSchema from "effect/http-api/HttpApiSchema"
import * as Rpc from "effect/rpc/Rpc"
import * as Schema from "effect/Schema"
import { cursorExpired, streamErrors } from "./errors.ts"
import { Exposed, type Exposure } from "./options.ts"

/** A read or a subscription. */
export interface Read {
  readonly name: string
  readonly path: `/${string}`
  readonly exposure: Exposure
  /** The fields of a request besides its address. */
  readonly query?: Schema.Struct.Fields
  /** The result of a read, or one element of a subscription. */
  readonly success: Schema.Top
  /** The errors, each with its HTTP status. */
  readonly errors: ReadonlyArray<Schema.Top>
}

/** Creates the procedure `<server>.<name>`, without middleware. The procedure of a subscription is a stream. */
export const makeReadRpc = (tuid: Schema.Top, { errors, exposure, name, query, success }: Read): Rpc.Any =>
  Rpc.make(`${exposure.server}.${name}`, {
    payload: { tuid, ...query },
    success,
    error: Schema.Union(errors),
    stream: exposure.kind === "subscription"
  }).annotate(Exposed, exposure)

/** Creates a `GET` endpoint, without middleware. */
export const makeReadEndpoint = (tuid: Schema.Top, read: Read): HttpApiEndpoint.Top => {
  const { errors, exposure, name, path, query } = read
  const success = exposure.kind === "subscription" ? serverSentEvents(read) : read.success
  const endpoint = HttpApiEndpoint.get(name, path, { params: { tuid }, query, success, error: errors } as any)
  return endpoint.annotate(Exposed, exposure) as any
}

/** Returns the schema of a subscription's response. Only the events of a log have ids, which are their cursors. */
const serverSentEvents = ({ exposure: { event }, success }: Read): Schema.Top => {
  if (event === undefined) return HttpApiSchema.StreamSse({ data: success, error: Schema.Union(streamErrors) })
  const id = Schema.String
  const data = Schema.fromJsonString(Schema.toCodecJson(event))
  const events = Schema.Union([
    Schema.Struct({ id, event: Schema.Literal("message"), data }),
    Schema.Struct({ id, event: Schema.Literal("cursor"), data: Schema.Literal("") })
  ])
  return HttpApiSchema.StreamSse({ events, error: Schema.Union([...streamErrors, cursorExpired]) })
}
