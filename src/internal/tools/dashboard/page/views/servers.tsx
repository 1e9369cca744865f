// The paginated list of servers, filtered by definition, tuid and problem.
import { useRef } from "preact/hooks"
import { CASE_SENSITIVE } from "../../../admin/display/noMatches.ts"
import { STUCK_REASONS } from "../../../admin/display/urgency.ts"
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
  return (
    <Page title="Servers" subtitle="Every server of the tenant, by definition and tuid">
      <Search params={search} definitions={definitions.current} />
      <Card
        title={search["stuck"] === "1" || search["problem"] ? "Servers that need attention" : "Servers"}
        note={data && describeCount(data, cursor)}
      >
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
      <label class="check">
        <input
          type="checkbox"
          checked={params["stuck"] === "1"}
          onChange={(event) => change({ stuck: event.currentTarget.checked ? "1" : undefined })}
        />
        <span>Only servers that need attention</span>
      </label>
      <button type="submit" class="button primary">Search</button>
    </form>
  )
}
