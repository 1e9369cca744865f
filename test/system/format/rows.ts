/** Writes the rows of both scenarios with a fixed clock and a fixed process id, and loads rows into a store. */
import { Effect, Layer, Logger, Random } from "effect"
import { Backend, Tenant } from "effect-dgen"
import { Simulation } from "effect-dgen/testing"
import { idGeneratorOf } from "../../../src/internal/base/encoding/identity.ts"
import { between, put, withDriver, write } from "../../support/driver.ts"
import * as Crashes from "./crashes.ts"
import * as Dump from "./dump.ts"
import * as Scenario from "./scenario.ts"

/** New ids are arbitrary, and only what is derived from them is part of the format. These are easy to find in a row. */
const useReadableIds = (processId: Uint8Array): void => {
  const generator = idGeneratorOf(processId)
  let count = 0
  generator.toId = (unique) => unique
  generator.nextId = () => Dump.PROCESS_ID.toString("hex", 0, 10) + (count++).toString(16).padStart(12, "0")
}

/** Runs on virtual time and without jitter, so that the stored times do not depend on other transactions. */
const simulate = <A, E>(program: Effect.Effect<A, E, Backend.Backend>) =>
  Simulation.run(
    { seed: 1 },
    Effect.fnUntraced(function*() {
      const backend = { ...yield* Backend.Backend, processId: Uint8Array.from(Dump.PROCESS_ID) }
      useReadableIds(backend.processId)
      yield* backend.advanceVersion!(BigInt(Dump.FIRST_VERSION))
      return yield* program.pipe(
        Effect.provideService(Backend.Backend, backend),
        Effect.provideService(Random.Random, { nextDoubleUnsafe: () => 0.5, nextIntUnsafe: () => 0 })
      )
    })
  ).pipe(Effect.map(({ value }) => value), Effect.provide(Logger.layer([])))

const readAll = Effect.flatMap(
  Backend.Backend,
  (backend) =>
    withDriver(
      backend,
      (driver) => driver.getRange(Uint8Array.of(0), Uint8Array.of(0xff), { limit: 10_000, reverse: false })
    )
)

export const runningRows = simulate(
  Effect.andThen(Scenario.scenario, readAll).pipe(
    Effect.scoped,
    Effect.provide(Layer.fresh(Tenant.layer(Scenario.PATH)))
  )
)

export const crashedRows = simulate(Effect.andThen(Crashes.scenario, readAll))

/** The last commit of each directory has one row, which keeps the newest rows of a store's logs short. */
export const load = Effect.fnUntraced(function*(dumps: ReadonlyArray<string>) {
  const backend = yield* Backend.Backend
  yield* backend.advanceVersion!(BigInt(Dump.FIRST_VERSION * 2))
  // The directory table is last in a dump, and must be written first.
  for (const rows of dumps.flatMap((dump) => [...Dump.byDirectory(Dump.parse(dump)).values()].reverse())) {
    const sets = rows.map((row) => ({ op: "set" as const, ...row }))
    yield* Effect.andThen(write(backend, ...sets), write(backend, sets[0]!))
  }
})

/** Clears 600 rows, for which SQLite records a range tombstone, and writes a row into that range. */
export const clearManyRows = Effect.gen(function*() {
  const backend = yield* Backend.Backend
  yield* write(backend, ...Array.from({ length: 600 }, (_, n) => put(`a${n}`, "")))
  yield* write(backend, { op: "clearRange", ...between("a", "b") }, put("az", "staged"))
})
