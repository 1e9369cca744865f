/** Builds the store of one operation, and then runs the operation in a new runtime, which has cached no server. */
import { Effect, Layer, Random, Schema } from "effect"
import { DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { randomInt, randomUUID } from "node:crypto"
import { setTimeout as sleep } from "node:timers/promises"
import { EMPTY_CART } from "../carts/cart.ts"
import { defineCarts } from "../carts/effectDgen.ts"
import { application, MAIL, Mail, Order, orders } from "../largeStore/application.ts"
import { type Kind, KINDS, Store } from "../largeStore/stores.ts"
import { startApplication } from "../support/library.ts"
import type { Operation, Settings } from "./benchmark.ts"

const SERVERS = 24_000
const OPERATION_COUNT = 1_500

/** With more callers, the small cache would evict a page between its read and the commit, which a real cache does not. */
const CALLERS = 4

/** The counts are valid on a busy machine too, where a call could exceed its default timeout. */
const timeout = 600_000

const Carts = defineCarts({ initial: EMPTY_CART, timeout })

interface Load {
  readonly fill: (store: Store, folder: string) => Promise<unknown>
  /** Returns the number of operations. */
  readonly operate: (store: Store) => Promise<number>
}

type Application = Layer.Layer<any, unknown, Tenant.Tenant>
type Action = (id: number) => Effect.Effect<unknown, unknown, any>

const runEach = async ({ url }: Store, layer: Application, action: Action, count: number, concurrency: number) => {
  await using runtime = await startApplication(url, layer)
  const ids = await runtime.runPromise(Random.shuffle(Array(SERVERS).keys()))
  return (await runtime.runPromise(Effect.forEach(ids.slice(0, count), action, { concurrency }))).length
}

/** Calls every server once to build the store. */
const onServers = (layer: Layer.Layer<never, unknown, Tenant.Tenant>, call: Action): Load => ({
  fill: (store) => runEach(store, layer as Application, call, SERVERS, 64),
  operate: (store) => runEach(store, layer as Application, call, OPERATION_COUNT, CALLERS)
})

const besideOld = (kind: Kind, count: number, layer: Application, action: Action): Load => ({
  fill: (store, folder) => store.fill(folder, kind, count),
  operate: (store) => runEach(store, layer, action, OPERATION_COUNT, CALLERS)
})

/** Removes a twentieth of an expired store, so that the rest keeps the store large. */
const removal = (kind: Kind, count: number): Load => ({
  fill: (store, folder) => store.fill(folder, kind, count),
  operate: async (store) => {
    const countRows = () => store.count(KINDS[kind].table)
    const before = await countRows()
    const runtime = await startApplication(store.url, application)
    while (await countRows() > 0.95 * before) await sleep(2_000)
    await runtime.dispose()
    return before - await countRows()
  }
})

class Ticket extends DgenServer.Service<Ticket>()("Ticket", {
  hosted: true,
  state: Schema.Struct({ assignee: Schema.Int, text: Schema.String }),
  messages: { Assign: DgenServer.call({ payload: Schema.Int }) },
  indexes: { assignee: DgenServer.index((ticket) => [[ticket.assignee]]) }
}) {}

export const tickets = Ticket.layerHost(Ticket.behaviour({
  init: Effect.succeed({ assignee: -1, text: "x".repeat(500) }),
  handlers: { Assign: (assignee, ticket) => DgenServer.reply(undefined, { ...ticket, assignee }) }
}))

export const assign = (id: number) =>
  Effect.flatMap(Ticket.client({ tuid: [id] }), (ticket) => ticket.call("Assign", randomInt(SERVERS), { timeout }))

/** Under this retention, the jobs and the executions that `Store.fill` writes have not expired. */
const RETENTION = "30 days"

const Mails = Jobs.make("mails", { data: Mail, retention: { finished: RETENTION } })

const handled = new Map<unknown, () => void>()

const worker = Mails.layerWorker(({ id }) => Effect.sync(() => handled.get(id)?.()), { concurrency: CALLERS })

const runJob = () => {
  const id = randomUUID()
  const { promise, resolve } = Promise.withResolvers<void>()
  handled.set(id, resolve)
  return Effect.andThen(Tenant.transact(Mails.add(id, MAIL)), Effect.promise(() => promise))
}

const workflows = Layer.provideMerge(orders, DgenWorkflow.layer({ retention: RETENTION }))

const LOADS: Record<Operation, Load> = {
  cart: onServers(Carts.Cart.layerHost(Carts.behaviour), (cart) => Carts.addTo(cart, randomUUID())),
  index: onServers(tickets, assign),
  job: besideOld("jobs", 90_000, worker as Application, runJob),
  workflow: besideOld("executions", 12_000, workflows as Application, () => Order.execute({ id: randomUUID() })),
  records: removal("records", 100_000),
  events: removal("events", 200_000),
  jobs: removal("jobs", 180_000),
  executions: removal("executions", 20_000)
}

export const start = async ({ folder, operation, url }: Settings) => {
  const store = await Store.empty(folder, url)
  return {
    fill: async () => {
      await LOADS[operation].fill(store, folder)
      return { completed: 0, failures: 0 }
    },
    operate: async () => ({ completed: await LOADS[operation].operate(store), failures: 0 })
  }
}
