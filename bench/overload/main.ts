/**
 * What happens when calls arrive faster than they can be answered, or the store fails, and afterwards. The callers of the
 * other benchmarks slow down with the system. Here calls arrive at a fixed rate, and a latency counts from the time at which
 * its call was due. `npm run bench -- overload --help` lists the options.
 */
import { Effect } from "effect"
import * as fs from "node:fs"
import * as os from "node:os"
import { setTimeout as sleep } from "node:timers/promises"
import { parseArgs } from "node:util"
import { type Proxy, scopedProxy } from "../../test/backend/postgres/proxy.ts"
import { deploy } from "../support/deployment.ts"
import { sum } from "../support/load.ts"
import { forEachStore, type Store, uniqueName } from "../support/stores.ts"
import type { Sample } from "./carts.ts"
import { sendOverHttp } from "./httpClient.ts"
import { closedLoop, openLoop, type Second } from "./load.ts"
import { formatPlot, formatTable, type Run } from "./report.ts"

const USAGE = `npm run bench -- overload [options]

  --store NAME     postgres, sqlite, foundationdb, a PostgreSQL URL or fdb:CLUSTER_FILE. Default: postgres
  --shape SHAPE    Nx for N replicas, or F+H for F processes that call and H that host. Default: 1x
  --servers N      Default: 10000
  --work MS        Time for which each handler computes. Default: 0
  --phases LIST    The load of each phase, as a multiple of the capacity. Default: 0.7,2,5,0.7,0.7
                   In a phase "away" or "slow", the load is 0.7, and a local PostgreSQL refuses connections or is a
                   second away. For an outage of 30 seconds: 0.7,away,away,away,0.7,0.7
  --seconds N      Length of each phase, of the warm-up and of the measurement of the capacity. Default: 10
  --http           Sends the calls from the main process through the HTTP proxy. Use it with --work
  --retries N      Retries of an HTTP client. Default: 2
  --abort MS       Time after which an HTTP client aborts a request. Default: 6000
  --plot FILE      Also draws the run as SVG`

const options = parseArgs({
  options: {
    store: { type: "string", default: "postgres" },
    shape: { type: "string", default: "1x" },
    servers: { type: "string", default: "10000" },
    work: { type: "string", default: "0" },
    phases: { type: "string", default: "0.7,2,5,0.7,0.7" },
    seconds: { type: "string", default: "10" },
    http: { type: "boolean", default: false },
    retries: { type: "string", default: "2" },
    abort: { type: "string", default: "6000" },
    plot: { type: "string" },
    help: { type: "boolean" }
  }
}).values

/** The capacity is the rate of this many callers who wait for each reply. */
const CALLERS = 128
const LOAD_DURING_FAULT = 0.7
const SLOW_ONE_WAY_MILLIS = 500

const phases = options.phases.split(",")
const phaseSeconds = Number(options.seconds)
const isFault = (phase: string) => phase === "away" || phase === "slow"

const injectFaults = async (proxy: Proxy) => {
  for (const phase of phases) {
    proxy.delay(phase === "slow" ? SLOW_ONE_WAY_MILLIS : 0)
    if (phase === "away") proxy.refuse()
    else proxy.resume()
    await sleep(1_000 * phaseSeconds)
  }
}

const measure = async ({ title, variables }: Store, store: string, proxy?: Proxy): Promise<Run> => {
  const role = { system: "overload", store, tenant: uniqueName(), checkout: undefined } as const
  const environment = { ...variables, SERVERS: options.servers, WORK_MILLIS: options.work }
  const { requestCallers, stop } = await deploy(options.shape, role, environment)
  const urls = await requestCallers<string>("url")
  const client = { servers: Number(options.servers), retries: Number(options.retries) }
  const measureCapacity = async () =>
    options.http
      ? closedLoop(sendOverHttp(urls, { ...client, abortMillis: 60_000 }), CALLERS, phaseSeconds)
      : sum(await requestCallers<number>("closedLoop", CALLERS / urls.length, phaseSeconds))
  await measureCapacity()
  const capacity = await measureCapacity()

  const rates = phases.flatMap((phase) =>
    Array<number>(phaseSeconds).fill(capacity * (isFault(phase) ? LOAD_DURING_FAULT : Number(phase)))
  )
  const ownRates = rates.map((rate) => options.http ? 0 : rate / urls.length)
  const send = sendOverHttp(urls, { ...client, abortMillis: Number(options.abort) })
  const [processes, ofClients] = await Promise.all([
    requestCallers<{ samples: Array<Sample>; seconds: Array<Second> }>("openLoop", ownRates),
    options.http ? openLoop(send, rates, Infinity) : undefined,
    proxy && injectFaults(proxy)
  ])
  await stop()
  return {
    title: `${title}, ${options.shape}${options.http ? ", over HTTP" : ""}`,
    capacity,
    seconds: ofClients === undefined ? processes.map(({ seconds }) => seconds) : [ofClients],
    samples: processes.map(({ samples }) => samples)
  }
}

const measureWithFaults = (store: Store, address: string): Promise<Run> => {
  if (store.kind !== "postgres") throw new Error(`The phases "away" and "slow" need PostgreSQL`)
  const { pathname, port } = new URL(address)
  return scopedProxy({ port: Number(port), database: pathname.slice(1) }).pipe(
    Effect.flatMap((proxy) => Effect.promise(() => measure(store, proxy.url, proxy))),
    Effect.scoped,
    Effect.runPromise
  )
}

if (options.help) console.log(USAGE)
else {
  await forEachStore({ store: [options.store], folder: os.tmpdir() }, async (store) => {
    const run = await (phases.some(isFault) ? measureWithFaults : measure)(store, await store.create())
    console.log(formatTable(run, phases, phaseSeconds))
    if (options.plot !== undefined) fs.writeFileSync(options.plot, formatPlot(run, phases.length))
  })
}
