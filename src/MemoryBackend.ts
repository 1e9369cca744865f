/**
 * An in-memory backend for tests. It has the same optimistic transactions, limits, watches and errors as the durable
 * backends, and its data is discarded when its scope closes. Two transactions conflict here exactly when they would
 * conflict on FoundationDB.
 *
 * @since 0.1.0
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as Result from "effect/Result"
import { Backend } from "./Backend.ts"
import { make, makeStore } from "./internal/backend/memory/memory.ts"
import { FAULT_RULES, type Faults, withFaults } from "./internal/backend/memory/simulation/faults.ts"
import { SeededRandom } from "./internal/backend/memory/simulation/random.ts"
import { InvalidOption } from "./internal/base/diagnostics/invalidOption.ts"
import { parseExact } from "./internal/base/options/options.ts"

export type { Faults } from "./internal/backend/memory/simulation/faults.ts"

/**
 * Provides an empty in-memory store. Each build of the layer creates a separate store, which is discarded when the
 * layer's scope closes. The layer has no requirements and cannot fail.
 *
 * **Example** (Running a server in a test)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
 *
 * class Names extends DgenServer.Service<Names>()("Names", {
 *   state: Schema.Array(Schema.String),
 *   messages: { Add: DgenServer.call({ payload: { name: Schema.String }, success: Schema.Int }) }
 * }) {}
 *
 * const NamesLive = Names.layer(Names.behaviour({
 *   init: Effect.succeed([]),
 *   handlers: {
 *     Add: ({ name }, names) => DgenServer.reply(names.length + 1, [...names, name])
 *   }
 * }))
 *
 * const program = Effect.gen(function*() {
 *   const names = yield* Names
 *   return [yield* names.call("Add", { name: "Ada" }), yield* names.call("Add", { name: "Joe" }), yield* names.state]
 * })
 *
 * const TestStore = Tenant.layer(["test"]).pipe(Layer.provide(MemoryBackend.layer))
 * await Effect.runPromise(program.pipe(Effect.provide(NamesLive.pipe(Layer.provide(TestStore)))))
 * // => [1, 2, ["Ada", "Joe"]]
 * ```
 *
 * @since 0.1.0
 * @category layers
 */
export const layer: Layer.Layer<Backend> = Layer.effect(Backend, Effect.suspend(() => make(makeStore())))

/**
 * Provides an empty in-memory store that injects faults, for single-process tests. The faults are conflicts, commits
 * with an unknown result, expired snapshots, lost watches, delays and temporary outages. `faults` sets the probability
 * of each. Under a `TestClock`, the same `seed` always produces the same run. An unknown fault or an invalid rate is
 * an `InvalidOption` defect.
 *
 * To simulate several processes and their crashes, use `Simulation` from `effect-dgen/testing`.
 *
 * @since 0.1.0
 * @category layers
 */
export const layerSimulation = (
  options: { readonly seed: number; readonly faults: Faults }
): Layer.Layer<Backend> =>
  Layer.effect(
    Backend,
    Effect.gen(function*() {
      const parsed = parseExact(FAULT_RULES, options.faults)
      if (Result.isFailure(parsed)) return yield* Effect.die(new InvalidOption(parsed.failure))
      const clock = yield* Clock.Clock
      const context = yield* Effect.context<never>()
      const random = new SeededRandom(options.seed)
      return withFaults(yield* make(makeStore()), {
        random,
        faults: options.faults,
        nowMillis: () => clock.currentTimeMillisUnsafe(),
        rewindCount: () => 0,
        clock,
        step: () => Effect.void,
        detach: (effect) => {
          Effect.runForkWith(context)(effect)
        },
        callback: (run) => run()
      }, random.bytes(16))
    })
  )
