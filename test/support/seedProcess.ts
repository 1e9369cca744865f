/** Node.js loads this module first in every process of a test run. It seeds the processes that a test starts. */
import { subscribe } from "node:diagnostics_channel"
import { threadId } from "node:worker_threads"
import { seedMathRandom } from "./seed.ts"

const stream = process.env.EFFECT_DGEN_TEST_STREAM

// Tools such as Vitest name their temporary files at random, and two runs must not choose the same names.
const isTool = process.argv[1]?.includes("node_modules") ?? false

if (stream !== undefined && !isTool) seedMathRandom(`${stream} ${threadId}`)

// Each child gets another stream, because processes that compete rely on different jitter.
subscribe("child_process", () => {
  const current = process.env.EFFECT_DGEN_TEST_STREAM
  if (current !== undefined) process.env.EFFECT_DGEN_TEST_STREAM = String(Number(current) + 1)
})
