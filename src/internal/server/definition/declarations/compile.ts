/**
 * Validates user-written messages and definitions, and compiles them to the runtime model. An invalid definition is a
 * programming error, so these functions throw a `TypeError`.
 */
import * as Predicate from "effect/Predicate"
import * as Schema from "effect/Schema"
import { formatArgument } from "../../../base/diagnostics/formatValue.ts"
import { FROM_WORKFLOW } from "../../../base/encoding/workflowTag.ts"
import * as Options from "../../../base/options/options.ts"
import { throwIfUnknownOption } from "../../../base/options/unknownOptions.ts"
import { compileIndexes } from "../model/indexes.ts"
import type * as Model from "../model/model.ts"
import { DEFAULT_IDEMPOTENCY_RETENTION_MILLIS, RUN_OPTION_PLACES } from "../options/optionRules.ts"
import { parseOrThrow } from "../options/parse.ts"
import { type Durable, getDurableOptions } from "../outcomes/durable.ts"
import { compileEvents } from "./events.ts"
import {
  type Actions,
  type AnyMessage,
  type Messages,
  MessageTypeId,
  type PayloadInput,
  type Protocol,
  ProtocolTypeId,
  type PureSchema
} from "./protocol.ts"
import { splitVersions, type StateVersions } from "./versions.ts"

const isSchema = (value: unknown): value is PureSchema => Schema.isSchema(value)

/** Converts a `payload` option to a schema. Throws a `TypeError` if the option is invalid. */
export const toPayloadSchema = (label: string, payload: PayloadInput): PureSchema | undefined => {
  if (payload === undefined || isSchema(payload)) return payload
  if (!Predicate.isObject(payload) || !Object.values(payload).every(isSchema)) {
    throw new TypeError(`${label} must be a schema, or an object of schemas, not ${formatArgument(payload)}`)
  }
  return Schema.Struct(payload) as unknown as PureSchema
}

export const schemaRule = Options.rule(Schema.declare(isSchema), "a schema")

const MESSAGE_RULES = {
  locks: Options.optional(Options.boolean, false),
  transactional: Options.optional(Options.boolean, false),
  success: Options.optional(schemaRule, Schema.Void),
  error: Options.optional(schemaRule, Schema.Never)
}

/** Implements the `call`, `cast` and `info` constructors. */
export const compileMessage = (kind: Model.MessageKind, options: { readonly payload?: PayloadInput }): AnyMessage => {
  const name = `DgenServer.${kind}`
  const parsed = parseOrThrow(name, MESSAGE_RULES, options)
  if (parsed.transactional && (kind !== "call" || parsed.locks)) {
    throw new TypeError(`${name}: only a call without locks: true can be transactional; remove one of these options`)
  }
  const names = kind === "call" ? Options.namesOf(MESSAGE_RULES) : ["locks"]
  throwIfUnknownOption(name, options, ["payload", ...names])
  return { [MessageTypeId]: kind, payload: toPayloadSchema(`${name}: the payload`, options.payload), ...parsed } as any
}

/** Maximum size of a definition's name, in bytes. The name is part of every key of its servers. */
const MAX_NAME_BYTES = 256

/** Returns the reason why `name` is not a valid definition name, or `undefined` if it is valid. */
export const validateDefinitionName = (name: unknown): string | undefined => {
  if (typeof name !== "string" || name === "" || !name.isWellFormed()) {
    return `must be a non-empty string, not ${formatArgument(name)}`
  }
  // The tuple encoding escapes NUL as two bytes.
  const bytes = utf8Length(name.replaceAll("\0", "00"))
  return bytes > MAX_NAME_BYTES ? `is ${bytes} bytes long; shorten it to at most ${MAX_NAME_BYTES} bytes` : undefined
}

/** Maximum size of a durable action's tag, in bytes. Job keys contain both the tag and the definition's name. */
const MAX_DURABLE_TAG_BYTES = 256

/** Default and maximum number of timers per server. Larger workloads should be spread over several servers. */
const MAX_TIMERS = 100_000

/** Maximum retention (100 years), which keeps expiry times within the range of `Date`. */
const MAX_IDEMPOTENCY_RETENTION_MILLIS = 100 * 366 * 24 * 60 * 60_000

/** Maximum length of a server's history. A longer record belongs in an event log. */
const MAX_HISTORY = 1_000

const RULES = {
  actions: Options.optional(Options.rule(Schema.declare(Predicate.isObject), "an object"), {}),
  hosted: Options.optional(Options.boolean, false),
  idempotencyRetentionMillis: Options.optional(
    Options.rule(
      Options.MillisBetween(Number.MIN_VALUE, MAX_IDEMPOTENCY_RETENTION_MILLIS),
      "a positive duration of at most 100 years"
    ),
    DEFAULT_IDEMPOTENCY_RETENTION_MILLIS
  ),
  history: Options.optional(Options.integer(0, MAX_HISTORY), 0),
  maxTimers: Options.optional(Options.integer(1, MAX_TIMERS), MAX_TIMERS),
  maxQueueLength: Options.optional(Options.positiveInteger, Infinity)
}

/** The options of a definition that are validated without `RULES`. */
const OTHER_OPTIONS = ["state", "messages", "tuid", "events", "eventRetention", "indexes"]

