import type { Effect, Scope } from "effect"
import type { DgenServer, Tenant } from "effect-dgen"
import { startServer } from "../../src/internal/server/api/service.ts"
import type { HasServerTypes } from "../../src/internal/server/definition/declarations/protocol.ts"
import { DefinitionKey } from "../../src/internal/server/definition/model/model.ts"

/**
 * Like `start`, for a definition that may be hosted. It lets a test write a server's state, or choose the process that
 * handles its messages, without depending on where the hosts place the server.
 */
export const startConsumer = <State, M, Tuid>(
  definition: HasServerTypes<State, M, any, Tuid>,
  behaviour: unknown,
  options: DgenServer.Options & { readonly tuid: NoInfer<Tuid> }
): Effect.Effect<DgenServer.Handle<M, State, never, Tuid>, DgenServer.StartError, Tenant.Tenant | Scope.Scope> =>
  startServer((definition as any)[DefinitionKey], behaviour, options) as never
