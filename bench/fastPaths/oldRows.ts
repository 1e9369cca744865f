/** The workloads whose commits write among the old rows of a large store. */
import { Effect, Layer, Random, Schema } from "effect"
import { DgenServer, DgenWorkflow, type Tenant } from "effect-dgen"
import { randomInt, randomUUID } from "node:crypto"
import { EMPTY_CART } from "../carts/cart.ts"
import { defineCarts } from "../carts/effectDgen.ts"
import { assign, tickets } from "../diskReads/effectDgen.ts"
import { orders } from "../largeStore/application.ts"
import { Store } from "../largeStore/stores.ts"
import { startApplication } from "../support/library.ts"
import { closedLoop, type Participant } from "../support/load.ts"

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

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call() }
}) {}

const counters = Counter.layerHost(Counter.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, calls) => DgenServer.reply(undefined, calls + 1) }
}))

/**
 * Removes the expired executions while each process has `callers` callers of as many counters. The cleaner runs only during
 * a round, so that it does not work in the other contender's turn.
 */
const callBesideRemoval: Load = {
  fill: fillExecutions,
  start: async ({ callers, processIndex, url }) => {
    const runtime = await startApplication(url, counters)
    const add = () => Effect.flatMap(Counter.client({ tuid: [processIndex, randomInt(callers)] }), (c) => c.call("Add"))
    const call = closedLoop(callers, () => runtime.runPromise(add()))
    const cleaner = Layer.provide(orders, DgenWorkflow.layer({ retention: "7 days" }))
    return (seconds) => runtime.runPromise(Effect.provide(Effect.promise(() => call(seconds)), cleaner))
  }
}

const Carts = defineCarts({ initial: EMPTY_CART, timeout: 60_000 })

const LOADS = {
  cart: onServers(Carts.Cart.layerHost(Carts.behaviour), (cart) => Carts.addTo(cart, randomUUID())),
  index: onServers(tickets, assign),
  callBesideRemoval
}

export const start = async (settings: OldRowsSettings) => {
  const load = LOADS[settings.operation]
  if (settings.fills) return { fill: () => load.fill(settings).then(() => ({ completed: 0, failures: 0 })) }
  // Counting the operations would read the whole store from the slow disk.
  return { run: await load.start(settings), countStored: async () => ({}) }
}
