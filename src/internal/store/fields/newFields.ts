/**
 * Tells a field that is newer than this code from one that this code has removed (decision 81). Decoding drops both. But
 * in a rolling deploy, an old process must not make a payment without the `coupon` that the new release has added,
 * whereas the new release must run the stored work that has a field which it no longer needs.
 *
 * A _receiver_ is the code that runs one kind of work: the messages of a definition, or the jobs of a type. When its
 * schemas first start in a tenant, it stores a row with the time and all fields that receivers have declared so far. A
 * restart or a rollback finds that row again. The first of these rules that applies decides about an undeclared field:
 *
 * 1. It is removed if the receiver's row or an earlier one has it.
 * 2. It is removed if a row has it that was a week old when the receiver started in this process. A release that removes
 *    the last added field returns to earlier schemas, and only time tells it from a rollback.
 * 3. It is newer if any other row has it.
 * 4. It is removed if this release or an earlier one could send it without naming it, for example as the key of a record.
 * 5. Otherwise only senders declare it. It is removed if the work is older than the receiver's row, and otherwise newer.
 *
 * Work without an undeclared field reads nothing. If the rows are lost, the fields of the manifest count as removed.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import { packValue, unpackValue } from "../../base/encoding/codec.ts"
import { type Mask, union } from "../../base/redaction/mask.ts"
import { decodeMask, encodeMask } from "../../base/redaction/storedMask.ts"
import { optionalReference } from "../../base/runtime/optionalReference.ts"
import * as Key from "../table/key.ts"
import { isTime } from "../table/limits.ts"
import { isIntact, type Rows } from "../table/rows.ts"
import * as Value from "../table/value.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"
import { isRunTwice } from "../transaction/strictMode.ts"
import { allowsField, type DeclaredFields, namesField, type UndeclaredField } from "./declaredFields.ts"

/** The time for which a return to earlier schemas counts as a rollback. */
const ROLLBACK_MILLIS = 7 * 24 * 3_600_000

/** Maximum number of rows of one receiver. The oldest can be deleted, because later rows repeat their fields. */
const MAX_ROWS = 32

/** Ends the description of each new field, by which a dead letter's cause is recognized. */
export const NEW_FIELD_ADVICE = "is newer than this version's schema. Deploy a version that declares it"

export interface FieldsRow {
  readonly millis: number
  readonly fields: Mask
}

/** The declaration of the table in which each kind of receiver keeps its rows. */
export const FIELDS_TABLE = {
  key: [Key.integer("checksum")] as const,
  value: Value.chunked(
    Value.custom<FieldsRow>(({ fields, millis }) => packValue([millis, encodeMask(fields)]), (bytes) => {
      const data = Result.getOrUndefined(unpackValue(bytes))
      return Array.isArray(data) && isTime(data[0]) ? { millis: data[0], fields: decodeMask(data[1]) } : undefined
    })
  ),
  about: "For each version of the payload schemas, when it first started, and all fields that were declared until then."
}

export interface Receiver {
  readonly declared: DeclaredFields
  readonly rows: (tx: Attempt) => Rows<readonly [number], FieldsRow>
  /** Reads the fields of the manifest, which also has those of releases that have stored no row. */
  readonly readManifest: (tx: Attempt) => Effect.Effect<Mask>
}

/** A payload in its stored form. `name` selects its schema, and `millis` is the time at which it was sent. */
export interface StoredWork {
  readonly name: string
  readonly payload: unknown
  readonly millis: number
}

/**
 * When each receiver first started in this process. The tenants of a `TenantMap` share these times. In a tenant that is
 * created during a deploy, the old release is then the earlier one even if the new release opens the tenant first.
 */
export type ReceiverStarts = WeakMap<DeclaredFields, number>

export const CurrentReceiverStarts = optionalReference<ReceiverStarts>("ReceiverStarts")

/** What a receiver has read from its rows. */
export class FieldHistory {
  /** The time of the receiver's own row. */
  readonly sinceMillis: number
  readonly #declared: DeclaredFields
  readonly #removed: Array<Mask> = []
  readonly #newer: Array<Mask> = []

