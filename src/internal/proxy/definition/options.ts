/**
 * Validates the options of a proxy group, which say which messages are exposed and how. Each procedure and endpoint
 * carries its options to the handler as an annotation.
 */
import * as Context from "effect/Context"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import * as Schema from "effect/Schema"
import { formatValue } from "../../diagnostics/formatValue.ts"
import { isProtocol } from "../../server/definition/compile.ts"
import {
  type Call,
  type Messages,
  MessageTypeId,
  type Protocol,
  ProtocolTypeId,
  type PureSchema
} from "../../server/definition/protocol.ts"
import { type Request, splitPayload, validateSources } from "./fromRequest.ts"

/** The limits of a group's subscriptions. All exposures of a group have the same object. */
export interface SubscriptionLimits {
  readonly max: number
  readonly maxBytes: number
  readonly lifetimeMillis: number
  readonly keepAliveMillis: number
}

/** Describes how the requests of one procedure or endpoint are served. */
export interface Exposure {
  readonly server: string
  /** The tag of a message, or the name of a view. */
  readonly tag: string
  readonly kind: "call" | "cast" | "read" | "subscription"
  /** The schema of a view. */
  readonly view?: Schema.Top
  /** The schema of the exposed events of a log. */
  readonly event?: PureSchema
  readonly toTuid: (address: any) => unknown
  /** Adds the fields of `fromRequest` to the client's payload. */
  readonly completePayload?: ((request: Request) => Effect.Effect<unknown, never, any>) | undefined
  readonly idempotencyKey:
    | ((request: Request<any>) => string | undefined | Effect.Effect<string | undefined, never, any>)
    | undefined
  readonly timeout: Duration.Input | undefined
  readonly timeToLive: Duration.Input | undefined
  readonly maxBodyBytes: number
  readonly bodyTimeoutMillis: number
  readonly subscriptions: SubscriptionLimits
}

/** The annotation that attaches an `Exposure` to a procedure or endpoint. */
export class Exposed extends Context.Service<Exposed, Exposure>()("effect-dgen/DgenProxy/Exposed") {}

/** An exposed message and its schemas. */
export interface ExposedMessage {
  readonly exposure: Exposure
  readonly payload: Schema.Top | undefined
  readonly success: Schema.Top
  readonly error: Schema.Top
}

/** The options of RPC and HTTP groups, with their type parameters erased. */
export interface UntypedProxyOptions {
  readonly messages?: ReadonlyArray<string> | undefined
  readonly views?: unknown
  readonly events?: unknown
  readonly tuid: { readonly schema: Schema.Top; readonly toTuid: Exposure["toTuid"] }
  readonly authorization: unknown
  readonly fromRequest?: Readonly<Record<string, unknown>> | undefined
  readonly idempotencyKey?: Exposure["idempotencyKey"]
  readonly timeout?: Duration.Input | undefined
  readonly timeToLive?: Duration.Input | undefined
  readonly maxBodyBytes?: number | undefined
  readonly bodyTimeout?: Duration.Input | undefined
  readonly maxSubscriptions?: number | undefined
  readonly maxSubscriptionBytes?: number | undefined
  readonly subscriptionLifetime?: Duration.Input | undefined
  readonly keepAlive?: Duration.Input | undefined
}

/** A group whose options are valid. */
export interface ResolvedGroup {
  readonly server: string
  readonly exposedMessages: ReadonlyArray<ExposedMessage>
  /** Creates an exposure with the group's options. */
  readonly expose: (tag: string, kind: Exposure["kind"]) => Exposure
  /** Creates the error for a problem with the group's options. */
  readonly invalid: (problem: string) => TypeError
}

/** Default body limit in bytes. It exceeds the message size limit, because JSON is larger than the stored encoding. */
const MAX_BODY_BYTES = 10_000_000

/** Default body timeout. It is long enough for a slow connection, and limits slow-body denial-of-service attacks. */
const BODY_TIMEOUT = Duration.seconds(10)

const MAX_SUBSCRIPTIONS = 10_000

const MAX_SUBSCRIPTION_BYTES = 32_000_000

/** Default lifetime of a subscription. It limits how long a client keeps its access after losing its authorization. */
const SUBSCRIPTION_LIFETIME = Duration.minutes(15)

/** Default interval of keep-alive comments. Load balancers commonly close connections that are silent for 30 seconds. */
const KEEP_ALIVE = Duration.seconds(15)

/** Matches strings that need no escaping in a URL path. */
export const PATH_SEGMENT = /^[\w-]+$/

/** The value of `authorization` that allows all requests. */
export const PUBLIC = "public"

/**
 * Returns the definition's name and its exposed messages. Throws a `TypeError` for invalid options. `middlewareTypeId`
 * identifies the kind of middleware that `authorization` must be.
 */
