/**
 * Exposes servers to browsers and other services. This module derives a group of procedures (`effect/rpc`) or HTTP
 * endpoints (`effect/http-api`) from a definition, with the payloads, replies and errors of its messages.
 * `DgenProxyServer` serves these groups. Like `Protocol`, this module does not depend on Node.js, so a browser can
 * build its client from the same group.
 *
 * A group can also have views: named values that the serving process computes from a server's state. A client can read
 * a view and subscribe to it, while the state itself stays private. In the same way, a group can expose a server's event
 * log, as the events that a function of the serving process returns. `follow` keeps either kind of subscription alive.
 *
 * Access is denied by default: a message is exposed only if its tag is in `messages`, and only to requests that pass
 * `authorization`. Internal errors of the server or the store are logged, and the client receives only an error id.
 *
 * To restrict a client to certain servers, check the address in `authorization`, or derive the server's id (its tuid)
 * from the authenticated caller in `toTuid`. To tell a shared server who is calling, fill a payload field with
 * `fromRequest`. Provide `idempotencyKey` for messages that must not take effect twice,
 * because clients retry requests whose responses were lost.
 *
 * If you expose a cast or a started server, set `deadLetterThreshold`. Otherwise one visitor's message that crashes is retried
 * forever, and blocks a shared server.
 *
 * @stability unstable
 * @since 0.1.0
 */
import * as Context from "effect/Context"
import { WebCrypto } from "effect/crypto/WebCrypto"
import type * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Base64Url from "effect/encoding/Base64Url"
import { dual, flow } from "effect/Function"
import * as HttpApiEndpoint from "effect/http-api/HttpApiEndpoint"
import * as HttpApiGroup from "effect/http-api/HttpApiGroup"
import * as HttpApiMiddleware from "effect/http-api/HttpApiMiddleware"
import * as HttpApiSchema from "effect/http-api/HttpApiSchema"
import * as OpenApi from "effect/http-api/OpenApi"
import * as Predicate from "effect/Predicate"
import * as Rpc from "effect/rpc/Rpc"
import * as RpcGroup from "effect/rpc/RpcGroup"
import * as RpcMiddleware from "effect/rpc/RpcMiddleware"
import * as Schema from "effect/Schema"
import * as SchemaAST from "effect/SchemaAST"
import * as SchemaGetter from "effect/SchemaGetter"
import type * as Stream from "effect/Stream"
import {
  callErrors,
  castErrors,
  CrossOriginRequest,
  declaredErrors,
  httpGuardErrors
} from "./internal/adapters/proxy/definition/errors.ts"
import { type EventsEndpoint, type EventsRpc, resolveEvents } from "./internal/adapters/proxy/definition/events.ts"
import * as Follow from "./internal/adapters/proxy/definition/follow.ts"
import type { FromRequest, PublicPayload, Request } from "./internal/adapters/proxy/definition/fromRequest.ts"
import {
  Exposed,
  type ExposedMessage,
  OriginGuard,
  PATH_SEGMENT,
  PUBLIC,
  type ResolvedGroup,
  resolveGroup,
  type UntypedProxyOptions
} from "./internal/adapters/proxy/definition/options.ts"
import { makeReadEndpoint, makeReadRpc } from "./internal/adapters/proxy/definition/reads.ts"
import {
  resolveViews,
  type ViewEndpoints,
  type ViewRpcs,
  type ViewSchemas
} from "./internal/adapters/proxy/definition/views.ts"
import { HTTP_MIDDLEWARE_TYPE_ID, RpcHeaders } from "./internal/base/platform/effectInternals.ts"
import type * as D from "./internal/server/definition/declarations/protocol.ts"
import type * as Tuple from "./Tuple.ts"

export {
  BodyTimeout,
  CrossOriginRequest,
  InternalError,
  ServerNotFound,
  StoreUnavailable,
  TooManySubscriptions
} from "./internal/adapters/proxy/definition/errors.ts"
export type { EventsEndpoint, EventsError, EventsRpc } from "./internal/adapters/proxy/definition/events.ts"
export type { Connection, EventsUpdate, FollowError, ViewUpdate } from "./internal/adapters/proxy/definition/follow.ts"
export type { Request } from "./internal/adapters/proxy/definition/fromRequest.ts"
export type {
  ReadError,
  SubscriptionError,
  ViewEndpoints,
  ViewRpcs
} from "./internal/adapters/proxy/definition/views.ts"

