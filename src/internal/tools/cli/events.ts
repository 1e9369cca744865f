/** The command that lists a server's events. */
import * as Command from "effect/cli/Command"
import * as Effect from "effect/Effect"
import * as Admin from "../../../Admin.ts"
import { formatTime } from "../admin/format.ts"
import * as Arguments from "./arguments.ts"
import { type Column } from "./output.ts"
import { printPages } from "./pages.ts"
import { formatValueInline } from "./values.ts"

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
    const { definition, reverse, values } = options
    const tuid = yield* Arguments.parseTuid(options.tuid)
    yield* printPages(options, {
      columns,
      page: (limit, cursor) => Admin.servers.events(definition, tuid, { limit, cursor, reverse, values }),
      defaultLimit: 50,
      pageLimit: 200
    })
  })
).pipe(Command.withDescription("List the events in a server's log"))
