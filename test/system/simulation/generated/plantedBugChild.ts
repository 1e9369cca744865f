/** Loads the library with one planted bug, and prints the first seed that catches it. Prints nothing if none does. */
import { applyPatches } from "../../../support/patches.ts"
import { PLANTED_BUGS } from "./plantedBugs.ts"

/** Any change of the library can change which seed catches a bug, so the range is many times what a search needs. */
const MAX_SEED = 2_000

const bug = PLANTED_BUGS[Number(process.argv[2])]!

applyPatches([bug])

// Static imports would be loaded before the hook exists.
const { Effect, Logger } = await import("effect")
const { run } = await import("../../../../src/testing/Simulation.ts")
const { generate } = await import("./plan.ts")
const { FAULTS, program } = await import("./program.ts")

for (const seed of [...bug.seeds, ...Array.from({ length: MAX_SEED }, (_, index) => index + 1)]) {
  if (!generate(seed).definitions.some(({ features }) => bug.features.every((name) => features.has(name)))) continue
  const simulation = run({ seed, faults: FAULTS }, program)
  const result = await Effect.runPromise(Effect.provide(Effect.option(simulation), Logger.layer([])))
  const problem = result._tag === "Some" && result.value.value.run.problems.find((text) => bug.problem.test(text))
  if (!problem) continue
  console.log(`seed ${seed}: ${problem}`)
  break
}