/**
 * The errors of a proxied cast.
 *
 * @stability unstable
 * @since 0.1.0
 * @category errors
 */
export type CastError = typeof castErrors[number]["Type"]

/**
 * The errors of a proxied call, in addition to its declared error.
 *
 * @stability unstable
 * @since 0.1.0
 * @category errors
 */
export type CallError = typeof callErrors[number]["Type"]

/**
 * The tags of the messages that can be exposed: calls and casts.
 *
 * @stability unstable
 * @since 0.1.0
 * @category types
 */
export type Tags<M> = D.CallTag<M> | D.CastTag<M>

/**
 * Computes the idempotency key of a request: a string of 1 to 256 bytes, or `undefined` if the request may take effect
 * each time it is sent. The function can use the services of the authorization middleware to identify the caller.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export type IdempotencyKeyFn<Address = any, R = never> = (
  request: Request<Address>
) => string | undefined | Effect.Effect<string | undefined, never, R>

/**
 * Options for exposing a server over RPC or HTTP.
 *
 * @stability unstable
 */
interface Options<
  ExposedTags,
  Address extends Schema.Top,
  Authorization,
  R,
  Sources,
  Views = {},
  Event = never,
  Tuid = Tuple.Tuple
> {
  /** The tags of the messages to expose. A group that has `views` or `events` can omit it. */
  readonly messages?: ExposedTags | undefined
  /**
   * The schemas of the views to expose, by name. A name consists of letters, digits, `_` and `-`. The functions that
   * compute the views are passed to `DgenProxyServer`.
   */
  readonly views?: Views | undefined
  /**
   * The schema of the events that clients receive from a server's log. The function that filters the stored events and
   * converts them is passed to `DgenProxyServer`.
   */
  readonly events?: Event | undefined
  /**
   * The schema of the address that a request contains, and the function that converts the address to a tuid. `toTuid`
   * can return an effect that uses the services of the authorization middleware, for example to restrict each user to
   * their own servers. Effect's HTTP router limits an address to 100 characters, unless you raise `maxParamLength`.
   *
   * In a URL, a number must be written as the schema encodes it, such as `7` and not `07`. Any other spelling fails with
   * `InvalidTuid` (status 400). If another kind of address is not written as the schema encodes it, such as `Ada` for a
   * schema that lower-cases, `authorization` runs for both spellings and must admit both.
   */
  readonly tuid: {
    readonly schema: Address
    readonly toTuid: (address: Address["Type"]) => Tuid | Effect.Effect<Tuid, never, R>
  }
  /**
   * The middleware that authorizes requests, or `"public"` to allow any client to use everything that is exposed. It
   * runs twice for a subscription: before and after the first read of the server. See `DgenProxyServer.oncePerRequest`.
   * It has no time limit unless you give it one.
   */
  readonly authorization: Authorization
  /**
   * The other origins whose pages may send requests with a visitor's cookie or HTTP authentication, such as
   * `["https://app.example.com"]`. Such a request from any other origin, even from another port of the same host, fails with
   * `CrossOriginRequest` before `authorization` runs. This option sets no CORS headers. Default: none.
   */
  readonly allowedOrigins?: ReadonlyArray<string> | undefined
  /**
   * The payload fields that come from the authenticated request, such as `{ user: CurrentUser }`. They are absent from
   * the public schema, so a client cannot set them.
   *
   * - Each is an effect that can use the services of the authorization middleware, or a function of the request.
   * - It applies to every exposed message whose payload has a field with that name.
   * - Its value must be the same in a retry, so it must not contain the time.
   */
  readonly fromRequest?: Sources | undefined
  /**
   * Computes a request's idempotency key. Requests with the same key take effect once and get the same reply.
   *
   * Without this option, a message with an `Idempotency-Key` header fails with `InvalidOption` (status 400), and is not
   * sent. With `"ignore"`, the group accepts that header, and each request takes effect.
   */
  readonly idempotencyKey?: IdempotencyKeyFn<Address["Type"], R> | "ignore" | undefined
  /** Timeout for the reply to a call, and for reading a view. Default: 5 seconds. */
  readonly timeout?: Duration.Input | undefined
  /** The `timeToLive` of each call and cast. An expired call fails with `MessageExpired`. Default: none. */
  readonly timeToLive?: Duration.Input | undefined
  /** Maximum number of open subscriptions of this group in one process. One client can take them all. Default: 10,000. */
  readonly maxSubscriptions?: number | undefined
  /**
   * The bytes that the subscriptions of one process may have sent and their connections not yet accepted. Beyond it, the
   * subscriptions of this group wait, and clients that have stopped reading are disconnected. Default: 32,000,000.
   */
  readonly maxSubscriptionBytes?: number | undefined
  /**
   * Maximum time after which a subscription ends, so that its client must subscribe and be authorized again. Each one ends
   * at a random time in the last fifth of it. Default: 15 minutes.
   */
  readonly subscriptionLifetime?: Duration.Input | undefined
}

