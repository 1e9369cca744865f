/**
 * Measures call latency and job pickup latency across two processes on one file, and the CPU use of both while idle.
 * Latencies are relative to two bare commits, one per process.
 */
import { Effect, Fiber } from "effect"
import { Tenant } from "effect-dgen"
import { type ChildProcess, fork } from "node:child_process"
import * as path from "node:path"
import { nowMillis, Pickups, Tally } from "./processesChild.ts"
import { bareCommit, folder, type Measured, printHeader, printRow, times } from "./support.ts"

const CALLS = 200
const WARM_UP = 20
const IDLE_MILLIS = 3_000
/**
 * Maximum random pause before each call, in milliseconds. It varies the timing of calls relative to background work.
 */
const MAX_PAUSE_MILLIS = 20

const nextMessage = <A>(child: ChildProcess, request?: string) =>
  Effect.callback<A>((resume) => {
    child.once("message", (message) => resume(Effect.succeed(message as A)))
    if (request !== undefined) child.send(request)
  })

const fromMillis = (millis: number): Measured => ({ millis, cpuMillis: NaN, flushMillis: NaN, perFlush: NaN })

const sorted = (values: ReadonlyArray<number>) => values.toSorted((a, b) => a - b)

const report = (name: string, all: ReadonlyArray<number>, twoCommits: Measured) => {
  const values = sorted(all.slice(WARM_UP))
  for (const [label, fraction] of [["p50", 0.5], ["p99", 0.99]] as const) {
    const millis = values[Math.floor(values.length * fraction)]!
    const overhead = (millis - twoCommits.millis).toFixed(1)
    const target = label === "p50" ? " (target: + 5)" : ""
    printRow(
      `${name}, ${label}: two commits + ${overhead} ms${target}`,
      fromMillis(millis),
      `${(millis / twoCommits.millis).toFixed(2)} x two`
    )
  }
}

const pause = Effect.suspend(() => Effect.sleep(Math.random() * MAX_PAUSE_MILLIS))

const toCpuMillis = ({ system, user }: NodeJS.CpuUsage) => (system + user) / 1_000

/** Returns the CPU milliseconds per second that each process uses while idle. */
const idle = (child: ChildProcess) =>
  Effect.gen(function*() {
    const [before, localBefore] = [yield* nextMessage<NodeJS.CpuUsage>(child, "cpu"), process.cpuUsage()]
    yield* Effect.sleep(IDLE_MILLIS)
    const [after, localCpu] = [yield* nextMessage<NodeJS.CpuUsage>(child, "cpu"), process.cpuUsage(localBefore)]
    return [toCpuMillis(after) - toCpuMillis(before), toCpuMillis(localCpu)].map((millis) =>
      (1_000 * millis) / IDLE_MILLIS
    )
  })

export const processes = Effect.gen(function*() {
  printHeader("Two processes on one file")
  const bare = bareCommit()
  const twoCommits = fromMillis(2 * bare.millis)
  printRow("two bare commits", twoCommits, "")
  const child = yield* Effect.acquireRelease(
    Effect.sync(() => fork(path.join(import.meta.dirname, "processesChild.ts"), [path.join(folder, "bench.db")])),
    (running) => Effect.sync(() => running.kill())
  )
  yield* nextMessage(child)
  const tally = yield* Tally.client({ tuid: ["processes"] })
  const calls: Array<number> = []
  yield* times(
    CALLS + WARM_UP,
    Effect.gen(function*() {
      yield* pause
      const start = performance.now()
      yield* tally.call("Add", { by: 1 })
      calls.push(performance.now() - start)
    })
  )
  report("cross-process call", calls, twoCommits)
  const pickups: Array<number> = []
  for (let i = 0; i < CALLS + WARM_UP; i++) {
    yield* pause
    const picked = yield* Effect.forkChild(nextMessage<number>(child), { startImmediately: true })
    yield* Tenant.transact(Pickups.add(`job ${i}`, { at: nowMillis() }))
    pickups.push(yield* Fiber.join(picked))
  }
  report("cross-process job pickup", pickups, twoCommits)
  const [childCpu, parentCpu] = yield* idle(child)
  printRow("idle child process: CPU ms per second", { ...fromMillis(NaN), cpuMillis: childCpu! }, "")
  printRow("idle parent process: CPU ms per second", { ...fromMillis(NaN), cpuMillis: parentCpu! }, "")
})
