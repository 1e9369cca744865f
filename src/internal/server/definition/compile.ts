/**
 * From what a user wrote to what the runtime works on: messages and definitions, checked when they are made. What is none
 * is a mistake of the program, and a `TypeError` that names it.
 */
import * as Duration from "effect/Duration"
import * as Predicate from "effect/Predicate"
import * as Schema from "effect/Schema"
import { formatValue } from "../../diagnostics/formatValue.ts"
import { millisOfDuration } from "../../encoding/timeInput.ts"
import { type Durable, getDurableOptions } from "./durable.ts"
import type * as Model from "./model.ts"
import {
  type Actions,
  type AnyMessage,
  type Call,
  type Messages,
  MessageTypeId,
  type PayloadInput,
  type Protocol,
  ProtocolTypeId,
  type PureSchema
} from "./protocol.ts"
import { isStateVersions, getVersionSchemas, type StateVersions } from "./versions.ts"

const isSchema = (value: unknown): value is PureSchema => Schema.isSchema(value)

/** The schema of a payload's definition; throws a `TypeError` for what is none. */
export const toPayloadSchema = (label: string, payload: PayloadInput): PureSchema | undefined => {
  if (payload === undefined || isSchema(payload)) return payload
  if (!Predicate.isObject(payload) || !Object.values(payload).every(isSchema)) {
    throw new TypeError(`${label} must be a schema, or an object of schemas, not ${formatValue(payload)}`)
  }
  return Schema.Struct(payload) as unknown as PureSchema
}

/** A schema of a definition; throws a `TypeError` for what is none. */
const requireSchema = (label: string, schema: PureSchema): PureSchema => {
  if (isSchema(schema)) return schema
  throw new TypeError(`${label} must be a schema, not ${formatValue(schema)}`)
}

/** A message as the user's constructors make it. */
export const compileMessage = (kind: Model.MessageKind, options: {
  readonly payload?: PayloadInput
  readonly success?: PureSchema | undefined
  readonly error?: PureSchema | undefined
  readonly locks?: boolean | undefined
}): AnyMessage => {
  const name = `DgenServer.${kind}`
  if (!Predicate.isObject(options)) throw new TypeError(`${name}: the options must be an object, not ${formatValue(options)}`)
  const { error = Schema.Never, locks = false, payload, success = Schema.Void } = options
  if (typeof locks !== "boolean") throw new TypeError(`${name}: locks must be true or false, not ${formatValue(locks)}`)
  return {
    [MessageTypeId]: kind,
    payload: toPayloadSchema(`${name}: the payload`, payload),
    success: requireSchema(`${name}: success`, success),
    error: requireSchema(`${name}: error`, error),
    locks
  } as any
}

/** The name of a definition is part of every key of its servers. */
const MAX_NAME_BYTES = 256

/** Why a value cannot be the name of a definition, if it cannot. */
export const validateDefinitionName = (name: unknown): string | undefined => {
  if (typeof name !== "string" || name === "" || !name.isWellFormed()) {
    return `must be a text, and not empty, not ${formatValue(name)}`
  }
  // A key escapes NUL as two bytes.
  const bytes = utf8Length(name.replaceAll("\0", "00"))
  return bytes > MAX_NAME_BYTES ? `has ${bytes} bytes, and the limit is ${MAX_NAME_BYTES}: shorten it` : undefined
}

/** The name of a durable action stands in the keys of jobs, beside its server's. */
const MAX_DURABLE_TAG_BYTES = 256

/** Timers of one server: more are better many servers. */
const MAX_TIMERS = 100_000

/** Keys of one server: more are better many servers, or a shorter retention. */
const MAX_IDEMPOTENCY_KEYS = 100_000

/** Longer than anybody sends a message again for. */
const DEFAULT_IDEMPOTENCY_RETENTION = Duration.hours(24)

/** What `Date` holds has room for it. */
const MAX_IDEMPOTENCY_RETENTION_MILLIS = 100 * 366 * 24 * 60 * 60_000

