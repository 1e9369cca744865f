// The form that finds servers by their key in an index, and its results.
//
// A key can be secret, so it is not part of the route, which the browser's history would keep. The route has only the id of
// a lookup that this page remembers. Back therefore restores the lookup, and a reload forgets it.
import { useState } from "preact/hooks"
import type { Responses } from "../../api/types.ts"
import { type Row, usePolled } from "../api.ts"
import { Button, Card, Loaded, Table } from "../components.tsx"
import { ServerLink } from "../links.tsx"
import { navigate, type Route } from "../route.ts"

export interface Query {
  readonly definition: string
  readonly index: string
  readonly version: number
  readonly key: string
  readonly cursor?: string | undefined
}

const MAX_LOOKUPS = 100

const lookups = new Map<string, Query>()

/** Opens the results of a lookup. `params` are the other parameters of the route. */
export const lookUp = (query: Query, params: Route["params"] = {}): void => {
  // After a reload, a counter would give an older entry of the history the lookup of a newer one.
  const lookup = String(crypto.getRandomValues(new Uint32Array(1))[0])
  lookups.set(lookup, query)
  if (lookups.size > MAX_LOOKUPS) lookups.delete(lookups.keys().next().value!)
  navigate("indexes", { ...params, lookup })
}

export const keyOf = ({ definition, name, version }: Pick<Row<"indexes.list">, "definition" | "name" | "version">) =>
  JSON.stringify([definition, name, version])

/** Sorts the versions that a host declares first, and among those the ones that can answer. Of equals, the latest version is first. */
export const bestFirst = (indexes: ReadonlyArray<Row<"indexes.list">>): ReadonlyArray<Row<"indexes.list">> => {
  const rank = ({ isDeclared, status }: Row<"indexes.list">) =>
    (isDeclared ? 0 : 2) + (status === "ready" || status === "problems" ? 0 : 1)
  const byIndex = Map.groupBy(indexes, (row) => keyOf({ ...row, version: 0 }))
  const latestFirst = [...byIndex.values()].flatMap((versions) => versions.sort((a, b) => b.version - a.version))
  return latestFirst.sort((a, b) => rank(a) - rank(b))
}

export const labelOf = ({ definition, isDeclared, name, version }: Row<"indexes.list">): string =>
  `${definition} ${name}, version ${version}${isDeclared ? "" : " (no host declares it)"}`

export const PageButtons = ({ cursor, next, onChange }: {
  readonly cursor: string | undefined
  readonly next: string | undefined
  readonly onChange: (cursor: string | undefined) => void
}) => (
  <>
    {cursor && <Button small onPress={() => onChange(undefined)}>First page</Button>}
    {next && <Button small onPress={() => onChange(next)}>Next page</Button>}
  </>
)

export const Lookup = ({ indexes, params }: {
  readonly indexes: ReadonlyArray<Row<"indexes.list">>
  readonly params: Route["params"]
}) => {
  const query = lookups.get(params["lookup"] ?? "")
  const [index, setIndex] = useState(
    keyOf(query === undefined ? bestFirst(indexes)[0]! : { ...query, name: query.index })
  )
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
          // A pasted key often has spaces around it. A key that really has them is typed in quotes.
          lookUp({ definition, index, version, key: (fields.get("key") as string).trim() }, params)
        }}
      >
        <label>
          <span>Index</span>
          <select name="index" value={index} onChange={({ currentTarget }) => setIndex(currentTarget.value)}>
            {indexes.map((row) => <option key={keyOf(row)} value={keyOf(row)}>{labelOf(row)}</option>)}
          </select>
        </label>
        <label class="grow">
          <span>Key or its first elements</span>
          <input
            name="key"
            type="search"
            class="mono"
            placeholder='ada@example.org or ["London", 36]'
            defaultValue={query?.key}
            required
            spellcheck={false}
            autocomplete="off"
          />
        </label>
        <button type="submit" class="button primary">Find servers</button>
      </form>
      {query && <Matches query={query} params={params} />}
    </div>
  )
}

const Matches = ({ params, query }: { readonly query: Query; readonly params: Route["params"] }) => {
  const { cursor } = query
  const polled = usePolled<Responses["indexes.find"]>("indexes.find", undefined, { ...query, limit: 25 })
  return (
    <Card
      title="Matching servers"
      note={`${query.key} in ${query.definition} ${query.index}, version ${query.version}`}
      actions={
        <PageButtons
          cursor={cursor}
          next={polled.data?.cursor}
          onChange={(cursor) => lookUp({ ...query, cursor }, params)}
        />
      }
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
