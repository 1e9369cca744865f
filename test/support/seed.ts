/**
 * The seed of a test run. Without the variable `SEED` it is fixed, `SEED=random` draws one and prints it, and
 * `SEED=4711` replays a run. `vitest.config.ts` loads this module first, so all workers and their children get one seed.
 */
// oxlint-disable-next-line no-restricted-imports
import { hash, randomInt } from "node:crypto"
import { SeededRandom } from "../../src/internal/backend/memory/simulation/random.ts"

const FIXED_SEED = 1
const MAX_DRAWN_SEED = 1_000_000

if (process.env.SEED === "random") {
  process.env.SEED = String(randomInt(1, MAX_DRAWN_SEED))
  console.log(`Replay this run with SEED=${process.env.SEED}`)
}

const readVariable = (name: string): number | undefined => {
  const text = process.env[name]
  if (text === undefined || text === "") return undefined
  if (!/^[1-9]\d*$/.test(text)) throw new Error(`${name} must be a positive integer, but is "${text}".`)
  return Number(text)
}

export const seed = readVariable("SEED") ?? FIXED_SEED

/** Returns consecutive seeds that start with `seed`. The variable `SEEDS` replaces `count`, for a longer search. */
export const seeds = (count: number): Array<number> =>
  Array.from({ length: readVariable("SEEDS") ?? count }, (_, index) => seed + index)

/** Returns a generator that depends only on the seed and on `stream`. */
export const makeRandom = (stream = 0): SeededRandom => new SeededRandom(seed, stream)

/**
 * Makes `Math.random` depend only on the seed and on `name`. Effect's default `Random` draws from it, and so do property
 * tests, the conformance suite and the library's jitter. `seedProcess.ts` continues the stream in child processes.
 */
export const seedMathRandom = (name: string): void => {
  const stream = hash("sha256", name, "buffer").readUInt32BE()
  const random = makeRandom(stream)
  // oxlint-disable-next-line no-restricted-properties
  Math.random = () => random.next()
  process.env.EFFECT_DGEN_TEST_STREAM = String(stream)
}
