/** The CLI accepts the command that a schedule logs for the occurrences that it has left out. */
import { assert, it } from "@effect/vitest"
import { Clock, Duration, Effect, Layer, Logger, Queue, Schedule, Schema } from "effect"
import { Admin, Jobs, SqliteBackend, Tenant } from "effect-dgen"
import * as path from "node:path"
import { setClock } from "../../support/setClock.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { run } from "./run.ts"

/** Splits a command into its arguments, as a POSIX shell does. */
const splitCommand = (command: string): ReadonlyArray<string> =>
  command.match(/(?:'[^']*'|\\'|[^\s'])+/g)!.map((word) => word.replaceAll(/'([^']*)'|\\(')/g, "$1$2"))

const NAMES = [
  ["reports", "nightly", ["app"]],
  ["7", "Ada's report", ["customers", "a/b"]],
  [["reports", 7], "--force", ["-app", "eu"]]
] as const

for (const [type, name, tenant] of NAMES) {
  it.live(`the logged command runs a missed night of the schedule ${name}`, () =>
    Effect.gen(function*() {
      const filename = path.join(temporaryFolder(), "schedules.db")
      const Reports = Jobs.make(type, { data: Schema.Null })
      const schedule = Reports.layerCron(name, { cron: "0 3 * * *", data: null })
      const withSchedule = Effect.provide(
        Layer.provideMerge(schedule, Layer.provide(Tenant.layer(tenant), SqliteBackend.layer({ filename })))
      )
      const { offsetClock, set } = yield* Clock.clockWith((clock) => Effect.succeed(setClock(clock)))
      set.aheadMillis = -Duration.toMillis("3 days")
      yield* Tenant.transact(Admin.schedules.list(type)).pipe(
        Effect.retry(Schedule.spaced(10)),
        Effect.repeat({ until: ({ items }) => items.length > 0, schedule: Schedule.spaced(10) }),
        withSchedule,
        Effect.provideService(Clock.Clock, offsetClock)
      )

      const commands = yield* Queue.unbounded<string>()
      const logger = Logger.make(({ message }) => {
        const [, command] = /left out.*: effect-dgen (.*)/.exec(String(message)) ?? []
        if (command !== undefined) Queue.offerUnsafe(commands, command)
      })
      yield* Effect.gen(function*() {
        const args = splitCommand(yield* Queue.take(commands))
        yield* run([...args.slice(0, 2), "--store", `sqlite:${filename}`, ...args.slice(2)], { write: () => true })
        const night = Date.parse(args[args.indexOf("--at") + 1]!)
        const state = yield* Effect.retry(Tenant.transact(Reports.getState([name, night])), Schedule.spaced(10))
        assert.strictEqual(state, "pending")
      }).pipe(withSchedule, Effect.provide(Logger.layer([logger])))
    }))
}
