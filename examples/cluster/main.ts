/**
 * Runs one server with three consumer processes and two publisher processes, and repeatedly kills and restarts a random
 * process. Then checks that no message was lost or duplicated, and that each publisher's messages were handled in
 * order.
 *
 * By default the example uses the FoundationDB cluster in `FDB_CLUSTER_FILE`, or a temporary SQLite file if that
 * variable is unset or empty. The optional arguments are a store and a seed for the random kills:
 *
 * ```sh
 * npm run example -- cluster
 * npm run example -- cluster foundationdb:/etc/foundationdb/fdb.cluster
 * npm run example -- cluster sqlite:/tmp/cluster.db 42
 * ```
 */
import { Console, Effect, Layer } from "effect"
import { Tenant } from "effect-dgen"
import { type ChildProcess, fork } from "node:child_process"
import * as fs from "node:fs"
import * as os from "node:os"
import { join } from "node:path"
import { backendLayer, path, Tally } from "./tally.ts"

const MESSAGES = 300
const PUBLISHERS = ["ada", "bob"]
const CONSUMERS = 3
const KILLS = 6
const POLL_MILLIS = 20

const folder = fs.mkdtempSync(join(os.tmpdir(), "cluster-"))
const store = process.argv[2] ||
  (process.env.FDB_CLUSTER_FILE
    ? `foundationdb:${process.env.FDB_CLUSTER_FILE}`
    : `sqlite:${join(folder, "cluster.db")}`)
const seed = process.argv[3] === undefined ? Math.floor(Math.random() * 2 ** 31) : Number(process.argv[3])

let state = seed
const random = (limit: number): number => {
  state = (Math.imul(state, 1_103_515_245) + 12_345) & 0x7fffffff
  return (state >> 8) % limit
}

/** A child process that is restarted after it is killed. */
interface WorkerProcess {
  readonly title: string
  readonly args: ReadonlyArray<string>
  child: ChildProcess
}

const forkWorker = (args: ReadonlyArray<string>): ChildProcess => {
  const child = fork(join(import.meta.dirname, "worker.ts"), [store, ...args], {
    execArgv: ["--conditions=effect-dgen-source"]
  })
  // A child that fails without being killed has already printed its error.
  child.once("exit", (code) => {
    if (code !== null && code !== 0) process.exit(1)
  })
  return child
}

const startWorker = (title: string, args: ReadonlyArray<string>): WorkerProcess => ({
  title,
  args,
  child: forkWorker(args)
})

const finish = (worker: WorkerProcess): Promise<void> =>
  new Promise((resolve, reject) => {
    worker.child.once(
      "exit",
      (code) => code === 0 ? resolve() : reject(new Error(`${worker.title} exited with code ${code}`))
    )
    worker.child.send("finish")
  })

const killAndRestart = (worker: WorkerProcess): Promise<void> =>
  new Promise((resolve) => {
    worker.child.once("exit", () => {
      worker.child = forkWorker(worker.args)
      resolve()
    })
    worker.child.kill("SIGKILL")
  })

const program = Effect.gen(function*() {
  const tally = yield* Tally.client()
  yield* Console.log(`${store}, seed ${seed}`)
  const workers = [
    ...Array.from({ length: CONSUMERS }, (_, i) => startWorker(`consumer ${i + 1}`, ["consumer"])),
    ...PUBLISHERS.map((name) => startWorker(`publisher ${name}`, ["publisher", name, String(MESSAGES)]))
  ]
  const total = MESSAGES * PUBLISHERS.length
  const counted = Effect.map(
    tally.state,
    (tallyState) => Object.values(tallyState?.last ?? {}).reduce((a, b) => a + b, 0)
  )
  // Kills are triggered by message counts instead of times, so fast and slow machines see the same number of kills.
  for (let i = 1; i <= KILLS; i++) {
    const threshold = Math.floor((total * (i - 1)) / KILLS) + random(Math.floor(total / KILLS))
    yield* Effect.repeat(Effect.delay(counted, POLL_MILLIS), { while: (count) => count < threshold })
    const worker = workers[random(workers.length)]!
    yield* Console.log(`  killed ${worker.title} after ${yield* counted} of ${total} messages`)
    yield* Effect.promise(() => killAndRestart(worker))
  }
  yield* Effect.repeat(Effect.delay(counted, POLL_MILLIS), { while: (count) => count < total })
  yield* Effect.promise(() => Promise.all(workers.map(finish)))
  const finalState = yield* tally.state
  const queueLength = yield* tally.queueLength
  yield* Console.log(`final counts: ${JSON.stringify(finalState?.last)}, queue length: ${queueLength}`)
  const faults = finalState?.faults ?? []
  yield* Console.log(faults.length === 0 ? "no messages were lost, duplicated or reordered" : faults.join("\n"))
  return faults.length === 0 && queueLength === 0
}).pipe(Effect.provide(Tenant.layer(path)))

const ok = await Effect.runPromise(
  Effect.ensuring(program, Effect.ignore(Tenant.remove(path))).pipe(
    Effect.provide(Layer.fresh(backendLayer(store)))
  )
)
fs.rmSync(folder, { recursive: true })
process.exitCode = ok ? 0 : 1
