/** Starts the processes of one deployment, and takes one checked measurement at a time from them. */
import { type ChildProcess, fork } from "node:child_process"
import { once } from "node:events"
import * as path from "node:path"
import { type Handled, isAsynchronous, type Load, type Role, type Sent, sum } from "./load.ts"

const REQUEST_TIMEOUT_MILLIS = 180_000

export interface Measurement {
  readonly messages: number
  readonly perSecond: number
  readonly p50Millis: number
  readonly p99Millis: number
  /** CPU time of all Node processes of the deployment for one message. It excludes a database server. */
  readonly cpuMicros: number
  /** Queries of the calling processes for one message, or `NaN` if they are not counted. */
  readonly queries: number
  /** The reason why the correctness check failed, if it did. */
  readonly wrong: string | undefined
}

export interface Deployment {
  readonly processes: number
  /** Whether the calling processes are hosts too. */
  readonly isReplicated: boolean
  readonly measure: (load: Load) => Promise<Measurement>
  /** Runs a method in each calling process. */
  readonly requestCallers: <A>(method: string, ...args: Array<unknown>) => Promise<Array<A>>
  /** Returns the CPU time that each process has used so far. */
  readonly cpuMillis: () => Promise<Array<number>>
  readonly stop: () => Promise<void>
}

/**
 * Parses `Nx` (N replicas that each host and call) or `F+H` (F processes that only call and H that host). In `Fi+H`, the
 * calling processes have `Definition.layerInline`.
 */
export const parseShape = (shape: string) => {
  const [, replicas, fronts, inline, hosts] = /^(?:([1-9]\d*)x|([1-9]\d*)(i?)\+([1-9]\d*))$/.exec(shape) ?? []
  if ((replicas ?? hosts) === undefined) throw new Error(`Invalid shape "${shape}". Use, for example, 2x, 1+1 or 1i+1.`)
  return { fronts: Number(fronts ?? 0), hosts: Number(replicas ?? hosts), isInline: inline === "i" }
}

const nextReply = async <A>(child: ChildProcess): Promise<A> =>
  (await once(child, "message", { signal: AbortSignal.timeout(REQUEST_TIMEOUT_MILLIS) }))[0][0]

const request = <A>(child: ChildProcess, method: string, ...args: Array<unknown>): Promise<A> => {
  child.send([method, ...args])
  return nextReply(child)
}

const requestAll = <A>(children: ReadonlyArray<ChildProcess>, method: string, ...args: Array<unknown>) =>
  Promise.all(children.map((child) => request<A>(child, method, ...args)))

/** Each server must have counted exactly its acknowledged messages, and have replied 1, 2, 3 and so on. */
const check = (
  sent: ReadonlyArray<Sent>,
  expected: ReadonlyArray<number>,
  stored: ReadonlyArray<number>,
  hasReplies: boolean
): string | undefined => {
  const failures = sum(sent.map((result) => result.failures))
  if (failures > 0) return `${failures} failed: ${sent.find((result) => result.failures > 0)!.firstFailure}`
  const differing = expected.filter((count, server) => count !== stored[server]).length
  if (differing > 0) return `${sum(expected)} acknowledged, ${sum(stored)} counted, ${differing} servers differ`
  const replySum = sum(expected.map((count) => count * (count + 1) / 2))
  return hasReplies && replySum !== sum(sent.map((result) => result.replySum)) ? "incorrect replies" : undefined
}

const measure = async (
  all: ReadonlyArray<ChildProcess>,
  calling: ReadonlyArray<ChildProcess>,
  system: Role["system"],
  load: Load
): Promise<Measurement> => {
  const isDeferred = isAsynchronous(load.workload)
  const cpuMillis = async () => sum(await requestAll<number>(all, "cpuMillis"))
  await requestAll(all, "prepare", load)
  const active = calling.slice(0, load.callers)
  const cpuBefore = await cpuMillis()
  const sent = await requestAll<Sent>(active, "send", { ...load, callers: Math.ceil(load.callers / active.length) })
  const cpuAfterSending = await cpuMillis()
  const expected = sent[0]!.counts.map((_, server) => sum(sent.map(({ counts }) => counts[server]!)))
  const stored = await request<Array<number>>(calling.at(-1)!, "read", load, isDeferred ? expected : [])
  const cpuAfter = isDeferred ? await cpuMillis() : cpuAfterSending
  const handled = await requestAll<Handled>(all, "finish")
  const timed = isDeferred ? handled : sent
  const latencies = Float64Array.from(timed.flatMap((result) => result.latencies)).sort()
  const millis = Math.max(...timed.map(({ endedAt }) => endedAt)) - Math.min(...sent.map(({ startedAt }) => startedAt))
  return {
    messages: sum(expected),
    perSecond: 1_000 * sum(expected) / millis,
    p50Millis: latencies[Math.floor(latencies.length * 0.5)] ?? NaN,
    p99Millis: latencies[Math.floor(latencies.length * 0.99)] ?? NaN,
    cpuMicros: 1_000 * (cpuAfter - cpuBefore) / sum(expected),
    queries: sum(sent.map(({ queries = NaN }) => queries)) / sum(expected),
    wrong: check(sent, expected, stored, !isDeferred && system !== "sql" && system !== "handlers")
  }
}

const failOnExit = (code: number | null, signal: string | null) => {
  throw new Error(`A measured process exited unexpectedly (${code ?? signal})`)
}

export const deploy = async (
  shape: string,
  role: Omit<Role, "hosts" | "isInline">,
  variables: NodeJS.ProcessEnv
): Promise<Deployment> => {
  const { fronts, hosts, isInline } = parseShape(shape)
  const spawn = async (index: number) => {
    const args = [JSON.stringify({ ...role, hosts: index < hosts, isInline })]
    const child = fork(path.join(import.meta.dirname, "child.ts"), args, { env: { ...process.env, ...variables } })
    await nextReply(child.once("exit", failOnExit))
    return child
  }
  // The first process creates the store.
  const first = await spawn(0)
  const all = [first, ...await Promise.all(Array.from({ length: hosts + fronts - 1 }, (_, n) => spawn(n + 1)))]
  const calling = fronts === 0 ? all : all.slice(hosts)
  return {
    processes: all.length,
    isReplicated: fronts === 0,
    measure: (load) => measure(all, calling, role.system, load),
    requestCallers: (method, ...args) => requestAll(calling, method, ...args),
    cpuMillis: () => requestAll<number>(all, "cpuMillis"),
    stop: async () => {
      for (const child of all) child.off("exit", failOnExit).disconnect()
      await Promise.all(all.map((child) => once(child, "exit")))
    }
  }
}
