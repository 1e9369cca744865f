import { Layer } from "effect"
import { AccountHost } from "./account.ts"
import { ReceiptWorker } from "./receipts.ts"

/** The hosts of servers. With workflows, add `DgenWorkflow.layer()` here. */
export const Hosts = Layer.mergeAll(AccountHost)

/** The workers, workflows, schedules and projections. They stop before the hosts. */
export const Workers = Layer.mergeAll(ReceiptWorker)

/** The whole application without the store. `deploy check` imports this layer. */
export default Layer.provideMerge(Workers, Hosts)
