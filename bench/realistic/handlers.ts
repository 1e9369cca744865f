/** A measured process of `bench/realistic/main.ts`. It hosts and calls, with default options. */
import { Effect, Exit, Layer, ManagedRuntime, Schema } from "effect"
import { DgenServer, DgenWorkflow, Jobs, Tenant, type Transaction, type Tuple } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { randomInt, randomUUID } from "node:crypto"
import { createRequire } from "node:module"
import type * as Pg from "pg"
import { backendOf, READ_CONCURRENCY, TIMEOUT } from "../support/library.ts"
import { makeRecorder, type Participant, type Role } from "../support/load.ts"
import { ACCOUNTS_PER_BRANCH, type Feature, FEATURES, type HandlerLoad, TELLERS_PER_BRANCH } from "./features.ts"

/** Number of servers whose unique keys the feature `find` looks up. */
const KNOWN_NAMES = 1_000

const Mail = Jobs.make("mail", { data: Schema.String })
const Checkout = Workflow.make("Checkout", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })

class Total extends DgenServer.Service<Total>()("Total", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call({ transactional: true }), Note: DgenServer.cast() }
}) {}

const total = Total.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, sum) => DgenServer.reply(undefined, sum + 1), Note: (_, sum) => DgenServer.noReply(sum + 1) }
})

class Entity extends DgenServer.Service<Entity>()("Entity", {
  hosted: true,
  state: Schema.Struct({ count: Schema.Int, name: Schema.optional(Schema.String) }),
  events: Schema.String,
  indexes: { byName: DgenServer.index(({ name }) => name === undefined ? [] : [[name]], { unique: true }) },
  messages: {
    Do: DgenServer.call({
      payload: { feature: Schema.Literals(Object.keys(FEATURES) as Array<Feature>), id: Schema.String }
    }),
    Pay: DgenServer.call({ payload: { teller: Schema.Int } }),
    Expire: DgenServer.cast()
  },
  actions: { Send: DgenServer.durable({ payload: Schema.String }) }
}) {}

const setTimer = (id: string) => Entity.castLaterSelfTx("Expire", { delay: "1 hour", id })
const addJob = (id: string) => Mail.add(id, "hello")
const startWorkflow = (id: string) => DgenWorkflow.startTx(Checkout, { id })

type Use = (id: string, tuid: Tuple.Tuple) => Effect.Effect<unknown, unknown, Transaction.Transaction>

/** What a feature does in the transaction. The other features are in the call's options or the handler's result. */
const USE: Partial<Record<Feature, Use>> = {
  event: (id) => Entity.emitSelfTx(id),
  cast: (_, tuid) => Total.castTx("Note", undefined, { tuid }),
  timer: setTimer,
  job: addJob,
  workflow: startWorkflow,
  callTx: (_, tuid) => total.callTx("Add", undefined, { tuid }),
  shared: (_, tuid) => total.callTx("Add", undefined, { tuid: tuid.slice(0, 1) }),
  replace: () => setTimer("inactivity"),
  cancel: (id) => Effect.filterOrFail(Entity.cancelTimerSelfTx(id), (existed) => existed),
  find: (id) => Effect.filterOrFail(Entity.find("byName", { prefix: [id] }), ({ items }) => items.length === 1),
  four: (id) => Effect.all([setTimer(id), addJob(id), startWorkflow(id)])
}

const entity = Entity.behaviour({
  init: Effect.succeed({ count: 0 }),
  handlers: {
    Do: Effect.fnUntraced(function*({ feature, id }, { count }, { tuid }) {
      const use = USE[feature]
      if (use !== undefined) yield* Effect.orDie(use(id, tuid))
      const state = feature === "index" || feature === "four" ? { count: count + 1, name: id } : { count: count + 1 }
      return DgenServer.reply(undefined, state, feature === "action" ? [Entity.action("Send", id)] : [])
    }),
    Pay: Effect.fnUntraced(function*({ teller }, { count }, { tuid }) {
      yield* Effect.all([
        total.callTx("Add", undefined, { tuid: [tuid[0]!, "teller", teller] }),
        total.callTx("Add", undefined, { tuid: [tuid[0]!, "branch", branchOf(teller)] })
      ], { concurrency: 2 })
      yield* Entity.emitSelfTx(`paid at ${teller}`)
      return DgenServer.reply(undefined, { count: count + 1 })
    }),
    Expire: (_, state) => DgenServer.noReply(state)
  }
})

