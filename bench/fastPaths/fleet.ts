/** Calls to many hosted servers whose definition has an ordinary action. Every process is a host. */
import { Effect, Layer, ManagedRuntime, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import { randomInt } from "node:crypto"
import { closedLoop, type Participant } from "../support/load.ts"
import { countedTenant, takeRequests } from "../support/requests.ts"
import { sum } from "../support/statistics.ts"

const SERVERS = 2_000

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call(), Note: DgenServer.call() },
  actions: { Noted: {} }
}) {}

const counter = Counter.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (_, calls) => DgenServer.reply(undefined, calls + 1),
    Note: (_, calls) => DgenServer.reply(undefined, calls + 1, [Counter.action("Noted", {})])
  }
})

const client = (id: number) => Counter.client({ tuid: [id] })

const countCalls = Effect.map(
  Effect.forEach(Array(SERVERS).keys(), (id) => Effect.flatMap(client(id), ({ state }) => state), { concurrency: 64 }),
  (states) => ({ calls: sum(states.map((calls) => calls ?? 0)) })
)

export interface FleetSettings {
  readonly url: string
  /** Only `Note` requests the action. */
  readonly tag: "Add" | "Note"
  /** In each process. */
  readonly callers: number
}

export const start = async ({ callers, tag, url }: FleetSettings): Promise<Participant> => {
  const host = Layer.provide(Counter.layerHost(counter), Counter.layerActions({ Noted: () => Effect.void }))
  const runtime = ManagedRuntime.make(Layer.provideMerge(host, countedTenant(url)))
  await runtime.context()
  const run = closedLoop(
    callers,
    () => runtime.runPromise(Effect.flatMap(client(randomInt(SERVERS)), (server) => server.call(tag)))
  )
  return {
    run: async (seconds) => {
      takeRequests()
      return { ...await run(seconds), writes: takeRequests().writes }
    },
    countStored: () => runtime.runPromise(countCalls)
  }
}
