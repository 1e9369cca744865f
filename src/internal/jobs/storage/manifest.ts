/**
 * The record of a type of jobs: what of its data is redacted, for tools that do not have its definition. It lies at
 * `<library> "j" <type> "manifest"`. A tenant layer's first worker, or its first producer of redacted data, writes it if
 * it differs. What one version of the application has redacted stays so, also beside one that does not.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import { packValue, unpackValue } from "../../encoding/codec.ts"
import { type Mask, SECRET, union, UNKNOWN } from "../../encoding/redactionMask.ts"
import { decodeMask, encodeMask, marksSecret } from "../../encoding/storedMask.ts"
import { CHUNK_BYTES } from "../../tenant/limits.ts"
import { ManifestCache } from "../../tenant/manifestCache.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { type JobTypeModel, getJobKeys } from "../definition/model.ts"

const FORMAT = 1

const manifestKey = (tenantPrefix: Uint8Array, type: Tuple.Element): Uint8Array =>
  Tuple.pack(["manifest"], getJobKeys(tenantPrefix, type).prefix)

/** What is redacted of the data of a type; `undefined` where no record says it. */
export const readJobManifest = (tx: Attempt, type: Tuple.Element): Effect.Effect<Mask | undefined> =>
  Effect.map(tx.get(manifestKey(tx.prefix, type), true), decode)

const decode = (bytes: Uint8Array | undefined): Mask | undefined => {
  const data = bytes === undefined ? undefined : Result.getOrUndefined(unpackValue(bytes))
  return Array.isArray(data) && data[0] === FORMAT ? decodeMask(data[1]) : undefined
}

const encode = (mask: Mask): Uint8Array => {
  const bytes = packValue([FORMAT, encodeMask(mask)])
  return bytes.length <= CHUNK_BYTES ? bytes : packValue([FORMAT, encodeMask(SECRET)])
}

const manifestCache = new ManifestCache()

/** Keeps the record of a type. */
export const writeJobManifest = (model: JobTypeModel): Effect.Effect<void, never, Transaction> =>
  Effect.flatMap(CurrentAttempt, (tx) => mergeMask(tx, model))

const hasSecretsCache = new WeakMap<JobTypeModel["mask"], boolean>()

const hasSecrets = ({ mask }: JobTypeModel): boolean => {
  let result = hasSecretsCache.get(mask)
  if (result === undefined) hasSecretsCache.set(mask, result = marksSecret(mask()))
  return result
}

/** Adds a producer's secrets to the record, since the producer may be newer than every worker, or run before any. */
export const declareSecrets = (tx: Attempt, model: JobTypeModel): Effect.Effect<void> =>
  hasSecrets(model) ? mergeMask(tx, model) : Effect.void

/** Merges the mask of a model into the record. */
const mergeMask = (tx: Attempt, model: JobTypeModel): Effect.Effect<void> => {
  if (manifestCache.isDone(tx, model.mask)) return Effect.void
  const key = manifestKey(tx.prefix, model.type)
  return Effect.map(tx.get(key), (bytes) => {
    const merged = encode(union(decode(bytes) ?? UNKNOWN, model.mask()))
    if (bytes === undefined || !Tuple.equalsBytes(bytes, merged)) tx.set(key, merged)
    manifestCache.markDone(tx, model.mask)
  })
}
