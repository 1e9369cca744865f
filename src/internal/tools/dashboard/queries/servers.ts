/**
 * The endpoint behind the dashboard's list of servers. It adds to `servers.list` what the page's filter needs: the
 * names of the definitions that the viewer may read, and a lenient syntax for a tuid prefix.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Admin from "../../../../Admin.ts"
import type * as Tuple from "../../../../Tuple.ts"
import * as Input from "../../admin/operation/input.ts"
import { serverOperations } from "../../admin/servers/operations.ts"
import { type Endpoint, type Params, query, type RunContext } from "../api/endpoint.ts"
import { readVisiblePage } from "../api/operations.ts"
import { mayOpen } from "../api/subjects.ts"
import type { Json } from "../api/types.ts"

/** A page of servers. `definitions` has the names of all definitions, unless the list is filtered by definition. */
export type ServersPage = Json<Effect.Success<ReturnType<typeof readPage>>>

const MAX_SERVERS = 50

/** Parses a tuid prefix from the search field: a tuple, one element, or an unquoted string. */
const parsePrefix = (text: string | undefined): Tuple.Tuple | undefined => {
  if (text === undefined || text.trim() === "") return undefined
  // Also accept an array without its closing bracket.
  const parsed = [text, `${text}]`].map(Admin.parseElement).find(Result.isSuccess)
  if (parsed === undefined) return [text]
  return Array.isArray(parsed.success) ? parsed.success : [parsed.success]
}

const readPage = Effect.fnUntraced(function*({ cursor, definition, prefix, stuck }: Params, context: RunContext) {
  // A requester may be authorized for one definition only.
  const names = definition === undefined ? (yield* context.samples.names).names : []
  const definitions = yield* Effect.filter(names, (definition) => mayOpen(context, { _tag: "Definition", definition }))
  const { list } = serverOperations
  const input = yield* Input.decodeCall(list, [{ definition, prefix: parsePrefix(prefix), stuck: stuck === "1" }])
  const page = yield* readVisiblePage(list, input as never, { limit: MAX_SERVERS, cursor }, context)
  return { ...page, now: yield* Clock.currentTimeMillis, definitions }
})

export const endpoints: ReadonlyArray<Endpoint> = [
  query(
    "servers",
    "servers.list",
    (params) =>
      Effect.succeed({ target: { definition: params.definition }, run: (context) => readPage(params, context) })
  )
]
