/** Real time ends a shutdown only under a clock that can stand still. */
import { assert, it } from "@effect/vitest"
import { Effect, Latch, Logger, Schema } from "effect"
import { Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { Simulation } from "effect-dgen/testing"
import { withClockOffset } from "../../support/setClock.ts"
import { onSlowMachine } from "../../support/slowMachine.ts"
import { withVirtualTime } from "../../support/virtualTime.ts"

const Work = Jobs.make("work", { data: Schema.Null })

/** Stops a worker whose job needs half of the grace period, and returns whether the job has completed. */
const stopWorker = (graceMillis: number) =>
  Effect.gen(function*() {
    const [started, completed] = [yield* Latch.make(), yield* Latch.make()]
    // The many steps make a simulation yield to the event loop, where real timers fire.
    const steps = Effect.replicateEffect(Effect.sleep(1), graceMillis / 2)
    const handler = () => Effect.all([started.open, steps, completed.open], { discard: true })
    yield* Tenant.transact(Work.add(1, null))
    yield* Effect.provide(started.await, Work.layerWorker(handler, { shutdownGrace: graceMillis }))
    return completed.isOpen()
  }).pipe(Effect.provide([Tenant.layer(["app"]), Logger.layer([])]))

const onMemory = Effect.provide(MemoryBackend.layer)

for (const isWrapped of [false, true]) {
  const clock = isWrapped ? "a wrapped clock" : "its own clock"
  const stop = (graceMillis: number) =>
    isWrapped ? withClockOffset({ aheadMillis: 1_000 }, stopWorker(graceMillis)) : stopWorker(graceMillis)

  it.live(`a slow machine does not shorten a grace period in a simulation with ${clock}`, () =>
    Simulation.run({ seed: 1 }, () => stop(10_000)).pipe(
      onSlowMachine,
      Effect.map(({ value }) => assert.isTrue(value))
    ))

  it.live(`a slow machine does not shorten a grace period in virtual time with ${clock}`, () =>
    withVirtualTime(onMemory(stop(20))).pipe(onSlowMachine, Effect.map(assert.isTrue)))

  it.effect(`a grace period ends in a test with ${clock} whose TestClock stands still`, () =>
    Effect.map(onMemory(stop(20)), assert.isFalse))
}
