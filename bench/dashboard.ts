/**
 * A busy server on a store whose dashboard is open, against the same without: the dashboard in another process on the file,
 * and in this one, beside the server. A view is asked for every two seconds, the overview mostly, by another process again. With and
 * without take turns, so that a machine that changes its mind does so for both.
 */
import { Effect, type Scope } from "effect"
import { Tenant } from "effect-dgen"
import { type ChildProcess, fork } from "node:child_process"
import * as path from "node:path"
import { serve } from "../src/internal/tools/dashboard/httpServer.ts"
import * as Source from "../src/internal/tools/dashboard/source.ts"
import { behaviour, Counter, folder, printHeader, measure, type Measured, printRow, concurrently } from "./support.ts"

/** Servers that lie there, each with a message. */
const SERVERS = 10_000
const SERVERS_PER_TRANSACTION = 1_000

const ROUNDS = 10
const ROUND_MILLIS = 3_000
const CALLERS = 64
const SETTLE_MILLIS = 500

const median = (values: ReadonlyArray<number>) => values.toSorted((a, b) => a - b)[Math.floor(values.length / 2)]!

const nextMessage = (child: ChildProcess, request?: object) =>
  Effect.callback<unknown>((resume) => {
    child.once("message", (message) => resume(Effect.succeed(message)))
    if (request !== undefined) child.send(request)
  })

/** The other process: it asks a dashboard that it is told, or serves one itself. */
const startChild = (...args: ReadonlyArray<string>): Effect.Effect<ChildProcess, never, Scope.Scope> =>
  Effect.tap(
    Effect.acquireRelease(
      Effect.sync(() => fork(path.join(import.meta.dirname, "dashboardChild.ts"), [...args])),
      (running) => Effect.sync(() => running.kill("SIGKILL"))
    ),
    (child) => nextMessage(child)
  )

/** How a dashboard is open, for as long as a scope is. */
type OpenDashboard = Effect.Effect<unknown, unknown, Scope.Scope | Tenant.Tenant>

/** How much of a core a dashboard's own process has used, in each round: steady on a busy machine, too. */
const cpuFractions: Array<number> = []

const sendCommand = (child: ChildProcess, request: object) =>
  Effect.map(nextMessage(child, request), (usage) => {
    const { system, user } = usage as NodeJS.CpuUsage
    return { cpuMillis: (system + user) / 1_000, at: performance.now() }
  })

/** A process that serves and asks; between rounds it does neither. */
const inOtherProcess = Effect.map(
  startChild("serve", path.join(folder, "bench.db")),
  (child): OpenDashboard =>
    Effect.acquireRelease(
      sendCommand(child, { address: "its own" }),
      (before) =>
        Effect.map(sendCommand(child, {}), ({ at, cpuMillis }) => {
          cpuFractions.push((cpuMillis - before.cpuMillis) / (at - before.at))
        })
    )
)

/** Served by this process, and asked by another one. */
const inThisProcess = Effect.map(
  startChild("poll", path.join(folder, "bench.db")),
  (child): OpenDashboard =>
    Effect.gen(function*() {
      const source = yield* Source.make({ values: false, store: "" })
      const { url } = yield* serve({ port: 0, readOnly: true, source })
      yield* Effect.acquireRelease(sendCommand(child, { address: url }), () => sendCommand(child, {}))
    })
)

/** One round of calls, by what one of them took. */
const runRound = (server: Effect.Success<ReturnType<typeof Counter.start>>) =>
  Effect.suspend(() => {
    const until = performance.now() + ROUND_MILLIS
    let calls = 0
    const caller = Effect.whileLoop({
      while: () => performance.now() < until,
      body: () => server.call("Add", { by: 1 }),
      step: () => calls++
    })
    return Effect.map(
      measure(1, concurrently(Array.from({ length: CALLERS }, () => caller))),
      ({ cpuMillis, millis }): Measured => ({
        millis: millis / calls,
        cpuMillis: cpuMillis / calls,
        flushMillis: NaN,
        perFlush: NaN
      })
    )
  })

const medianRound = (rounds: ReadonlyArray<Measured>): Measured => ({
  ...rounds[0]!,
  millis: median(rounds.map(({ millis }) => millis)),
  cpuMillis: median(rounds.map(({ cpuMillis }) => cpuMillis))
})

/** The middle of what each round with it came to against the one beside it, and how far the middle half of them lies. */
const formatRatios = (withDashboard: ReadonlyArray<Measured>, without: ReadonlyArray<Measured>, metric: "millis" | "cpuMillis") => {
  const all = withDashboard.map((sample, round) => without[round]![metric] / sample[metric]).toSorted((a, b) => a - b)
  const quantile = (fraction: number) => all[Math.floor(fraction * (all.length - 1))]!.toFixed(2)
  return `${median(all).toFixed(2)} (${quantile(0.25)}-${quantile(0.75)})`
}

/** By time, and by what this process computed: where others use the machine, the second is the steadier one. */
const report = (name: string, withDashboard: ReadonlyArray<Measured>, without: ReadonlyArray<Measured>) => {
  printRow("calls, 64 at a time", medianRound(without), "")
  printRow(`the same, dashboard ${name}`, medianRound(withDashboard), "")
  const [time, cpuTime] = [formatRatios(withDashboard, without, "millis"), formatRatios(withDashboard, without, "cpuMillis")]
  console.log(`  of the rate without it (aim: 0.95) ${time}, by what this process computed ${cpuTime}`)
}

export const dashboard = Effect.gen(function*() {
  printHeader("A busy server, with the dashboard open")
  for (let from = 0; from < SERVERS; from += SERVERS_PER_TRANSACTION) {
    yield* Tenant.transact(
      Effect.forEach(
        Array.from({ length: SERVERS_PER_TRANSACTION }, (_, n) => from + n),
        (n) => Counter.castTx("Note", { by: 1 }, { tuid: ["stored", n] }),
        { discard: true }
      )
    )
  }
  const server = yield* Counter.start(behaviour, { tuid: ["busy"], consumeK: 10 })
  yield* runRound(server)
  const variants = [["in another process", yield* inOtherProcess], ["in this process", yield* inThisProcess]] as const
  for (const [name, open] of variants) {
    // a dashboard that begins is no dashboard that is open
    const withDashboard = Effect.scoped(open.pipe(Effect.andThen(Effect.sleep(SETTLE_MILLIS)), Effect.andThen(runRound(server))))
    const without = Effect.andThen(Effect.sleep(SETTLE_MILLIS), runRound(server))
    yield* withDashboard
    const rounds = { with: [] as Array<Measured>, without: [] as Array<Measured> }
    for (let round = 0; round < ROUNDS; round++) {
      // who comes first takes turns, so that a machine that becomes slower or faster does so for both
      if (round % 2 === 0) rounds.without.push(yield* without)
      rounds.with.push(yield* withDashboard)
      if (round % 2 === 1) rounds.without.push(yield* without)
    }
    report(name, rounds.with, rounds.without)
  }
  console.log(`the dashboard's own process: ${(100 * median(cpuFractions)).toFixed(1)} % of a core`)
})
