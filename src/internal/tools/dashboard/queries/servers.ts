/**
 * The endpoint behind the dashboard's list of servers. It adds to `servers.list` what the page's filter needs: the
 * names of the definitions, and a lenient syntax for a tuid prefix.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Admin from "../../../../Admin.ts"
import type * as Tuple from "../../../../Tuple.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { getIndexKeys, ServerCount } from "../../../queue/readyIndex.ts"
import * as Input from "../../admin/operation/input.ts"
import { runTransaction } from "../../admin/operation/scan.ts"
import { refuseNumbersForStrings } from "../../admin/operation/typedNumbers.ts"
import { serverOperations } from "../../admin/servers/operations.ts"
import { type Endpoint, type Params, query, type RunContext } from "../api/endpoint.ts"
import { readListPage } from "../api/operations.ts"
import type { Json } from "../api/types.ts"

/** A page of servers. `definitions` has the names of all definitions, and `total` the size of an unfiltered list of several pages. */
export type ServersPage = Json<Effect.Success<ReturnType<typeof readPage>>>

const MAX_SERVERS = 50

/** Parses a tuid prefix from the search field: a tuple, one element, or an unquoted string. */
const parsePrefix = (text: string | undefined): Tuple.Tuple | undefined => {
  if (text === undefined || text.trim() === "") return undefined
  // Also accept an array without its closing bracket.
  const parsed = [text, `${text}]`].map(Admin.parseElement).find(Result.isSuccess)
  if (parsed === undefined) return [text.trim()]
  return Array.isArray(parsed.success) ? parsed.success : [parsed.success]
}

const countServers = (definitions: ReadonlyArray<string>) =>
  runTransaction((tx) => {
    const counts = definitions.map((name) => ServerCount.of(getIndexKeys(tx.prefix, name)).get(tx, [], "snapshot"))
    return Effect.map(allReads(counts), (all) => all.reduce<number>((sum, count = 0) => sum + count, 0))
  })

const readPage = Effect.fnUntraced(function*(params: Params, context: RunContext) {
  const { cursor, definition, locked, prefix, problem, queued, startsWith, stuck } = params
  const { names: definitions } = yield* context.samples.names
  const { list } = serverOperations
  const input = yield* Input.decodeCall(list, [{
    definition,
    prefix: parsePrefix(prefix),
    startsWith,
    // An operator who types no prefix may not know that the tuids begin with one, such as "cart".
    anyElement: startsWith !== undefined && parsePrefix(prefix) === undefined,
    problem,
    stuck: stuck === "1",
    queued: queued === "1",
    locked: locked === "1"
  }])
  yield* refuseNumbersForStrings(list, input)
  const page = yield* readListPage(list, input as never, { limit: MAX_SERVERS, cursor }, context)
  const isFiltered = (parsePrefix(prefix) ?? startsWith ?? problem) !== undefined ||
    [stuck, queued, locked].includes("1")
  const hasPages = cursor !== undefined || page.cursor !== undefined
  const total = hasPages && !isFiltered
    ? yield* countServers(definition === undefined ? definitions : [definition])
    : undefined
  return { ...page, total, now: yield* Clock.currentTimeMillis, definitions }
})

export const endpoints: ReadonlyArray<Endpoint> = [
  query("servers", (params) => Effect.succeed((context) => readPage(params, context)))
]
