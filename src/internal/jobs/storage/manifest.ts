/**
 * The record of a type of jobs: what of its data is redacted, for tools that do not have its definition. It lies at
 * `<library> "j" <type> "record"`. A tenant layer's first worker, or its first producer of redacted data, writes it if
 * it differs. What one version of the application has redacted stays so, also beside one that does not.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import { packValue, unpackValue } from "../../encoding/codec.ts"
import { type Mask, SECRET, union, UNKNOWN } from "../../encoding/redactionMask.ts"
import { decodeMask, encodeMask, marksSecret } from "../../encoding/storedMask.ts"
import { PIECE_BYTES } from "../../tenant/limits.ts"
import { OncePerTenant } from "../../tenant/manifestCache.ts"
import type { TransactionState } from "../../transaction/attempt.ts"
import { keysOf, type Model } from "../definition/model.ts"

const FORMAT = 1

const recordKey = (tenantPrefix: Uint8Array, type: Tuple.Element): Uint8Array =>
  Tuple.pack(["record"], keysOf(tenantPrefix, type).prefix)

/** What is redacted of the data of a type; `undefined` where no record says it. */
export const readRecord = (state: TransactionState, type: Tuple.Element): Effect.Effect<Mask | undefined> =>
  Effect.map(state.get(recordKey(state.prefix, type), true), decode)

const decode = (bytes: Uint8Array | undefined): Mask | undefined => {
  const data = bytes === undefined ? undefined : Result.getOrUndefined(unpackValue(bytes))
  return Array.isArray(data) && data[0] === FORMAT ? decodeMask(data[1]) : undefined
}

const encode = (mask: Mask): Uint8Array => {
  const bytes = packValue([FORMAT, encodeMask(mask)])
  return bytes.length <= PIECE_BYTES ? bytes : packValue([FORMAT, encodeMask(SECRET)])
}

const recorded = new OncePerTenant()

/** Keeps the record of a type. */
export const keepRecord = (model: Model): Effect.Effect<void, never, Transaction> =>
  Effect.flatMap(Transaction, (state) => update(state, model))

const secrecy = new WeakMap<Model["mask"], boolean>()

const hasSecrets = ({ mask }: Model): boolean => {
  let found = secrecy.get(mask)
  if (found === undefined) secrecy.set(mask, found = marksSecret(mask()))
  return found
}

/** Adds a producer's secrets to the record, since the producer may be newer than every worker, or run before any. */
export const declareSecrets = (state: TransactionState, model: Model): Effect.Effect<void> =>
  hasSecrets(model) ? update(state, model) : Effect.void

/** Merges the mask of a model into the record. */
const update = (state: TransactionState, model: Model): Effect.Effect<void> => {
  if (recorded.isDone(state, model.mask)) return Effect.void
  const key = recordKey(state.prefix, model.type)
  return Effect.map(state.get(key), (bytes) => {
    const wanted = encode(union(decode(bytes) ?? UNKNOWN, model.mask()))
    if (bytes === undefined || !Tuple.equalsBytes(bytes, wanted)) state.set(key, wanted)
    recorded.markDone(state, model.mask)
  })
}
