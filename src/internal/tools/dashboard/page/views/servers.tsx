// The paginated list of servers, filtered by definition, tuid and problem.
import { useRef } from "preact/hooks"
import { CASE_SENSITIVE } from "../../../admin/display/noMatches.ts"
import { isStuckReason, STUCK_REASONS } from "../../../admin/display/urgency.ts"
import type { ProblemsPage } from "../../queries/overview.ts"
import type { ServersPage } from "../../queries/servers.ts"
import { queryPath, usePolled } from "../api.ts"
import { Card, Loaded, Page, Pager } from "../components.tsx"
import { FilterField, useTyped } from "../filterField.tsx"
import { exact, plural } from "../format.ts"
import { problemName } from "../problems.tsx"
import { navigate, routeUrl, type ViewProps } from "../route.ts"
import { ServerTable } from "./serverTable.tsx"

const describeCount = (
  { cursor: next, items: { length }, total = 0 }: ServersPage,
  cursor: string | undefined
): string => {
  if (cursor === undefined && next === undefined) return plural(length, "server")
  // The total leaves out the servers that have messages but no state yet.
  return total > length ? `${exact(length)} of ${plural(total, "server")}` : `${plural(length, "server")} on this page`
}

export const Servers = ({ route: { params } }: ViewProps) => {
  const polled = usePolled<ServersPage>(queryPath("servers", params))
  const { data } = polled
  const { cursor, ...search } = params
  // The filter keeps its choices while another page loads.
  const definitions = useRef<ReadonlyArray<string>>([])
  if (data !== undefined) definitions.current = data.definitions
  const { definition, locked, prefix, problem, queued, startsWith, stuck } = search
  const listsProblems = stuck === "1" || problem !== undefined
  // The totals of the kinds cover whole definitions.
  const showsKinds = listsProblems && (prefix ?? startsWith ?? queued ?? locked) === undefined
  return (
    <Page title="Servers" subtitle="Every server of the tenant, by definition and tuid">
      <Search params={search} definitions={definitions.current} />
      <Card
        title={listsProblems ? "Servers that need attention" : "Servers"}
        note={data && describeCount(data, cursor)}
      >
        {showsKinds && <Kinds definition={definition} problem={problem} />}
        <Loaded polled={polled}>
          {(data) => (
            <>
              <ServerTable
                label="Servers"
                empty={search["prefix"] || search["startsWith"] ? `No servers. ${CASE_SENSITIVE}` : "No servers."}
                page={data}
                rows={data.items}
              />
              <Pager
                first={cursor === undefined ? undefined : routeUrl("servers", search)}
                next={data.cursor === undefined ? undefined : routeUrl("servers", { ...search, cursor: data.cursor })}
              >
                {plural(data.scanned, "server")} scanned
              </Pager>
            </>
          )}
        </Loaded>
      </Card>
    </Page>
  )
}

/** The list is in the order of the tuids, so one kind of problem can fill many pages. This shows all kinds above the first. */
const Kinds = ({ definition, problem }: Readonly<Record<"definition" | "problem", string | undefined>>) => {
  const totals = usePolled<ProblemsPage>("problems").data?.totals.filter(({ _tag, owner }) =>
    isStuckReason(_tag) && owner?._tag === "Definition" && (definition ?? owner.definition) === owner.definition
  )
  if (totals === undefined || totals.length === 0) return null
  const byKind = Map.groupBy(totals, ({ _tag }) => _tag)
  return (
    <nav class="tabs" aria-label="Kinds of problems">
      <a href={routeUrl("servers", { definition, stuck: "1" })} aria-current={problem ? undefined : "page"}>all</a>
      {STUCK_REASONS.filter((kind) => byKind.has(kind)).map((kind) => {
        const parts = byKind.get(kind)!
        const count = parts.reduce((sum, part) => sum + part.count, 0)
        return (
          <a
            key={kind}
            href={routeUrl("servers", { definition, problem: kind })}
            aria-current={kind === problem ? "page" : undefined}
          >
            {problemName(kind)} ({exact(count)}
            {parts.some(({ isAtLeast }) => isAtLeast) && "+"})
          </a>
        )
      })}
    </nav>
  )
}

const FLAGS = [
  ["stuck", "Only servers that need attention"],
  ["queued", "With messages"],
  ["locked", "Locked"]
] as const

const Search = ({ definitions, params }: {
  readonly params: Readonly<Record<string, string>>
  readonly definitions: ReadonlyArray<string>
}) => {
  const [prefix, setPrefix] = useTyped(params["prefix"])
  const [startsWith, setStartsWith] = useTyped(params["startsWith"])
  const change = (fields: Record<string, string | undefined>) =>
    navigate("servers", { ...params, prefix, startsWith, ...fields })
  const names = params["definition"] === undefined || definitions.includes(params["definition"])
    ? definitions
    : [params["definition"], ...definitions]
  return (
    <form
      class="search"
      role="search"
      aria-label="Servers"
      onSubmit={(event) => {
        event.preventDefault()
        change({})
      }}
    >
      <label>
        <span>Definition</span>
        <select
          value={params["definition"] ?? ""}
          onChange={(event) => change({ definition: event.currentTarget.value })}
        >
          <option value="">All</option>
          {names.map((name) => <option key={name} value={name}>{name}</option>)}
        </select>
      </label>
      <FilterField title="Tuid prefix" example='["cart", 7]' value={prefix} onInput={setPrefix} />
      <FilterField title="Tuid starts with" example="acme-" value={startsWith} onInput={setStartsWith} />
      <label>
        <span>Problem</span>
        <select value={params["problem"] ?? ""} onChange={(event) => change({ problem: event.currentTarget.value })}>
          <option value="">Any or none</option>
          {STUCK_REASONS.map((tag) => <option key={tag} value={tag}>{problemName(tag)}</option>)}
        </select>
      </label>
      {FLAGS.map(([name, title]) => (
        <label key={name} class="check">
          <input
            type="checkbox"
            checked={params[name] === "1"}
            onChange={(event) => change({ [name]: event.currentTarget.checked ? "1" : undefined })}
          />
          <span>{title}</span>
        </label>
      ))}
      <button type="submit" class="button primary">Search</button>
    </form>
  )
}
