/**
 * The fields that the workers of a job type have declared over time. With them, a worker tells a field that is newer than
 * its code from one that its code has removed (`store/fields/newFields.ts`).
 */
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import { child, UNKNOWN } from "../../base/redaction/mask.ts"
import { DeclaredFields } from "../../store/fields/declaredFields.ts"
import { FieldSet } from "../../store/fields/fieldSet.ts"
import { FIELDS_TABLE, type Receiver } from "../../store/fields/newFields.ts"
import { releasesTable } from "../../store/fields/renamedFields.ts"
import * as Table from "../../store/table/table.ts"
import { JobType } from "../definition/layout.ts"
import type { JobPayload, JobTypeModel } from "../definition/model.ts"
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

/**
 * Returns the time at which a pending job has received its data. A resubmitted job keeps its `addedAt`, although it can
 * have new data. Such a job has changed without having an attempt, and its due time stands in.
 */
export const dataMillisOf = ({ addedAt, attempts, revision, scheduledAt }: StoredJobRow): number =>
  revision > 0 && attempts === 0 ? Math.max(addedAt, scheduledAt) : addedAt
