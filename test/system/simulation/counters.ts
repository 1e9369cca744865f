/** Hosted counters in a simulation without faults, for tests of host behaviour over minutes. */
import { it } from "@effect/vitest"
import { Effect, Layer, Logger, Schema, type Scope } from "effect"
import { Backend, DgenServer, Tenant, Tuple } from "effect-dgen"
import { run, type World } from "../../../src/testing/Simulation.ts"

export class Counter extends DgenServer.Service<Counter>()("Counter", {
  state: Schema.Int,
  hosted: true,
  messages: {
    Increment: DgenServer.cast(),
    Count: DgenServer.call({ success: Schema.Int }),
    Stop: DgenServer.call(),
    /** Takes the lock if its payload is true. */
    Wait: DgenServer.call({ payload: Schema.Boolean, locks: true })
  }
}) {}

const behaviour = Counter.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Increment: (_, state) => DgenServer.noReply(state + 1),
    Count: (_, state) => DgenServer.reply(state + 1, state + 1),
    Stop: (_, state) => DgenServer.stop("stop requested", state + 1),
    Wait: (locks, state) => locks ? DgenServer.lock(state) : DgenServer.reply(undefined, state)
  }
})

export const tenant = Tenant.layer(["counters"])

/** Returns a host layer whose locked handler runs `wait`. */
export const hostLayer = (options: DgenServer.HostOptions = {}, wait: Effect.Effect<void> = Effect.void) =>
  Counter.layerHost(behaviour, { lockTimeout: "1 hour", ...options }).pipe(
    Layer.provide(Counter.layerLocked({ Wait: (_, state) => Effect.as(wait, DgenServer.reply(undefined, state)) }))
  )

/** The program of a host process. */
export const host = Layer.launch(hostLayer()).pipe(Effect.provide(tenant))

export const makeTuid = (index: number) => ["counter", index]

/** Creates clients for `length` consecutive servers. */
export const makeClients = (length: number, from = 0) =>
  Effect.all(Array.from({ length }, (_, index) => Counter.client({ tuid: makeTuid(from + index) })))

/** Counts the tenant's keys that contain `part`. */
export const countKeys = Effect.fnUntraced(function*(part: Tuple.Tuple) {
  const backend = yield* Backend.Backend
  const { begin, end } = Tuple.range([], yield* backend.directory.open(["counters"]))
  const driver = yield* backend.begin
  const rows = yield* driver.getRange(begin, end, { limit: 1_000_000, reverse: false })
  driver.close()
  const packed = Buffer.from(Tuple.pack(part))
  return rows.filter(({ key }) => Buffer.from(key).includes(packed)).length
})

/** Defines a test that runs in the tenant, in a simulation without faults. */
export const test = (
  title: string,
  program: (world: World) => Effect.Effect<void, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>,
  options: { readonly tags?: Array<string> } = {}
) =>
  it.live(title, () =>
    run({ seed: 1 }, (world) => Effect.provide(Effect.scoped(program(world)), tenant)).pipe(
      Effect.provide(Logger.layer([]))
    ), options)