export const resolveGroup = (
  operation: string,
  middlewareTypeId: string,
  definition: Protocol<string, Messages>,
  options: UntypedProxyOptions
): ResolvedGroup => {
  if (!isProtocol(definition)) {
    throw new TypeError(`DgenProxy.${operation}: ${formatValue(definition)} is not a server definition or protocol`)
  }
  const { messages, name } = definition[ProtocolTypeId]
  const invalid = (problem: string) => new TypeError(`DgenProxy.${operation}: ${name}: ${problem}`)
  if (!Predicate.isObject(options)) throw invalid(`the options must be an object, not ${formatValue(options)}`)
  validateAccessOptions(options, middlewareTypeId, invalid)
  const limits = parseLimits(options, invalid)
  const tags = options.messages ?? (options.views === undefined && options.events === undefined ? undefined : [])
  if (!Array.isArray(tags)) throw invalid(`messages must be an array of tags, not ${formatValue(tags)}`)
  const { fromRequest = {}, idempotencyKey, timeout, timeToLive, tuid: { toTuid } } = options
  const shared = { server: name, toTuid, idempotencyKey, timeout, timeToLive, ...limits }
  const expose: ResolvedGroup["expose"] = (tag, kind) => ({ ...shared, tag, kind })
  validateSources(fromRequest, tags.map((tag) => (messages[tag] as Call<any, any, any>)?.payload), invalid)
  return {
    server: name,
    expose,
    invalid,
    exposedMessages: [...new Set<string>(tags)].map((tag) => {
      const message = Object.hasOwn(messages, tag) ? messages[tag] as unknown as Call<any, any, any> : undefined
      const kind: unknown = message?.[MessageTypeId]
      if (message === undefined || (kind !== "call" && kind !== "cast")) {
        throw invalid(`${formatValue(tag)} is not a call or cast of this server; only calls and casts can be exposed`)
      }
      const { completePayload, payload } = splitPayload(tag, message.payload, fromRequest, invalid)
      return { ...message, exposure: { ...expose(tag, kind), completePayload }, payload }
    })
  }
}

const validateAccessOptions = (
  { authorization, idempotencyKey, tuid }: UntypedProxyOptions,
  middlewareTypeId: string,
  invalid: (problem: string) => TypeError
): void => {
  // Omitting `authorization` must not make the server public.
  if (authorization !== PUBLIC && !Predicate.hasProperty(authorization, middlewareTypeId)) {
    const name = middlewareTypeId.slice(middlewareTypeId.lastIndexOf("/") + 1)
    throw invalid(
      `authorization must be a class created with ${name}.Service, or "${PUBLIC}", not ${formatValue(authorization)}`
    )
  }
  if (!Predicate.isObject(tuid) || !Schema.isSchema(tuid.schema) || !Predicate.isFunction(tuid.toTuid)) {
    throw invalid(`tuid must be an object with a schema and a toTuid function, not ${formatValue(tuid)}`)
  }
  if (idempotencyKey !== undefined && !Predicate.isFunction(idempotencyKey)) {
    throw invalid(`idempotencyKey must be a function, not ${formatValue(idempotencyKey)}`)
  }
}

const parseLimits = (options: UntypedProxyOptions, invalid: (problem: string) => TypeError) => {
  const millis = (
    name: "timeout" | "timeToLive" | "bodyTimeout" | "subscriptionLifetime" | "keepAlive",
    fallback: Duration.Input
  ) => {
    const { [name]: value = fallback } = options
    const duration = Duration.fromInput(value)
    if (duration._tag === "Some" && Duration.toMillis(duration.value) > 0) return Duration.toMillis(duration.value)
    throw invalid(`${name} must be a positive duration, not ${formatValue(value)}`)
  }
  const count = (name: "maxBodyBytes" | "maxSubscriptions" | "maxSubscriptionBytes", fallback: number) => {
    const { [name]: value = fallback } = options
    if (Number.isSafeInteger(value) && value >= 1) return value
    throw invalid(`${name} must be a positive integer, not ${formatValue(value)}`)
  }
  // The client applies the defaults of these two.
  millis("timeout", Duration.infinity)
  millis("timeToLive", Duration.infinity)
  return {
    bodyTimeoutMillis: millis("bodyTimeout", BODY_TIMEOUT),
    maxBodyBytes: count("maxBodyBytes", MAX_BODY_BYTES),
    subscriptions: {
      max: count("maxSubscriptions", MAX_SUBSCRIPTIONS),
      maxBytes: count("maxSubscriptionBytes", MAX_SUBSCRIPTION_BYTES),
      lifetimeMillis: millis("subscriptionLifetime", SUBSCRIPTION_LIFETIME),
      keepAliveMillis: millis("keepAlive", KEEP_ALIVE)
    }
  }
}

/** An instance of an error class is an effect too, but one that can only fail. A callback that returns it means the value. */
export const isComputation = (value: unknown): value is Effect.Effect<any, never, any> =>
  Effect.isEffect(value) && !(value instanceof Error)

/** Wraps the result of a user's callback in an effect, unless it already is one. A failure becomes a defect. */
export const asEffect = <A>(value: A | Effect.Effect<A, never, any>): Effect.Effect<A, never, any> =>
  isComputation(value) ? Effect.orDie(value) : Effect.succeed(value)
