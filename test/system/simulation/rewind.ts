/**
 * Workload for a store that goes back in time. It covers hosted and started servers, locks, timers, durable actions,
 * jobs and a schedule.
 *
 * A request is recorded in the commit that makes it, so the store shows which requests have survived. Each of these must
 * take effect exactly once. A request may be missing only if the store went back after it began.
 */
import { Clock, Context, Effect, Layer, Random, Schema } from "effect"
import { DgenServer, Jobs, Tenant, Transaction } from "effect-dgen"
import type { World } from "../../../src/testing/Simulation.ts"
import { retryOnBackendError } from "./retry.ts"

const messages = {
  Record: DgenServer.cast({ payload: Schema.String }),
  Lock: DgenServer.cast({ payload: Schema.String, locks: true }),
  Act: DgenServer.cast({ payload: Schema.String }),
  Count: DgenServer.call({ success: Schema.Int })
}
const actions = { Finish: DgenServer.durable({ payload: Schema.String, leaseTimeout: "2 seconds" }) }

export class Hosted
  extends DgenServer.Service<Hosted>()("Hosted", { state: Schema.Int, hosted: true, messages, actions })
{}

export class Started extends DgenServer.Service<Started>()("Started", {
  state: Schema.Int,
  messages: { Record: messages.Record, Count: messages.Count }
}) {}

export const Work = Jobs.make("work", { data: Schema.String, leaseTimeout: "2 seconds" })
export const Tick = Jobs.make("tick", { data: Schema.String })

export const tenant = Tenant.layer(["rewind"])

/** The durable actions that have run. They are recorded outside the store, where a restore cannot undo them. */
export const FinishedActions = Context.Reference("test/FinishedActions", { defaultValue: () => new Set<string>() })

const markDone = (id: string) => Transaction.add(["done", id], 1)

const handlers = {
  Record: (id: string, count: number) => Effect.as(markDone(id), DgenServer.noReply(count + 1)),
  Count: (_: unknown, count: number) => DgenServer.reply(count, count)
}

export const hostLayer = Hosted.layerHost(
  Hosted.behaviour({
    init: Effect.succeed(0),
    handlers: {
      ...handlers,
      Lock: (_, count) => DgenServer.lock(count),
      Act: (id, count) => Effect.as(markDone(id), DgenServer.noReply(count, [Hosted.action("Finish", id)]))
    }
  }),
  { lockTimeout: "3 seconds" }
).pipe(Layer.provide([
  Hosted.layerLocked({
    Lock: (id) =>
      Effect.as(Effect.sleep("500 millis"), DgenServer.update((count: number) => handlers.Record(id, count)))
  }),
  Hosted.layerActions({ Finish: (id) => Effect.map(FinishedActions, (ids) => void ids.add(id)) })
]))

export const start = Started.start(Started.behaviour({ init: Effect.succeed(0), handlers }), { tuid: [0] })

export const workerLayer = Work.layerWorker(
  (job) => Effect.delay(Tenant.transact(Effect.andThen(Work.finish(job), markDone(job.data))), "1 second"),
  { concurrency: 8 }
)

export const cronLayer = Tick.layerCron("tick", { cron: "*/10 * * * * *", data: () => "" })

/** Runs a host, a started server, a worker and a schedule until its process ends. */
export const serve = Effect.andThen(start, Layer.launch(Layer.mergeAll(hostLayer, workerLayer, cronLayer))).pipe(
  Effect.scoped,
  Effect.provide(tenant),
  Effect.retry(retryOnBackendError)
)

export interface Observations {
  /** The acknowledged requests, each with the number of times that the store had gone back before it began. */
  readonly acknowledged: Map<string, number>
  readonly finishedActions: Set<string>
}

export const makeObservations = (): Observations => ({ acknowledged: new Map(), finishedActions: new Set() })

const countRewinds = (world: World) =>
  Effect.map(world.history, (lines) => lines.filter((line) => / the store (goes back|is restored)/.test(line)).length)

