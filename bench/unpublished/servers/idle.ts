/** Measures the cost of idle servers, with and without another process that commits to a different tenant. */
import { Effect } from "effect"
import { spawn } from "node:child_process"
import * as path from "node:path"
import { monitorEventLoopDelay } from "node:perf_hooks"
import { behaviour, Counter, folder, measure, options, printHeader, printRow } from "./support.ts"

const SERVERS = Number(options.servers)

/** Observation time in milliseconds. It exceeds the period of any timer that all servers could share. */
const WATCH_MILLIS = 35_000

const CALLS = 500
const EXTERNAL_COMMITS_PER_SECOND = 50

const heapAfterGc = Effect.promise(async () => {
  for (let i = 0; i < 3; i++) {
    globalThis.gc?.()
    await new Promise((resolve) => setImmediate(resolve))
  }
  return process.memoryUsage().heapUsed
})

/** Runs an effect and returns its duration, the longest event loop delay and the fraction of a core used. */
export const monitorLoop = <A, E, R>(effect: Effect.Effect<A, E, R>) =>
  Effect.suspend(() => {
    const delays = monitorEventLoopDelay({ resolution: 5 })
    delays.enable()
    const cpu = process.cpuUsage()
    const start = performance.now()
    return Effect.map(effect, (value) => {
      delays.disable()
      const { system, user } = process.cpuUsage(cpu)
      const millis = performance.now() - start
      return { value, millis, pauseMillis: delays.max / 1e6, core: (system + user) / 1_000 / millis }
    })
  })

/**
 * Measures the event loop delay of an idle process for `millis`, then its CPU use for the same time. The phases are
 * separate because the delay monitor wakes the process 200 times per second and would dominate the CPU figure.
 */
export const monitorIdle = (millis: number) =>
  Effect.gen(function*() {
    const { pauseMillis } = yield* monitorLoop(Effect.sleep(millis))
    const cpu = process.cpuUsage()
    yield* Effect.sleep(millis)
    const { system, user } = process.cpuUsage(cpu)
    return { pauseMillis, core: (system + user) / 1_000 / millis }
  })

/** Prints the longest event loop delay and the CPU use. */
export const printLoopStats = (name: string, stats: { readonly pauseMillis: number; readonly core: number }) =>
  console.log(
    `${name.padEnd(56)}longest pause ${stats.pauseMillis.toFixed(1)} ms, ${(100 * stats.core).toFixed(2)} % of a core`
  )

/** Returns the sorted latencies of calls that are separated by short pauses. */
const callTimes = (server: Effect.Success<ReturnType<typeof Counter.start>>) =>
  Effect.map(
    Effect.replicateEffect(
      Effect.andThen(
        Effect.sleep(4),
        Effect.suspend(() => {
          const start = performance.now()
          return Effect.map(server.call("Add", { by: 1 }), () => performance.now() - start)
        })
      ),
      CALLS
    ),
    (times) => times.sort((a, b) => a - b)
  )

const quantile = (times: ReadonlyArray<number>, fraction: number) => times[Math.floor(fraction * (times.length - 1))]!

const externalWriter = Effect.acquireRelease(
  Effect.callback<ReturnType<typeof spawn>>((resume) => {
    const script = path.join(import.meta.dirname, "externalWriterChild.ts")
    const child = spawn(
      process.execPath,
      ["--conditions=effect-dgen-source", script, path.join(folder, "bench.db"), String(EXTERNAL_COMMITS_PER_SECOND)],
      { stdio: ["ignore", "pipe", "inherit"] }
    )
    child.stdout!.once("data", () => resume(Effect.succeed(child)))
  }),
  (child) => Effect.sync(() => child.kill("SIGKILL"))
)

export const idle = Effect.gen(function*() {
  printHeader(`${SERVERS} idle servers`)
  const start = (name: string, count: number) =>
    Effect.forEach(
      Array.from({ length: count }, (_, i) => i),
      (i) => Counter.start(behaviour, { tuid: [name, i] }),
      { concurrency: 32 }
    )
  yield* start("warm idle", 1_000)
  const localServer = yield* Counter.start(behaviour, { tuid: ["local"] })
  yield* callTimes(localServer)
  const baseline = yield* callTimes(localServer)
  const before = yield* heapAfterGc
  const started = yield* monitorLoop(measure(SERVERS, start("idle", SERVERS)))
  const after = yield* heapAfterGc
  printRow("start a server", started.value, `${((after - before) / SERVERS).toFixed(0)} B each`)
  const quiet = yield* monitorIdle(WATCH_MILLIS)
  printLoopStats("no external commits", quiet)
  const withIdleServers = yield* callTimes(localServer)
  yield* Effect.scoped(Effect.gen(function*() {
    yield* externalWriter
    yield* Effect.sleep(1_000)
    const withExternalWriter = yield* monitorIdle(WATCH_MILLIS)
    printLoopStats(`with ${EXTERNAL_COMMITS_PER_SECOND} external commits per second`, withExternalWriter)
    const calls = yield* callTimes(localServer)
    for (const fraction of [0.5, 0.99]) {
      const ratios = [
        quantile(withIdleServers, fraction) / quantile(baseline, fraction),
        quantile(calls, fraction) / quantile(withIdleServers, fraction)
      ]
      console.log(
        `local call, p${100 * fraction}`.padEnd(56) +
          `${quantile(calls, fraction).toFixed(2)} ms: external commits cost ${ratios[1]!.toFixed(2)} x, ` +
          `idle servers cost ${ratios[0]!.toFixed(2)} x`
      )
    }
  }))
})
