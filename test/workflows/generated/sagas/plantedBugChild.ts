/** Loads the library with one planted bug, and prints the first of the gate's seeds that catches it. Prints nothing if none does. */
import { applyPatches } from "../../../support/patches.ts"
import { PLANTED_BUGS } from "./plantedBugs.ts"

const bug = PLANTED_BUGS[Number(process.argv[2])]!

applyPatches([bug])

// Static imports would be loaded before the hook exists.
const { Effect } = await import("effect")
const { GATE_SEEDS, generate } = await import("./program.ts")
const { GATE_CHILD_SEEDS, generateWithChildren } = await import("./children.ts")
const { GATE_CALL_SEEDS, generateWithCalls } = await import("./serverCalls.ts")
const { runSaga } = await import("./run.ts")

const [lastSeed, sagaOf] = ({
  plain: [GATE_SEEDS, generate],
  children: [GATE_CHILD_SEEDS, generateWithChildren],
  calls: [GATE_CALL_SEEDS, generateWithCalls]
} as const)[bug.sagas ?? "plain"]

for (let seed = 1; seed <= lastSeed; seed++) {
  const { violations } = await Effect.runPromise(runSaga(sagaOf(seed)))
  const violation = violations.find((text) => bug.violation.test(text))
  if (violation === undefined) continue
  console.log(`seed ${seed}: ${violation}`)
  break
}
