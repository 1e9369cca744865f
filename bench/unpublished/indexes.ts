/**
 * `find` among many servers, compared with `find` among 1,000 servers in a store of its own. Both ratios should be close
 * to 1. A second process creates the servers, and then hosts them. A million servers take several minutes.
 *
 * ```sh
 * npm run bench -- indexes [--store postgres|sqlite|URL] [--servers 30000] [--runs 500] [--folder .data]
 * ```
 */
import { Effect, Layer, ManagedRuntime, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { fork } from "node:child_process"
import { once } from "node:events"
import { parseArgs } from "node:util"
import { backendOf } from "../support/library.ts"
import { median } from "../support/median.ts"
import { forEachStore, type Store } from "../support/stores.ts"

const options = parseArgs({
  options: {
    store: { type: "string", multiple: true, default: ["postgres", "sqlite"] },
    servers: { type: "string", default: "30000" },
    runs: { type: "string", default: "500" },
    folder: { type: "string", default: ".data" },
    /** The store of the second process. */
    fill: { type: "string" }
  }
}).values

const FEW_SERVERS = 1_000
const SERVERS_PER_COMMIT = 250
const PAGE_SIZE = 50

class Order extends DgenServer.Service<Order>()("Order", {
  hosted: true,
  state: Schema.Int,
  messages: { Place: DgenServer.call({ payload: Schema.Int, transactional: true }) },
  indexes: { number: DgenServer.index((number) => [[number]]) }
}) {}

const behaviour = Order.behaviour({
  init: Effect.succeed(-1),
  handlers: { Place: (number) => DgenServer.reply(undefined, number) }
})

const connect = (store: string) => Layer.provide(Tenant.layer(["indexes"]), backendOf(store))

/** Creates the servers, many per commit. */
const fill = (count: number) => {
  const place = (number: number) => behaviour.callTx("Place", number, { tuid: [number] })
  const commit = (first: number) => {
    const numbers = Array.from({ length: Math.min(SERVERS_PER_COMMIT, count - first) }, (_, index) => first + index)
    return Tenant.transact(Effect.forEach(numbers, place, { concurrency: "unbounded", discard: true }))
  }
  const firsts = Array.from({ length: Math.ceil(count / SERVERS_PER_COMMIT) }, (_, index) => index * SERVERS_PER_COMMIT)
  return Effect.forEach(firsts, commit, { concurrency: 2, discard: true })
}

const openIndex = async (store: Store, servers: number) => {
  const address = await store.create()
  const child = fork(import.meta.filename, ["--fill", address, "--servers", `${servers}`])
  const exit = once(child, "exit")
  await Promise.race([once(child, "message"), exit])
  return { runtime: ManagedRuntime.make(connect(address)), servers, child, exit }
}

/** The queries, and the number of entries that each must return. */
const QUERIES = [
  ["one key", 1, (number: number) => ({ prefix: [number] })],
  [`${PAGE_SIZE} keys`, PAGE_SIZE, (number: number) => ({ from: [number], limit: PAGE_SIZE })]
] as const

const measure = async (store: Store) => {
  const indexes = [await openIndex(store, FEW_SERVERS), await openIndex(store, Number(options.servers))]
  console.log(store.title)
  for (const [title, expected, query] of QUERIES) {
    const millis = indexes.map((): Array<number> => [])
    // The two stores alternate, so that a change in the machine's speed affects both.
    for (let run = 0; run < Number(options.runs); run++) {
      for (const [index, { runtime, servers }] of indexes.entries()) {
        const find = Order.find("number", query(Math.floor(Math.random() * (servers - PAGE_SIZE))))
        const start = performance.now()
        const { items } = await runtime.runPromise(Tenant.transact(find))
        millis[index]!.push(performance.now() - start)
        if (items.length !== expected) throw new Error(`find returned ${items.length} entries instead of ${expected}`)
      }
    }
    const [few, many] = millis.map(median) as [number, number]
    console.log(
      `  ${title.padEnd(8)} ${few.toFixed(2)} ms among ${FEW_SERVERS} servers, ${many.toFixed(2)} ms among ` +
        `${options.servers}: ratio ${(many / few).toFixed(2)}`
    )
  }
  for (const { child, exit, runtime } of indexes) {
    child.disconnect()
    await Promise.all([exit, runtime.dispose()])
  }
}

if (options.fill !== undefined) {
  const runtime = ManagedRuntime.make(Layer.provideMerge(Order.layerHost(behaviour), connect(options.fill)))
  await runtime.runPromise(fill(Number(options.servers)))
  process.send!("full")
  await once(process, "disconnect")
  await runtime.dispose()
} else {
  await forEachStore(options, measure)
}
