/**
 * The CLI command `tenants activity`. It prints throughput, failures and backlogs by interval, so that an operator can
 * see when trouble began.
 */
import * as Command from "effect/cli/Command"
import * as Effect from "effect/Effect"
import * as Admin from "../../../../Admin.ts"
import * as Tenant from "../../../../Tenant.ts"
import { formatDuration } from "../../admin/display/format.ts"
import { parseElementArgument } from "../../admin/display/tupleSyntax.ts"
import { refuseNumbersForStrings } from "../../admin/operation/typedNumbers.ts"
import { jobType as jobTypeField } from "../../admin/shared/jobTypeNames.ts"
import type { ActivityBucket } from "../../admin/tenants/activity.ts"
import * as Arguments from "../arguments.ts"
import { inTenant } from "../stores.ts"
import { writeTable } from "../terminal/values.ts"

const formatWait = (millis: number): string => millis < 1_000 ? `${millis}ms` : formatDuration(millis)

/** The title of each field, and its format if it is not a count. */
const FIELDS: ReadonlyArray<readonly [string, Exclude<keyof ActivityBucket, "startedAt">, typeof formatWait?]> = [
  ["MESSAGES", "messages"],
  ["CRASHES", "crashes"],
  ["DEAD LETTERS", "deadLetters"],
  ["EXPIRED", "expired"],
  ["MAX QUEUED", "maxQueueLength"],
  ["MAX WAIT", "maxQueueWaitMillis", formatWait],
  ["FINISHED JOBS", "jobsFinished"],
  ["FAILED JOB ATTEMPTS", "jobsFailed"],
  ["DEAD JOBS", "jobsDead"],
  ["MAX PENDING", "maxPendingJobs"],
  ["MAX JOB WAIT", "maxJobWaitMillis", formatWait],
  ["SUCCEEDED WORKFLOWS", "workflowsSucceeded"],
  ["FAILED WORKFLOWS", "workflowsFailed"]
]

export const activityCommand = Command.make(
  "activity",
  {
    ...Arguments.tenantFlags,
    definition: Arguments.optionalString("definition", "NAME", "Only the servers of this definition"),
    type: Arguments.optionalString("job-type", "TYPE", "Only the jobs of this type"),
    window: Arguments.optionalString("window", "DURATION", "How far back to read (default and maximum: 24 hours)"),
    interval: Arguments.optionalString("interval", "DURATION", "Time per line, such as \"5 minutes\" (default: 1 hour)")
  },
  Effect.fnUntraced(function*(options) {
    const { definition, interval = "1 hour", json, type, window } = options
    const jobType = type === undefined ? undefined : parseElementArgument(type)
    const check = refuseNumbersForStrings({ options: { jobType: jobTypeField } }, { jobType })
    const read = Admin.tenants.activity({ definition, jobType, window: window as never, interval: interval as never })
    const { buckets } = yield* inTenant(options, Effect.andThen(check, Tenant.transact(read)))
    // Omit the fields that are always 0, except the number of messages.
    const shown = FIELDS.filter(([, field]) => field === "messages" || buckets.some((bucket) => bucket[field] > 0))
    const cells = (row: ActivityBucket) =>
      shown.map(([title, field, format]) => [title, format?.(row[field]) ?? row[field]])
    yield* writeTable(buckets, (row) => ({ FROM: row.startedAt, ...Object.fromEntries(cells(row)) }), { json })
  })
).pipe(Command.withDescription("Show the throughput, failures and backlogs of the last 24 hours"))
