/** Finds the server on whose behalf an execution is started, so that tools can link the two. */
import * as Context from "effect/Context"
import * as Tuple from "../../../Tuple.ts"
import { CurrentExecution } from "../../server/core/client/reentrancy.ts"
import { CurrentInvoker } from "../../server/core/handlers/purity.ts"
import { CurrentRequester } from "../../server/features/outbox/worker.ts"

export const packStarter = (definition: string, tuid: Tuple.Tuple): Uint8Array => Tuple.pack([definition, tuid])

/** Returns the server whose handler, action or durable action is running, unless it belongs to another tenant. */
export const currentStarter = (
  { prefix }: { readonly prefix: Uint8Array },
  context: Context.Context<never>
): Uint8Array | undefined => {
  const acting = Context.get(context, CurrentExecution)?.server ?? Context.get(context, CurrentRequester)
  const isOfTenant = acting !== undefined && Tuple.equalsBytes(acting.tenant.prefix, prefix)
  const server = Context.get(context, CurrentInvoker)?.server ?? (isOfTenant ? acting : undefined)
  // The runner of a projection has no tuid.
  return server?.keys.tuid.length ? packStarter(server.definition.name, server.keys.tuid) : undefined
}
