/**
 * The manifest of a job type. It holds the redaction _mask_, which says what parts of the type's data are secret, so
 * that tools can hide them without having the definition.
 *
 * The first worker of a tenant layer updates the manifest, as does the first producer of a type with redacted data.
 * Masks are merged, so data that one version of the application redacts stays redacted even if another version does not
 * redact it.
 *
 * A type also stores the retention of its finished jobs, so that a process without the definition can remove them
 * (`maintenance/retention.ts`).
 */
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import { packValue, unpackValue } from "../../base/encoding/codec.ts"
import { encodeFloat64, viewAt } from "../../base/encoding/fixedWidth.ts"
import { type Mask, SECRET, UNKNOWN } from "../../base/redaction/mask.ts"
import { mergeMasks } from "../../base/redaction/maskVersions.ts"
import { decodeMask, encodeMask, marksSecret } from "../../base/redaction/storedMask.ts"
import { allReads } from "../../base/runtime/eager.ts"
import * as Table from "../../store/table/table.ts"
import * as Value from "../../store/table/value.ts"
import { ManifestCache } from "../../store/tenant/manifestCache.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../store/transaction/attempt/service.ts"
import { CHUNK_BYTES } from "../../store/transaction/operations/chunks.ts"
import { JobType } from "../definition/layout.ts"
import type { JobTypeModel } from "../definition/model.ts"

const FORMAT = 1

const decode = (bytes: Uint8Array | undefined): Mask | undefined => {
  const data = bytes === undefined ? undefined : Result.getOrUndefined(unpackValue(bytes))
  return Array.isArray(data) && data[0] === FORMAT ? decodeMask(data[1]) : undefined
}

const encode = (mask: Mask): Uint8Array => {
  const bytes = packValue([FORMAT, encodeMask(mask)])
  return bytes.length <= CHUNK_BYTES ? bytes : packValue([FORMAT, encodeMask(SECRET)])
}

export const Manifest = Table.make(JobType, "manifest", {
  key: [],
  value: Value.custom(encode, decode),
  about: "The redaction mask of the data."
})

export const Retention = Table.make(JobType, "retention", {
  key: [],
  value: Value.custom(encodeFloat64, (bytes) => {
    const millis = bytes.length === 8 ? viewAt(bytes, 0).getFloat64(0) : NaN
    return millis >= 0 ? millis : undefined
  }),
  about: "The retention of finished jobs, or of a workflow's executions."
})

export const DeadRetention = Table.make(JobType, "deadRetention", {
  key: [],
  value: Retention.value,
  about: "The retention of dead jobs, which only monitoring reads."
})

/** Reads a type's redaction mask. Returns `undefined` if there is no valid manifest. */
export const readJobManifest = (tx: Attempt, type: Tuple.Element): Effect.Effect<Mask | undefined> =>
  Manifest.in(tx.prefix, [type]).get(tx, [], "snapshot")

const manifestCache = new ManifestCache()

/** Creates or updates a type's manifest. */
export const writeJobManifest = Effect.fnUntraced(function*(model: JobTypeModel) {
  const tx = yield* CurrentAttempt
  const { deadRetentionMillis, retentionMillis, type } = model
  const dead = DeadRetention.in(tx.prefix, [type])
  const [stored] = yield* allReads([dead.get(tx, []), mergeMask(tx, model), writeRetention(tx, type, retentionMillis)])
  if ((stored ?? Infinity) !== deadRetentionMillis) dead.set(tx, [], deadRetentionMillis)
})

/** Reads the stored retention of finished jobs, in milliseconds. A damaged value counts as `Infinity`. */
export const readRetention = (tx: Attempt, type: Tuple.Element): Effect.Effect<number | undefined> =>
  Effect.map(Retention.in(tx.prefix, [type]).read(tx, []), (row) => row && (row.value || Infinity))

/** A value of only zeros counts as damaged, so a retention of 0 is stored as one millisecond. */
const toStored = (millis: number): number => Math.max(1, millis)

/** Stores the retention of finished jobs. */
const writeRetention = (tx: Attempt, type: Tuple.Element, millis: number): Effect.Effect<void> =>
  Effect.map(readRetention(tx, type), (stored) => {
    if (stored !== toStored(millis)) Retention.in(tx.prefix, [type]).set(tx, [], toStored(millis))
  })

/** Like `writeRetention`, but a longer stored retention stays. */
export const extendRetention = (tx: Attempt, type: Tuple.Element, millis: number): Effect.Effect<void> =>
  Effect.map(readRetention(tx, type), (stored = 0) => {
    if (stored < toStored(millis)) Retention.in(tx.prefix, [type]).set(tx, [], toStored(millis))
  })

/**
 * Extends the stored retention once per tenant layer, for a process that claims jobs without a worker. It never lowers
 * the value, because other such processes are not registered, and would not raise it again.
 */
export const declareRetention = (tx: Attempt, model: JobTypeModel): Effect.Effect<void> =>
  manifestCache.isDone(tx, model)
    ? Effect.void
    : Effect.map(extendRetention(tx, model.type, model.retentionMillis), () => manifestCache.markDone(tx, model))

type MaskedType = Pick<JobTypeModel, "type" | "mask">

const hasSecrets = memoize((mask: JobTypeModel["mask"]): boolean => marksSecret(mask()))

/**
 * Updates the manifest if the type has redacted data. Producers call this because they may be newer than every worker,
 * or run before any worker does.
 */
export const declareSecrets = (tx: Attempt, model: MaskedType): Effect.Effect<void> =>
  hasSecrets(model.mask) ? mergeMask(tx, model) : Effect.void

/** Merges the model's redaction mask into the manifest. */
const mergeMask = (tx: Attempt, model: MaskedType): Effect.Effect<void> => {
  if (manifestCache.isDone(tx, model.mask)) return Effect.void
  const key = Manifest.in(tx.prefix, [model.type]).prefix
  return Effect.map(tx.get(key), (bytes) => {
    const merged = encode(mergeMasks(decode(bytes) ?? UNKNOWN, model.mask()))
    if (bytes === undefined || !Tuple.equalsBytes(bytes, merged)) tx.set(key, merged)
    manifestCache.markDone(tx, model.mask)
  })
}
