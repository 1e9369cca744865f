/**
 * Runs the shop as three processes, an HTTP front end and two workers, and simulates its customers. Then shuts the
 * processes down and checks that the data is consistent.
 *
 * ```sh
 * npm run example:shop        # no failures
 * npm run example:shop -- 4   # kills a worker with SIGKILL and restarts it, four times
 * ```
 *
 * The HTTP API and its clients are both derived from `protocols.ts`.
 *
 * The default store is a SQLite file. Set `SHOP_STORE=postgres://USER:PASSWORD@HOST/DATABASE` for PostgreSQL, or
 * `SHOP_STORE=foundationdb:/etc/foundationdb/fdb.cluster` for FoundationDB.
 */
import { Console, Effect, Layer, Schedule } from "effect"
import { Tenant } from "effect-dgen"
import { FetchHttpClient } from "effect/http"
import { type ChildProcess, fork } from "node:child_process"
import * as fs from "node:fs"
import * as os from "node:os"
import { join } from "node:path"
import { check } from "./check.ts"
import { buy, type Customer, deliver } from "./customers.ts"
import { Mails, Stock } from "./definitions.ts"
import { readCharges, readMails } from "./externalServices.ts"
import { stockAddress } from "./protocols.ts"
import { backendLayer, tenantLayer, tenantPath } from "./store.ts"

const KILLS = Number(process.argv[2] ?? 0)
const CUSTOMERS = 60
const CONCURRENCY = 6
const DELIVERIES = new Map([["ink", 40], ["paper", 60], ["pen", 5]])

const folder = fs.mkdtempSync(join(os.tmpdir(), "shop-"))

/** Two in five customers have a stolen card or no card. There are not enough pens for all orders. */
const customers: ReadonlyArray<Customer> = Array.from({ length: CUSTOMERS }, (_, i) => ({
  number: `${i + 1}`,
  article: [...DELIVERIES.keys()][i % 3]!,
  quantity: 1 + i % 2,
  card: [undefined, "stolen", "good", "good", "good"][i % 5]
}))

/** A child process. `ready` resolves with the message that the process sends when it has started. */
interface ShopProcess {
  readonly child: ChildProcess
  readonly ready: Promise<string>
}

const start = (file: string): ShopProcess => {
  const child = fork(join(import.meta.dirname, file), {
    env: { ...process.env, SHOP_FOLDER: folder },
    execArgv: ["--conditions=effect-dgen-source", "--disable-warning=ExperimentalWarning"]
  })
  return { child, ready: new Promise((resolve) => child.once("message", (message) => resolve(String(message)))) }
}

const workers = [start("worker.ts"), start("worker.ts")]

/** Sends a signal to a process. Resolves with the exit code, or with the signal that terminated the process. */
const sendSignal = ({ child }: ShopProcess, signal: "SIGTERM" | "SIGKILL"): Promise<number | string> =>
  new Promise((resolve) => {
    child.once("exit", (code, killedBy) => resolve(code ?? killedBy!))
    child.kill(signal)
  })

/** Shuts a process down gracefully. Waits for startup first, because the process cannot handle SIGTERM before then. */
const shutDown = (shopProcess: ShopProcess): Promise<number | string> =>
  shopProcess.ready.then(() => sendSignal(shopProcess, "SIGTERM"))

/** Kills a worker with SIGKILL and starts a replacement. */
const killAndRestart = Effect.fnUntraced(function*(index: number, served: number) {
  yield* Effect.promise(() => sendSignal(workers[index]!, "SIGKILL"))
  workers[index] = start("worker.ts")
  yield* Console.log(`  killed worker ${index + 1} after ${served} of ${CUSTOMERS} customers`)
})

/**
 * Number of unsent emails plus unhandled stock messages. An order can leave such work behind when it ends.
 */
const pendingWork = Effect.gen(function*() {
  const { pending, running } = yield* Tenant.transact(Mails.counts)
  const waiting = yield* Effect.forEach(
    DELIVERIES.keys(),
    (article) => Effect.flatMap(Stock.client(stockAddress(article)), ({ queueLength }) => queueLength)
  )
  return waiting.reduce((sum, length) => sum + length, pending + running)
})

const serveCustomers = Effect.gen(function*() {
  const httpServer = start("httpServer.ts")
  const shop = yield* Effect.promise(() => httpServer.ready)
  yield* Console.log("the shop is open")
  yield* Effect.forEach(DELIVERIES, ([article, quantity]) => deliver(shop, article, quantity))
  const outcomes: Record<string, number> = { paid: 0, cancelled: 0, soldOut: 0 }
  let served = 0
  let kills = 0
  yield* Effect.forEach(customers, (customer) =>
    Effect.gen(function*() {
      const status = yield* buy(shop, customer)
      outcomes[status] = (outcomes[status] ?? 0) + 1
      served++
      // Kills are triggered by customer counts instead of times, so fast and slow machines see the same number of
      // kills.
      if (kills < KILLS && served >= ((kills + 1) * CUSTOMERS) / (KILLS + 1)) yield* killAndRestart(kills++ % 2, served)
    }), { concurrency: CONCURRENCY, discard: true })
  yield* Console.log(`orders: ${outcomes.paid} paid, ${outcomes.cancelled} cancelled, ${outcomes.soldOut} sold out`)
  yield* Effect.repeat(pendingWork, { schedule: Schedule.spaced("50 millis"), until: (count) => count === 0 })
  const codes = yield* Effect.promise(() => Promise.all([httpServer, ...workers].map(shutDown)))
  yield* Console.log(`exit codes of the HTTP server and workers: ${codes.join(", ")}`)
})

const checkConsistency = Effect.gen(function*() {
  const faults = yield* check({ delivered: DELIVERIES, charges: readCharges(folder), mails: readMails(folder) })
  yield* Console.log(faults.length === 0 ? "stock, payments, orders and emails are consistent" : faults.join("\n"))
  return faults.length === 0
})

const program = Effect.andThen(serveCustomers, checkConsistency).pipe(
  Effect.provide(Layer.merge(tenantLayer(folder), FetchHttpClient.layer)),
  Effect.ensuring(Effect.ignore(Effect.provide(Tenant.remove(tenantPath), Layer.fresh(backendLayer(folder)))))
)

process.exitCode = await Effect.runPromise(program) ? 0 : 1
fs.rmSync(folder, { recursive: true })