/**
 * Options for exposing a server over HTTP.
 *
 * @stability unstable
 */
interface HttpOptions<
  ExposedTags,
  Address extends Schema.Top,
  Authorization,
  R,
  Sources,
  Views = {},
  Event = never,
  Tuid = Tuple.Tuple
> extends Options<ExposedTags, Address, Authorization, R, Sources, Views, Event, Tuid> {
  /** Maximum size of a request body in bytes. A larger one fails with `PayloadTooLarge`. Default: 1,000,000. */
  readonly maxBodyBytes?: number | undefined
  /** Timeout for receiving a request body. Default: 10 seconds. */
  readonly bodyTimeout?: Duration.Input | undefined
  /** Interval of the comments that keep a subscription's connection open. Default: 15 seconds. */
  readonly keepAlive?: Duration.Input | undefined
}

/** A class created with `HttpApiMiddleware.Service`. */
interface HttpMiddleware extends Context.Key<any, any>, Pick<HttpApiMiddleware.AnyService, "error"> {
  readonly [HTTP_MIDDLEWARE_TYPE_ID]: string
}

/** The identifier of a middleware, or `never` for `"public"`. */
type IdOf<A> = A extends { readonly Identifier: infer I } ? I : never

/** The middleware of a procedure whose authorization is `A`, and the services that it requires. */
type RpcMiddlewareOf<A> = typeof RpcGuard | (A extends RpcMiddleware.AnyService ? A : never)
type RpcRequires<A> = A extends RpcMiddleware.AnyService ? RpcMiddleware.Requires<IdOf<A>> : never

/** The fields of a procedure's payload. */
type Fields<Payload, Address extends Schema.Top> = [Payload] extends [never] ? { readonly tuid: Address }
  : { readonly tuid: Address; readonly payload: Extract<Payload, Schema.Top> }

/** A schema for a message's declared error `E` plus the proxy's errors `Own`. */
type WithErrors<E, Own> = Schema.Codec<Own | (E extends Schema.Top ? E["Type"] : never), any, never, never>

/**
 * The procedures derived from a server's name and messages.
 *
 * @stability unstable
 * @since 0.1.0
 * @category types
 */
export type ConvertRpcs<
  Name extends string,
  M,
  Tag extends keyof M & string,
  Address extends Schema.Top,
  A,
  Field extends string = never
> = Tag extends unknown ? Rpc.Rpc<
    `${Name}.${Tag}`,
    Schema.Struct<Fields<PublicPayload<M[Tag], Field>, Address>>,
    M[Tag] extends { readonly success: infer S extends Schema.Top } ? S : Schema.Void,
    M[Tag] extends { readonly error: infer E } ? WithErrors<E, CallError> : WithErrors<never, CastError>,
    RpcMiddlewareOf<A>,
    RpcRequires<A>
  >
  : never

