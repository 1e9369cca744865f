/**
 * Transfers between accounts with `callTx`, on PostgreSQL and SQLite. Every process hosts the accounts and sends.
 *
 * - Among 1,000 accounts, two processes should transfer at least half as fast as they make plain calls.
 * - Among 10 accounts, four processes should keep at least a quarter of the rate of one process.
 *
 * ```sh
 * npm run bench -- transfers [--store postgres|sqlite|URL] [--seconds 2.5] [--folder .data]
 * ```
 */
import { parseArgs } from "node:util"
import { deploy, type Measurement } from "../../support/deployment.ts"
import { forEachStore, type Store, uniqueName } from "../../support/stores.ts"
import type { BankLoad } from "./bank.ts"

const options = parseArgs({
  options: {
    store: { type: "string", multiple: true, default: ["postgres", "sqlite"] },
    seconds: { type: "string", default: "2.5" },
    folder: { type: "string", default: ".data" }
  }
}).values

const millis = 1_000 * Number(options.seconds)
let nextId = 0

interface Row extends Pick<BankLoad, "callers" | "plainCallers" | "servers"> {
  readonly title: string
}

/** Measures the rows in one deployment, after a warm-up. */
const measure = async (store: Store, shape: string, rows: ReadonlyArray<Row>): Promise<Array<Measurement>> => {
  const role = { system: "bank", store: await store.create(), tenant: uniqueName(), checkout: undefined } as const
  const deployment = await deploy(shape, role, store.variables)
  const results: Array<Measurement> = []
  for (const { title, ...row } of rows) {
    // Without contention, every process runs enough transfers to compile its code. They share the cores meanwhile.
    const warmUpMillis = millis * deployment.processes / 2
    await deployment.measure({ ...row, servers: 1_000, workload: "calls", id: nextId++, millis: warmUpMillis })
    const result = await deployment.measure({ ...row, workload: "calls", id: nextId++, millis })
    const latency = `median ${result.p50Millis.toFixed(1)} ms, p99 ${result.p99Millis.toFixed(0)} ms`
    const cost = `${result.cpuMicros.toFixed(0)} µs of CPU`
    console.log(`  ${title.padEnd(44)} ${result.perSecond.toFixed(0).padStart(6)}/s  ${latency}, ${cost}`)
    if (result.wrong !== undefined) {
      console.log(`  WRONG: ${result.wrong}`)
      process.exitCode = 1
    }
    results.push(result)
  }
  await deployment.stop()
  return results
}

const printRatio = (title: string, measured: Measurement, base: Measurement, target: number) =>
  console.log(`  ${title}: ${(measured.perSecond / base.perSecond).toFixed(2)} (target: at least ${target})`)

await forEachStore(options, async (store) => {
  console.log(store.title)
  const [calls, transfers] = await measure(store, "2x", [
    { title: "64 calls, 1,000 accounts, 2 processes", callers: 64, plainCallers: 32, servers: 1_000 },
    { title: "64 transfers, 1,000 accounts, 2 processes", callers: 64, plainCallers: 0, servers: 1_000 }
  ])
  printRatio("transfers to calls", transfers!, calls!, 0.5)
  const [one] = await measure(store, "1x", [
    { title: "64 transfers, 10 accounts, 1 process", callers: 64, plainCallers: 0, servers: 10 }
  ])
  const [four] = await measure(store, "4x", [
    { title: "4 x 64 transfers, 10 accounts, 4 processes", callers: 256, plainCallers: 0, servers: 10 }
  ])
  printRatio("four processes to one", four!, one!, 0.25)
})
