/** Tests that the cache of suspended runs gives way to what their functions hold, and only when the heap is tight. */
import { execFile } from "node:child_process"
import { join } from "node:path"
import { promisify } from "node:util"
import { expect, it } from "vitest"

/** Returns the number of replays of 300 waiting executions, in a process with a heap of 256 MB. */
const countReplays = async (
  ...bytes: [ofFunction: number, ofApplication: number, garbage: number]
): Promise<number> => {
  // With a small young generation, garbage soon reaches the old one.
  const flags = ["--conditions=effect-dgen-source", "--max-old-space-size=256", "--max-semi-space-size=2"]
  const args = [join(import.meta.dirname, "heapProcess.ts"), ...bytes.map(String)]
  return Number((await promisify(execFile)(process.execPath, [...flags, ...args])).stdout)
}

it("waiting executions whose functions hold more than the heap all finish", async () => {
  expect(await countReplays(1_200_000, 0, 0)).toBeGreaterThan(100)
}, 300_000)

it("no execution is replayed while a third of the heap is in use, however much garbage there is", async () => {
  expect(await countReplays(0, 30_000_000, 1_500_000)).toBe(0)
}, 300_000)
