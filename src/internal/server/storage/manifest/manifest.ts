/**
 * The _manifest_ is the stored description of a server definition: its messages, and _masks_ that say which fields are
 * secret. Tools run without the application's code. Without a manifest, they could neither hide a password in a stored
 * message, nor know how to notify a server.
 *
 * Several versions of an application can run at once, so each merges its definition into the stored manifest:
 *
 * 1. The first time a tenant layer starts servers of a definition (`writeManifest`) or hosts them (`publishManifest`),
 *    it reads the manifest and rewrites it if it differs.
 * 2. A manifest keeps the redactions of the manifest that it replaces. A value that one application version marks as
 *    secret therefore stays redacted in tools, even if another version does not mark it.
 * 3. Other writers can be newer than every host, or start before any. They add all redactions of their definition, and
 *    create the manifest if none exists (`declareSecrets`). These writers are a sender whose payload schemas have
 *    redacted fields, a `callTx` that writes a state, an emitter of events of which any version has redacted fields,
 *    and a _guest_: a process that handles its own calls without being a host (`layerInline`).
 * 4. A guest with newer code could create a state that no host can read. So it may create one only in a schema
 *    version that a host has _published_, that is, listed in the manifest. A host that starts publishes its own version
 *    and removes all higher ones, whose hosts may have been rolled back.
 * 5. A process notes the fields of its state (`stateFields.ts`) before it adds them to the manifest. Afterwards, nothing
 *    would show that its release was the first to declare them.
 */
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Result from "effect/Result"
import * as Tuple from "../../../../Tuple.ts"
import { packValue, unpackValue } from "../../../base/encoding/codec.ts"
import { describeSchema } from "../../../base/encoding/schemaDescription.ts"
import { endOf } from "../../../base/encoding/tuple/ranges.ts"
import { isBytes } from "../../../base/platform/realms.ts"
import { getMask, hasSecret } from "../../../base/redaction/deriveMask.ts"
import { type Mask, SECRET, UNKNOWN } from "../../../base/redaction/mask.ts"
import { mergeMasks } from "../../../base/redaction/maskVersions.ts"
import { decodeMask, encodeMask, marksSecret } from "../../../base/redaction/storedMask.ts"
import { DefinitionSpace } from "../../../queue/spaces.ts"
import { isCount } from "../../../store/table/limits.ts"
import * as Table from "../../../store/table/table.ts"
import * as Value from "../../../store/table/value.ts"
import { ManifestCache } from "../../../store/tenant/manifestCache.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { Read } from "../../../store/transaction/cache/reads.ts"
import { CHUNK_BYTES } from "../../../store/transaction/operations/chunks.ts"
import type { Definition, MessageKind, Versioned } from "../../definition/model/model.ts"
import { latestStateVersion } from "../rows/header.ts"
import { noteStateRelease, StateReleases } from "./stateFields.ts"

const FORMAT = 1

/** The manifest entry of one message. */
export interface MessageManifest {
  readonly tag: string
  readonly kind: MessageKind
  readonly locks: boolean
  readonly hasPayload: boolean
  readonly mask: Mask
  /**
   * A description of the payload schema. It is present only for casts declared by the application version that wrote
   * the manifest.
   */
  readonly description: Uint8Array | undefined
}

export interface ServerManifest {
  readonly hosted: boolean
  readonly messages: ReadonlyArray<MessageManifest>
  /** The redaction mask of the state for each schema version, oldest first. */
  readonly states: ReadonlyArray<Mask>
  /** The redaction mask of the events for each schema version, oldest first. */
  readonly events: ReadonlyArray<Mask>
  /** The state versions that guests may create. */
  readonly published: ReadonlyArray<number>
  /** The retention of the events, which only monitoring reads. */
  readonly eventRetentionMillis: number
}

const KINDS: ReadonlyArray<unknown> = ["call", "cast", "info"] satisfies ReadonlyArray<MessageKind>

const toStoredForm = (
  { eventRetentionMillis, events, hosted, messages, published, states }: ServerManifest
): ReadonlyArray<unknown> => [
  FORMAT,
  hosted,
  messages.map((
    { description, hasPayload, kind, locks, mask, tag }
  ) => [tag, kind, locks, hasPayload, encodeMask(mask), description ?? null]),
  states.map(encodeMask),
  events.map(encodeMask),
  published,
  eventRetentionMillis === Infinity ? null : eventRetentionMillis
]

/** Maximum MessagePack overhead of a description, in bytes. */
const DESCRIPTION_HEADER_BYTES = 5

const withoutDescription = (message: MessageManifest): MessageManifest => ({ ...message, description: undefined })

/**
 * Encodes a manifest so that it fits in one chunk. Schema descriptions that do not fit are dropped. If the manifest is
 * still too large, every mask is replaced by a mask that hides the whole value. As a last resort, the messages and
 * states are omitted.
 */