/**
 * The outermost middleware of each procedure, which runs before `authorization`. It enforces `allowedOrigins`, and
 * prevents defects from reaching clients. `DgenProxyServer.layerRpcHandlers` provides it.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export class RpcGuard extends RpcMiddleware.Service<RpcGuard>()("effect-dgen/DgenProxy/RpcGuard", {
  error: CrossOriginRequest
}) {}

/**
 * Creates an RPC group from a server definition or protocol, with one procedure per exposed message. A procedure is
 * named after the server and the message (`"Cart.Add"`). Its payload has the fields `tuid` (the address) and, if the
 * message has one, `payload`. A cast succeeds with `void` once it is durable.
 *
 * A view has two procedures, whose payload is `{ tuid }`. `"Cart.summary"` returns its value, or fails with
 * `ServerNotFound`. `"Cart.summaryChanges"` streams its value and each change, with `null` while the server does not
 * exist.
 *
 * With `events`, the procedure `"Cart.events"` takes `{ tuid, cursor?, from?, cursors? }` and streams `{ cursor, event }`. An element
 * without an `event` only moves the cursor: past hidden events, or to where a stream with `from: "end"` or `cursors: true` has started.
 *
 * Throws a `TypeError` for unknown or invalid options, such as a tag that is not a call or cast, or a missing `authorization`.
 *
 * **Example** (Exposing a server over RPC)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenProxy, DgenProxyServer, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
 * import { RpcTest } from "effect/rpc"
 *
 * class Cart extends DgenServer.Service<Cart>()("Cart", {
 *   hosted: true,
 *   state: Schema.Array(Schema.String),
 *   messages: {
 *     Add: DgenServer.cast({ payload: { sku: Schema.String } }),
 *     Items: DgenServer.call({ success: Schema.Array(Schema.String) }),
 *     Close: DgenServer.cast()
 *   }
 * }) {}
 *
 * class CartRpcs extends DgenProxy.toRpcGroup(Cart, {
 *   messages: ["Add", "Items"],
 *   tuid: { schema: Schema.Int, toTuid: (number) => ["cart", number] },
 *   authorization: "public"
 * }) {}
 *
 * const CartHost = Cart.layerHost(Cart.behaviour({
 *   init: Effect.succeed([]),
 *   handlers: {
 *     Add: ({ sku }, items) => DgenServer.noReply([...items, sku]),
 *     Items: (_, items) => DgenServer.reply(items, items),
 *     Close: () => DgenServer.noReply(DgenServer.terminate)
 *   }
 * }), { deadLetterThreshold: 5 })
 *
 * const program = Effect.gen(function*() {
 *   // An in-memory client. Use RpcClient.make(CartRpcs) to connect over a network.
 *   const client = yield* RpcTest.makeClient(CartRpcs)
 *   yield* client["Cart.Add"]({ tuid: 7, payload: { sku: "ink" } })
 *   return yield* client["Cart.Items"]({ tuid: 7 })
 * })
 *
 * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 * const Handlers = DgenProxyServer.layerRpcHandlers(Cart).pipe(Layer.merge(CartHost), Layer.provide(TestStore))
 * await Effect.runPromise(program.pipe(Effect.scoped, Effect.provide(Handlers)))
 * // => ["ink"]
 * ```
 *
 * @stability unstable
 * @since 0.1.0
 * @category constructors
 */
export const toRpcGroup = <
  const Name extends string,
  M,
  Address extends D.PureSchema,
  A extends RpcMiddleware.AnyService | "public",
  const ExposedTags extends ReadonlyArray<Tags<M>> = readonly [],
  Views extends ViewSchemas = {},
  Event extends D.PureSchema = never,
  Field extends string = never,
  const Tuid = Tuple.Tuple
>(
  definition: D.Protocol<Name, M, Tuid>,
  options: Options<
    ExposedTags,
    Address,
    A,
    RpcMiddleware.Provides<IdOf<A>>,
    FromRequest<M[ExposedTags[number]], Field, Address["Type"], RpcMiddleware.Provides<IdOf<A>>>,
    Views,
    Event,
    NoInfer<Tuid>
  >
): RpcGroup.RpcGroup<
  | ConvertRpcs<Name, M, ExposedTags[number], Address, A, Field>
  | ViewRpcs<Name, Views, Address, RpcMiddlewareOf<A>, RpcRequires<A>>
  | EventsRpc<Name, Event, Address, RpcMiddlewareOf<A>, RpcRequires<A>>