  constructor(declared: DeclaredFields, own: FieldsRow, others: ReadonlyArray<FieldsRow>, startMillis: number) {
    this.sinceMillis = own.millis
    this.#declared = declared
    // A stored mask has a limited depth, and that of the schemas has none.
    this.#removed.push(declared.mask, own.fields)
    const removedBefore = Math.max(own.millis, startMillis - ROLLBACK_MILLIS)
    for (const { fields, millis } of others) (millis < removedBefore ? this.#removed : this.#newer).push(fields)
  }

  /** Returns whether each undeclared field is removed by rule 1 or 2. No later row can change that. */
  hasOnlyRemovedFields(name: string, payload: unknown): boolean {
    const isUnknown = (field: UndeclaredField) => !isNamed(this.#removed, name, payload, field)
    return this.#declared.findUndeclared(name, payload, isUnknown) === undefined
  }

  /** Describes the first field of the work that is newer than this code, if there is one. */
  describeNewField({ millis, name, payload }: StoredWork): string | undefined {
    const path = this.#declared.findUndeclared(name, payload, (field) => {
      if (isNamed(this.#removed, name, payload, field)) return false
      if (isNamed(this.#newer, name, payload, field)) return true
      if (field.isAccepted || this.#removed.some((fields) => allowsField(fields, name, payload, field.path))) {
        return false
      }
      return millis >= this.sinceMillis
    })
    if (path === undefined) return undefined
    return `${path === "" ? "the payload" : `the field "${path}"`} ${NEW_FIELD_ADVICE}`
  }
}

const isNamed = (masks: ReadonlyArray<Mask>, name: string, payload: unknown, { path }: UndeclaredField): boolean =>
  masks.some((fields) => namesField(fields, name, payload, path))

/** The history that each tenant layer has last read, with the store's epoch. A later epoch may have lost its rows. */
const histories = new WeakMap<object, WeakMap<Receiver, { readonly epoch: number; readonly history: FieldHistory }>>()

const getCachedHistory = (tx: Attempt, receiver: Receiver): FieldHistory | undefined => {
  const cached = histories.get(tx.keyspace)?.get(receiver)
  // Another transaction can fill the cache between the two runs of a body that strict mode compares.
  return cached?.epoch === tx.epoch && !isRunTwice(tx) ? cached.history : undefined
}

/** Reads a receiver's rows, and stores its own row if that is missing. */
export const readFieldHistory = Effect.fnUntraced(
  function*(tx: Attempt, receiver: Receiver): Effect.fn.Return<FieldHistory> {
    const { declared } = receiver
    const { epoch, keyspace } = tx
    const nowMillis = Math.floor(tx.timeMillis)
    const starts = Context.get(keyspace.services, CurrentReceiverStarts)
    const startMillis = starts === undefined ? nowMillis : getOrCreate(starts, declared, () => nowMillis)
    const rows = receiver.rows(tx)
    const stored = yield* rows.range(tx, { snapshot: true })
    const intact = stored.filter(isIntact).sort((a, b) => b.value.millis - a.value.millis)
    const others = intact.filter(({ key }) => key[0] !== declared.checksum).map(({ value }) => value)
    let own = intact.find(({ key }) => key[0] === declared.checksum)?.value
    if (own === undefined) {
      // A release that has started after this process may have opened the tenant first. A future time is a wrong clock's.
      const earlier = others.filter(({ millis }) => millis <= startMillis || millis > nowMillis)
      // Some senders also write the manifest, so only the first row begins with it.
      const inherited = others.length === 0 ? [yield* receiver.readManifest(tx)] : earlier.map(({ fields }) => fields)
      own = { millis: startMillis, fields: union(declared.mask, ...inherited) }
      tx.addReadConflict(rows.bounds())
      for (const row of [...stored.filter((row) => !isIntact(row)), ...intact.slice(MAX_ROWS - 1)]) rows.remove(tx, row)
      rows.set(tx, [declared.checksum], own)
    }
    const history = new FieldHistory(declared, own, others, startMillis)
    tx.onCommit.push(() => {
      getOrCreate(histories, keyspace, () => new WeakMap()).set(receiver, { epoch, history })
    })
    return history
  }
)

/** Stores the row of a receiver that starts, unless its tenant layer has already done so. */
export const declareFields = (tx: Attempt, receiver: Receiver): Effect.Effect<void> =>
  getCachedHistory(tx, receiver) === undefined ? Effect.asVoid(readFieldHistory(tx, receiver)) : Effect.void

/** Returns whether a payload may have a new field, so that its receiver must read its history before it runs the work. */
export const mayHaveNewField = (tx: Attempt, receiver: Receiver, name: string, payload: unknown): boolean =>
  receiver.declared.mayLackField(name, payload) &&
  getCachedHistory(tx, receiver)?.hasOnlyRemovedFields(name, payload) !== true
