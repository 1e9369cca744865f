/** The workloads for the fast paths of servers. Every operation makes one call, which its server counts. */
import { Effect, HashMap, Layer, Schema } from "effect"
import { DgenServer, Jobs, StateCodec, Tenant } from "effect-dgen"
import { randomInt, randomUUID } from "node:crypto"
import { startApplication } from "../support/library.ts"
import { closedLoop, type Participant } from "../support/load.ts"
import { sum } from "../support/statistics.ts"

const ENTRIES = 10_000
const CASTS = 100

const Mails = Jobs.make("mail", { data: Schema.String })

const messages = {
  Add: DgenServer.call(),
  AddJob: DgenServer.call({ payload: Schema.String }),
  Note: DgenServer.cast()
}

class Hosted extends DgenServer.Service<Hosted>()("Hosted", { hosted: true, state: Schema.Int, messages }) {}
class Started extends DgenServer.Service<Started>()("Started", { state: Schema.Int, messages }) {}

const counter = {
  init: Effect.succeed(0),
  handlers: {
    Add: (_: void, calls: number) => DgenServer.reply(undefined, calls + 1),
    AddJob: (id: string, calls: number) =>
      Effect.as(Effect.orDie(Mails.add(id, "hello")), DgenServer.reply(undefined, calls + 1)),
    Note: (_: void, calls: number) => DgenServer.noReply(calls)
  }
}

class Stock extends DgenServer.Service<Stock>()("Stock", {
  hosted: true,
  state: Schema.Struct({ items: StateCodec.components(Schema.HashMap(Schema.String, Schema.Int)) }),
  messages: { Add: DgenServer.call({ payload: Schema.String }) }
}) {}

const stock = Stock.behaviour({
  init: Effect.sync(() => ({
    items: HashMap.fromIterable(Array.from({ length: ENTRIES }, (_, id): [string, number] => [`${id}`, 0]))
  })),
  handlers: { Add: (id, { items }) => DgenServer.reply(undefined, { items: HashMap.modify(items, id, (n) => n + 1) }) }
})

const shared = { tuid: [0] }
const castMany = Tenant.transact(Effect.replicateEffect(Hosted.castTx("Note", undefined, shared), CASTS))
const add = (id: number) => Effect.flatMap(Hosted.client({ tuid: [id] }), (client) => client.call("Add"))

let nextCastMillis = 0

const callStarted = Effect.gen(function*() {
  const client = yield* Started
  if (performance.now() >= nextCastMillis) {
    nextCastMillis = performance.now() + 1_000
    yield* client.cast("Note")
  }
  yield* client.call("Add")
})

type Operation = (processIndex: number) => Effect.Effect<unknown, unknown, Tenant.Tenant | Started>

const OPERATIONS: Record<"counter" | "addJob" | "started" | "queue" | "map", Operation> = {
  counter: add,
  addJob: () => Effect.flatMap(Hosted.client(shared), (client) => client.call("AddJob", randomUUID())),
  started: () => callStarted,
  queue: () => Effect.andThen(castMany, add(0)),
  map: (id) => Effect.flatMap(Stock.client({ tuid: [id] }), (client) => client.call("Add", `${randomInt(ENTRIES)}`))
}

const countCalls = Effect.fnUntraced(function*(processes: number) {
  let calls = (yield* (yield* Started).state) ?? 0
  for (let id = 0; id < processes; id++) {
    calls += (yield* (yield* Hosted.client({ tuid: [id] })).state) ?? 0
    const state = yield* (yield* Stock.client({ tuid: [id] })).state
    if (state !== undefined) calls += sum(HashMap.toValues(state.items))
  }
  return { calls }
})

export interface Settings {
  readonly url: string
  readonly operation: keyof typeof OPERATIONS
  readonly processes: number
  readonly processIndex: number
  /** In each process. */
  readonly callers: number
}

export const start = async ({ callers, operation, processes, processIndex, url }: Settings): Promise<Participant> => {
  const servers = Layer.mergeAll(
    Hosted.layerHost(Hosted.behaviour(counter)),
    Started.layer(Started.behaviour(counter)),
    Stock.layerHost(stock)
  )
  const runtime = await startApplication(url, servers)
  return {
    run: closedLoop(callers, () => runtime.runPromise(OPERATIONS[operation](processIndex))),
    countStored: () => runtime.runPromise(countCalls(processes))
  }
}
