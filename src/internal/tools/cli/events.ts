/** The command that lists a server's events. */
import * as Command from "effect/cli/Command"
import * as Effect from "effect/Effect"
import * as Admin from "../../../Admin.ts"
import * as Arguments from "./arguments.ts"
import { type Column, formatTime } from "./output.ts"
import { printPages, resolveLimit } from "./servers.ts"
import { inTenant } from "./stores.ts"
import { formatValueInline } from "./values.ts"

const DEFAULT_LIMIT = 50
const PAGE_SIZE = 200

const columns: ReadonlyArray<Column<Admin.EventRow>> = [
  ["CURSOR", ({ cursor }) => cursor],
  ["TIME", ({ time }) => formatTime(time)],
  ["VERSION", ({ version }) => version],
  ["EVENT", ({ event }) => formatValueInline(event)]
]

export const eventsCommand = Command.make(
  "events",
  {
    ...Arguments.tenantFlags,
    ...Arguments.paginationFlags,
    ...Arguments.address,
    values: Arguments.values,
    reverse: Arguments.flag("reverse", "List the newest events first")
  },
  Effect.fnUntraced(function*(options) {
    const { cursor, definition, json, reverse, values } = options
    const tuid = yield* Arguments.parseTuid(options.tuid)
    const limit = yield* resolveLimit(options, DEFAULT_LIMIT)
    const page = (limit: number, cursor: string | undefined) =>
      Effect.map(
        Admin.servers.events(definition, tuid, { limit, cursor, reverse, values }),
        (result) => ({ ...result, scanned: result.items.length })
      )
    yield* inTenant(options, printPages({ json, columns, limit, cursor, pageLimit: PAGE_SIZE, page }))
  })
).pipe(Command.withDescription("List the events in a server's log"))
