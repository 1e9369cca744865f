/** Connects the dashboard's routes to the queries and mutations of one tenant. */
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import type { Tenant } from "../../../Tenant.ts"
import { CurrentTenant } from "../../tenant/service.ts"
import { sanitizeErrors } from "./errors.ts"
import { mutate } from "./mutations.ts"
import * as Queries from "./queries.ts"
import type { DashboardSource } from "./routes.ts"
import * as Sampler from "./sampler.ts"

export interface SourceOptions extends Queries.DisplayOptions {
  /** The store's display name, without credentials. Empty if the application mounts the dashboard. */
  readonly store: string
}

/** Creates the data source for the current tenant. Its sampler stops when the scope closes. */
export const make = Effect.fnUntraced(function*(
  options: SourceOptions
): Effect.fn.Return<DashboardSource, never, Tenant | Scope.Scope> {
  const tenant = yield* CurrentTenant
  const sampler = yield* Sampler.make
  const inTenant = Effect.provideService(CurrentTenant, tenant)
  return {
    tenant: tenant.path,
    store: options.store,
    query: (query) => {
      switch (query.operation) {
        case "overview":
          return sanitizeErrors(sampler.overview)
        case "servers": {
          // A requester may be authorized for one definition only.
          const names = query.definition === undefined ? sampler.names : Effect.succeed([])
          return sanitizeErrors(Effect.flatMap(names, (definitions) => inTenant(Queries.servers(query, definitions))))
        }
        case "server":
          return sanitizeErrors(inTenant(Queries.server(query, options)))
        case "jobs":
          return sanitizeErrors(inTenant(Queries.jobs(query, options)))
        case "schedules":
          return sanitizeErrors(inTenant(Queries.schedules))
      }
    },
    mutate: (mutation) => sanitizeErrors(inTenant(mutate(mutation)))
  }
})
