// Lists the dashboard's views. `main.tsx` looks up the view of a URL here, and builds the navigation in this order.
import type { FunctionComponent } from "preact"
import type { IconName } from "./icons.tsx"
import type { ViewProps } from "./route.ts"
import { Audit } from "./views/audit.tsx"
import { CountedWork } from "./views/countedWork.tsx"
import { Execution } from "./views/execution/execution.tsx"
import { Indexes } from "./views/indexes.tsx"
import { Job } from "./views/job.tsx"
import { Jobs } from "./views/jobs.tsx"
import { Keys } from "./views/keys.tsx"
import { Overview } from "./views/overview.tsx"
import { Processes } from "./views/processes.tsx"
import { Projections } from "./views/projections.tsx"
import { Schedules } from "./views/schedules.tsx"
import { Search } from "./views/search.tsx"
import { Server } from "./views/server/server.tsx"
import { Servers } from "./views/servers.tsx"
import { Workflows } from "./views/workflows.tsx"

export interface View {
  /** The view's name in the URL. */
  readonly name: string
  readonly component: FunctionComponent<ViewProps>
  /** The view's entry in the navigation. */
  readonly link?: { readonly title: string; readonly icon: IconName }
  /** For a view without an entry, the view whose entry is marked as current. */
  readonly parent?: string
}

export const VIEWS: ReadonlyArray<View> = [
  { name: "overview", component: Overview, link: { title: "Overview", icon: "overview" } },
  { name: "work", component: CountedWork, parent: "overview" },
  { name: "servers", component: Servers, link: { title: "Servers", icon: "servers" } },
  { name: "server", component: Server, parent: "servers" },
  { name: "jobs", component: Jobs, link: { title: "Jobs", icon: "jobs" } },
  { name: "job", component: Job, parent: "jobs" },
  { name: "keys", component: Keys },
  { name: "workflows", component: Workflows, link: { title: "Workflows", icon: "workflows" } },
  { name: "execution", component: Execution, parent: "workflows" },
  { name: "schedules", component: Schedules, link: { title: "Schedules", icon: "schedules" } },
  { name: "projections", component: Projections, link: { title: "Projections", icon: "projections" } },
  { name: "indexes", component: Indexes, link: { title: "Indexes", icon: "indexes" } },
  { name: "processes", component: Processes, link: { title: "Processes", icon: "processes" } },
  { name: "audit", component: Audit, link: { title: "Audit trail", icon: "audit" } },
  { name: "search", component: Search }
]
