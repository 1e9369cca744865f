/**
 * Workload for `changes`. Servers are incremented and killed while other processes subscribe to them.
 *
 * 1. A subscriber sees only states that were stored, and never goes backwards unless the store does.
 * 2. A new subscriber starts no earlier than the last call that its process has had acknowledged.
 * 3. In the end, and again after a restore, every subscriber has the stored state.
 */
import { Effect, Layer, Option, Random, Schema, Stream } from "effect"
import { Backend, DgenServer, Tenant, Transaction } from "effect-dgen"
import type { World } from "../../../src/testing/Simulation.ts"
import { retryOnBackendError } from "./retry.ts"

/** The state is the latest value of a counter that outlives the server, so it grows across incarnations too. */
class Gauge extends DgenServer.Service<Gauge>()("Gauge", {
  hosted: true,
  state: Schema.Int,
  messages: { Next: DgenServer.call({ success: Schema.Int }) }
}) {}

const readCounter = Effect.map(Transaction.get(["counter"]), (bytes) => bytes?.[0] ?? 0)

const hostLayer = Gauge.layerHost(Gauge.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Next: Effect.fnUntraced(function*() {
      const next = 1 + (yield* readCounter)
      yield* Transaction.set(["counter"], Uint8Array.of(next))
      yield* Transaction.set(["stored", next], Uint8Array.of())
      return DgenServer.reply(next, next)
    })
  }
}))

const SERVERS = [0, 1, 2, 3]

const gauge = (n: number) => Gauge.client({ tuid: [n] })

export interface Observations {
  /** The states that each subscription has emitted, by process and server. */
  readonly emitted: Map<string, { readonly server: number; readonly states: Array<number | undefined> }>
  readonly problems: Array<string>
}

export const makeObservations = (): Observations => ({ emitted: new Map(), problems: [] })

/** The tenant. With an odd seed, the backend has so few watches that servers share them and some are polled. */
const tenantOf = ({ seed }: World) =>
  Layer.provide(
    Tenant.layer(["live"]),
    Layer.effect(
      Backend.Backend,
      Effect.map(Backend.Backend, (backend) => ({ ...backend, maxWatches: seed % 2 === 1 ? 4 : undefined }))
    )
  )

const asProcess = (world: World) => <A, E>(program: Effect.Effect<A, E, Tenant.Tenant>) =>
  program.pipe(Effect.provide(tenantOf(world)), Effect.retry(retryOnBackendError))

export const serve = (world: World) => asProcess(world)(Layer.launch(hostLayer))

const haveRewound = (world: World) =>
  Effect.map(world.history, (lines) => lines.some((line) => / the store (goes back|is restored)/.test(line)))

/** Follows every server until the process ends. A failure of a stream is a problem. */
const subscribe = (observed: Observations, name: string) =>
  Effect.forEach(
    SERVERS,
    Effect.fnUntraced(function*(server) {
      const states: Array<number | undefined> = []
      observed.emitted.set(`${name} of server ${server}`, { server, states })
      const exit = yield* Effect.result(
        Stream.runForEach((yield* gauge(server)).changes, (state) => Effect.sync(() => states.push(state)))
      )
      observed.problems.push(`${name} of server ${server} ended with ${exit}`)
    }),
    { concurrency: "unbounded" }
  )

export const watch = (world: World, observed: Observations, name: string) => asProcess(world)(subscribe(observed, name))

/** Calls and kills servers, and subscribes after each call (invariant 2). Its lasting subscriptions can lag. */
export const send = (world: World, observed: Observations, count: number) =>
  asProcess(world)(Effect.gen(function*() {
    for (const server of SERVERS) yield* Effect.forkChild(Stream.runDrain((yield* gauge(server)).changes))
    for (let i = 0; i < count; i++) {
      const client = yield* gauge(yield* Random.nextIntBetween(0, SERVERS.length - 1))
      const reply = yield* Effect.option(client.call("Next"))
      const first = Option.getOrUndefined(yield* Stream.runHead(client.changes))
      // A kill with an unknown result can still be applied later.
      if (Option.isSome(reply) && first !== undefined && first < reply.value && !(yield* haveRewound(world))) {
        observed.problems.push(`a subscriber started from ${first} after the reply ${reply.value}`)
      }
      if ((yield* Random.next) < 0.2) yield* Effect.ignore(client.kill)
      yield* Effect.sleep((yield* Random.next) * 1_000)
    }
  }))

const checkLatest = Effect.fnUntraced(function*(observed: Observations, phase: string) {
  for (const [name, { server, states }] of observed.emitted) {
    const stored = yield* (yield* gauge(server)).state
    if (states.length === 0 || states.at(-1) !== stored) {
      observed.problems.push(`${phase}: ${name} has emitted [${states}], but the state is ${stored}`)
    }
  }
})

/** Stops the faults and checks the subscribers. Then restores a backup and checks them again. */
export const settle = (world: World, observed: Observations, restore: Effect.Effect<void>) =>
  Effect.gen(function*() {
    yield* Effect.andThen(world.stopFaults, Effect.sleep("90 seconds"))
    yield* checkLatest(observed, "after the faults")
    const stored = new Set((yield* Tenant.transact(Transaction.getRange(["stored"]))).map(({ key }) => key[1]))
    for (const [name, { states }] of (yield* haveRewound(world)) ? [] : observed.emitted) {
      const values = states.filter((state) => state !== undefined)
      if (values.some((value, index) => !stored.has(value) || value <= (values[index - 1] ?? 0))) {
        observed.problems.push(`${name} has emitted [${states}], and the stored states are [${[...stored]}]`)
      }
    }
    yield* Effect.andThen(restore, Effect.sleep("40 seconds"))
    yield* checkLatest(observed, "after the restore")
    return observed.problems
  }).pipe(Effect.provide(tenantOf(world)))
