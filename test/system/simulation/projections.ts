/** Workload in which several processes run projections while others emit events, erase servers and reset a projection. */
import { Effect, Layer, Random, Schema } from "effect"
import { Admin, DgenServer, Tenant, Transaction } from "effect-dgen"
import type { World } from "../../../src/testing/Simulation.ts"
import { retryOnBackendError } from "./retry.ts"

class Source extends DgenServer.Service<Source>()("Source", {
  hosted: true,
  state: Schema.Int,
  messages: { Note: DgenServer.cast() },
  events: Schema.String
}) {}

class Erased extends DgenServer.Service<Erased>()("Erased", {
  hosted: true,
  state: Schema.Int,
  messages: {},
  events: Schema.String
}) {}

const ADDRESSES = ["x", "y"]

export interface Observations {
  /** The events that the at-least-once projection has handled, in the order of their first delivery. */
  readonly delivered: Set<string>
}

export const makeObservations = (): Observations => ({ delivered: new Set() })

const tenant = Tenant.layer(["projections"])

const readList = (name: string) => Effect.map(Transaction.get([name]), (bytes) => Buffer.from(bytes ?? []).toString())

const append = (name: string, events: ReadonlyArray<string>) =>
  Effect.flatMap(readList(name), (list) => Transaction.set([name], Buffer.from(list + events.join(""))))

const sleepUpTo = (millis: number) => Effect.flatMap(Random.next, (random) => Effect.sleep(random * millis))

/** Runs the projections, and sometimes shuts them down and starts them again. */
export const project = (observed: Observations, batchSize: number) => {
  const handle = Effect.fnUntraced(function*(batch: ReadonlyArray<DgenServer.ProjectedEvent<string>>) {
    yield* sleepUpTo(1_500)
    if ((yield* Random.next) < 0.2) return yield* Effect.fail("a failure of the handler")
    for (const { event } of batch) observed.delivered.add(event)
  })
  const layer = Layer.mergeAll(
    Erased.layerProjectionTx(
      "mirror",
      (batch) => Effect.forEach(batch, ({ event, tuid }) => append(`${tuid[0]}`, [event])),
      {
        batchSize,
        onDelete: ({ tuid }) => Transaction.clear(tuid)
      }
    ),
    Source.layerProjectionTx("exact", (batch) => append("projected", batch.map(({ event }) => event)), { batchSize }),
    Source.layerProjection("external", handle, { batchSize })
  )
  return Effect.provide(sleepUpTo(60_000), Layer.provide(layer, tenant)).pipe(
    Effect.retry(retryOnBackendError),
    Effect.forever
  )
}

/** Each transaction also appends its events to a list, which therefore has the commit order. */
export const emit = (sender: string, count: number) =>
  Effect.gen(function*() {
    for (let n = 0; n < count; n++) {
      const events = [`${sender}${n};`, `${sender}${n}+;`]
      const emits = Effect.forEach(events, (event, index) => Source.emitTx(event, { tuid: [(n + index) % 3] }))
      yield* Effect.ignore(Tenant.transact(Effect.andThen(emits, append("emitted", events))))
      yield* sleepUpTo(2_000)
    }
  }).pipe(Effect.provide(tenant))

/** Emits to a few addresses, and purges and kills their servers in between. */
export const erase = Effect.gen(function*() {
  for (let n = 0; n < 30; n++) {
    const [tuid, choice] = [[yield* Random.choice(ADDRESSES)], yield* Random.next]
    const server = yield* Erased.client({ tuid })
    yield* Effect.ignore(
      choice < 0.15 ? Erased.purge({ prefix: tuid }) : choice < 0.3 ? server.kill : server.emit(`${n};`)
    )
    yield* sleepUpTo(1_000)
  }
}).pipe(Effect.provide(tenant))

/** Returns a problem unless the mirror of an address equals the log of its current server. */
const checkMirror = Effect.fnUntraced(function*(address: string) {
  const log = (yield* Erased.readEvents({ tuid: [address] })).items.map(({ event }) => event).join("")
  const mirror = yield* readList(address)
  return mirror === log ? [] : [`the mirror of ${address} has ${mirror} instead of ${log}`]
})

export const reset = Effect.andThen(
  sleepUpTo(15_000),
  Tenant.transact(Effect.andThen(Admin.projections.reset("Source", "exact"), Transaction.clear(["projected"])))
).pipe(Effect.provide(tenant), Effect.ignore)

/** Returns the violated invariants. A store that loses commits can have delivered events that it no longer has. */
export const settle = (world: World, observed: Observations) =>
  Effect.gen(function*() {
    yield* world.stopFaults
    yield* Effect.sleep("5 minutes")
    const [emitted, projected] = yield* Tenant.transact(Effect.all([readList("emitted"), readList("projected")]))
    const retained = new Set(emitted.match(/[^;]+;/g))
    const delivered = [...observed.delivered].filter((event) => retained.has(event)).join("")
    return [
      ...(yield* Tenant.transact(Effect.forEach(ADDRESSES, checkMirror))).flat(),
      ...projected === emitted ? [] : [`the transactional projection has ${projected} instead of ${emitted}`],
      ...delivered === emitted ? [] : [`the at-least-once projection has received ${delivered} instead of ${emitted}`]
    ]
  }).pipe(Effect.provide(tenant))