const REQUESTS: ReadonlyArray<
  (id: string, tuid: [number]) => Effect.Effect<unknown, unknown, Transaction.Transaction>
> = [
  (id, tuid) => Hosted.castTx("Record", id, { tuid }),
  (id, tuid) => Hosted.castTx("Lock", id, { tuid }),
  (id, tuid) => Effect.andThen(Hosted.castTx("Act", id, { tuid }), Transaction.add(["action", id], 1)),
  (id, tuid) => Hosted.castLaterTx("Record", id, { tuid, delay: "2 seconds" }),
  (id) => Started.castTx("Record", id, { tuid: [0] }),
  (id) => Work.add(id, id)
]

/** Makes requests of all kinds, each followed by a call. */
export const send = (world: World, observed: Observations, sender: string, count: number, delayMillis = 2_000) =>
  Effect.gen(function*() {
    for (let i = 0; i < count; i++) {
      const id = `${sender}-${i}`
      const tuid: [number] = [yield* Random.nextIntBetween(0, 2)]
      const rewinds = yield* countRewinds(world)
      const request = Effect.andThen(REQUESTS[i % REQUESTS.length]!(id, tuid), Transaction.add(["sent", id], 1))
      if (yield* Effect.isSuccess(Tenant.transact(request))) observed.acknowledged.set(id, rewinds)
      const client = yield* Hosted.client({ tuid })
      if (i % 3 === 0) yield* Effect.ignore(client.call("Count", { timeout: "5 seconds" }))
      yield* Effect.sleep((yield* Random.next) * delayMillis)
    }
  }).pipe(Effect.provide(tenant), Effect.retry(retryOnBackendError))

export const readCounts = (kind: string) =>
  Effect.map(
    Tenant.transact(Transaction.getRange([kind])),
    (rows) => new Map(rows.map(({ key, value }) => [key[1] as string, value[0]!]))
  )

const findProblems = Effect.fnUntraced(function*(world: World, observed: Observations, phase: string) {
  const [sent, done, rewinds] = [yield* readCounts("sent"), yield* readCounts("done"), yield* countRewinds(world)]
  const problems: Array<string> = []
  for (const id of new Set([...sent.keys(), ...done.keys()])) {
    if (sent.get(id) !== 1 || done.get(id) !== 1) {
      problems.push(`${id} was sent ${sent.get(id) ?? 0} times and took effect ${done.get(id) ?? 0} times`)
    }
  }
  for (const [id, before] of observed.acknowledged) {
    if (before === rewinds && !sent.has(id)) problems.push(`${id} was lost`)
  }
  for (const id of (yield* readCounts("action")).keys()) {
    if (!observed.finishedActions.has(id)) problems.push(`the action of ${id} did not run`)
  }
  const { items } = yield* Tenant.transact(Tick.list({ limit: 1_000 }))
  const latestTick = Math.max(...items.map(({ id }) => (id as [string, number])[1]))
  if (latestTick < (yield* Clock.currentTimeMillis) - 15_000) problems.push("the schedule has stopped")
  return problems.map((problem) => `${phase}: ${problem}`)
}, Effect.provide(tenant))

/** The time within which all work must be done on a healthy store. It is shorter than every polling interval. */
const CATCH_UP = "14 seconds"

/** Stops the faults and checks the store. Then restores a backup under the idle processes and checks it twice more. */
export const settle = Effect.fnUntraced(function*(world: World, observed: Observations, restore: Effect.Effect<void>) {
  yield* Effect.delay(world.stopFaults, "5 seconds")
  const problems = yield* Effect.delay(findProblems(world, observed, "after the faults"), "90 seconds")
  yield* restore
  problems.push(...yield* Effect.delay(findProblems(world, observed, "after the restore"), CATCH_UP))
  yield* (yield* world.spawn("last sender", send(world, observed, "last", REQUESTS.length, 0))).exit
  problems.push(...yield* Effect.delay(findProblems(world, observed, "after new requests"), CATCH_UP))
  return problems
})