const encode = (manifest: ServerManifest): Uint8Array => {
  const { events, messages, states } = manifest
  const pack = (changes: Partial<ServerManifest>) => packValue(toStoredForm({ ...manifest, ...changes }))
  let freeBytes = CHUNK_BYTES - pack({ messages: messages.map(withoutDescription) }).length
  if (freeBytes >= 0) {
    const trimmed = messages.map((message) => {
      const bytes = message.description === undefined ? 0 : message.description.length + DESCRIPTION_HEADER_BYTES
      if (bytes > freeBytes) return withoutDescription(message)
      freeBytes -= bytes
      return message
    })
    return pack({ messages: trimmed })
  }
  const fullyRedacted = pack({
    messages: messages.map((message) => ({ ...withoutDescription(message), mask: SECRET })),
    states: states.map(() => SECRET),
    events: events.map(() => SECRET)
  })
  return fullyRedacted.length <= CHUNK_BYTES ? fullyRedacted : pack({ messages: [], states: [], events: [] })
}

/** Decodes a manifest. A damaged manifest is treated as absent. */
export const decode = (bytes: Uint8Array | undefined): ServerManifest | undefined => {
  const data = bytes === undefined ? undefined : Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data) || data[0] !== FORMAT || typeof data[1] !== "boolean") return undefined
  const [, hosted, messages, states, events, published, retention] = data as [unknown, boolean, ...Array<unknown>]
  if (!Array.isArray(messages) || !Array.isArray(states)) return undefined
  const decoded = messages.map(decodeMessage)
  if (decoded.includes(undefined)) return undefined
  return {
    hosted,
    messages: decoded as Array<MessageManifest>,
    states: states.map(decodeMask),
    events: Array.isArray(events) ? events.map(decodeMask) : [],
    published: Array.isArray(published) ? published.filter(isCount) : [],
    eventRetentionMillis: typeof retention === "number" && retention > 0 ? retention : Infinity
  }
}

/** Returns the mask of a message's payload. It describes nothing if the manifest or the message is missing. */
export const messageMask = (manifest: ServerManifest | undefined, tag: string | undefined): Mask =>
  manifest?.messages.find((message) => message.tag === tag)?.mask ?? UNKNOWN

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
    description: isBytes(description) ? description : undefined
  }
}

export const Manifests = Table.make(DefinitionSpace, "manifest", {
  key: [],
  value: Value.custom(encode, decode),
  about: "The manifest: a description of the definition for tools, and the state versions that hosts have published."
})

export const manifestKey = (tenantPrefix: Uint8Array, name: string): Uint8Array =>
  Manifests.in(tenantPrefix, [name]).prefix

const versionMasks = ({ previousVersions, schema }: Versioned): ReadonlyArray<Mask> =>
  [...previousVersions.map((version) => version.schema), schema].map(getMask)

const mergeVersionMasks = (a: ReadonlyArray<Mask>, b: ReadonlyArray<Mask>): ReadonlyArray<Mask> =>
  Array.from(
    { length: Math.max(a.length, b.length) },
    (_, index) => mergeMasks(a[index] ?? UNKNOWN, b[index] ?? UNKNOWN)
  )

/** Builds the manifest of a definition. The result is cached. */
const buildManifest = memoize(({ events, hosted, messages, previousVersions, state }: Definition): ServerManifest => ({
  hosted,
  messages: Array.from(messages.values(), ({ kind, locks, payload, tag }) => ({
    tag,
    kind,
    locks,
    hasPayload: payload !== undefined,
    mask: getMask(payload),
    description: kind === "cast" && payload !== undefined ? describeSchema(payload) : undefined
  })),
  states: versionMasks({ previousVersions, schema: state }),
  events: events === undefined ? [] : versionMasks(events),
  published: [],
  eventRetentionMillis: events?.retentionMillis ?? Infinity
}))

/**
 * Merges the messages of two manifests. Each message of `current` gains the redactions that `other` has for the same
 * tag. A message that exists only in `other` is appended if it has a secret.
 */
const mergeSecrets = (current: ServerManifest, other: ServerManifest): ServerManifest["messages"] => {
  const masks = new Map(other.messages.map((message) => [message.tag, message.mask]))
  const tags = new Set(current.messages.map(({ tag }) => tag))
  return [
    ...current.messages.map((message) => ({
      ...message,
      mask: mergeMasks(message.mask, masks.get(message.tag) ?? UNKNOWN)
    })),
    ...other.messages.filter((message) => !tags.has(message.tag) && marksSecret(message.mask)).map(withoutDescription)
  ]
}

/** Returns `manifest` with the redactions of `other` added. */
const mergeManifests = (other: ServerManifest, manifest: ServerManifest): ServerManifest => ({
  ...manifest,
  messages: mergeSecrets(manifest, other),
  states: mergeVersionMasks(manifest.states, other.states),
  events: mergeVersionMasks(manifest.events, other.events)
})

const writtenManifests = new ManifestCache()

/** Writes a definition's manifest if it has changed. Runs in the transaction that starts a server. */
export const writeManifest = (tx: Attempt, definition: Definition): Effect.Effect<void> =>
  mergeIntoStored(tx, definition, writtenManifests, mergeManifests, "starter")

const publishedManifests = new ManifestCache()

