/** Runs each simulation scenario with a few seeds. `npm run simulate` runs many more. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Logger, Schema } from "effect"
import { DgenServer, Tenant, Transaction } from "effect-dgen"
import { spawnSync } from "node:child_process"
import { join } from "node:path"
import { run } from "../../../src/testing/Simulation.ts"
import { seeds } from "../../support/seed.ts"
import { onSlowMachine } from "../../support/slowMachine.ts"
import { byTier, NIGHTLY } from "../../support/tier.ts"
import { scenarios } from "./scenarios.ts"

const SEEDS = byTier({ quick: 1, full: 5 })

/** A run of the job queue's scenarios generates only some of its operations, so the gate needs several. */
const QUEUE_SEEDS = 5

const quiet = Effect.provide(Logger.layer([]))

/**
 * Seeds that once exposed bugs: fractional clocks, a merge that lost a count, a lost notification, an outage during
 * start, a commit that arrived late, and a worker that polled without pause for a suspected poison job.
 */
const regressionSeeds = [
  ["jobs-steady", 3],
  ["continuations", 17],
  ["call-timeouts", 9],
  ["call-timeouts", 16],
  ["call-timeouts", 19],
  ["generated", 18],
  ["journal-no-crashes", 2],
  ["poison-no-crashes", 3211]
] as const

describe("regression seeds", NIGHTLY, () => {
  for (const [name, seed] of regressionSeeds) {
    it.live(`scenario ${name} passes with regression seed ${seed}`, () =>
      Effect.gen(function*() {
        const { history, problems } = yield* scenarios.find((scenario) => scenario.name === name)!.run(seed)
        assert.deepStrictEqual(problems, [], history.join("\n"))
      }).pipe(quiet))
  }
})

it.live("a simulated slow read does not make the reading handler count as impure", () => {
  class Reader extends DgenServer.Service<Reader>()("Reader", {
    state: Schema.Int,
    messages: { Read: DgenServer.call() }
  }) {}
  const behaviour = Reader.behaviour({
    init: Effect.succeed(0),
    handlers: { Read: (_, n) => Effect.as(Transaction.get(["key"]), DgenServer.reply(undefined, n)) }
  })
  const program = Effect.flatMap(Reader.start(behaviour, { tuid: [1] }), (reader) => reader.call("Read"))
  return run(
    { seed: 1, faults: { slowRead: 1 } },
    (world) =>
      world.spawn("reader", Effect.provide(Effect.scoped(program), Tenant.layer(["slow"]))).pipe(
        Effect.flatMap(({ exit }) => Effect.flatten(exit))
      )
  ).pipe(quiet)
})

for (const scenario of scenarios) {
  // A variant, such as "journal-no-crashes", runs the program of another scenario with other faults or options.
  const isVariant = scenarios.some(({ name }) => scenario.name.startsWith(`${name}-`))
  describe(`simulation scenario ${scenario.name}`, isVariant ? NIGHTLY : {}, () => {
    for (const seed of seeds(scenario.name.startsWith("queue-") ? QUEUE_SEEDS : SEEDS)) {
      it.live(`nothing is lost and nothing happens twice under simulated faults (seed ${seed})`, () =>
        Effect.gen(function*() {
          const { history, problems } = yield* scenario.run(seed)
          assert.deepStrictEqual(problems, [], history.join("\n"))
        }).pipe(quiet))
    }

    it.live("a simulation produces the same history for the same seed", () =>
      Effect.gen(function*() {
        assert.deepStrictEqual(yield* scenario.run(7), yield* onSlowMachine(scenario.run(7)))
      }).pipe(quiet), NIGHTLY)
  })
}

it("npm run simulate refuses a misspelt scenario, instead of passing without a run", () => {
  const args = ["--conditions=effect-dgen-source", join(import.meta.dirname, "main.ts"), "--scenario", "jornal"]
  const { status, stderr } = spawnSync(process.execPath, args, { encoding: "utf8" })
  assert.strictEqual(status, 2)
  assert.match(stderr, /no scenario "jornal"\. Choose one of: .*journal/)
})
