/** Each operation adds 1 to the sum of the balances of hosted accounts. The last process has no host. */
import { Effect, Layer, ManagedRuntime, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { randomInt } from "node:crypto"
import * as fs from "node:fs"
import { setTimeout as sleep } from "node:timers/promises"
import { closedLoop, type Tally } from "../support/load.ts"
import { countedTenant, takeRequests } from "../support/requests.ts"
import { sum } from "../support/statistics.ts"
import { CALLERS, type Operation, SERVERS } from "./benchmark.ts"

interface Settings {
  readonly url: string
  readonly hosts: number
  readonly processIndex: number
  readonly backlogFile: string
}

/** The callers wait while this many casts, actions or timers are unfinished. */
const MAX_BACKLOG = 1_000

class Account extends DgenServer.Service<Account>()("Account", {
  hosted: true,
  state: Schema.Int,
  messages: {
    Add: DgenServer.call({ payload: { amount: Schema.Int }, transactional: true }),
    Bonus: DgenServer.cast(),
    Order: DgenServer.call(),
    Remind: DgenServer.call()
  },
  actions: { Mail: DgenServer.durable(), Count: {} }
}) {}

const account = Account.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: ({ amount }, balance) => DgenServer.reply(undefined, balance + amount),
    Bonus: (_, balance) => DgenServer.noReply(balance + 1, [Account.action("Count", {})]),
    Order: (_, balance) => DgenServer.reply(undefined, balance + 1, [Account.action("Mail")]),
    Remind: (_, balance) =>
      Effect.as(Account.castLaterSelfTx("Bonus", { delay: "100 millis" }), DgenServer.reply(undefined, balance))
  }
})

const randomClient = Effect.suspend(() => Account.client({ tuid: [randomInt(SERVERS)] }))
const call = Effect.flatMap(randomClient, (client) => client.call("Add", { amount: 1 }))

const EFFECTS: Record<Operation, Effect.Effect<unknown, unknown, Tenant.Tenant>> = {
  call,
  remoteCall: call,
  cast: Effect.flatMap(randomClient, (client) => client.cast("Bonus")),
  action: Effect.flatMap(randomClient, (client) => client.call("Order")),
  timer: Effect.flatMap(randomClient, (client) => client.call("Remind")),
  transfer: Effect.suspend(() => {
    const from = randomInt(SERVERS)
    const to = (from + randomInt(1, SERVERS)) % SERVERS
    return Tenant.transact(Effect.all([
      account.callTx("Add", { amount: -1 }, { tuid: [from] }),
      account.callTx("Add", { amount: 2 }, { tuid: [to] })
    ]))
  })
}

/** The operations that end after their caller has returned. */
const DEFERRED = new Set<Operation>(["cast", "action", "timer"])

/** Counts the unfinished operations. One can end in another process, so each keeps its share in a common file. */
const openBacklog = ({ backlogFile, hosts, processIndex }: Settings) => {
  const file = fs.openSync(backlogFile, "r+")
  const [own, all] = [new Int32Array(1), new Int32Array(hosts)]
  const size = () => {
    fs.readSync(file, all, { position: 0 })
    return sum([...all])
  }
  return {
    add: (amount: number) => {
      own[0]! += amount
      fs.writeSync(file, own, 0, own.byteLength, processIndex * own.byteLength)
    },
    untilBelow: async (limit: number) => {
      while (size() >= limit) await sleep(10)
    }
  }
}

const sumBalances = Effect.map(
  Effect.forEach(Array(SERVERS).keys(), (id) => Effect.flatMap(Account.client({ tuid: [id] }), ({ state }) => state), {
    concurrency: CALLERS
  }),
  (balances) => sum(balances.map((balance) => balance ?? 0))
)

export const start = async (settings: Settings) => {
  const { hosts, processIndex, url } = settings
  const isHost = processIndex < hosts
  const backlog = openBacklog(settings)
  const finish = () => Effect.sync(() => backlog.add(-1))
  const host = Layer.provide(Account.layerHost(account), Account.layerActions({ Mail: finish, Count: finish }))
  const runtime = ManagedRuntime.make(Layer.provideMerge(isHost ? host : Layer.empty, countedTenant(url)))
  await runtime.context()

  const runDeferred = async (operation: Operation) => {
    await backlog.untilBelow(MAX_BACKLOG)
    backlog.add(1)
    await runtime.runPromise(Effect.onError(EFFECTS[operation], finish))
  }

  return {
    /** The measured time includes the wait for the operations that are unfinished at the end. */
    runOperation: async ({ operation, seconds }: { operation: Operation; seconds: number }): Promise<Tally> => {
      const startedAt = performance.now()
      const callers = operation === "remoteCall" ? isHost ? 0 : CALLERS : isHost ? CALLERS / hosts : 0
      const run = () => DEFERRED.has(operation) ? runDeferred(operation) : runtime.runPromise(EFFECTS[operation])
      const tally = await closedLoop(callers, run)(seconds)
      await backlog.untilBelow(1)
      return { ...tally, latencies: [], seconds: (performance.now() - startedAt) / 1_000 }
    },
    takeRequests: () => ({ ...takeRequests(), completed: 0, failures: 0 }),
    countStored: () => runtime.runPromise(Effect.all({ balances: sumBalances }))
  }
}
