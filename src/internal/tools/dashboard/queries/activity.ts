/**
 * The endpoint behind the charts of the dashboard's overview: the tenant's throughput, failures and backlogs over the
 * last hour or day. A request reads at most one row per minute of its range.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Admin from "../../../../Admin.ts"
import { transact } from "../../../../Tenant.ts"
import type { ActivityBucket, ActivityOptions } from "../../admin/tenants/activity.ts"
import { badRequest, type Endpoint, query } from "../api/endpoint.ts"

export type ActivityField = Exclude<keyof ActivityBucket, "startedAt">

export interface ActivityPage {
  readonly now: number
  readonly intervalMillis: number
  /** Oldest first. `at` is the start of the interval, and a field that is 0 is omitted. */
  readonly buckets: ReadonlyArray<{ readonly at: number } & { readonly [Field in ActivityField]?: number }>
}

const RANGES = new Map<string, ActivityOptions>([
  ["day", { window: "24 hours", interval: "5 minutes" }],
  ["hour", { window: "1 hour", interval: "1 minute" }]
])

const readPage = Effect.fnUntraced(function*(options: ActivityOptions) {
  const { buckets, intervalMillis } = yield* transact(Admin.tenants.activity(options))
  const page: ActivityPage = {
    now: yield* Clock.currentTimeMillis,
    intervalMillis,
    buckets: buckets.map(({ startedAt, ...values }) => ({
      at: startedAt.epochMilliseconds,
      ...Object.fromEntries(Object.entries(values).filter(([, value]) => value > 0))
    }))
  }
  return page
})

export const endpoints: ReadonlyArray<Endpoint> = [
  query("activity", (params) => {
    const range = RANGES.get(params["range"] ?? "day")
    return range === undefined
      ? Effect.fail(badRequest("\"range\" must be \"day\" or \"hour\"."))
      : Effect.succeed(() => readPage(range))
  })
]