> => {
  const group = resolveGroup("toRpcGroup", RpcMiddleware.TypeId, definition as never, options as UntypedProxyOptions)
  const messageRpcs = group.exposedMessages.map(({ error, exposure, payload, success }) =>
    Rpc.make(`${group.server}.${exposure.tag}`, {
      payload: { tuid: options.tuid.schema, ...(payload === undefined ? {} : { payload }) },
      success: exposure.kind === "call" ? success : Schema.Void,
      error: Schema.Union(exposure.kind === "call" ? [...callErrors, error] : castErrors)
    }).annotate(Exposed, exposure)
  )
  const rpcs = [...messageRpcs, ...resolveReads(group).map((read) => makeReadRpc(options.tuid.schema, read))]
  requireDistinct(group, "procedures have the name", rpcs.map(({ _tag }) => _tag))
  const plain = RpcGroup.make(...rpcs)
  // The middleware that is added last runs outermost.
  const authorized = options.authorization === PUBLIC ? plain : plain.middleware(options.authorization)
  return authorized.middleware(RpcGuard) as any
}

const resolveReads = (group: ResolvedGroup) => [...resolveViews(group), ...resolveEvents(group)]

const requireDistinct = ({ invalid }: ResolvedGroup, problem: string, values: ReadonlyArray<string>): void => {
  const duplicate = values.find((value, index) => values.indexOf(value) !== index)
  if (duplicate !== undefined) throw invalid(`two ${problem} ${duplicate}`)
}

/**
 * Turns the subscription of a derived HTTP or RPC client into a stream that survives restarts, outages and the end of
 * `subscriptionLifetime`. It reconnects after a random delay, whose limit doubles from 250 ms to 5 seconds.
 *
 * - For a view, pass the subscription itself. Each element is `{ status, value }`.
 * - For an event log, pass a function that adds `start` to the request: as the `query` over HTTP, and spread into the payload
 *   over RPC. Each element is `{ status, events, cursor, expired }`, and each event arrives once.
 *
 * The stream never ends. It fails if the data cannot be decoded, or if access is refused with:
 *
 * - `InvalidTuid`
 * - the status 401 or 403. Effect's RPC client reports the status of a gateway only over HTTP, with `transformClient:
 *   HttpClient.filterStatusOk`. A browser hides why a WebSocket's handshake has failed, so that is retried.
 * - an error of a middleware, unless the class of that error has the status 429 or 5xx
 *
 * **Example** (Following a view and a log)
 *
 * ```ts
 * import { Schema } from "effect"
 * import { DgenProxy, Protocol } from "effect-dgen"
 * import type { RpcClient } from "effect/rpc"
 *
 * const Rpcs = DgenProxy.toRpcGroup(Protocol.make("Room", { messages: {} }), {
 *   views: { topic: Schema.String },
 *   events: Schema.String,
 *   tuid: { schema: Schema.String, toTuid: (name) => [name] },
 *   authorization: "public"
 * })
 *
 * const followRoom = (client: RpcClient.FromGroup<typeof Rpcs>, tuid: string) => ({
 *   topic: DgenProxy.follow(client["Room.topicChanges"]({ tuid })),
 *   lines: DgenProxy.follow((start) => client["Room.events"]({ tuid, ...start }))
 * })
 * ```
 *
 * @stability unstable
 * @since 0.1.0
 * @category combinators
 */
export const follow: {
  <Element extends Follow.LogElement, E, R, E2 = never, R2 = never>(
    events: (start: Follow.FollowStart) => Follow.Subscription<Element, E, R, E2, R2>,
    options?: Follow.FollowOptions
  ): Stream.Stream<Follow.EventsUpdate<Follow.EventOf<Element>>, Follow.FollowError<E | E2>, R | R2>
  <A, E, R, E2 = never, R2 = never>(
    view: Follow.Subscription<A, E, R, E2, R2>,
    options?: Pick<Follow.FollowOptions, "idleTimeout">
  ): Stream.Stream<Follow.ViewUpdate<A>, Follow.FollowError<E | E2>, R | R2>
} = (source: any, options: Follow.FollowOptions = {}): any => Follow.follow(source, options)

