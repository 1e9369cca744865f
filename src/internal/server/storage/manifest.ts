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
export interface MessageManifest {
  readonly tag: string
  readonly kind: MessageKind
  readonly locks: boolean
  readonly hasPayload: boolean
  readonly mask: Mask
  /** The payload's schema, for a cast that the application version that wrote the record declares. */
  readonly description: Uint8Array | undefined
}

/** What a record says. */
export interface ServerManifest {
  readonly hosted: boolean
  readonly messages: ReadonlyArray<MessageManifest>
  /** What is redacted of the state, for each version of its schema, the first one first. */
  readonly states: ReadonlyArray<Mask>
}

/** Where the record of a definition lies. */
export const manifestKey = (tenantPrefix: Uint8Array, name: string): Uint8Array =>
  Tuple.pack(["d", name, "manifest"], libraryPrefix(tenantPrefix))

const KINDS: ReadonlyArray<unknown> = ["call", "cast", "info"] satisfies ReadonlyArray<MessageKind>

const toStoredForm = ({ hosted, messages, states }: ServerManifest): ReadonlyArray<unknown> => [
  FORMAT,
  hosted,
  messages.map((
    { description, hasPayload, kind, locks, mask, tag }
  ) => [tag, kind, locks, hasPayload, encodeMask(mask), description ?? null]),
  states.map(encodeMask)
]

/** What MessagePack adds to the length of a description. */
const DESCRIPTION_HEADER_BYTES = 5

const withoutDescription = (message: MessageManifest): MessageManifest => ({ ...message, description: undefined })

/** The bytes of a record. If it is too long for a value, it loses descriptions first, and then hides everything. */
const encode = ({ hosted, messages, states }: ServerManifest): Uint8Array => {
  let freeBytes = CHUNK_BYTES - packValue(toStoredForm({ hosted, messages: messages.map(withoutDescription), states })).length
  if (freeBytes >= 0) {
    const trimmed = messages.map((message) => {
      const bytes = message.description === undefined ? 0 : message.description.length + DESCRIPTION_HEADER_BYTES
      if (bytes > freeBytes) return withoutDescription(message)
      freeBytes -= bytes
      return message
    })
    return packValue(toStoredForm({ hosted, messages: trimmed, states }))
  }
  const fullyRedacted = packValue(toStoredForm({
    hosted,
    messages: messages.map((message) => ({ ...withoutDescription(message), mask: SECRET })),
    states: states.map(() => SECRET)
  }))
  return fullyRedacted.length <= CHUNK_BYTES ? fullyRedacted : packValue(toStoredForm({ hosted, messages: [], states: [] }))
}

/** The record of bytes; `undefined` for a damaged one: as good as none. */
export const decode = (bytes: Uint8Array | undefined): ServerManifest | undefined => {
  const data = bytes === undefined ? undefined : Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data) || data[0] !== FORMAT || typeof data[1] !== "boolean") return undefined
  const [, hosted, messages, states] = data as [unknown, boolean, unknown, unknown]
  if (!Array.isArray(messages) || !Array.isArray(states)) return undefined
  const decoded = messages.map(decodeMessage)
  if (decoded.includes(undefined)) return undefined
  return {
    hosted,
    messages: decoded as Array<MessageManifest>,
    states: states.map(decodeMask)
  }
}

const decodeMessage = (data: unknown): MessageManifest | undefined => {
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

const manifests = new WeakMap<Definition, ServerManifest>()

/** What a definition has to say. */
const buildManifest = (definition: Definition): ServerManifest => {
  let manifest = manifests.get(definition)
  if (manifest === undefined) {
    const { previousVersions, hosted, messages, state } = definition
    manifest = {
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
    manifests.set(definition, manifest)
  }
  return manifest
}

/** The messages of `current`, which also hide what `other` hides, followed by the secret messages that only `other` has. */
const mergeSecrets = (current: ServerManifest, other: ServerManifest): ServerManifest["messages"] => {
  const masks = new Map(other.messages.map((message) => [message.tag, message.mask]))
  const tags = new Set(current.messages.map(({ tag }) => tag))
  return [
    ...current.messages.map((message) => ({
      ...message,
      mask: union(message.mask, masks.get(message.tag) ?? UNKNOWN)
    })),
    ...other.messages.filter((message) => !tags.has(message.tag) && marksSecret(message.mask)).map(withoutDescription)
  ]
}

/** The record that replaces `before` (2). */
const mergeManifests = (stored: ServerManifest, manifest: ServerManifest): ServerManifest => ({
  ...manifest,
  messages: mergeSecrets(manifest, stored),
  states: Array.from(
    { length: Math.max(manifest.states.length, stored.states.length) },
    (_, index) => union(manifest.states[index] ?? UNKNOWN, stored.states[index] ?? UNKNOWN)
  )
})

const writtenManifests = new ManifestCache()

/** Keeps the record of a definition, in the transaction that starts or hosts its servers (1). */
export const writeManifest = (tx: Attempt, definition: Definition): Effect.Effect<void> =>
  update(tx, definition, writtenManifests, mergeManifests)

const declaredSecrets = new ManifestCache()

const secretPayloads = new WeakMap<Definition, boolean>()

/** Whether any message of a definition may contain a secret. */
export const hasSecretPayloads = (definition: Definition): boolean => {
  let hasSecrets = secretPayloads.get(definition)
  if (hasSecrets === undefined) {
    hasSecrets = [...definition.messages.values()].some(({ payload }) => payload !== undefined && hasSecret(payload))
    secretPayloads.set(definition, hasSecrets)
  }
  return hasSecrets
}

/** Adds a sender's secrets to the record, in the transaction that stores its message (3). */
export const declareSecrets = (tx: Attempt, definition: Definition): Effect.Effect<void> =>
  hasSecretPayloads(definition)
    ? update(tx, definition, declaredSecrets, (stored, local) => ({ ...stored, messages: mergeSecrets(stored, local) }))
    : Effect.void

const update = (
  tx: Attempt,
  definition: Definition,
  cache: ManifestCache,
  merge: (stored: ServerManifest, local: ServerManifest) => ServerManifest
): Effect.Effect<void> => {
  if (cache.isDone(tx, definition)) return Effect.void
  const key = manifestKey(tx.prefix, definition.name)
  return Effect.map(tx.get(key), (bytes) => {
    const stored = decode(bytes)
    const local = buildManifest(definition)
    const encoded = encode(stored === undefined ? local : merge(stored, local))
    if (bytes === undefined || !Tuple.equalsBytes(bytes, encoded)) tx.set(key, encoded)
    cache.markDone(tx, definition)
  })
}
