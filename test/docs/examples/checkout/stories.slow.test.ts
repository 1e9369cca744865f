/** Plays each story of the checkout example in virtual time, and in a simulation with crashes. */
import { describe, it } from "@effect/vitest"
import { seeds } from "../../../support/seed.ts"
import { NIGHTLY } from "../../../support/tier.ts"
import { playInSimulation, playInVirtualTime } from "./processes.ts"
import { crashStories, stories } from "./stories.ts"

/** A simulation takes a few seconds, so the gate runs only one story in this many. */
const GATE_SAMPLE = 20

describe("in virtual time", () => {
  for (const [title, story] of stories) it.live(title, () => playInVirtualTime(story))
})

describe.each(seeds(1))("with crashes, seed %i", (seed) => {
  for (const [index, [title, story]] of [...stories, ...Object.entries(crashStories)].entries()) {
    it.live(title, () => playInSimulation(story, seed * 1_000 + index), index % GATE_SAMPLE === 0 ? {} : NIGHTLY)
  }
})
