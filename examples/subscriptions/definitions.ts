/**
 * The server starts the workflow, and the workflow reports to the server. Both are defined here, without their code, so
 * `subscription.ts` and `invoice.ts` need not import each other.
 */
import { Schema } from "effect"
import { DgenServer, DgenWorkflow } from "effect-dgen"
import { Workflow } from "effect/workflow"

// An id becomes part of the key of each invoice, whose length is limited.
const Id = Schema.String.check(Schema.isPattern(/^[\w-]{1,100}$/))

const Plan = Schema.Struct({ customer: Id, cents: Schema.Int.check(Schema.isGreaterThan(0)) })

// A failure leaves open whether the card was charged. It therefore stops the execution. The operator asks the provider,
// and retries the execution only if no charge has arrived. An interrupt instead refunds the charge.
export const Invoice = Workflow.make("Invoice", {
  payload: { subscription: Schema.String, month: Schema.Int, plan: Plan },
  success: Schema.Literals(["paid", "unpaid"]),
  error: DgenWorkflow.NoAnswer,
  idempotencyKey: ({ month, subscription }) => `${subscription}/${month}`
}).annotate(Workflow.SuspendOnFailure, true)

export class AlreadyExists extends Schema.TaggedError<AlreadyExists>()("AlreadyExists", {}) {}
export class NotFound extends Schema.TaggedError<NotFound>()("NotFound", {}) {}

/** A customer who returns after a cancellation or a lapse gets a new subscription, with another id. */
export class Subscription extends DgenServer.Service<Subscription>()("Subscription", {
  hosted: true,
  tuid: Schema.Tuple([Id]),
  state: Schema.NullOr(Schema.Struct({
    plan: Plan,
    status: Schema.Literals(["trial", "active", "pastDue", "lapsed", "cancelled"]),
    trialEnd: Schema.DateTimeUtc,
    paidMonths: Schema.Int
  })),
  messages: {
    Subscribe: DgenServer.call({ payload: Plan, error: AlreadyExists }),
    Cancel: DgenServer.call({ error: NotFound }),
    Renew: DgenServer.cast(),
    Declined: DgenServer.cast(),
    InvoiceEnded: DgenServer.cast({ payload: DgenWorkflow.Ended(Invoice) })
  },
  actions: { Remind: DgenServer.durable({ payload: Plan }) },
  // The history is an event log, so the state does not grow over the years.
  events: Schema.Struct({
    kind: Schema.Literals(["subscribed", "declined", "paid", "unpaid", "cancelled"]),
    invoice: Schema.optional(Schema.String)
  }),
  indexes: { status: DgenServer.index((state) => state === null ? [] : [[state.status]]) }
}) {}
