/**
 * Compares the throughput of a busy server with and without an open dashboard. The dashboard runs first in another
 * process on the same file, then in the server's process. In both cases a child process requests a view every two
 * seconds, most often the overview. Rounds with and without the dashboard alternate, so that changes in machine load
 * affect both equally.
 */
import { Effect, type Scope } from "effect"
import { Tenant } from "effect-dgen"
import { type ChildProcess, fork } from "node:child_process"
import * as path from "node:path"
import { serve } from "../../../src/internal/tools/dashboard/httpServer.ts"
import * as Source from "../../../src/internal/tools/dashboard/source.ts"
import { behaviour, concurrently, Counter, folder, measure, type Measured, printHeader, printRow } from "./support.ts"

/** Number of stored servers that are not running. Each has one queued message. */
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

/** Starts a child process that polls a given dashboard, or serves and polls its own. */
const startChild = (...args: ReadonlyArray<string>): Effect.Effect<ChildProcess, never, Scope.Scope> =>
  Effect.tap(
    Effect.acquireRelease(
      Effect.sync(() => fork(path.join(import.meta.dirname, "dashboardChild.ts"), [...args])),
      (running) => Effect.sync(() => running.kill("SIGKILL"))
    ),
    (child) => nextMessage(child)
  )

/** Opens a dashboard and keeps it open until the scope closes. */
type OpenDashboard = Effect.Effect<unknown, unknown, Scope.Scope | Tenant.Tenant>

/** Fraction of a core that the dashboard process used in each round. This figure is stable even on a busy machine. */
const cpuFractions: Array<number> = []

const sendCommand = (child: ChildProcess, request: object) =>
  Effect.map(nextMessage(child, request), (usage) => {
    const { system, user } = usage as NodeJS.CpuUsage
    return { cpuMillis: (system + user) / 1_000, at: performance.now() }
  })

/** A child process serves and polls the dashboard. The process is idle between rounds. */
const inOtherProcess = Effect.map(
  startChild("serve", path.join(folder, "bench.db")),
  (child): OpenDashboard =>
    Effect.acquireRelease(
      sendCommand(child, { address: "self" }),
      (before) =>
        Effect.map(sendCommand(child, {}), ({ at, cpuMillis }) => {
          cpuFractions.push((cpuMillis - before.cpuMillis) / (at - before.at))
        })
    )
)

/** This process serves the dashboard, and a child process polls it. */
const inThisProcess = Effect.map(
  startChild("poll", path.join(folder, "bench.db")),
  (child): OpenDashboard =>
    Effect.gen(function*() {
      const source = yield* Source.make({ values: false, store: "" })
      const { url } = yield* serve({ port: 0, readOnly: true, source })
      yield* Effect.acquireRelease(sendCommand(child, { address: url }), () => sendCommand(child, {}))
    })
)

/** Runs one round of calls and returns the cost per call. */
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

/** Formats the median and interquartile range of the throughput ratios of paired rounds. */
const formatRatios = (
  withDashboard: ReadonlyArray<Measured>,
  without: ReadonlyArray<Measured>,
  metric: "millis" | "cpuMillis"
) => {
  const all = withDashboard.map((sample, round) => without[round]![metric] / sample[metric]).toSorted((a, b) => a - b)
  const quantile = (fraction: number) => all[Math.floor(fraction * (all.length - 1))]!.toFixed(2)
  return `${median(all).toFixed(2)} (${quantile(0.25)}-${quantile(0.75)})`
}

/** Prints the ratios by elapsed time and by CPU time. CPU time is more stable on a shared machine. */
const report = (name: string, withDashboard: ReadonlyArray<Measured>, without: ReadonlyArray<Measured>) => {
  printRow("64 callers, no dashboard", medianRound(without), "")
  printRow(`64 callers, dashboard ${name}`, medianRound(withDashboard), "")
  const [time, cpuTime] = [
    formatRatios(withDashboard, without, "millis"),
    formatRatios(withDashboard, without, "cpuMillis")
  ]
  console.log(`  relative throughput (target: 0.95): ${time} by elapsed time, ${cpuTime} by CPU time`)
}

export const dashboard = Effect.gen(function*() {
  printHeader("Busy server with an open dashboard")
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
    // Exclude the dashboard's startup from the measurement.
    const withDashboard = Effect.scoped(
      open.pipe(Effect.andThen(Effect.sleep(SETTLE_MILLIS)), Effect.andThen(runRound(server)))
    )
    const without = Effect.andThen(Effect.sleep(SETTLE_MILLIS), runRound(server))
    yield* withDashboard
    const rounds = { with: [] as Array<Measured>, without: [] as Array<Measured> }
    for (let round = 0; round < ROUNDS; round++) {
      // Alternate the order, so that drift in machine speed affects both variants equally.
      if (round % 2 === 0) rounds.without.push(yield* without)
      rounds.with.push(yield* withDashboard)
      if (round % 2 === 1) rounds.without.push(yield* without)
    }
    report(name, rounds.with, rounds.without)
  }
  console.log(`dashboard process: ${(100 * median(cpuFractions)).toFixed(1)} % of a core`)
})
