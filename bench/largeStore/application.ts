/** The application whose old data the benchmarks of large stores remove. Everything is kept for seven days. */
import { Effect, Layer, Schema } from "effect"
import { DgenServer, DgenWorkflow, Jobs } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"

/** What has run in this process. `marks` has the monotonic time at which a timer or the crashed job has run. */
export const seen = { jobs: 0, marks: new Map<"timer" | "crashed", number>() }

export class Account extends DgenServer.Service<Account>()("Account", {
  hosted: true,
  state: Schema.Struct({ email: Schema.String, cents: Schema.Int }),
  messages: {
    Open: DgenServer.call({ payload: { email: Schema.String, events: Schema.Int } }),
    Remind: DgenServer.cast()
  },
  events: Schema.Struct({ kind: Schema.String, cents: Schema.Int }),
  eventRetention: "7 days",
  idempotencyRetention: "7 days"
}) {}

const host = Account.layerHost(Account.behaviour({
  init: Effect.succeed({ email: "", cents: 0 }),
  handlers: {
    Open: Effect.fnUntraced(function*({ email, events }) {
      for (let i = 0; i < events; i++) yield* Account.emitSelfTx({ kind: "credited", cents: 500 })
      return DgenServer.reply(undefined, { email, cents: 500 * events })
    }),
    Remind: (_, state) => {
      seen.marks.set("timer", performance.now())
      return DgenServer.noReply(state)
    }
  }
}))

export const Mail = Schema.Struct({ to: Schema.String, template: Schema.String })

export const MAIL = { to: "ada@example.org", template: "receipt" }

export const Mails = Jobs.make("mails", { data: Mail, leaseTimeout: "1 second", retention: { finished: "7 days" } })

/** The first attempt of the job with this id never ends. */
export const CRASHED = "crashed"

const worker = Mails.layerWorker(({ attempt, id }) => {
  if (id !== CRASHED) return Effect.sync(() => void seen.jobs++)
  seen.marks.set("crashed", performance.now())
  return attempt === 1 ? Effect.never : Effect.void
}, { concurrency: 16, shutdownGrace: 0 })

export const Order = Workflow.make("Order", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })

const step = (name: string) => Activity.make({ name, success: Schema.Int, execute: Effect.succeed(1) })

export const orders = Order.toLayer(() => Effect.forEach(["reserve", "charge", "ship"], step, { discard: true }))

export const application = Layer.mergeAll(
  host,
  worker,
  Layer.provideMerge(orders, DgenWorkflow.layer({ retention: "7 days" }))
)
