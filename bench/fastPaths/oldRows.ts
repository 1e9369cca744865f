/** The workloads whose commits write among the old rows of a large store. */
import { Effect, Layer, Metric, Random, Schema } from "effect"
import { DgenServer, DgenWorkflow, Tenant } from "effect-dgen"
import { randomInt, randomUUID } from "node:crypto"
import { EMPTY_CART } from "../carts/cart.ts"
import { defineCarts } from "../carts/effectDgen.ts"
import { assign, tickets, workflows } from "../diskReads/effectDgen.ts"
import { Order, orders } from "../largeStore/application.ts"
import { Store } from "../largeStore/stores.ts"
import { startApplication } from "../support/library.ts"
import { closedLoop, type Participant } from "../support/load.ts"
import { sum } from "../support/statistics.ts"

/** A host caches a tenth of them. */
const SERVERS = 100_000

/** They ended eight days ago. */
const EXECUTIONS = 40_000

export interface OldRowsSettings {
  readonly url: string
  readonly operation: keyof typeof LOADS
  readonly processIndex: number
  /** In each process. */
  readonly callers: number
  /** The process that only fills the store has these two. */
  readonly fills?: boolean
  readonly folder: string
}

type Application = Layer.Layer<any, unknown, Tenant.Tenant>
type Action = (id: number) => Effect.Effect<unknown, unknown, any>

interface Load {
  readonly fill: (settings: OldRowsSettings) => Promise<unknown>
  readonly start: (settings: OldRowsSettings) => Promise<Participant["run"]>
}

const repeat = (application: Application, action: Action): Load["start"] => async ({ callers, url }) => {
  const runtime = await startApplication(url, application)
  return closedLoop(callers, () => runtime.runPromise(action(randomInt(SERVERS))))
}

/** Calls every server once to fill the store, and then calls random servers. */
const onServers = (host: Layer.Layer<never, unknown, Tenant.Tenant>, call: Action): Load => ({
  fill: async ({ url }) => {
    await using runtime = await startApplication(url, host as Application)
    const ids = await runtime.runPromise(Random.shuffle(Array(SERVERS).keys()))
    await runtime.runPromise(Effect.forEach(ids, call, { concurrency: 256, discard: true }))
  },
  start: repeat(host as Application, call)
})

const fillExecutions: Load["fill"] = async ({ folder, url }) =>
  (await Store.empty(folder, url)).fill(folder, "executions", EXECUTIONS)

const besideExecutions = (action: Action): Load => ({
  fill: fillExecutions,
  start: repeat(workflows as Application, action)
})

const startAndAwait = () => {
  const payload = { id: randomUUID() }
  return Effect.andThen(Tenant.transact(DgenWorkflow.startTx(Order, payload)), Order.execute(payload))
}

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call() }
}) {}

const counters = Counter.layerHost(Counter.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, calls) => DgenServer.reply(undefined, calls + 1) }
}))

const countRemoved = Effect.map(
  Metric.snapshot,
  (metrics) =>
    sum(metrics.map(({ id, state }) => id === "effect_dgen_jobs_removed_total" ? Number((state as any).count) : 0))
)

/**
 * Removes the expired executions while each process has `callers` callers of as many counters. The cleaner runs only during
 * a round, so that it does not work in the other contender's turn.
 */
const removal = (counted: "calls" | "removals"): Load => ({
  fill: fillExecutions,
  start: async ({ callers, processIndex, url }) => {
    const runtime = await startApplication(url, counters)
    const add = () => Effect.flatMap(Counter.client({ tuid: [processIndex, randomInt(callers)] }), (c) => c.call("Add"))
    const call = closedLoop(callers, () => runtime.runPromise(add()))
    const cleaner = Layer.provide(orders, DgenWorkflow.layer({ retention: "7 days" }))
    return (seconds) =>
      runtime.runPromise(Effect.provide(
        Effect.gen(function*() {
          const before = yield* countRemoved
          const tally = yield* Effect.promise(() => call(seconds))
          return counted === "calls" ? tally : { ...tally, completed: (yield* countRemoved) - before }
        }),
        cleaner
      ))
  }
})

const Carts = defineCarts({ initial: EMPTY_CART, timeout: 60_000 })

const LOADS = {
  cart: onServers(Carts.Cart.layerHost(Carts.behaviour), (cart) => Carts.addTo(cart, randomUUID())),
  index: onServers(tickets, assign),
  execute: besideExecutions(() => Order.execute({ id: randomUUID() })),
  startTx: besideExecutions(startAndAwait),
  removal: removal("removals"),
  callBesideRemoval: removal("calls")
}

export const start = async (settings: OldRowsSettings) => {
  const load = LOADS[settings.operation]
  if (settings.fills) return { fill: () => load.fill(settings).then(() => ({ completed: 0, failures: 0 })) }
  // Counting the operations would read the whole store from the slow disk.
  return { run: await load.start(settings), countStored: async () => ({}) }
}
