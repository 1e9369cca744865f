import { Effect, Schema } from "effect"
import { Jobs } from "effect-dgen"

/**
 * A background job. It is stored until a worker has run it. After 12 failed attempts,
 * it is listed as dead.
 */
export const Receipts = Jobs.make("receipts", {
  data: Schema.Struct({ account: Schema.String, amount: Schema.Int }),
  maxAttempts: 12
})

/**
 * A job runs at least once, so give the job's `idempotencyKey` to your email provider's
 * HTTP API. SMTP has no such key: see "Send a mail" in the recipes for jobs.
 */
export const ReceiptWorker = Receipts.layerWorker(({ data }) =>
  Effect.log(`Sent ${data.account} a receipt for ${data.amount}`)
)
