// The secondary indexes, with the lookup of a key, the progress of their backfills and the servers that cannot be indexed.
import { useState } from "preact/hooks"
import { type Row, useOperation } from "../api.ts"
import { Badge, Card, Loaded, None, Page, Table, type Tone } from "../components.tsx"
import { boundedCount } from "../format.ts"
import { ServerLink } from "../links.tsx"
import { ACTIONS_COLUMN, MutationButton } from "../mutationButton.tsx"
import type { ViewProps } from "../route.ts"
import { keyOf, Lookup, PageButtons } from "./indexLookup.tsx"

/** One version of an index. Its backfill adds the servers that existed before it, in tuid order. */
type IndexRow = Row<"indexes.list">

export const Indexes = ({ route: { params } }: ViewProps) => (
  <Page title="Indexes" subtitle="Secondary indexes over the states of hosted servers">
    <Loaded polled={useOperation("indexes.list", { definition: params["definition"] })}>
      {({ items }) => (
        <>
          {items.length > 0 && <Lookup key={params["lookup"]} indexes={items} params={params} />}
          <Card title="Indexes">
            <Table
              label="Indexes"
              empty="No indexes."
              columns={[
                { title: "Index" },
                { title: "Version", alignEnd: true },
                { title: "Status" },
                { title: "Backfilled up to" },
                { title: "Unindexed servers", alignEnd: true },
                { title: "Problems", alignEnd: true },
                ACTIONS_COLUMN
              ]}
              rows={items.map((row) => ({ key: keyOf(row), cells: cells(row) }))}
            />
          </Card>
          {items.filter(({ problems }) => problems.count > 0).map((row) => <Problems key={keyOf(row)} index={row} />)}
        </>
      )}
    </Loaded>
  </Page>
)

const statusTone = (status: IndexRow["status"], problemCount: number): Tone => {
  if (status === "ready") return "good"
  return problemCount > 0 ? "bad" : "busy"
}

const cells = (
  { backfilledTo, definition, isDeclared, name, problems, status, unindexed, unique, version }: IndexRow
) => [
  <span key="name">
    {definition} <span class="mono">{name}</span> {unique ? <Badge tone="plain">unique</Badge> : null}{" "}
    {isDeclared ? null : <Badge tone="warn">no host declares it</Badge>}
  </span>,
  String(version),
  <Badge key="status" tone={statusTone(status, problems.count)}>{status}</Badge>,
  backfilledTo === undefined ? <None key="backfill" /> : <span key="backfill" class="mono">{backfilledTo.text}</span>,
  boundedCount(unindexed),
  boundedCount(problems),
  <span key="actions" class="actions end">
    <MutationButton
      tone="danger"
      verb="Drop"
      object={`${name} version ${version}`}
      question={`Drop version ${version} of the index ${name} of ${definition}?`}
      body={{ operation: "indexes.drop", definition, index: name, version }}
    >
      Version {version} of <code>{name}</code> will be deleted from every server of{" "}
      <code>{definition}</code>. If a process still declares it, the hosts rebuild it. Until then <code>find</code>{" "}
      fails{unique ? " and uniqueness is not enforced" : ""}.
    </MutationButton>
  </span>
]

const Problems = ({ index: { definition, name, version } }: { readonly index: IndexRow }) => {
  const [cursor, setCursor] = useState<string>()
  const polled = useOperation("indexes.problems", { definition, index: name, version, cursor, limit: 25 })
  const title = `Problems of ${definition} ${name}, version ${version}`
  return (
    <Card
      title={title}
      note="A problem disappears shortly after the state that causes it has changed."
      actions={<PageButtons cursor={cursor} next={polled.data?.cursor} onChange={setCursor} />}
    >
      <Loaded polled={polled}>
        {({ items }) => (
          <Table
            label={title}
            empty="None on this page."
            columns={[{ title: "Server" }, { title: "Problem" }, { title: "Has the same key as" }]}
            rows={items.map(({ holder, problem, tuid }) => ({
              key: tuid.text,
              cells: [
                <ServerLink key="server" definition={definition} tuid={tuid.text} />,
                problem,
                holder === undefined
                  ? <None key="holder" />
                  : <ServerLink key="holder" definition={definition} tuid={holder.text} />
              ]
            }))}
          />
        )}
      </Loaded>
    </Card>
  )
}
