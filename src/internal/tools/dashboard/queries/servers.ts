/**
 * The endpoint behind the dashboard's list of servers. It adds to `servers.list` what the page's filter needs: the
 * names of the definitions, and a lenient syntax for a tuid prefix.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Admin from "../../../../Admin.ts"
import type * as Tuple from "../../../../Tuple.ts"
import * as Input from "../../admin/operation/input.ts"
import { serverOperations } from "../../admin/servers/operations.ts"
import { type Endpoint, type Params, query, type RunContext } from "../api/endpoint.ts"
import { readListPage } from "../api/operations.ts"
import type { Json } from "../api/types.ts"

/** A page of servers. `definitions` has the names of all definitions. */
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
  const { names: definitions } = yield* context.samples.names
  const { list } = serverOperations
  const input = yield* Input.decodeCall(list, [{ definition, prefix: parsePrefix(prefix), stuck: stuck === "1" }])
  const page = yield* readListPage(list, input as never, { limit: MAX_SERVERS, cursor }, context)
  return { ...page, now: yield* Clock.currentTimeMillis, definitions }
})

export const endpoints: ReadonlyArray<Endpoint> = [
  query("servers", (params) => Effect.succeed((context) => readPage(params, context)))
]
