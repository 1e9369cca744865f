/**
 * Finds the server whose code is starting a workflow's execution. The execution stores it as its _starter_, so that the
 * tools can show an operator where the execution came from.
 */
import * as Context from "effect/Context"
import * as Tuple from "../../../Tuple.ts"
import { CurrentInvoker } from "../../server/core/handlers/purity.ts"
import { CurrentExecution } from "../../server/core/instance/reentrancy.ts"
import { CurrentRequester } from "../../server/features/outbox/worker.ts"

export const packStarter = (definition: string, tuid: Tuple.Tuple): Uint8Array => Tuple.pack([definition, tuid])

/**
 * Returns the server whose handler, action or durable action is running, unless it belongs to another tenant than the
 * one with this key `prefix`.
 */
export const currentStarter = (
  { prefix }: { readonly prefix: Uint8Array },
  context: Context.Context<never>
): Uint8Array | undefined => {
  // `CurrentExecution` is a server's running action, locked handler or transaction, and not a workflow's execution.
  // `CurrentRequester` is set in a durable action, and `CurrentInvoker` in a handler.
  const actingServer = Context.get(context, CurrentExecution)?.server ?? Context.get(context, CurrentRequester)
  const isInSameTenant = actingServer !== undefined && Tuple.equalsBytes(actingServer.tenant.prefix, prefix)
  const server = Context.get(context, CurrentInvoker)?.server ?? (isInSameTenant ? actingServer : undefined)
  // The runner of a projection has no tuid.
  return server?.keys.tuid.length ? packStarter(server.definition.name, server.keys.tuid) : undefined
}
