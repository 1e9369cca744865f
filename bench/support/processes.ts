/** Runs a contender in processes of its own, so that it shares no heap, no compiled code and no crash with another. */
import { type ChildProcess, execFile, fork } from "node:child_process"
import { once } from "node:events"
import * as os from "node:os"
import * as path from "node:path"
import { promisify } from "node:util"
import type { Environment, Running } from "./benchmark.ts"
import { startDatabaseCosts } from "./databaseCosts.ts"
import type { Tally } from "./load.ts"
import { percentile, sum } from "./statistics.ts"

/** A process counts as hanging when its answer is this late. */
const GRACE_SECONDS = 60

/** Runs Node in the repository's root, until it ends. */
export const runNode = (...args: Array<string>) =>
  promisify(execFile)(process.execPath, args, { cwd: path.join(import.meta.dirname, "../.."), timeout: 120_000 })

let built: Promise<unknown> | undefined

/** Builds `dist/`, once in a run. */
export const buildPackage = () => built ??= runNode("scripts/package/build.mjs")

export const kill = async (child: ChildProcess): Promise<void> => {
  if (child.kill("SIGKILL")) await once(child, "exit")
}

const nextAnswer = async <A>(child: ChildProcess, seconds: number): Promise<A> => {
  const { promise, reject, resolve } = Promise.withResolvers<{ readonly result: A }>()
  const onExit = () => reject(new Error("A measured process exited"))
  const timer = setTimeout(() => reject(new Error("A measured process hangs")), 1_000 * (seconds + GRACE_SECONDS))
  child.on("message", resolve).on("error", reject).on("exit", onExit)
  try {
    return (await promise).result
  } finally {
    clearTimeout(timer)
    child.off("message", resolve).off("error", reject).off("exit", onExit)
  }
}

const ask = <A>(child: ChildProcess, method: string, argument?: unknown, seconds = 0): Promise<A> => {
  child.send([method, argument])
  return nextAnswer(child, seconds)
}

const busyMillis = () => sum(os.cpus().map(({ times }) => times.user + times.nice + times.sys + times.irq))

/** Starts `count` processes with the participant of `module`, which gets `settings`, `url` and `processIndex`. */
export const startProcesses = async (environment: Environment, module: string, settings: object, count = 1) => {
  const { cleanUp, url, variables } = environment
  const env = { ...process.env, ...variables }
  const children: Array<ChildProcess> = []
  // One at a time, so that the first creates the tables.
  while (children.length < count) {
    const childSettings = JSON.stringify({ ...settings, url, processIndex: children.length })
    const child = fork(new URL("child.ts", import.meta.url), [module, childSettings], { env })
    children.push(cleanUp.adopt(child, kill))
    await nextAnswer(child, 0)
  }
  const total = { completed: 0, failures: 0 }

  /** Runs a method that generates load for `seconds` in every process. */
  const runAll = async <A extends Pick<Tally, "completed" | "failures">>(
    method: string,
    argument: unknown,
    seconds: number
  ) => {
    const tallies = await Promise.all(children.map((child) => ask<A>(child, method, argument, seconds)))
    total.completed += sum(tallies.map((tally) => tally.completed))
    total.failures += sum(tallies.map((tally) => tally.failures))
    return tallies
  }

  const measure: Running["measure"] = async (seconds) => {
    const endDatabaseCosts = await startDatabaseCosts(environment)
    const busyBefore = busyMillis()
    const tallies = await runAll<Tally>("run", seconds, seconds)
    const completed = sum(tallies.map((tally) => tally.completed))
    if (completed === 0) throw new Error("No operation succeeded")
    const writes = tallies.flatMap((tally) => tally.writes ?? [])
    return {
      writes: writes.length === 0 ? undefined : sum(writes) / completed,
      rate: completed / Math.max(...tallies.map((tally) => tally.seconds)),
      failures: sum(tallies.map((tally) => tally.failures)),
      cpuMicros: 1_000 * (busyMillis() - busyBefore) / completed,
      p99Millis: percentile(tallies.flatMap((tally) => tally.latencies), 0.99),
      ...await endDatabaseCosts(completed)
    }
  }

  const verify = async () => {
    for (const [what, stored] of Object.entries(await ask<Record<string, number>>(children[0]!, "countStored"))) {
      if (stored >= total.completed && stored <= total.completed + total.failures) continue
      throw new Error(
        `${total.completed} operations succeeded and ${total.failures} failed, but the ${what} show ${stored}`
      )
    }
  }

  return { runAll, warmUp: measure, measure, verify }
}
