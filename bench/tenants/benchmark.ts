/**
 * What a tenant for each customer costs a process. One process runs all tenants, and the measured one joins it, idles
 * beside it, and takes over when it is killed. Only memory and CPU time are measured.
 */
import { setTimeout as sleep } from "node:timers/promises"
import { type Benchmark, type Contender, EFFECT_DGEN, type Round } from "../support/benchmark.ts"
import { startProcesses } from "../support/processes.ts"

export interface TenantsRound extends Round {
  readonly tenants: number
  /** The growth of the heap after a garbage collection, from before the first tenant until all are open and idle. */
  readonly heapBytes: number
  /** The resident memory of the whole process at that time. */
  readonly residentBytes: number
  readonly openCpuMillis: number
  readonly idleCpuMillisPerSecond: number
  /** From the kill of the other process until each host of each tenant has answered a call. */
  readonly takeoverCpuMillis: number
}

/** Time after which a step counts as hanging. */
const STEP_SECONDS = 300

/** Time in which the hosts of the two processes find each other. */
const SETTLE_MILLIS = 10_000

const startWith = (tenants: number): Contender["start"] => async (environment) => {
  const startProcess = async () => {
    const { runAll } = await startProcesses(environment, import.meta.resolve("./effectDgen.ts"), { tenants })
    return async (method: string) =>
      (await runAll<{ completed: 0; failures: 0; value: number }>(method, undefined, STEP_SECONDS))[0]!.value
  }
  const first = await startProcess()
  for (const method of ["createTenants", "openTenants", "callEveryTenant"]) await first(method)
  const measured = await startProcess()
  const cpuMillisOf = async (step: () => Promise<unknown>) => {
    const before = await measured("readCpu")
    await step()
    return await measured("readCpu") - before
  }
  const measure = async (seconds: number): Promise<TenantsRound> => {
    const emptyHeapBytes = await measured("readHeap")
    const openCpuMillis = await cpuMillisOf(() => measured("openTenants"))
    await sleep(SETTLE_MILLIS)
    const idleCpuMillis = await cpuMillisOf(() => sleep(1_000 * seconds))
    const residentBytes = await measured("readResident")
    const heapBytes = await measured("readHeap") - emptyHeapBytes
    await first("crash")
    const takeoverCpuMillis = await cpuMillisOf(() => measured("callEveryTenant"))
    const costs = { heapBytes, residentBytes, openCpuMillis, takeoverCpuMillis }
    return { rate: 0, failures: 0, tenants, ...costs, idleCpuMillisPerSecond: idleCpuMillis / seconds }
  }
  // A call that fails ends the measured process, and so the case.
  return { warmUp: async () => {}, measure, verify: async () => {} }
}

export const tenants: Benchmark = {
  about: "The memory and CPU time of 200 tenants, always in one round",
  packages: [],
  hasOneRound: true,
  // The idle time includes one listing of the tenants.
  defaults: { seconds: 20 },
  cases: [{
    id: "200",
    title: "200 tenants",
    warmUpSeconds: 0,
    contenders: [{ ...EFFECT_DGEN, start: startWith(200) }]
  }]
}
