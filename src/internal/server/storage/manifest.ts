/**
 * The record of a definition: what tools that do not have it must know of it, to show what is stored and to wake a server.
 *
 * ```
 * <library> "d" <name> "record"   [format, hosted, messages, states] as MessagePack
 * ```
 *
 * 1. Who starts or hosts servers of a definition first in a tenant layer reads the record, and writes it where it differs.
 * 2. What one version of the application has redacted stays so for the tools, also beside one that does not: a record keeps what the
 *    one before it hid.
 * 3. A sender may be newer than every host, or run before any. If its payloads have secrets, it adds them to the record, or
 *    writes the first record.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import { packValue, unpackValue } from "../../encoding/codec.ts"
import { hasSecret, maskOf } from "../../encoding/redaction.ts"
import { type Mask, SECRET, union, UNKNOWN } from "../../encoding/redactionMask.ts"
import { descriptionOf } from "../../encoding/schemaDescription.ts"
import { decodeMask, encodeMask, marksSecret } from "../../encoding/storedMask.ts"
import { libraryPrefix } from "../../tenant/layout.ts"
import { CHUNK_BYTES } from "../../tenant/limits.ts"
import { ManifestCache } from "../../tenant/manifestCache.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import type { Definition, MessageKind } from "../definition/model.ts"

const FORMAT = 1

/** What a record says of a message. */
export interface MessageRecord {
  readonly tag: string
  readonly kind: MessageKind
  readonly locks: boolean
  readonly hasPayload: boolean
  readonly mask: Mask
  /** The payload's schema, for a cast that the application version that wrote the record declares. */
  readonly description: Uint8Array | undefined
}

/** What a record says. */
export interface DefinitionRecord {
  readonly hosted: boolean
  readonly messages: ReadonlyArray<MessageRecord>
  /** What is redacted of the state, for each version of its schema, the first one first. */
  readonly states: ReadonlyArray<Mask>
}

/** Where the record of a definition lies. */
export const recordKey = (tenantPrefix: Uint8Array, name: string): Uint8Array =>
  Tuple.pack(["d", name, "record"], libraryPrefix(tenantPrefix))

const KINDS: ReadonlyArray<unknown> = ["call", "cast", "info"] satisfies ReadonlyArray<MessageKind>

const dataOf = ({ hosted, messages, states }: DefinitionRecord): ReadonlyArray<unknown> => [
  FORMAT,
  hosted,
  messages.map((
    { description, hasPayload, kind, locks, mask, tag }
  ) => [tag, kind, locks, hasPayload, encodeMask(mask), description ?? null]),
  states.map(encodeMask)
]

/** What MessagePack adds to the length of a description. */
const DESCRIPTION_HEADER_BYTES = 5

const undescribed = (message: MessageRecord): MessageRecord => ({ ...message, description: undefined })

/** The bytes of a record. If it is too long for a value, it loses descriptions first, and then hides everything. */
const encode = ({ hosted, messages, states }: DefinitionRecord): Uint8Array => {
  let free = CHUNK_BYTES - packValue(dataOf({ hosted, messages: messages.map(undescribed), states })).length
  if (free >= 0) {
    const fitting = messages.map((message) => {
      const bytes = message.description === undefined ? 0 : message.description.length + DESCRIPTION_HEADER_BYTES
      if (bytes > free) return undescribed(message)
      free -= bytes
      return message
    })
    return packValue(dataOf({ hosted, messages: fitting, states }))
  }
  const hidden = packValue(dataOf({
    hosted,
    messages: messages.map((message) => ({ ...undescribed(message), mask: SECRET })),
    states: states.map(() => SECRET)
  }))
  return hidden.length <= CHUNK_BYTES ? hidden : packValue(dataOf({ hosted, messages: [], states: [] }))
}

/** The record of bytes; `undefined` for a damaged one: as good as none. */
export const decode = (bytes: Uint8Array | undefined): DefinitionRecord | undefined => {
  const data = bytes === undefined ? undefined : Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data) || data[0] !== FORMAT || typeof data[1] !== "boolean") return undefined
  const [, hosted, messages, states] = data as [unknown, boolean, unknown, unknown]
  if (!Array.isArray(messages) || !Array.isArray(states)) return undefined
  const read = messages.map(messageOf)
  if (read.includes(undefined)) return undefined
  return {
    hosted,
    messages: read as Array<MessageRecord>,
    states: states.map(decodeMask)
  }
}

