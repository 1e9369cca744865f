/**
 * Validates the options of a proxy _group_: the RPC procedures or HTTP endpoints that expose one server definition. A
 * mistake throws when the group is defined, because it could otherwise make a server public. Each procedure and
 * endpoint carries its options to the handler as an annotation, its `Exposure`.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as HttpApiMiddleware from "effect/http-api/HttpApiMiddleware"
import * as Predicate from "effect/Predicate"
import * as Schema from "effect/Schema"
import { formatArgument, formatValue } from "../../../base/diagnostics/formatValue.ts"
import { tryOr } from "../../../base/diagnostics/safeInspection.ts"
import { describeUnresolved } from "../../../base/diagnostics/unresolved.ts"
import {
  namesOf,
  optional,
  type Parsed,
  positiveDuration,
  positiveInteger,
  rule
} from "../../../base/options/options.ts"
import { throwIfUnknownOption } from "../../../base/options/unknownOptions.ts"
import { isError } from "../../../base/platform/realms.ts"
import { isProtocol } from "../../../server/definition/declarations/compile.ts"
import {
  type Call,
  type Messages,
  MessageTypeId,
  type Protocol,
  ProtocolTypeId,
  type PureSchema
} from "../../../server/definition/declarations/protocol.ts"
import { parseOrThrow } from "../../../server/definition/options/parse.ts"
import { type Request, splitPayload, validateSources } from "./fromRequest.ts"

/** The limits of a group. All exposures of a group have the same object. */
export type Limits = Parsed<typeof LIMIT_RULES>

/** Describes how the requests of one procedure or endpoint are served. */
export interface Exposure {
  readonly server: string
  /** The tag of a message, or the name of a view. */
  readonly tag: string
  readonly kind: "call" | "cast" | "read" | "subscription"
  /** The schema of the payload that the client sends. */
  readonly payload?: Schema.Top | undefined
  /** The schema of a view. */
  readonly view?: Schema.Top
  /** The schema of the exposed events of a log. */
  readonly event?: PureSchema
  /** Converts the address in a request to the server's id, its _tuid_. */
  readonly toTuid: (address: any) => unknown
  /** Adds the fields of `fromRequest` to the client's payload. */
  readonly completePayload?: ((request: Request) => Effect.Effect<unknown, never, any>) | undefined
  readonly idempotencyKey:
    | ((request: Request<any>) => string | undefined | Effect.Effect<string | undefined, never, any>)
    | typeof IGNORE_HEADER
    | undefined
  /** Whether the group has no authorization. */
  readonly isPublic: boolean
  readonly limits: Limits
}

/** The annotation that attaches an `Exposure` to a procedure or endpoint. */
export class Exposed extends Context.Service<Exposed, Exposure>()("effect-dgen/DgenProxy/Exposed") {}

/**
 * The outermost middleware of each endpoint. It checks the origin, so that a forged request does not reach the
 * authorization, which may charge the visitor's rate limit. `DgenProxy.HttpGuard` declares its error.
 */
export class OriginGuard extends HttpApiMiddleware.Service<OriginGuard>()("effect-dgen/DgenProxy/OriginGuard") {}

/** An exposed message and its schemas. */
export interface ExposedMessage {
  readonly exposure: Exposure
  readonly payload: Schema.Top | undefined
  readonly success: Schema.Top
  readonly error: Schema.Top
}

/** The options of RPC and HTTP groups other than their limits, with their type parameters erased. */
export interface UntypedProxyOptions {
  readonly messages?: ReadonlyArray<string> | undefined
  readonly views?: unknown
  readonly events?: unknown
  readonly tuid: { readonly schema: Schema.Top; readonly toTuid: Exposure["toTuid"] }
  readonly authorization: unknown
  readonly fromRequest?: Readonly<Record<string, unknown>> | undefined
  readonly idempotencyKey?: Exposure["idempotencyKey"]
}

/** A group whose options are valid. */
export interface ResolvedGroup {
  readonly server: string
  readonly options: UntypedProxyOptions
  readonly exposedMessages: ReadonlyArray<ExposedMessage>
  /** Creates an exposure with the group's options. */
  readonly expose: (tag: string, kind: Exposure["kind"]) => Exposure
  /** Creates the error for a problem with the group's options. */
  readonly invalid: (problem: string) => TypeError
}

/** An origin as a browser sends it. Any other spelling, or a wildcard, would never match a request. */
const Origin = Schema.String.check(Schema.makeFilter((text) =>
  tryOr(() => {
    const { host, protocol } = new URL(text)
    return text === `${protocol}//${host}` && !text.includes("*")
  }, false)
))

