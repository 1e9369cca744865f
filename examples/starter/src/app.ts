import { Layer } from "effect"
import { AccountHost } from "./account.ts"
import { ReceiptWorker } from "./receipts.ts"

/** All hosts, workers, workflows and projections, without the store. `main.ts` runs this layer, and deploys check it. */
export default Layer.mergeAll(AccountHost, ReceiptWorker)
