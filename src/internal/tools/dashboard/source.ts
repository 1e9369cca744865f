/** What the routes of a dashboard ask of its tenant. */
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
  /** The store as people may see it; empty where a program serves the page. */
  readonly store: string
}

/** The looks and changes of a tenant; what is measured for the overview ends with the scope. */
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
