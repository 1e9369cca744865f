import { assert, it } from "@effect/vitest"
import { execFile } from "node:child_process"
import { join } from "node:path"
import { promisify } from "node:util"

const CASES = [["transactions", 5_000], ["casts", 5_000], ["large casts", 200]] as const

it.each(CASES)("a flood of %s is rejected before it fills a heap of 128 MB", async (kind, minAnswered) => {
  const flags = ["--conditions=effect-dgen-source", "--max-old-space-size=128"]
  const program = join(import.meta.dirname, "floodChild.ts")
  const { stdout } = await promisify(execFile)(process.execPath, [...flags, program, kind])
  const { answered, reason } = JSON.parse(stdout)
  assert.strictEqual(reason, "TooManyRequests")
  assert.isAbove(answered, minAnswered)
})