const messageOf = (data: unknown): MessageRecord | undefined => {
  if (!Array.isArray(data)) return undefined
  const [tag, kind, locks, hasPayload, mask, description] = data as Array<unknown>
  if (typeof tag !== "string" || !KINDS.includes(kind)) return undefined
  return {
    tag,
    kind: kind as MessageKind,
    locks: locks === true,
    hasPayload: hasPayload === true,
    mask: decodeMask(mask),
    description: description instanceof Uint8Array ? description : undefined
  }
}

const known = new WeakMap<Definition, DefinitionRecord>()

/** What a definition has to say. */
const recordOf = (definition: Definition): DefinitionRecord => {
  let record = known.get(definition)
  if (record === undefined) {
    const { previousVersions, hosted, messages, state } = definition
    record = {
      hosted,
      messages: Array.from(messages.values(), ({ kind, locks, payload, tag }) => ({
        tag,
        kind,
        locks,
        hasPayload: payload !== undefined,
        mask: maskOf(payload),
        description: kind === "cast" && payload !== undefined ? descriptionOf(payload) : undefined
      })),
      states: [...previousVersions.map(({ schema }) => schema), state].map(maskOf)
    }
    known.set(definition, record)
  }
  return record
}

/** The messages of `current`, which also hide what `other` hides, followed by the secret messages that only `other` has. */
const withSecretsOf = (current: DefinitionRecord, other: DefinitionRecord): DefinitionRecord["messages"] => {
  const masks = new Map(other.messages.map((message) => [message.tag, message.mask]))
  const tags = new Set(current.messages.map(({ tag }) => tag))
  return [
    ...current.messages.map((message) => ({
      ...message,
      mask: union(message.mask, masks.get(message.tag) ?? UNKNOWN)
    })),
    ...other.messages.filter((message) => !tags.has(message.tag) && marksSecret(message.mask)).map(undescribed)
  ]
}

/** The record that replaces `before` (2). */
const after = (before: DefinitionRecord, record: DefinitionRecord): DefinitionRecord => ({
  ...record,
  messages: withSecretsOf(record, before),
  states: Array.from(
    { length: Math.max(record.states.length, before.states.length) },
    (_, at) => union(record.states[at] ?? UNKNOWN, before.states[at] ?? UNKNOWN)
  )
})

const recorded = new ManifestCache()

/** Keeps the record of a definition, in the transaction that starts or hosts its servers (1). */
export const keepRecord = (tx: Attempt, definition: Definition): Effect.Effect<void> =>
  update(tx, definition, recorded, after)

const declared = new ManifestCache()

const secretPayloads = new WeakMap<Definition, boolean>()

/** Whether any message of a definition may contain a secret. */
export const sendsSecrets = (definition: Definition): boolean => {
  let found = secretPayloads.get(definition)
  if (found === undefined) {
    found = [...definition.messages.values()].some(({ payload }) => payload !== undefined && hasSecret(payload))
    secretPayloads.set(definition, found)
  }
  return found
}

/** Adds a sender's secrets to the record, in the transaction that stores its message (3). */
export const declareSecrets = (tx: Attempt, definition: Definition): Effect.Effect<void> =>
  sendsSecrets(definition)
    ? update(tx, definition, declared, (before, own) => ({ ...before, messages: withSecretsOf(before, own) }))
    : Effect.void

const update = (
  tx: Attempt,
  definition: Definition,
  once: ManifestCache,
  merge: (before: DefinitionRecord, own: DefinitionRecord) => DefinitionRecord
): Effect.Effect<void> => {
  if (once.isDone(tx, definition)) return Effect.void
  const key = recordKey(tx.prefix, definition.name)
  return Effect.map(tx.get(key), (bytes) => {
    const before = decode(bytes)
    const own = recordOf(definition)
    const wanted = encode(before === undefined ? own : merge(before, own))
    if (bytes === undefined || !Tuple.equalsBytes(bytes, wanted)) tx.set(key, wanted)
    once.markDone(tx, definition)
  })
}
