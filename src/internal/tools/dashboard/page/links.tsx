// Links to the dashboard's pages of servers, jobs and the other objects of a tenant, so that all views name them alike.
// A `Subject` is any such object, as a problem or a search result refers to it.
import { formatLiveness } from "../../admin/display/status.ts"
import type { ProcessRef } from "../../admin/shared/liveness.ts"
import type { Subject } from "../../admin/shared/problem.ts"
import { Badge } from "./components.tsx"
import { executionName } from "./executionName.ts"
import { routeUrl } from "./route.ts"

export const ServerLink = (props: { readonly definition: string; readonly tuid: string }) => (
  <a href={routeUrl("server", props)}>
    {props.definition} <span class="mono">{props.tuid}</span>
  </a>
)

/** Names a job type. That of a durable action reads `Order.Email`, and that of a workflow `workflow Order`. */
export const jobTypeName = (type: string): string =>
  type.replace(ACTION_TYPE, "$1.$2")
    .replace(/^\["effect-dgen\/workflow","([^"]*)"\]$/, "workflow $1")

const ACTION_TYPE = /^\["effect-dgen\/durable","([^"]*)","([^"]*)"\]$/

/** Returns the name of the definition whose durable actions a job type runs, if it runs any. */
export const actionDefinition = (type: string): string | undefined => ACTION_TYPE.exec(type)?.[1]

/** Returns whether the jobs of a type run a workflow, a durable action or a persisted queue. */
export const isLibraryType = (type: string): boolean =>
  /^\["(effect-dgen\/workflow|effect-dgen\/durable|PersistedQueue)",/.test(type)

/** The executions of a workflow run as jobs of the type `[WORKFLOW_FAMILY, name]`. */
export const WORKFLOW_FAMILY = "effect-dgen/workflow"

/** A job's type and id, in the syntax of `Admin.parseElement`. */
export type JobRef = Readonly<Record<"type" | "id", string>>

export const toJobRef = ({ id, type }: Readonly<Record<keyof JobRef, { readonly text: string }>>): JobRef => ({
  type: type.text,
  id: id.text
})

export const jobUrl = ({ id, type }: JobRef): string => routeUrl("job", { type, id })

const LIVENESS_TONES = { "alive": "good", "late": "warn", "not alive": "bad" } as const

export const Liveness = ({ process }: { readonly process: ProcessRef }) => (
  <Badge tone={LIVENESS_TONES[formatLiveness(process)]}>{formatLiveness(process)}</Badge>
)

export const ProcessLink = ({ process }: { readonly process: ProcessRef }) => (
  <>
    <a class="mono" href={routeUrl("processes")}>{process.name}</a>
    {formatLiveness(process) !== "alive" && [" ", <Liveness key="badge" process={process} />]}
  </>
)

/** Returns the kind of a subject, its name, the name of what contains it, and the URL of its page. */
export const describeSubject = (subject: Subject): { kind: string; name: string; owner?: string; url: string } => {
  switch (subject._tag) {
    case "Store":
      return { kind: "store", name: "store", url: routeUrl("processes") }
    case "Server": {
      const [definition, tuid] = [subject.definition, subject.tuid.text]
      return { kind: "server", owner: definition, name: tuid, url: routeUrl("server", { definition, tuid }) }
    }
    case "Definition":
      return {
        kind: "definition",
        name: subject.definition,
        url: routeUrl("servers", { definition: subject.definition })
      }
    case "Index":
      return { kind: "index", owner: subject.definition, name: subject.name, url: routeUrl("indexes") }
    case "Projection":
      return { kind: "projection", owner: subject.definition, name: subject.name, url: routeUrl("projections") }
    case "JobType":
      return {
        kind: "job type",
        name: jobTypeName(subject.type.text),
        url: routeUrl("jobs", { type: subject.type.text })
      }
    case "Job": {
      const [type, id] = [subject.type.text, subject.id.text]
      return { kind: "job", owner: jobTypeName(type), name: id, url: jobUrl({ type, id }) }
    }
    case "Schedule":
      return { kind: "schedule", owner: jobTypeName(subject.type.text), name: subject.name, url: routeUrl("schedules") }
    case "Workflow":
      return { kind: "workflow", name: subject.workflow, url: routeUrl("workflows", { workflow: subject.workflow }) }
    case "Execution": {
      const { id, workflow } = subject
      return {
        kind: "execution",
        owner: workflow,
        name: executionName(subject),
        url: routeUrl("execution", { workflow, id })
      }
    }
  }
}

export const SubjectLink = ({ subject }: { readonly subject: Subject }) => {
  const { name, owner, url } = describeSubject(subject)
  return (
    <a href={url}>
      {owner === undefined ? "" : `${owner} `}
      <span class="mono">{name}</span>
    </a>
  )
}
