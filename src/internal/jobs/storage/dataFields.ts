/**
 * The fields that the workers of a job type have declared over time. With them, a worker tells a field that is newer than
 * its code from one that its code has removed (`store/fields/newFields.ts`).
 */
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Result from "effect/Result"
import type * as Tuple from "../../../Tuple.ts"
import { unpackValue } from "../../base/encoding/codec.ts"
import { child, UNKNOWN } from "../../base/redaction/mask.ts"
import { DeclaredFields } from "../../store/fields/declaredFields.ts"
import { FieldSet } from "../../store/fields/fieldSet.ts"
import { describeRenamedPayload, FIELDS_TABLE, type Receiver } from "../../store/fields/newFields.ts"
import { releasesTable } from "../../store/fields/renamedFields.ts"
import * as Table from "../../store/table/table.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { UndecodableData } from "../definition/errors.ts"
import { JobType, type State } from "../definition/layout.ts"
import { decodeData, type JobPayload, type JobTypeModel } from "../definition/model.ts"
import { readJobManifest } from "./manifest.ts"
import type { StoredJobRow } from "./row.ts"

export const DataFields = Table.make(JobType, "fields", FIELDS_TABLE)

export const DataReleases = Table.make(JobType, "releases", releasesTable("the data"))

/** The name of a job type's only payload. */
export const PAYLOAD = "payload"

const getDeclared = memoize(({ schema }: JobPayload) => new DeclaredFields([[PAYLOAD, schema]]))

export const getJobReceiver = memoize(({ payload, type }: JobTypeModel): Receiver => ({
  declared: getDeclared(payload),
  rows: (tx) => DataFields.in(tx.prefix, [type]),
  releases: (tx) => DataReleases.in(tx.prefix, [type]),
  readManifest: (tx) =>
    Effect.map(
      readJobManifest(tx, type),
      (mask = UNKNOWN) =>
        FieldSet.ofManifest([[PAYLOAD, payload.index === undefined ? mask : child(mask, String(payload.index))]])
    )
}))

/** Returns the part of a job's stored data that the application's schema describes. */
export const payloadOf = ({ payload: { index } }: JobTypeModel, data: unknown): unknown =>
  index === undefined ? data : (data as ReadonlyArray<unknown> | null)?.[index]

/** A job's stored data. Without `state`, it is the input of work that is still to run. */
interface StoredData {
  readonly id: Tuple.Element
  readonly data: Uint8Array
  readonly state?: State
}

/**
 * Returns the error for data in which a renamed field would read as absent. Finished jobs pass, because the deployment
 * check does not report their fields.
 */
export const findRenamedData = (
  tx: Attempt,
  model: JobTypeModel,
  { data, id, state }: StoredData
): Effect.Effect<UndecodableData | undefined> => {
  if (state === "finished") return Effect.undefined
  const json = payloadOf(model, Result.getOrUndefined(unpackValue(data)))
  return Effect.mapEager(
    describeRenamedPayload(tx, getJobReceiver(model), { name: PAYLOAD, json }),
    (problem) => problem === undefined ? undefined : new UndecodableData({ type: model.type, id, field: "", problem })
  )
}

/** Decodes a job's data for the application, unless a field seems to be renamed. */
export const decodeForReader = (
  tx: Attempt,
  model: JobTypeModel,
  stored: StoredData
): Effect.Effect<Result.Result<any, UndecodableData>> =>
  Effect.mapEager(
    findRenamedData(tx, model, stored),
    (renamed) => renamed === undefined ? decodeData(model, stored.id, stored.data) : Result.fail(renamed)
  )

/**
 * Returns the time at which a pending job has received its data. A resubmitted job keeps its `addedAt`, although it can
 * have new data. Such a job has changed without having an attempt, and its due time stands in.
 */
export const dataMillisOf = ({ addedAt, attempts, revision, scheduledAt }: StoredJobRow): number =>
  revision > 0 && attempts === 0 ? Math.max(addedAt, scheduledAt) : addedAt
