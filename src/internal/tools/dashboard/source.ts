/** Connects the dashboard's routes to the queries and mutations of one tenant. */
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import type { Tenant } from "../../../Tenant.ts"
import { CurrentTenant } from "../../tenant/service.ts"
import { told } from "./errors.ts"
import { mend } from "./mutations.ts"
import * as Queries from "./queries.ts"
import type { Source } from "./routes.ts"
import * as Measuring from "./sampler.ts"

export interface SourceOptions extends Queries.Showing {
  /** The store's display name, without credentials. Empty if the application mounts the dashboard. */
  readonly store: string
}

/** Creates the data source for the current tenant. Its sampler stops when the scope closes. */
export const make = Effect.fnUntraced(function*(
  options: SourceOptions
): Effect.fn.Return<Source, never, Tenant | Scope.Scope> {
  const tenant = yield* CurrentTenant
  const measuring = yield* Measuring.make
  const on = Effect.provideService(CurrentTenant, tenant)
  return {
    tenant: tenant.path,
    store: options.store,
    look: (query) => {
      switch (query.operation) {
        case "overview":
          return told(measuring.overview)
        case "servers": {
          // A requester may be authorized for one definition only.
          const names = query.definition === undefined ? measuring.names : Effect.succeed([])
          return told(Effect.flatMap(names, (definitions) => on(Queries.servers(query, definitions))))
        }
        case "server":
          return told(on(Queries.server(query, options)))
        case "jobs":
          return told(on(Queries.jobs(query, options)))
        case "schedules":
          return told(on(Queries.schedules))
      }
    },
    mend: (wanted) => told(on(mend(wanted)))
  }
})