const branchOf = (teller: number) => Math.floor(teller / TELLERS_PER_BRANCH)

/** The first element of every tuid of a measurement. */
const nameOf = ({ feature, id }: HandlerLoad) => `realistic ${feature} ${id}`

const callDo = (tuid: Tuple.Tuple, feature: Feature, id: string) =>
  Effect.flatMap(
    Entity.client({ tuid }),
    (client) => client.call("Do", { feature, id }, feature === "key" ? { ...TIMEOUT, idempotencyKey: id } : TIMEOUT)
  )

const callPay = (tuid: Tuple.Tuple, teller: number) =>
  Effect.flatMap(Entity.client({ tuid }), (client) => client.call("Pay", { teller }, TIMEOUT))

const claimKnownNames = Effect.forEach(
  Array.from({ length: KNOWN_NAMES }, (_, n) => n),
  (n) => callDo(["known", n], "index", `known ${n}`),
  { concurrency: READ_CONCURRENCY, discard: true }
)

let queries = 0

const countQueries = () => {
  // The library's copy of the package. The competing libraries install another one in bench/.
  const { Client }: typeof Pg = createRequire(new URL("../../package.json", import.meta.url))("pg")
  const { query } = Client.prototype
  Client.prototype.query = function(this: Pg.Client, ...args: Array<unknown>) {
    queries++
    return Reflect.apply(query, this, args)
  } as typeof query
}

const send = Effect.fnUntraced(function*(load: HandlerLoad) {
  const { feature, servers } = load
  const [name, recorder, queriesBefore] = [nameOf(load), makeRecorder(load), queries]
  const record = Effect.fnUntraced(function*(counted: number, call: Effect.Effect<unknown, unknown, Tenant.Tenant>) {
    const sentAt = performance.now()
    const exit = yield* Effect.exit(call)
    if (Exit.isSuccess(exit)) recorder.succeed(counted, sentAt, 0)
    else recorder.fail(exit.cause)
  })
  const caller = Effect.gen(function*() {
    while (recorder.isRunning()) {
      if (feature === "tpcb") {
        const teller = randomInt(TELLERS_PER_BRANCH * servers)
        yield* record(branchOf(teller), callPay([name, randomInt(ACCOUNTS_PER_BRANCH * servers)], teller))
        continue
      }
      const server = recorder.pickServer()
      const id = feature === "find" ? `known ${randomInt(KNOWN_NAMES)}` : randomUUID()
      if (feature === "cancel") yield* record(server, callDo([name, server], "timer", id))
      yield* record(server, callDo([name, server], feature, id))
    }
  })
  yield* Effect.all(Array.from({ length: load.callers }, () => caller), { concurrency: "unbounded", discard: true })
  return { ...recorder.result(), queries: queries - queriesBefore }
})

const storedCount = Effect.fnUntraced(function*(load: HandlerLoad, n: number) {
  if (load.feature === "tpcb") return (yield* (yield* Total.client({ tuid: [nameOf(load), "branch", n] })).state) ?? 0
  return (yield* (yield* Entity.client({ tuid: [nameOf(load), n] })).state)?.count ?? 0
})

export const start = async ({ store, tenant }: Role): Promise<Participant> => {
  countQueries()
  const base = Tenant.layer([tenant]).pipe(Layer.provide(backendOf(store)))
  const actions = Entity.layerActions({ Send: () => Effect.void })
  const hosts = Layer.merge(Entity.layerHost(entity).pipe(Layer.provide(actions)), Total.layerHost(total))
  const runtime = ManagedRuntime.make(Layer.provideMerge(hosts, base))
  await runtime.context()
  let claimed: Promise<void> | undefined
  return {
    prepare: async (load) => {
      if ((load as HandlerLoad).feature === "find") await (claimed ??= runtime.runPromise(claimKnownNames))
    },
    send: (load) => runtime.runPromise(send(load as HandlerLoad)),
    read: (load) =>
      runtime.runPromise(
        Effect.forEach(Array(load.servers).keys(), (n) => storedCount(load as HandlerLoad, n), {
          concurrency: READ_CONCURRENCY
        })
      )
  }
}
