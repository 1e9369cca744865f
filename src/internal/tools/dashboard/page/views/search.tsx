// The search box on every page of the dashboard, and its results. It leads an operator from an id to its server, job or
// execution.
import { useEffect, useRef } from "preact/hooks"
import { CASE_SENSITIVE } from "../../../admin/display/noMatches.ts"
import { type Row, useOperation } from "../api.ts"
import { Button, Card, Loaded, None, Page, Table } from "../components.tsx"
import { plural } from "../format.ts"
import { describeSubject, jobTypeName, SubjectLink } from "../links.tsx"
import { navigate, routeUrl, type ViewProps } from "../route.ts"
import { bestFirst, keyOf, labelOf, lookUp } from "./indexLookup.tsx"
import { StateBadge } from "./jobTypes.tsx"
import { Health } from "./serverTable.tsx"
import { StatusBadges } from "./workflows.tsx"

/** Polling interval of the results, in milliseconds. */
const POLL_MILLIS = 30_000

/** The key `/` moves the focus to the box, unless the user is typing in a field. */
export const SearchBox = () => {
  const input = useRef<HTMLInputElement>(null)
  useEffect(() => {
    const onKey = (event: KeyboardEvent) => {
      if (event.key !== "/" || (event.target as Element).closest("input, textarea, select, dialog") !== null) return
      event.preventDefault()
      input.current?.select()
    }
    addEventListener("keydown", onKey)
    return () => removeEventListener("keydown", onKey)
  }, [])
  return (
    <form
      class="find"
      role="search"
      aria-label="Tenant"
      onSubmit={(event) => {
        event.preventDefault()
        const text = input.current?.value.trim()
        if (text) navigate("search", { text })
      }}
    >
      <input
        ref={input}
        type="search"
        aria-label="Find a server, job or execution by id or key"
        aria-keyshortcuts="/"
        placeholder="Find by id or key"
        spellcheck={false}
        autocomplete="off"
      />
    </form>
  )
}

const MatchState = ({ match }: { readonly match: Row<"tenants.search"> }) => {
  if (match._tag === "Server") return <Health row={match} />
  if (match._tag === "Job") {
    return match.state
      ? <StateBadge state={match.state} isCancelled={match.isCancelled} />
      : <None />
  }
  return match.status ? <StatusBadges row={{ status: match.status, isInterrupting: false }} /> : <None />
}

const formatMatches = (count: number) => count === 0 ? undefined : plural(count, "match", "matches")

const MAX_INDEXES = 12

/** The search reads no index, because it does not know which one has the text as a key. */
const IndexLookups = ({ text }: { readonly text: string }) => {
  const indexes =
    useOperation("indexes.list", {}, POLL_MILLIS).data?.items.filter(({ status }) => status !== "dropping") ?? []
  return indexes.length === 0 ?
    null :
    (
      <Card title="Indexed values" actions={<a class="button plain small" href={routeUrl("indexes")}>All indexes</a>}>
        <div class="alert-body">
          <p>
            The search does not cover the values in a server's state. Look up <code>{text}</code> in an index:
          </p>
          <div class="actions">
            {bestFirst(indexes).slice(0, MAX_INDEXES).map((row) => (
              <Button
                key={keyOf(row)}
                small
                onPress={() => lookUp({ definition: row.definition, index: row.name, version: row.version, key: text })}
              >
                {labelOf(row)}
              </Button>
            ))}
          </div>
        </div>
      </Card>
    )
}

export const Search = ({ route: { params } }: ViewProps) => (
  <Page
    title="Search"
    subtitle={
      <>
        Servers, jobs and executions for <code>{params["text"]}</code>
      </>
    }
  >
    <Loaded polled={useOperation("tenants.search", { text: params["text"], limit: 50 }, POLL_MILLIS)}>
      {({ isTruncated, items: results, jobLists }) => (
        <Card
          title="Results"
          note={isTruncated
            ? "There may be more. Type more of the id, from its start."
            : formatMatches(results.length)}
        >
          {jobLists.map(({ prefix, startsWith, type }) => {
            const url = routeUrl("jobs", { type: type.text, prefix: prefix?.text, startsWith })
            return (
              <p key={url} class="empty">
                <a href={url}>
                  List all jobs of <span class="mono">{jobTypeName(type.text)}</span>
                  {prefix && [" with the prefix ", <span key="prefix" class="mono">{prefix.text}</span>]}
                  {startsWith && [" whose id starts with ", <span key="start" class="mono">{startsWith}</span>]}
                </a>
              </p>
            )
          })}
          <Table
            label="Results"
            empty={`Nothing was found. ${CASE_SENSITIVE} Type a job id, the id or idempotency key of an execution, or an element or the start of a tuid, such as ada or ["cart",7].`}
            columns={[{ title: "Name" }, { title: "Kind" }, { title: "State" }, { title: "Execution id" }]}
            rows={results.map((subject) => {
              const { kind, url } = describeSubject(subject)
              const id = "idempotencyKey" in subject
                ? <a key="id" class="mono" href={url}>{subject.id}</a>
                : <None key="id" />
              return {
                key: url,
                cells: [
                  <SubjectLink key="name" subject={subject} />,
                  kind,
                  <MatchState key="state" match={subject} />,
                  id
                ]
              }
            })}
          />
        </Card>
      )}
    </Loaded>
    <IndexLookups text={params["text"] ?? ""} />
  </Page>
)