/**
 * Sends an `Idempotency-Key` header with the request of a derived HTTP or RPC client. Apply it to one call, with or without
 * its retries: every request of the effect gets the same key. A group without the option `idempotencyKey` refuses such
 * a message with `InvalidOption`.
 *
 * **Example** (Retrying a call safely)
 *
 * ```ts
 * import { Effect } from "effect"
 * import { DgenProxy, DgenServer } from "effect-dgen"
 *
 * const safely = <A, E>(call: Effect.Effect<A, E>) =>
 *   call.pipe(
 *     Effect.retry({ times: 3, while: DgenServer.isRetryable }),
 *     DgenProxy.withIdempotencyKey(crypto.randomUUID())
 *   )
 * ```
 *
 * @stability unstable
 * @since 0.1.0
 * @category combinators
 */
export const withIdempotencyKey: {
  (key: string): <A, E, R>(request: Effect.Effect<A, E, R>) => Effect.Effect<A, E, R>
  <A, E, R>(request: Effect.Effect<A, E, R>, key: string): Effect.Effect<A, E, R>
} = dual(
  2,
  <A, E, R>(request: Effect.Effect<A, E, R>, key: string) =>
    Effect.updateService(request, RpcHeaders, (headers) => ({ ...headers, "idempotency-key": key }))
)

/**
 * Declares the header for OpenAPI, and takes its value from `withIdempotencyKey`. The types of the endpoints omit it, because
 * Effect's client requires `headers` in every call of an endpoint that has any.
 */
const IdempotencyKeyHeaders = Schema.Struct({ "idempotency-key": Schema.optionalKey(Schema.String) }).pipe(
  Schema.decodeTo(Schema.Any, {
    decode: SchemaGetter.passthrough(),
    encode: SchemaGetter.transformEffect((headers) => RpcHeaders.useSync((current) => ({ ...current, ...headers })))
  })
)

/**
 * Returns an `IdempotencyKeyFn` that reads the `Idempotency-Key` header and scopes it to the caller, so that different
 * users can send the same value without a collision.
 *
 * - A request without the header has no idempotency key.
 * - A request whose header is empty or longer than 233 bytes is rejected.
 *
 * The key contains a digest in place of the caller's id, so a shared server keeps no id of a user who has been erased.
 *
 * @stability unstable
 * @since 0.1.0
 * @category constructors
 */
export const idempotencyKeyFromHeader =
  <R>(callerId: Effect.Effect<string, never, R>): IdempotencyKeyFn<any, R> => ({ headers }) => {
    const header = headers["idempotency-key"]
    if (header === undefined) return undefined
    // An invalid header yields an empty key, which the server's client rejects.
    // RPC headers are part of the request message, so a client can send values of any type.
    if (!Predicate.isString(header) || header === "") return ""
    return Effect.gen(function*() {
      // Concatenation would give `("a", "bc")` and `("ab", "c")` the same digest, so the pair is encoded as JSON.
      const pair = new TextEncoder().encode(JSON.stringify([yield* callerId, header]))
      const { subtle } = yield* WebCrypto
      const digest = yield* Effect.promise(() => subtle.digest("SHA-256", pair))
      return `${Base64Url.encode(new Uint8Array(digest, 0, KEY_DIGEST_BYTES))} ${header}`
    })
  }

/** How much of the digest an idempotency key contains. */
const KEY_DIGEST_BYTES = 16

/**
 * The middleware of each endpoint. It enforces `maxBodyBytes` and `bodyTimeout`, and converts schema failures to typed
 * errors. It runs after `authorization`, except for a subscription. `DgenProxyServer.layerHttpApi` provides it.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export class HttpGuard extends HttpApiMiddleware.Service<HttpGuard>()("effect-dgen/DgenProxy/HttpGuard", {
  error: httpGuardErrors
}) {}

/**
 * The HTTP endpoints derived from a server's messages.
 *
 * @stability unstable
 * @since 0.1.0
 * @category types
 */
export type ConvertHttpApi<
  M,
  Tag extends keyof M & string,
  Address extends Schema.Top,
  A,
  Field extends string = never
> = Tag extends unknown ? HttpApiEndpoint.HttpApiEndpoint<
    Tag,
    "POST",
    `/${Lowercase<Tag>}/:tuid`,
    Schema.Struct<{ readonly tuid: Address }>,
    never,
    PublicPayload<M[Tag], Field>,
    never,
    M[Tag] extends { readonly success: infer S extends Schema.Top } ? S : HttpApiSchema.Accepted,
    M[Tag] extends { readonly error: infer E } ? WithErrors<E, CallError> : WithErrors<never, CastError>,
    HttpGuard | IdOf<A>,
    HttpApiMiddleware.Requires<IdOf<A>>
  >
  : never

