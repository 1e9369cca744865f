/** The `dashboard` command, which serves the dashboard on the loopback interface until it is interrupted. */
import * as Command from "effect/cli/Command"
import * as Effect from "effect/Effect"
import { serve } from "../../dashboard/httpServer.ts"
import * as Source from "../../dashboard/source.ts"
import * as Arguments from "../arguments.ts"
import { failUsage } from "../errors.ts"
import { inTenant, selectedStore } from "../stores.ts"
import { CurrentOutput, writeJson, writeLine, writeNote } from "../terminal/output.ts"

const MAX_PORT = 65_535

export const dashboardCommand = Command.make(
  "dashboard",
  {
    ...Arguments.tenantFlags,
    port: Arguments.optionalInt("port", "Port to listen on (default: any free port)"),
    readOnly: Arguments.flag("read-only", "Refuse all changes"),
    values: Arguments.values
  },
  Effect.fnUntraced(function*(options) {
    const { json, port = 0, readOnly, values } = options
    if (port < 0 || port > MAX_PORT) return yield* failUsage(`--port must be from 0 to ${MAX_PORT}`)
    const { name } = yield* selectedStore(options)
    const runServer = Effect.gen(function*() {
      const source = yield* Source.make({ values, store: name })
      const { origin, url } = yield* serve({ port, readOnly, source })
      const { shutdown } = yield* CurrentOutput
      if (shutdown !== undefined) shutdown.succeedsOnSignal = true
      if (json) yield* writeJson({ url, origin })
      else {
        yield* writeLine(url)
        yield* writeNote("This URL signs in one browser and works only once. Press Ctrl-C to stop.")
      }
      return yield* Effect.never
    })
    return yield* inTenant(options, Effect.scoped(runServer))
  })
).pipe(Command.withDescription("Serve a local web dashboard to inspect and repair a tenant"))
