/** One process creates items of one kind at half of the rate that it reaches on a fresh store, while they expire. */
import { Deferred, Effect, Layer, Schema } from "effect"
import { DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { randomInt, randomUUID } from "node:crypto"
import { setTimeout as sleep } from "node:timers/promises"
import { startApplication } from "../support/library.ts"
import { MAIL, Mail, Order, orders } from "./application.ts"
import type { SteadyKind, SteadyState } from "./benchmark.ts"
import type { Store } from "./stores.ts"

const CALLERS = 64
const FEW_SERVERS = 100
const RETENTION_MILLIS = 3_000

/** The length of each run. Its rate is that of its second half, when V8 has optimized the code and items expire. */
const CAPACITY_SECONDS = 8
const STEADY_SECONDS = 20

/** The stored items are counted with a scan, which must not become a part of the load. */
const SAMPLE_SECONDS = 2

interface Load {
  /** The table of the key layout that has a row for each item. */
  readonly table: string
  readonly layer: Layer.Layer<never, unknown, Tenant.Tenant>
  readonly create: () => Effect.Effect<unknown, unknown, any>
}

const makeLoads = (retention: number): Record<SteadyKind, Load> => {
  const shape = {
    hosted: true,
    state: Schema.Int,
    messages: { Pay: DgenServer.call({ payload: { emits: Schema.Boolean } }) },
    events: Schema.Int,
    eventRetention: retention,
    idempotencyRetention: retention
  } as const
  const makeServers = (history: number) => {
    class Till extends DgenServer.Service<Till>()("Till", { ...shape, history }) {}
    const layer = Till.layerHost(Till.behaviour({
      init: Effect.succeed(0),
      handlers: {
        Pay: ({ emits }, n) => Effect.as(emits ? Till.emitSelfTx(n) : Effect.void, DgenServer.reply(undefined, n + 1))
      }
    }))
    return (table: string, pickServer: () => string | number): Load => ({
      table,
      layer,
      create: () =>
        Effect.flatMap(
          Till.client({ tuid: [pickServer()] }),
          (till) =>
            till.call(
              "Pay",
              { emits: table === "order" },
              { idempotencyKey: table === "idem" ? randomUUID() : undefined }
            )
        )
    })
  }
  const [plain, recorded] = [makeServers(0), makeServers(10)]
  const few = () => randomInt(FEW_SERVERS)
  // The cleaner starts in each quarter of the lease timeout.
  const leaseTimeout = "8 seconds"
  const Mails = Jobs.make("mails", { data: Mail, leaseTimeout, retention: { finished: retention } })
  const unsent = new Map<unknown, Deferred.Deferred<void>>()
  return {
    "keys, new servers": plain("idem", randomUUID),
    "keys, 100 servers": plain("idem", few),
    "events, new servers": plain("order", randomUUID),
    "events, 100 servers": plain("order", few),
    "history, 100 servers": recorded("history", few),
    "jobs": {
      table: "job",
      layer: Mails.layerWorker(({ id }) => Effect.asVoid(Deferred.succeed(unsent.get(id)!, undefined)), {
        concurrency: CALLERS
      }),
      // Jobs are added faster than they run, so a caller waits for its job.
      create: Effect.fnUntraced(function*() {
        const [id, sent] = [randomUUID(), Deferred.makeUnsafe<void>()]
        unsent.set(id, sent)
        yield* Effect.andThen(Tenant.transact(Mails.add(id, MAIL)), Deferred.await(sent))
        unsent.delete(id)
      })
    },
    "executions": {
      table: "ended",
      layer: Layer.provideMerge(orders, DgenWorkflow.layer({ retention, leaseTimeout })),
      create: () => Order.execute({ id: randomUUID() })
    }
  }
}

/** Creates at most `maxRate` items in a second. Returns their rate, and the samples of the stored ones. */
const drive = async (store: Store, { create, layer, table }: Load, seconds: number, maxRate: number) => {
  await using runtime = await startApplication(store.url, layer)
  const total = { begun: 0, ended: 0, isDone: false }
  const startMillis = performance.now()
  const sleepUntil = async (second: number) => {
    const millis = startMillis + 1_000 * second - performance.now()
    if (millis > 0) await sleep(millis)
  }
  const callers = Array.from({ length: CALLERS }, async () => {
    while (!total.isDone) {
      await sleepUntil(total.begun++ / maxRate)
      await runtime.runPromise(create())
      total.ended++
    }
  })
  const samples = []
  for (let second = SAMPLE_SECONDS; second <= seconds; second += SAMPLE_SECONDS) {
    await sleepUntil(second)
    const [ended, millis] = [total.ended, performance.now()]
    samples.push({ ended, millis, stored: maxRate === Infinity ? 0 : await store.count(table) })
  }
  total.isDone = true
  await Promise.all(callers)
  const [first, last] = [samples[samples.length / 2 - 1]!, samples.at(-1)!]
  return {
    rate: 1_000 * (last.ended - first.ended) / (last.millis - first.millis),
    stored: samples.map(({ stored }) => stored)
  }
}

export const measureSteadyState = async (kind: SteadyKind, empty: () => Promise<Store>): Promise<SteadyState> => {
  const run = async (retention: number, seconds: number, maxRate: number) => {
    using store = await empty()
    return await drive(store, makeLoads(retention)[kind], seconds, maxRate)
  }
  const { rate: capacity } = await run(86_400_000, CAPACITY_SECONDS, Infinity)
  const { rate, stored } = await run(RETENTION_MILLIS, STEADY_SECONDS, capacity / 2)
  const half = stored.length / 2
  return { kind, capacity, rate, mostStored: [Math.max(...stored.slice(0, half)), Math.max(...stored.slice(half))] }
}
