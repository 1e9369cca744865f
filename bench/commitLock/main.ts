/**
 * Compares the latency of a transaction on PostgreSQL when one process commits and when several do. Each process reads
 * and writes a key of its own, one transaction after another, in the same tenant. Every sync of the PostgreSQL server is
 * made slower. Needs Linux and a C compiler.
 *
 * ```sh
 * npm run bench -- commitLock
 * npm run bench -- commitLock --processes 8 --sync-delay 10 --seconds 1 --runs 5 --warm-up 1 --standby
 * ```
 *
 * `--sync-delay` is in milliseconds, and `--warm-up` in seconds for each process. `--standby` adds a synchronous standby,
 * whose syncs are not delayed. Each figure is the median of the runs. If nearly all of the machine's cores are in use,
 * they limit the latency and not the lock.
 */
import { Effect, Layer, ManagedRuntime } from "effect"
import { PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { type ChildProcess, fork } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { setTimeout as sleep } from "node:timers/promises"
import { parseArgs } from "node:util"
import { type Server, startServer, startStandby } from "../../test/backend/postgres/throwawayServer.ts"
import { formatNumber, table } from "../support/markdown.ts"
import { median } from "../support/median.ts"
import { slowSyncEnvironment } from "../support/slowdowns.ts"

const options = parseArgs({
  options: {
    "processes": { type: "string", default: "8" },
    "sync-delay": { type: "string", default: "10" },
    "seconds": { type: "string", default: "1" },
    "runs": { type: "string", default: "5" },
    "warm-up": { type: "string", default: "1" },
    "standby": { type: "boolean", default: false },
    "child-of": { type: "string" }
  }
}).values

/** For each message, commits for that many milliseconds and answers with the latencies. */
const runChild = async (url: string) => {
  const runtime = ManagedRuntime.make(Layer.provide(Tenant.layer(["bench"]), PostgresBackend.layer({ url })))
  const key = ["process", process.pid]
  const transaction = Tenant.transact(Effect.andThen(Transaction.get(key), Transaction.set(key, Uint8Array.of(1))))
  await runtime.runPromise(transaction)
  process.on("disconnect", () => process.exit(0))
  process.on("message", async (millis: number) => {
    const latencies: Array<number> = []
    for (const end = performance.now() + millis; performance.now() < end;) {
      const start = performance.now()
      await runtime.runPromise(transaction)
      latencies.push(performance.now() - start)
    }
    process.send!(latencies)
  })
  process.send!([])
}

const commitFor = async (children: ReadonlyArray<ChildProcess>, millis: number): Promise<Array<number>> => {
  for (const child of children) child.send(millis)
  return (await Promise.all(children.map((child) => once(child, "message")))).flatMap(([latencies]) => latencies)
}

const idleMillis = () => os.cpus().reduce((sum, { times }) => sum + times.idle, 0)

const measure = async (children: ReadonlyArray<ChildProcess>) => {
  const [idleBefore, start] = [idleMillis(), performance.now()]
  const latencies = await commitFor(children, Number(options.seconds) * 1_000)
  const busyShare = 1 - (idleMillis() - idleBefore) / (performance.now() - start) / os.cpus().length
  const mean = latencies.reduce((sum, latency) => sum + latency, 0) / latencies.length
  return { mean, busyShare, rate: latencies.length * 1_000 / (performance.now() - start) }
}

/** Returns the mean time of `apply_commit`, which runs under the lock, while one process commits. */
const measureLockMillis = async (server: Server, child: ChildProcess): Promise<number> => {
  // An idle session reports its statistics within ten seconds.
  await sleep(11_000)
  await server.run("SELECT pg_stat_reset()")
  await commitFor([child], 3_000)
  const [row] = await server.run(
    "SELECT total_time / calls AS millis FROM pg_stat_user_functions WHERE funcname = 'apply_commit'"
  )
  return row.millis
}

const runParent = async () => {
  const folder = fs.mkdtempSync(path.join(os.tmpdir(), "effect-dgen-bench-"))
  fs.chmodSync(folder, 0o755)
  const settings = ["max_connections=500", "track_functions=pl"]
  const server = await startServer(
    settings,
    undefined,
    slowSyncEnvironment(folder, Number(options["sync-delay"]) * 1_000)
  )
  const standby = options.standby ? await startStandby(server) : undefined
  const children = Array.from(
    { length: Number(options.processes) },
    () => fork(import.meta.filename, ["--child-of", server.url])
  )
  await Promise.all(children.map((child) => once(child, "message")))
  await commitFor(children, Number(options["warm-up"]) * 1_000 * children.length)
  const runs: Array<Record<"one" | "all", Awaited<ReturnType<typeof measure>>>> = []
  while (runs.length < Number(options.runs)) {
    runs.push({ one: await measure(children.slice(0, 1)), all: await measure(children) })
  }
  const lines = (["one", "all"] as const).map((who) => [
    who === "one" ? "1" : options.processes,
    formatNumber(median(runs.map((run) => run[who].rate))),
    formatNumber(median(runs.map((run) => run[who].mean)), 1),
    formatNumber(median(runs.map((run) => run[who].mean / run.one.mean)), 2),
    `${formatNumber(100 * median(runs.map((run) => run[who].busyShare)))}%`
  ])
  const header = [
    `Processes, syncs + ${options["sync-delay"]} ms`,
    "Commits per second",
    "Mean latency, ms",
    "Relative to one",
    "CPU in use"
  ]
  console.log(...table(header, 1, lines))
  console.log(
    `One commit holds the lock for about ${formatNumber(await measureLockMillis(server, children[0]!), 2)} ms.`
  )
  for (const child of children) child.disconnect()
  standby?.stop()
  server.stop()
  fs.rmSync(folder, { recursive: true })
}

await (options["child-of"] === undefined ? runParent() : runChild(options["child-of"]))
