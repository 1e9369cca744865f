/**
 * Runs generated workflows with a fault at each commit, and compares them with a model (rules W9 to W13).
 * `SEEDS=500` runs more seeds.
 */
import { assert, describe, it } from "@effect/vitest"
import { Array, Effect } from "effect"
import { seeds } from "../../support/seed.ts"
import { byTier } from "../../support/tier.ts"
import { findProblems } from "./check.ts"
import { format, generate, generateDeploy, leaf, nodesOf, type Program, sequence, TICK_MILLIS } from "./program.ts"
import { type Fault, observe, type Scenario } from "./run.ts"

const FULL_TIER_SEEDS = 24
const SEEDS = seeds(byTier({ quick: 2, full: FULL_TIER_SEEDS }))

/** Runs a scenario, asserts that it has no problems, and returns the number of its commits. */
const verify = Effect.fnUntraced(function*(scenario: Scenario) {
  const observation = yield* observe(scenario)
  const problems = findProblems(scenario, observation)
  const { deployed, program, ...rest } = scenario
  if (problems.length === 0) return observation.commits
  return assert.fail([
    problems.join("; "),
    `program: ${format(program.root)}`,
    ...deployed ? [`deployed: ${format(deployed.root)}`] : [],
    `scenario: ${JSON.stringify({ ...rest, interrupt: program.interrupt })}`,
    `results: ${JSON.stringify([...observation.results])}`,
    `journal: ${observation.journal.map(({ is, name, process }) => `${process} ${is} ${name}`).join(", ")}`
  ].join("\n"))
})

/** Returns a fault for each commit. The kinds take turns, and so do a short downtime and one that outlasts all timers. */
const faultsOf = (seed: number, commits: number, kinds: ReadonlyArray<Fault["kind"]>) =>
  Array.makeBy(commits, (index): Fault => ({
    kind: kinds[(seed + index) % kinds.length]!,
    commit: index + 1,
    downMillis: TICK_MILLIS * (Math.floor((seed + index) / kinds.length) % 2 === 0 ? 1 : 16)
  }))

const verifyAllCommits = Effect.fnUntraced(function*(program: Program, seed: number) {
  const cached = yield* verify({ program, evicts: false })
  const evicted = yield* verify({ program, evicts: true })
  assert.isAtLeast(Math.min(cached, evicted), 2)
  for (const fault of faultsOf(seed, evicted, ["crash before"])) yield* verify({ program, evicts: true, fault })
  for (const fault of faultsOf(seed, cached, ["crash after", "shutdown after", "outage before"])) {
    yield* verify({ program, evicts: false, fault })
  }
})

const book = (name: string, ticks: number) => leaf("activity", name, ticks * TICK_MILLIS, false, "activityTx")
const refusal = leaf("signal", "refusal", 12 * TICK_MILLIS, true)

/** Combinations that few seeds generate. */
const RARE: Record<string, Program> = {
  "a failure after a named race with compensations": {
    root: sequence(
      {
        kind: "namedRace",
        name: "race",
        parts: [sequence(book("hotel", 1), book("flight", 3)), book("car", 2), book("first", 0), book("second", 0)]
      },
      refusal
    )
  },
  "an interrupt during two activities": {
    root: sequence({ kind: "all", parts: [book("hotel", 2), book("car", 3)] }, refusal),
    interrupt: { atMillis: 1.5 * TICK_MILLIS, isUnsafe: false }
  }
}

describe("generated workflows", () => {
  for (const [name, program] of Object.entries(RARE)) {
    it.live(`${name} ends like some run without a crash, whichever commit loses its run`, () =>
      verifyAllCommits(program, 0))
  }

  it("the fixed seeds of the full tier use every construct, and both kinds of interrupt and of compensation", () => {
    const programs = Array.range(1, FULL_TIER_SEEDS).map(generate)
    const nodes = programs.flatMap(({ root }) => nodesOf(root))
    const leaves = ["activity", "activityTx", "retry", "queue", "child", "sleep", "namedSleep", "signal", "fail"]
    const composites = ["sequence", "all", "catch", "fork", "forkJoin", "race", "raceFirst", "namedRace", "timeout"]
    assert.sameMembers(Array.dedupe(nodes.map(({ kind }) => kind)), [...leaves, ...composites])
    assert.includeMembers(programs.map(({ interrupt }) => interrupt?.isUnsafe), [true, false])
    assert.includeMembers(nodes.map((node) => "undo" in node && node.undo), ["activity", "activityTx"])
  })

  for (const seed of SEEDS) {
    it.live(`a workflow that loses its run at any commit ends like some run without a crash (seed ${seed})`, () =>
      verifyAllCommits(generate(seed), seed))

    const { after, before, change } = generateDeploy(seed)
    it.live(`a deploy at any commit that ${change} a step stops or continues, as the check predicts (seed ${seed})`, () =>
      Effect.gen(function*() {
        const scenario = { program: before, evicts: seed % 2 === 0 }
        for (const fault of faultsOf(seed, yield* verify(scenario), ["crash before", "shutdown after"])) {
          yield* verify({ ...scenario, deployed: after, fault })
        }
      }))
  }
})