const isPositiveInteger = (value: unknown, max: number): value is number =>
  Number.isSafeInteger(value) && (value as number) >= 1 && (value as number) <= max

interface LimitOptions {
  readonly maxTimers?: unknown
  readonly maxQueueLength?: unknown
  readonly maxIdempotencyKeys?: unknown
  readonly idempotencyRetention?: unknown
}

/** Throws a `TypeError` for a limit that is none. */
const checkLimits = (
  name: string,
  { idempotencyRetention = DEFAULT_IDEMPOTENCY_RETENTION, maxIdempotencyKeys = MAX_IDEMPOTENCY_KEYS, maxQueueLength, maxTimers = MAX_TIMERS }: LimitOptions
): void => {
  if (!isPositiveInteger(maxIdempotencyKeys, MAX_IDEMPOTENCY_KEYS)) {
    throw new TypeError(`${name}: maxIdempotencyKeys must be a whole number from 1 to ${MAX_IDEMPOTENCY_KEYS}, not ${formatValue(maxIdempotencyKeys)}`)
  }
  const retentionMillis = millisOfDuration(idempotencyRetention)
  if (!(retentionMillis > 0 && retentionMillis <= MAX_IDEMPOTENCY_RETENTION_MILLIS)) {
    throw new TypeError(
      `${name}: idempotencyRetention must be a duration above zero, at most 100 years, not ${formatValue(idempotencyRetention)}`
    )
  }
  if (!isPositiveInteger(maxTimers, MAX_TIMERS)) {
    throw new TypeError(`${name}: maxTimers must be a whole number from 1 to ${MAX_TIMERS}, not ${formatValue(maxTimers)}`)
  }
  if (maxQueueLength !== undefined && !isPositiveInteger(maxQueueLength, Number.MAX_SAFE_INTEGER)) {
    throw new TypeError(`${name}: maxQueueLength must be a whole number, 1 or more, not ${formatValue(maxQueueLength)}`)
  }
}

const utf8Length = (text: string): number => new TextEncoder().encode(text).length

/** Throws a `TypeError` where names of durable actions are no part of a job's type. */
const checkDurableTags = (name: string, actions: object): void => {
  const tags = Object.entries(actions).flatMap(([tag, action]) => getDurableOptions(action) === undefined ? [] : [tag])
  for (const tag of tags) {
    const bytes = utf8Length(tag)
    if (bytes === 0 || bytes > MAX_DURABLE_TAG_BYTES || !tag.isWellFormed()) {
      throw new TypeError(
        `${name}: the name of a durable action must be a text of 1 to ${MAX_DURABLE_TAG_BYTES} bytes, not ${
          formatValue(tag)
        }`
      )
    }
  }
}

/** Throws a `TypeError` for what no server can be named, and for what it cannot be told. */
const checkProtocol = (label: string, name: unknown, options: { readonly messages: unknown }): void => {
  const problem = validateDefinitionName(name)
  if (problem !== undefined) throw new TypeError(`${label}: the name ${problem}`)
  if (!Predicate.isObject(options)) throw new TypeError(`${name}: the definition must be an object`)
  const { messages } = options
  if (!Predicate.isObject(messages)) throw new TypeError(`${name}: messages must be an object, not ${formatValue(messages)}`)
  for (const [tag, definition] of Object.entries(messages)) {
    if (!Predicate.hasProperty(definition, MessageTypeId)) {
      throw new TypeError(`${name}: the message "${tag}" must be made with DgenServer.call, cast or info`)
    }
  }
}

/** The protocol of a server; throws a `TypeError` for what is none. */
export const compileProtocol = (name: string, options: { readonly messages: Messages }): Protocol<string, Messages> => {
  checkProtocol("Protocol.make", name, options)
  return { [ProtocolTypeId]: { name, messages: options.messages } }
}

export const isProtocol = (value: unknown): value is Protocol<string, Messages> =>
  Predicate.hasProperty(value, ProtocolTypeId)

