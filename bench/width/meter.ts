/** Measures the cost of an operation in this process. The CPU time of other processes needs Linux. */
import { subscribe } from "node:diagnostics_channel"
import * as fs from "node:fs"
import type { Socket } from "node:net"
import { inParallel } from "../support/load.ts"
import { takeRequests } from "../support/requests.ts"
import { sum } from "../support/statistics.ts"
import type { Cost, Settings } from "./benchmark.ts"

const TICK_MICROS = 10_000

const readNumbers = (file: string): Array<number> => {
  try {
    return fs.readFileSync(`/proc/${file}`, "utf8").trim().split(" ").map(Number)
  } catch {
    return []
  }
}

/** These fields are cutime and cstime. */
const endedChildrenMicros = (pid: number) => TICK_MICROS * sum(readNumbers(`${pid}/stat`).slice(15, 17))

/** `stat` counts in ticks, which are too coarse for a short measurement. `schedstat` counts nanoseconds. */
const databaseMicros = (postmaster: number) => {
  const pids = readNumbers(`${postmaster}/task/${postmaster}/children`)
  return endedChildrenMicros(postmaster) + sum(pids.map((pid) => readNumbers(`${pid}/schedstat`)[0] ?? 0)) / 1_000
}

/** Call it before the first connection opens. Returns a function that lets each caller repeat an operation, at least once. */
export const makeMeter = ({ postmaster, url }: Settings) => {
  const databasePort = Number(new URL(url).port)
  let roundTrips = 0
  subscribe("net.client.socket", (message) => {
    const { socket } = message as { readonly socket: Socket }
    let answeredBytes = 0
    socket.prependListener("data", () => {
      if (socket.remotePort === databasePort && socket.bytesWritten > answeredBytes) roundTrips++
      answeredBytes = socket.bytesWritten
    })
  })
  const otherMicros = () => endedChildrenMicros(process.pid) + (postmaster ? databaseMicros(postmaster) : 0)

  return async (operation: () => Promise<unknown>, seconds: number, callers = 1): Promise<Cost> => {
    const otherBefore = otherMicros()
    // V8's compiler threads would hide everything else in a short measurement.
    const threadBefore = process.threadCpuUsage()
    const loopBefore = performance.eventLoopUtilization()
    const startedAt = performance.now()
    takeRequests()
    roundTrips = 0
    let count = 0
    await inParallel(callers, async () => {
      do {
        await operation()
        count++
      } while (performance.now() - startedAt < 1_000 * seconds)
    })
    const elapsedMillis = performance.now() - startedAt
    const { attempts, rows } = takeRequests()
    const { system, user } = process.threadCpuUsage(threadBefore)
    return {
      cpuMicros: (system + user + otherMicros() - otherBefore) / count,
      waitMicros: 1_000 * performance.eventLoopUtilization(loopBefore).idle / count,
      elapsedMicros: 1_000 * elapsedMillis / count,
      roundTrips: roundTrips / count,
      attempts: attempts / count,
      rows: rows / count
    }
  }
}
