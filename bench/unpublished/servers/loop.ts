/**
 * Measures timer delay while 64 callers call in a loop and each disk sync takes an extra 5 ms. The slowdown comes from
 * `slowSync.c`. Without a C compiler, syncs run at their normal speed.
 */
import { Effect } from "effect"
import { spawnSync } from "node:child_process"
import { createHistogram } from "node:perf_hooks"
import { slowSyncEnvironment } from "../../support/slowdowns.ts"
import { behaviour, concurrently, Counter, folder, measure, options, printHeader, printRow, times } from "./support.ts"

const CALLERS = 64
const CALLS_PER_CALLER = 300
const SYNC_MICROS = 5_000

const PERCENTILES = [50, 99, 100] as const

/** Records the delay of a repeating 1 ms timer. Returns a function that stops recording and returns the percentiles. */
const monitorTimerDelay = () => {
  const delays = createHistogram()
  let last = performance.now()
  const record = () => {
    const now = performance.now()
    delays.record(Math.max(1, Math.round(1_000 * (now - last - 1))))
    last = now
  }
  const timer = setInterval(record, 1)
  return () => {
    clearInterval(timer)
    return PERCENTILES.map((percentile) => delays.percentile(percentile) / 1_000)
  }
}

const measureCalls = (name: string, makeCall: (caller: number) => Effect.Effect<unknown, unknown>) =>
  Effect.gen(function*() {
    const calls = (count: number) => concurrently(Array.from({ length: CALLERS }, (_, i) => times(count, makeCall(i))))
    yield* calls(CALLS_PER_CALLER / 3)
    const stopMonitor = monitorTimerDelay()
    const result = yield* measure(CALLERS * CALLS_PER_CALLER, calls(CALLS_PER_CALLER))
    const [p50, p99, max] = stopMonitor()
    printRow(`${name}: ${(1_000 / result.millis).toFixed(0)} calls per second`, result, "")
    console.log(`  timer delay: ${p50} ms (p50), ${p99} ms (p99; target: 5), ${max} ms (max)`)
  })

/** Runs this benchmark in a child process with slow syncs. Returns whether that succeeded. */
const rerunWithSlowSync = (): boolean => {
  if (process.platform !== "linux" || process.env.SLOW_SYNC_MICROS !== undefined) return false
  let env: NodeJS.ProcessEnv
  try {
    env = { ...process.env, ...slowSyncEnvironment(folder, SYNC_MICROS) }
  } catch {
    console.log("\nslowSync.c could not be compiled: syncs run at their normal speed")
    return false
  }
  const args = [...process.execArgv, process.argv[1]!, "--only", "loop", "--folder", options.folder]
  return spawnSync(process.execPath, args, { env, stdio: "inherit" }).status === 0
}

export const loop = Effect.gen(function*() {
  if (rerunWithSlowSync()) return
  const micros = process.env.SLOW_SYNC_MICROS
  printHeader(`Event loop with ${CALLERS} callers${micros === undefined ? "" : `, each sync slower by ${micros} us`}`)
  const server = yield* Counter.start(behaviour, { tuid: ["loop"] })
  yield* measureCalls("on one server", () => server.call("Add", { by: 1 }))
  const servers = yield* Effect.forEach(
    Array.from({ length: CALLERS }, (_, i) => i),
    (i) => Counter.start(behaviour, { tuid: ["loop", i] })
  )
  yield* measureCalls(`on ${CALLERS} servers`, (i) => servers[i]!.call("Add", { by: 1 }))
})
