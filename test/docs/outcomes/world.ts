/** Runs a row of a table of outcomes in the simulator, in which time is virtual and a process can crash. */
import { it } from "@effect/vitest"
import { Effect, Layer, Logger } from "effect"
import { Tenant } from "effect-dgen"
import { Simulation } from "effect-dgen/testing"
import { seed } from "../../support/seed.ts"

const Store = Tenant.layer(["outcomes"])

/** Starts a process that runs a layer until the test ends or kills it. */
type Start = (layer: Layer.Layer<never, unknown, Tenant.Tenant>) => Effect.Effect<Simulation.Process>

type Steps = (start: Start) => Generator<Effect.Effect<unknown, unknown, Tenant.Tenant>, void>

/** Defines a test with an empty store. Its steps run in a process of their own, which has no handlers. */
export const simulated = (title: string, steps: Steps): void =>
  it.live(title, () =>
    Simulation.run({ seed }, (world) => {
      const start: Start = (layer) => world.spawn("process", Layer.launch(Layer.provide(layer, Store)))
      return Effect.provide(Effect.gen(() => steps(start)), Store)
    }).pipe(Effect.provide(Logger.layer([]))))