/**
 * Creates an HTTP API group from a server definition or protocol. Each exposed message becomes `POST /<tag>/:tuid`,
 * with the tag in lower case and the message's payload as the JSON body. A cast responds with 202 once it is durable.
 *
 * A view has two endpoints. `summary` is `GET /summary/:tuid`, which responds with the view's value, or with 404 if the
 * server does not exist. `summaryChanges` is `GET /summary/:tuid/changes`, which sends the value and each change as
 * server-sent events, with `null` while the server does not exist.
 *
 * With `events`, the endpoint `events` is `GET /events/:tuid`. It sends server-sent events whose ids are cursors, and
 * starts after the cursor in the `Last-Event-ID` header or the `cursor` query parameter. It responds with 410 if that
 * cursor has expired. Without a cursor, `?from=end` starts after the newest event.
 *
 * Throws a `TypeError` for invalid options, as `toRpcGroup` does, and for a tag that is not a valid path segment.
 *
 * **Example** (Exposing a server over HTTP)
 *
 * ```ts import.meta.vitest
 * import { NodeHttpServer } from "@effect/platform-node"
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenProxy, DgenProxyServer, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
 * import { HttpRouter } from "effect/http"
 * import { HttpApi, HttpApiBuilder, HttpApiClient } from "effect/http-api"
 *
 * class Cart extends DgenServer.Service<Cart>()("Cart", {
 *   hosted: true,
 *   state: Schema.Array(Schema.String),
 *   messages: {
 *     Add: DgenServer.cast({ payload: { sku: Schema.String } }),
 *     Items: DgenServer.call({ success: Schema.Array(Schema.String) })
 *   }
 * }) {}
 *
 * class Api extends HttpApi.make("shop").add(
 *   DgenProxy.toHttpApiGroup("carts", Cart, {
 *     messages: ["Add", "Items"],
 *     tuid: { schema: Schema.Int, toTuid: (number) => ["cart", number] },
 *     authorization: "public"
 *   }).prefix("/carts")
 * ) {}
 *
 * const CartHost = Cart.layerHost(Cart.behaviour({
 *   init: Effect.succeed([]),
 *   handlers: {
 *     Add: ({ sku }, items) => DgenServer.noReply([...items, sku]),
 *     Items: (_, items) => DgenServer.reply(items, items)
 *   }
 * }), { deadLetterThreshold: 5 })
 *
 * const program = Effect.gen(function*() {
 *   const client = yield* HttpApiClient.make(Api)
 *   // POST /carts/add/7 {"sku":"ink"}
 *   yield* client.carts.Add({ params: { tuid: 7 }, payload: { sku: "ink" } })
 *   return yield* client.carts.Items({ params: { tuid: 7 } })
 * })
 *
 * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 * const ApiLive = HttpRouter.serve(
 *   HttpApiBuilder.layer(Api, { openapiPath: "/openapi.json" }).pipe(
 *     Layer.provide(DgenProxyServer.layerHttpApi(Api, "carts", Cart))
 *   ),
 *   { disableLogger: true, disableListenLog: true }
 * ).pipe(Layer.provideMerge(NodeHttpServer.layerTest), Layer.provide(CartHost), Layer.provide(TestStore))
 * await Effect.runPromise(program.pipe(Effect.provide(ApiLive)))
 * // => ["ink"]
 * ```
 *
 * @stability unstable
 * @since 0.1.0
 * @category constructors
 */
export const toHttpApiGroup = <
  const Group extends string,
  M,
  Address extends D.PureSchema,
  A extends HttpMiddleware | "public",
  const ExposedTags extends ReadonlyArray<Tags<M>> = readonly [],
  Views extends ViewSchemas = {},
  Event extends D.PureSchema = never,
  Field extends string = never,
  const Tuid = Tuple.Tuple
