// What the sections of a server's dashboard page share: the server's address and name, and the card of a paginated
// list. Each list has its own cursor in the URL, so paging through one leaves the others in place.
import type { ComponentChildren } from "preact"
import type { ServerList, ServerPage } from "../../../queries/server.ts"
import { Card, Pager } from "../../components.tsx"
import { exact } from "../../format.ts"
import { type Route, routeUrl } from "../../route.ts"

export interface SectionProps {
  readonly data: ServerPage
  readonly params: Route["params"]
}

export const addressOf = ({ server: { definition, tuid } }: ServerPage) => ({ definition, tuid: tuid.text })

export const serverName = ({ server }: ServerPage): string => `${server.definition} ${server.tuid.text}`

export const ServerName = ({ data }: { readonly data: ServerPage }) => <code>{serverName(data)}</code>

/** The card of one of the server's paginated lists. `children` is shown if the page has rows. */
export const ListCard = (
  props: SectionProps & {
    readonly list: ServerList
    readonly title: string
    readonly total?: number
    /** Default: whether the page has no rows. */
    readonly isEmpty?: boolean
    readonly empty: ComponentChildren
    readonly actions?: ComponentChildren
    readonly children: ComponentChildren
  }
) => {
  const { data, list, params, title, total = 0 } = props
  const current = params[list]
  const { cursor: next, items } = data[list]
  const isEmpty = props.isEmpty ?? (items.length === 0)
  const url = (cursor: string | undefined) => routeUrl("server", { ...params, [list]: cursor })
  return (
    <Card
      title={title}
      isTarget={params["show"] === list}
      pageKey={current ?? ""}
      note={total === 0 ? undefined : exact(total)}
      actions={props.actions}
    >
      {isEmpty
        ? <p class="empty">{current === undefined ? props.empty : "None on this page."}</p>
        : props.children}
      <Pager listName={title.toLowerCase()} first={current && url(undefined)} next={next && url(next)} />
    </Card>
  )
}
