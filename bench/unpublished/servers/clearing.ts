/** Measures event loop delay and memory use when a server with a very long queue is killed. */
import { Effect } from "effect"
import { monitorLoop, printLoopStats } from "./idle.ts"
import { behaviour, Counter, options, printHeader, printRow } from "./support.ts"

const MESSAGES = Number(options.messages)
const CASTS_PER_BATCH = 1_000

/** Time allowed for the background deletion, in milliseconds. Deleting one row takes a few microseconds. */
const SWEEP_MILLIS = 20_000

export const clearing = Effect.gen(function*() {
  printHeader(`Kill of a server with ${MESSAGES} messages`)
  const server = yield* Counter.start(behaviour, { tuid: ["killed"], consume: false })
  for (let pushed = 0; pushed < MESSAGES; pushed += CASTS_PER_BATCH) {
    yield* server.castAll(Array.from({ length: CASTS_PER_BATCH }, () => ["Note", { by: 1 }] as const))
  }
  const before = process.memoryUsage().rss
  const killed = yield* monitorLoop(server.kill)
  printRow("kill", { millis: killed.millis, cpuMillis: NaN, flushMillis: NaN, perFlush: NaN }, "")
  printLoopStats("kill", killed)
  const swept = yield* monitorLoop(Effect.sleep(SWEEP_MILLIS))
  printLoopStats(`background deletion (next ${SWEEP_MILLIS / 1_000} s)`, swept)
  console.log(`${"memory".padEnd(56)}${((process.memoryUsage().rss - before) / 1e6).toFixed(0)} MB more`)
})
