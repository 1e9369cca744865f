// The secondary indexes, with the lookup of a key, the progress of their backfills and the servers that cannot be indexed.
import { useState } from "preact/hooks"
import type { Responses } from "../../api/types.ts"
import { type Row, useOperation, usePolled } from "../api.ts"
import { Badge, Button, Card, Loaded, None, Page, Table, type Tone } from "../components.tsx"
import { boundedCount } from "../format.ts"
import { ServerLink } from "../links.tsx"
import { ACTIONS_COLUMN, MutationButton } from "../mutationButton.tsx"
import type { ViewProps } from "../route.ts"

/** One version of an index. Its backfill adds the servers that existed before it, in tuid order. */
type IndexRow = Row<"indexes.list">

const keyOf = ({ definition, name, version }: IndexRow) => JSON.stringify([definition, name, version])

export const Indexes = ({ route: { params } }: ViewProps) => (
  <Page title="Indexes" subtitle="Secondary indexes over the states of hosted servers">
    <Loaded polled={useOperation("indexes.list", { definition: params["definition"] })}>
      {({ items }) => (
        <>
          {items.length > 0 && <Lookup indexes={items} />}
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

const cells = ({ backfilledTo, definition, name, problems, status, unindexed, unique, version }: IndexRow) => [
  <span key="name">
    {definition} <span class="mono">{name}</span> {unique ? <Badge tone="plain">unique</Badge> : null}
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
      question="Drop this index?"
      body={{ operation: "indexes.drop", definition, index: name, version }}
    >
      Version {version} of <code>{name}</code> will be deleted from every server of{" "}
      <code>{definition}</code>. If a process still declares it, the hosts rebuild it. Until then <code>find</code>{" "}
      fails{unique ? " and uniqueness is not enforced" : ""}.
    </MutationButton>
  </span>
]

const PageButtons = ({ cursor, next, onChange }: {
  readonly cursor: string | undefined
  readonly next: string | undefined
  readonly onChange: (cursor: string | undefined) => void
}) => (
  <>
    {cursor && <Button small onPress={() => onChange(undefined)}>First page</Button>}
    {next && <Button small onPress={() => onChange(next)}>Next page</Button>}
  </>
)

interface Query {
  readonly definition: string
  readonly index: string
  readonly version: number
  readonly key: string
}

/** The key is not part of the route, because it can be secret and the browser's history would keep it. */
const Lookup = ({ indexes }: { readonly indexes: ReadonlyArray<IndexRow> }) => {
  const [query, setQuery] = useState<Query>()
  // The page moves its empty cards to the end. The `div` keeps an empty result below the form.
  return (
    <div>
      <form
        class="search"
        role="search"
        aria-label="Servers by key"
        onSubmit={(event) => {
          event.preventDefault()
          const fields = new FormData(event.currentTarget)
          const [definition, index, version] = JSON.parse(fields.get("index") as string)
          setQuery({ definition, index, version, key: fields.get("key") as string })
        }}
      >
        <label>
          <span>Index</span>
          <select name="index">
            {indexes.map((row) => (
              <option key={keyOf(row)} value={keyOf(row)}>{row.definition} {row.name}, version {row.version}</option>
            ))}
          </select>
        </label>
        <label class="grow">
          <span>Key or its first elements</span>
          <input
            name="key"
            type="search"
            class="mono"
            placeholder='ada@example.org or ["London", 36]'
            required
            spellcheck={false}
            autocomplete="off"
          />
        </label>
        <button type="submit" class="button primary">Find servers</button>
      </form>
      {query && <Matches key={JSON.stringify(query)} query={query} />}
    </div>
  )
}

const Matches = ({ query }: { readonly query: Query }) => {
  const [cursor, setCursor] = useState<string>()
  const polled = usePolled<Responses["indexes.find"]>("indexes.find", undefined, { ...query, cursor, limit: 25 })
  return (
    <Card
      title="Matching servers"
      note={`${query.key} in ${query.definition} ${query.index}, version ${query.version}`}
      actions={<PageButtons cursor={cursor} next={polled.data?.cursor} onChange={setCursor} />}
    >
      <Loaded polled={polled}>
        {({ items }) => (
          <Table
            label="Matching servers"
            empty={cursor === undefined
              ? `No key begins with these elements. 7 is a number, and "7" a string. Write 4.50 as 4.5.`
              : "None on this page."}
            columns={[{ title: "Server" }]}
            rows={items.map(({ tuid }) => ({
              key: tuid.text,
              cells: [<ServerLink key="server" definition={query.definition} tuid={tuid.text} />]
            }))}
          />
        )}
      </Loaded>
    </Card>
  )
}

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
