/** The adds that depend only on whether a job exists, and what other transactions can do to that job meanwhile. */
import { Effect, Schedule, Schema } from "effect"
import { Jobs, Tenant, Transaction } from "effect-dgen"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { inOwnRuntime } from "../support/ownRuntime.ts"
import { acceptNow } from "./support.ts"

const { transact } = Tenant
type Type = Jobs.JobType<string>
type Job = Jobs.Job<string>

const Kept = Jobs.make("kept", { data: Schema.String, retry: Schedule.spaced("1 hour") })
const Brief = Jobs.make("brief", { data: Schema.String, retention: 0, maxAttempts: 1 })

/** `result` is what `add` returns for a job that exists. */
export const EXISTENCE_READS = {
  ignore: { add: (type: Type, id: string) => type.add(id, "", { ifExists: "ignore" }), result: "ignored" },
  error: {
    add: (type: Type, id: string) => Effect.catchTag(type.add(id, ""), "JobExists", () => Effect.succeed("refused")),
    result: "refused"
  },
  "ignore in addAll, after a listing": {
    add: (type: Type, id: string) =>
      Effect.map(
        Effect.andThen(type.list({ snapshot: true }), type.addAll([{ id, data: "", ifExists: "ignore" }])),
        ([first]) => first!
      ),
    result: "ignored"
  }
} as Record<string, {
  readonly add: (type: Type, id: string) => Effect.Effect<string, unknown, Transaction.Transaction>
  readonly result: string
}>

const change = (
  name: string,
  type: Type,
  { isKept = true, isRunning = true },
  change: (id: string, job: Job) => Effect.Effect<unknown, unknown, Tenant.Tenant>
) => ({
  name,
  type,
  isKept,
  change,
  prepare: (id: string) =>
    Effect.andThen(transact(type.add(id, "")), isRunning ? acceptNow(type) : Effect.undefined) as Effect.Effect<
      Job,
      unknown,
      Tenant.Tenant
    >
})

export const CHANGES = [
  change("claim", Kept, { isRunning: false }, () => acceptNow(Kept)),
  change("renewal", Kept, {}, (_, job) => transact(Kept.update(job))),
  change("progress", Kept, {}, (_, job) => transact(Kept.update(job, "half"))),
  change("retry", Kept, {}, (_, job) => transact(Kept.fail(job, "no"))),
  change("release", Kept, {}, (_, job) => transact(Kept.release(job))),
  change("finish", Kept, {}, (_, job) => transact(Kept.finish(job, "done"))),
  change("death", Brief, {}, (_, job) => transact(Brief.fail(job, "no"))),
  change("finish without retention", Brief, { isKept: false }, (_, job) => transact(Brief.finish(job))),
  change("removal", Kept, { isKept: false, isRunning: false }, (id) => transact(Kept.remove(id))),
  change("bulk removal", Kept, { isKept: false }, () => Kept.removeAll())
]

/** Runs `body` in a transaction, and `meanwhile` between the body and the commit of its first attempt. */
export const overtaken = <A, E, E2>(
  body: Effect.Effect<A, E, Transaction.Transaction>,
  meanwhile: Effect.Effect<unknown, E2, Tenant.Tenant>
) =>
  Effect.gen(function*() {
    const rival = inOwnRuntime(Effect.orDie(meanwhile), yield* Effect.context<Tenant.Tenant>())
    let attempts = 0
    // A wrong prediction would cost an attempt too.
    const unpredicted = withAttempt((tx) => {
      tx.maySpeculate = false
      return body
    })
    const result = yield* transact(Effect.tap(unpredicted, () =>
      Effect.andThen(
        Transaction.set(["order"], new Uint8Array()),
        ++attempts === 1 ? rival : Effect.void
      )))
    return { attempts, result }
  })