>(
  name: Group,
  definition: D.Protocol<string, M, Tuid>,
  options: HttpOptions<
    ExposedTags,
    Address,
    A,
    HttpApiMiddleware.Provides<IdOf<A>>,
    FromRequest<M[ExposedTags[number]], Field, Address["Type"], HttpApiMiddleware.Provides<IdOf<A>>>,
    Views,
    Event,
    NoInfer<Tuid>
  >
): HttpApiGroup.HttpApiGroup<
  Group,
  | ConvertHttpApi<M, ExposedTags[number], Address, A, Field>
  | ViewEndpoints<Views, Address, HttpGuard | IdOf<A>, HttpApiMiddleware.Requires<IdOf<A>>>
  | EventsEndpoint<Event, Address, HttpGuard | IdOf<A>, HttpApiMiddleware.Requires<IdOf<A>>>
> => {
  const group = resolveGroup(
    "toHttpApiGroup",
    HTTP_MIDDLEWARE_TYPE_ID,
    definition as never,
    options as UntypedProxyOptions
  )
  const posts = group.exposedMessages.map((message) => makeEndpoint(group, message))
  const gets = resolveReads(group).map((read) => makeReadEndpoint(options.tuid.schema, read))
  requireDistinct(group, "messages have the path", posts.map(({ path }) => path))
  requireDistinct(group, "views have the path", gets.map(({ path }) => path))
  requireDistinct(group, "endpoints have the name", [...posts, ...gets].map(({ identifier }) => identifier))
  const describeOperation = Predicate.isFunction(options.idempotencyKey)
    ? withRetryAfter
    : flow(withRetryAfter, withoutKeyHeader)
  return [...posts, ...gets].reduce((result, plain) => {
    const endpoint = plain.annotate(OpenApi.Transform, describeOperation)
    if (options.authorization === PUBLIC) return result.add(endpoint.middleware(HttpGuard).middleware(OriginGuard))
    // The guard repeats the authorization of a subscription, so there it is the outer middleware. Elsewhere it is the
    // inner one, so that it reads only the bodies of authorized requests.
    const isSubscription = Context.getUnsafe(plain.annotations, Exposed).kind === "subscription"
    const [inner, outer]: Array<any> = isSubscription
      ? [options.authorization, HttpGuard]
      : [HttpGuard, options.authorization]
    return result.add(endpoint.middleware(inner).middleware(outer).middleware(OriginGuard))
  }, HttpApiGroup.make(name) as any)
}

const makeEndpoint = ({ invalid, options }: ResolvedGroup, message: ExposedMessage): HttpApiEndpoint.Top => {
  const { error, exposure, payload, success } = message
  if (!PATH_SEGMENT.test(exposure.tag)) {
    throw invalid(`the tag ${JSON.stringify(exposure.tag)} is not a valid path segment: use letters, digits, _ and -`)
  }
  const isCall = exposure.kind === "call"
  const reply = SchemaAST.isVoid(success.ast) ? HttpApiSchema.NoContent : success
  return HttpApiEndpoint.post(exposure.tag, `/${exposure.tag.toLowerCase()}/:tuid`, {
    params: { tuid: options.tuid.schema },
    // A client sends its key even to a group that refuses it, so that it does not repeat a request unprotected.
    headers: IdempotencyKeyHeaders,
    ...(payload === undefined ? {} : { payload }),
    success: isCall ? reply : HttpApiSchema.Accepted,
    error: isCall ? [...callErrors, ...declaredErrors(error)] : castErrors
  } as any).annotate(Exposed, exposure) as any
}

/** Removes the `Idempotency-Key` header from an OpenAPI operation. */
const withoutKeyHeader = (operation: Record<string, any>): Record<string, any> => ({
  ...operation,
  parameters: operation["parameters"].filter(({ name }: { readonly name: string }) => name !== "idempotency-key")
})

/** The statuses whose responses can have a `Retry-After` header. */
const RETRY_AFTER_STATUSES = ["429", "503"]

/** Adds the `Retry-After` header to the responses of an OpenAPI operation. */
const withRetryAfter = (operation: Record<string, any>): Record<string, any> => {
  const responses = { ...operation["responses"] }
  for (const status of RETRY_AFTER_STATUSES) {
    if (responses[status] === undefined) continue
    const headers = {
      "Retry-After": { description: "The number of seconds to wait before retrying.", schema: { type: "integer" } }
    }
    responses[status] = { ...responses[status], headers }
  }
  return { ...operation, responses }
}