/** The rules of a group's limits, with their defaults. */
const LIMIT_RULES = {
  allowedOrigins: optional(
    rule(Schema.Array(Origin), `an array of origins without a path or a wildcard, such as ["https://app.example.com"]`)
  ),
  // These two are passed on to the server's client, which has its own defaults.
  timeout: optional(positiveDuration),
  timeToLive: optional(positiveDuration),
  // It is long enough for a slow connection, and limits slow-body denial-of-service attacks.
  bodyTimeoutMillis: optional(positiveDuration, 10_000),
  // Decoding blocks the process, and takes seconds for a few megabytes of `Schema.Json`.
  maxBodyBytes: optional(positiveInteger, 1_000_000),
  maxSubscriptions: optional(positiveInteger, 10_000),
  maxSubscriptionBytes: optional(positiveInteger, 32_000_000),
  // It limits how long a client keeps its access after losing its authorization.
  subscriptionLifetimeMillis: optional(positiveDuration, 15 * 60_000),
  // Load balancers commonly close connections that are silent for 30 seconds.
  keepAliveMillis: optional(positiveDuration, 15_000)
}

/** An RPC group accepts the limits of HTTP too, so that two groups can share their options. */
const OPTION_NAMES = [
  "messages",
  "views",
  "events",
  "tuid",
  "authorization",
  "fromRequest",
  "idempotencyKey",
  ...namesOf(LIMIT_RULES)
]

/** Matches strings that need no escaping in a URL path. */
export const PATH_SEGMENT = /^[\w-]+$/

/** The value of `authorization` that allows all requests. */
export const PUBLIC = "public"

/** The value of `idempotencyKey` with which a group accepts the header `Idempotency-Key`, and ignores it. */
export const IGNORE_HEADER = "ignore"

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
  if (!Predicate.isObject(options)) throw invalid(`the options must be an object, not ${formatArgument(options)}`)
  // Ignoring a misspelt `fromRequest` would let the client choose its fields.
  throwIfUnknownOption(`DgenProxy.${operation}: ${name}`, options, OPTION_NAMES)
  validateAccessOptions(options, middlewareTypeId, invalid)
  const limits = parseOrThrow(`DgenProxy.${operation}: ${name}`, LIMIT_RULES, options)
  // Only a group with views or events may omit `messages`.
  const hasReads = options.views !== undefined || options.events !== undefined
  const defaultTags = hasReads ? [] : undefined
  const tags = options.messages ?? defaultTags
  if (!Array.isArray(tags)) throw invalid(`messages must be an array of tags, not ${formatArgument(tags)}`)
  const { fromRequest = {}, idempotencyKey, tuid: { toTuid } } = options
  const shared = { server: name, toTuid, idempotencyKey, isPublic: options.authorization === PUBLIC, limits }
  const expose: ResolvedGroup["expose"] = (tag, kind) => ({ ...shared, tag, kind })
  validateSources(fromRequest, tags.map((tag) => (messages[tag] as Call<any, any, any>)?.payload), invalid)
  return {
    server: name,
    options,
    expose,
    invalid,
    exposedMessages: [...new Set<string>(tags)].map((tag) => {
      const message = Object.hasOwn(messages, tag) ? messages[tag] as unknown as Call<any, any, any> : undefined
      const kind: unknown = message?.[MessageTypeId]
      const isExposable = kind === "call" || kind === "cast"
      if (message === undefined || !isExposable) {
        throw invalid(`${formatValue(tag)} is not a call or cast of this server; only calls and casts can be exposed`)
      }
      const { completePayload, payload } = splitPayload(tag, message.payload, fromRequest, invalid)
      return { ...message, exposure: { ...expose(tag, kind), completePayload, payload }, payload }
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
      `authorization must be a class created with ${name}.Service, or "${PUBLIC}", not ${formatArgument(authorization)}`
    )
  }
  if (!Predicate.isObject(tuid) || !Schema.isSchema(tuid.schema) || !Predicate.isFunction(tuid.toTuid)) {
    throw invalid(`tuid must be an object with a schema and a toTuid function, not ${formatArgument(tuid)}`)
  }
  if (idempotencyKey !== undefined && idempotencyKey !== IGNORE_HEADER && !Predicate.isFunction(idempotencyKey)) {
    throw invalid(`idempotencyKey must be a function or "${IGNORE_HEADER}", not ${formatArgument(idempotencyKey)}`)
  }
}

/** Returns whether a callback's result must be run. An instance of an error class is an effect too, but counts as a value. */
export const isComputation = (value: unknown): value is Effect.Effect<any, never, any> =>
  Effect.isEffect(value) && !isError(value)

/** Wraps the result of the callback `subject` in an effect, unless it already is one. A failure becomes a defect. */
export const asEffect = <A>(subject: string, value: A | Effect.Effect<A, never, any>): Effect.Effect<A, never, any> => {
  if (isComputation(value)) return Effect.orDie(value)
  const kind = describeUnresolved(value)
  const advice = "Wrap a promise with Effect.promise, and a generator with Effect.gen"
  return kind === undefined
    ? Effect.succeed(value)
    : Effect.die(new TypeError(`${subject} must return a value or an Effect, not ${kind}. ${advice}`))
}