const utf8Length = (text: string): number => new TextEncoder().encode(text).length

/** Throws a `TypeError` if the name or the messages are invalid. */
const checkProtocol = (label: string, name: unknown, options: { readonly messages: unknown }): void => {
  const problem = validateDefinitionName(name)
  if (problem !== undefined) throw new TypeError(`${label}: the name ${problem}`)
  if (!Predicate.isObject(options)) throw new TypeError(`${name}: the definition must be an object`)
  const { messages } = options
  if (!Predicate.isObject(messages)) {
    throw new TypeError(`${name}: messages must be an object, not ${formatArgument(messages)}`)
  }
  for (const [tag, definition] of Object.entries(messages)) {
    if (!Predicate.hasProperty(definition, MessageTypeId)) {
      throw new TypeError(`${name}: the message "${tag}" must be defined with DgenServer.call, cast or info`)
    }
    if (tag.endsWith(FROM_WORKFLOW)) {
      throw new TypeError(`${name}: rename the message "${tag}", because the ending "${FROM_WORKFLOW}" is reserved`)
    }
  }
}

/** Implements `Protocol.make`. Throws a `TypeError` if the name or the messages are invalid. */
export const compileProtocol = (
  name: string,
  options: { readonly messages: Messages; readonly tuid?: PureSchema | undefined }
): Protocol<string, Messages> => {
  checkProtocol("Protocol.make", name, options)
  return { [ProtocolTypeId]: { name, messages: options.messages, tuid: options.tuid } }
}

export const isProtocol = (value: unknown): value is Protocol<string, Messages> =>
  Predicate.hasProperty(value, ProtocolTypeId)

/**
 * Normalizes both argument forms of `DgenServer.Service` to a name and options that include `messages`. Throws a
 * `TypeError` if both a protocol and the options define the messages or the tuid.
 */
export const resolveNameAndOptions = (
  nameOrProtocol: string | Protocol<string, Messages>,
  options: any
): readonly [name: string, options: Parameters<typeof compileDefinition>[1]] => {
  if (!isProtocol(nameOrProtocol)) return [nameOrProtocol, options]
  const { messages, name, tuid } = nameOrProtocol[ProtocolTypeId]
  if (!Predicate.isObject(options)) return [name, options as never]
  const alreadyDefined = (option: string) =>
    new TypeError(`${name}: the protocol already defines the ${option}; remove the ${option} option`)
  if ("messages" in options) throw alreadyDefined("messages")
  if (tuid !== undefined && "tuid" in options) throw alreadyDefined("tuid")
  return [name, { tuid, ...options, messages } as never]
}

/** Returns the runtime model of a definition. Throws a `TypeError` if the definition is invalid. */
export const compileDefinition = (name: string, options: {
  readonly state: PureSchema | StateVersions<any>
  readonly messages: Messages
  readonly actions?: Actions | undefined
  readonly indexes?: unknown
  readonly tuid?: PureSchema | undefined
}): Model.Definition => {
  checkProtocol("DgenServer.Service", name, options)
  throwIfUnknownOption(name, options, [...OTHER_OPTIONS, ...Options.namesOf(RULES)], RUN_OPTION_PLACES)
  const { actions: declared, ...limits } = parseOrThrow(name, RULES, options)
  const { previousVersions, schema: state } = splitVersions(options.state)
  if (!isSchema(state)) throw new TypeError(`${name}: the state must be a schema, not ${formatArgument(state)}`)
  const messages = Object.entries(options.messages).map(([tag, message]) => toMessageModel(tag, message))
  const actions = Object.entries(declared as Actions).map(([tag, action]) => compileAction(name, tag, action))
  return {
    name,
    ...limits,
    tuid: options.tuid,
    state,
    previousVersions,
    events: compileEvents(name, options),
    messages: new Map(messages.map((message) => [message.tag, message])),
    actions: new Map(actions.map((action) => [action.tag, action])),
    indexes: compileIndexes(name, limits.hosted, options.indexes),
    lockingTags: messages.filter(({ locks }) => locks).map(({ tag }) => tag),
    hasTransactionalCalls: messages.some(({ transactional }) => transactional),
    hasDurableActions: actions.some(({ durable }) => durable !== undefined)
  }
}

const toMessageModel = (tag: string, message: AnyMessage): Model.Message => {
  const { error, locks, payload, success, transactional } = message as AnyMessage & Model.Message
  return { tag, kind: message[MessageTypeId], locks, transactional, payload, success, error }
}

/** The tag of a durable action is part of the name of a job type. */
const isDurableTag = (tag: string): boolean =>
  tag !== "" && utf8Length(tag) <= MAX_DURABLE_TAG_BYTES && tag.isWellFormed()

const compileAction = (name: string, tag: string, action: Actions[string]): Model.Action => {
  const durable = getDurableOptions(action)
  if (durable !== undefined && !isDurableTag(tag)) {
    const expected = `a string of 1 to ${MAX_DURABLE_TAG_BYTES} bytes`
    throw new TypeError(`${name}: the tag of a durable action must be ${expected}, not ${formatArgument(tag)}`)
  }
  const payload = durable === undefined ? action as PayloadInput : (action as Durable<PayloadInput>).payload
  return { tag, payload: toPayloadSchema(`${name}: the payload of the action "${tag}"`, payload), durable }
}