/**
 * The name and the options of a definition, wherever its messages stand: in the options, beside a name, or in a protocol.
 * Throws a `TypeError` where they stand in both.
 */
export const resolveNameAndOptions = (
  nameOrProtocol: string | Protocol<string, Messages>,
  options: any
): readonly [name: string, options: Parameters<typeof compileDefinition>[1]] => {
  if (!isProtocol(nameOrProtocol)) return [nameOrProtocol, options]
  const { messages, name } = nameOrProtocol[ProtocolTypeId]
  if (!Predicate.isObject(options)) return [name, options as never]
  if ("messages" in options) throw new TypeError(`${name}: its protocol has the messages: leave them out here`)
  return [name, { ...options, messages } as never]
}

/** Throws a `TypeError` for what no server can be. */
const checkDefinition = (
  name: string,
  options: { readonly messages: unknown; readonly actions?: unknown; readonly hosted?: unknown } & LimitOptions
): void => {
  checkProtocol("DgenServer.Service", name, options)
  const { actions = {} } = options
  if (!Predicate.isObject(actions)) throw new TypeError(`${name}: actions must be an object, not ${formatValue(actions)}`)
  if (options.hosted !== undefined && typeof options.hosted !== "boolean") {
    throw new TypeError(`${name}: hosted must be true or false, not ${formatValue(options.hosted)}`)
  }
  checkLimits(name, options)
  checkDurableTags(name, actions)
}

/** The runtime's model of a definition; throws a `TypeError` for what is none. */
export const compileDefinition = (name: string, options: {
  readonly state: PureSchema | StateVersions<any>
  readonly messages: Messages
  readonly actions?: Actions | undefined
  readonly hosted?: boolean | undefined
  readonly maxTimers?: number | undefined
  readonly maxQueueLength?: number | undefined
  readonly maxIdempotencyKeys?: number | undefined
  readonly idempotencyRetention?: Duration.Input | undefined
}): Model.Definition => {
  checkDefinition(name, options)
  return buildDefinition(name, options)
}

/** The schemas of a state, from the newest one back. */
const compileStateSchemas = (name: string, state: PureSchema | StateVersions<any>) =>
  isStateVersions(state)
    ? {
      state: state.schema as PureSchema,
      previousVersions: state.migrations.map((step, index) => ({ schema: getVersionSchemas(state)[index]!, step }))
    }
    : { state: requireSchema(`${name}: the state`, state as PureSchema), previousVersions: [] }

const buildDefinition = (name: string, options: Parameters<typeof compileDefinition>[1]): Model.Definition => ({
  name,
  hosted: options.hosted ?? false,
  maxTimers: options.maxTimers ?? MAX_TIMERS,
  maxQueueLength: options.maxQueueLength ?? Infinity,
  maxIdempotencyKeys: options.maxIdempotencyKeys ?? MAX_IDEMPOTENCY_KEYS,
  idempotencyRetentionMillis: millisOfDuration(options.idempotencyRetention ?? DEFAULT_IDEMPOTENCY_RETENTION),
  ...compileStateSchemas(name, options.state),
  messages: new Map(
    Object.entries(options.messages).map(([tag, definition]) => {
      const { error, locks, payload, success } = definition as Call<
        PureSchema | undefined,
        PureSchema,
        PureSchema,
        boolean
      >
      return [tag, { tag, kind: definition[MessageTypeId], locks, payload, success, error }]
    })
  ),
  actions: new Map(Object.entries(options.actions ?? {}).map(([tag, action]) => [tag, compileAction(name, tag, action)])),
  hasDurableActions: Object.values(options.actions ?? {}).some((action) => getDurableOptions(action) !== undefined)
})

const compileAction = (name: string, tag: string, action: Actions[string]): Model.Action => {
  const durable = getDurableOptions(action)
  const payload = durable === undefined ? action as PayloadInput : (action as Durable<PayloadInput>).payload
  return { tag, payload: toPayloadSchema(`${name}: the payload of the action "${tag}"`, payload), durable }
}
