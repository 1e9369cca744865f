/**
 * Runs a generated application on a store of limited capacity, while its hosts and senders also send a spike of calls.
 * These go to another tenant, which the model need not know, and share the limits of each process with the application.
 */
import { Effect, Fiber, Layer, Random, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import type { World } from "../../../../src/testing/Simulation.ts"
import { LimitedStore } from "../limitedStore.ts"
import { retryOnBackendError } from "../retry.ts"
import { offer, outcomeOf } from "../traffic.ts"
import { program } from "./program.ts"

class Crowd extends DgenServer.Service<Crowd>()("Crowd", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call() }
}) {}

const layerHost = Crowd.layerHost(
  Crowd.behaviour({ init: Effect.succeed(0), handlers: { Add: (_, count) => DgenServer.reply(undefined, count + 1) } })
)

/** The calls per second of each process, by phase. */
const RATES = { before: 1, spike: 250, recovery: 10, normal: 10 }

/** The time by which every plan has ended its deployment and its restores. */
const PLAN_MILLIS = 20_000

export const programWithSpike = Effect.fnUntraced(function*(world: World) {
  const store = new LimitedStore(3_000)
  const servers = 10 ** (yield* Random.nextIntBetween(0, 4))
  const outcomes = {
    before: new Set<string>(),
    spike: new Set<string>(),
    recovery: new Set<string>(),
    normal: new Set<string>()
  }
  let phase: keyof typeof RATES | undefined = "before"
  const enter = (next: typeof phase, afterMillis: number) => Effect.delay(Effect.sync(() => phase = next), afterMillis)

  const call = Effect.fnUntraced(function*(seen: Set<string>) {
    const client = yield* Crowd.client({ tuid: [yield* Random.nextIntBetween(1, servers)] })
    seen.add(outcomeOf(yield* Effect.exit(client.call("Add"))))
  })
  const send = Effect.gen(function*() {
    const scope = yield* Effect.scope
    for (let current = phase; current !== undefined; current = phase) {
      yield* Effect.asVoid(offer(RATES[current], 1, () => Effect.forkIn(call(outcomes[current!]), scope)))
    }
    // A call that is still unanswered must get the time to fail.
    yield* Effect.sleep("6 seconds")
  })
  const crowd = (name: string) =>
    !/^(host|sender) \d/.test(name) ? Effect.void : Effect.scoped(send).pipe(
      Effect.provide(Layer.provideMerge(name.startsWith("host") ? layerHost : Layer.empty, Tenant.layer(["crowd"]))),
      Effect.retry(retryOnBackendError)
    )

  yield* Effect.forkChild(
    Effect.andThen(enter("spike", yield* Random.nextIntBetween(0, 5_000)), enter("recovery", 8_000))
  )
  const plan = yield* Effect.forkChild(Effect.sleep(PLAN_MILLIS))
  const result = yield* program({
    ...world,
    spawn: (name, body, options) =>
      world.spawn(name, store.provide(Effect.andThen(Effect.forkScoped(crowd(name)), body)), options),
    stopFaults: Effect.all([
      world.stopFaults,
      Fiber.join(plan),
      enter("normal", 10_000),
      enter(undefined, 2_000),
      Effect.sleep("7 seconds")
    ], { discard: true })
  })
  yield* world.record(`the outcomes of the spike to ${servers} servers: ${[...outcomes.spike].join(", ")}`)
  const normal = [...outcomes.normal].join(", ")
  if (normal !== "answered") result.run.problems.push(`the outcomes of the calls after the spike: ${normal || "none"}`)
  return result
})