/** Like `writeManifest`, for a host, which also publishes its state version and withdraws the later ones. */
export const publishManifest = (tx: Attempt, definition: Definition): Effect.Effect<void> =>
  mergeIntoStored(tx, definition, publishedManifests, mergeManifests, "host")

/**
 * Remembers that version 1 is published. A host removes only versions above its own, so version 1 stays published. For
 * any higher version, the manifest must be read every time.
 */
const firstVersionPublished = new ManifestCache()

/** Returns whether a host has published the definition's latest state version. */
export const isPublished = (tx: Attempt, definition: Definition): Effect.Effect<boolean> => {
  if (firstVersionPublished.isDone(tx, definition)) return Effect.succeed(true)
  const version = latestStateVersion(definition)
  return Effect.mapEager(tx.get(manifestKey(tx.prefix, definition.name), "snapshot"), (bytes) => {
    const isListed = decode(bytes)?.published.includes(version) === true
    if (isListed && version === 1) firstVersionPublished.markDone(tx, definition)
    return isListed
  })
}

const declaredSecrets = new ManifestCache()

const addSecrets = (stored: ServerManifest, local: ServerManifest): ServerManifest => ({
  ...mergeManifests(local, stored),
  // The definition may have no host, and a stored retention that is too short would report events as overdue.
  eventRetentionMillis: Math.max(stored.eventRetentionMillis, local.eventRetentionMillis)
})

/** Adds the secrets of a definition to the manifest. Runs in the transaction that stores a value. */
export const declareSecrets = (tx: Attempt, definition: Definition): Effect.Effect<void> =>
  mergeIntoStored(tx, definition, declaredSecrets, addSecrets, "other")

const declaredStates = new ManifestCache()

/** Like `declareSecrets`, for a `callTx` that stores a state. */
export const declareState = (tx: Attempt, definition: Definition): Effect.Effect<void> => {
  if (!declaredSecrets.isDone(tx, definition)) declaredSecrets.markDone(tx, definition)
  return mergeIntoStored(tx, definition, declaredStates, addSecrets, "callTx")
}

/** Returns the keys that `declareSecrets` would read. */
export const undeclaredManifestKeys = (tx: Attempt, definition: Definition): ReadonlyArray<Uint8Array> =>
  declaredSecrets.isDone(tx, definition) ? [] : [manifestKey(tx.prefix, definition.name)]

/** Returns what `declareState` would read. The releases rarely need a second chunk. */
export const undeclaredStateReads = (tx: Attempt, definition: Definition): ReadonlyArray<Read> => {
  if (declaredStates.isDone(tx, definition)) return []
  const { prefix } = StateReleases.in(tx.prefix, [definition.name])
  return [manifestKey(tx.prefix, definition.name), { begin: prefix, end: endOf(prefix), limit: 2, reverse: false }]
}

/** Returns whether any message payload of a definition can contain a secret. */
export const hasSecretPayloads = memoize(({ messages }: Definition): boolean =>
  [...messages.values()].some(({ payload }) => payload !== undefined && hasSecret(payload))
)

/** Runs `declareSecrets` if a message can contain a secret. */
export const declarePayloadSecrets = (tx: Attempt, definition: Definition): Effect.Effect<void> =>
  hasSecretPayloads(definition) ? declareSecrets(tx, definition) : Effect.void

/** Returns whether any version of the events of a definition can contain a secret. */
export const hasSecretEvents = memoize(({ events }: Definition): boolean =>
  events !== undefined && [events, ...events.previousVersions].some(({ schema }) => hasSecret(schema))
)

/** Runs `declareSecrets` if an event can contain a secret. */
export const declareEventSecrets = (tx: Attempt, definition: Definition): Effect.Effect<void> =>
  hasSecretEvents(definition) ? declareSecrets(tx, definition) : Effect.void

/** Merges this process's manifest with the stored one, unless `cache` shows that this has already been done. */
const mergeIntoStored = (
  tx: Attempt,
  definition: Definition,
  cache: ManifestCache,
  merge: (stored: ServerManifest, local: ServerManifest) => ServerManifest,
  writer: "host" | "starter" | "callTx" | "other"
): Effect.Effect<void> => {
  if (cache.isDone(tx, definition)) return Effect.void
  const key = manifestKey(tx.prefix, definition.name)
  return Effect.flatMap(tx.get(key), (bytes) => {
    const stored = decode(bytes)
    const local = buildManifest(definition)
    const known = stored?.published ?? []
    const version = latestStateVersion(definition)
    const published = writer === "host" ? [...known.filter((other) => other < version), version] : known
    const merged = stored === undefined ? local : merge(stored, local)
    const encoded = encode({ ...merged, published })
    const isChanged = bytes === undefined || !Tuple.equalsBytes(bytes, encoded)
    if (isChanged) tx.set(key, encoded)
    cache.markDone(tx, definition)
    // If a definition has hosts, they alone show which release is deployed. A `callTx` can come from an old script.
    const isStart = writer === "callTx" ? published.length === 0 : writer !== "other"
    return isStart || isChanged ? noteStateRelease(tx, definition, stored?.states, isStart) : Effect.void
  })
}
