/** Tests that ended work dies in V8's scavenges, and is not moved to the old generation (decision 13). */
import { assert, it } from "@effect/vitest"
import { execFile } from "node:child_process"
import { join } from "node:path"
import { promisify } from "node:util"
import { fastestFolder } from "../../support/fastestFolder.ts"
import { temporaryFolder } from "../../support/temporary.ts"

const folder = temporaryFolder(fastestFolder())

/**
 * V8 would otherwise decide by chance to allocate some objects in the old generation, which changes the result tenfold.
 * With a young generation of a fixed size, the number of scavenges does not depend on the machine.
 */
const FLAGS = [
  "--no-allocation-site-pretenuring",
  "--min-semi-space-size=16",
  "--max-semi-space-size=16",
  "--expose-gc"
]

/** Each limit is over three times what is promoted, and at most about half of what would be if the ended work were kept. */
const LOADS = [
  { load: "call", count: 3_000, maxBytes: 700 },
  { load: "request", count: 1_500, maxBytes: 800 },
  { load: "job", count: 1_500, maxBytes: 2_500 },
  { load: "workflow", count: 400, maxBytes: 13_000 }
]

it.each(LOADS)("a $load that has ended leaves at most $maxBytes bytes", async ({ count, load, maxBytes }) => {
  const program = [join(import.meta.dirname, "promotionProcess.ts"), load, `${count}`, join(folder, `${load}.db`)]
  const { stdout } = await promisify(execFile)(process.execPath, [
    "--conditions=effect-dgen-source",
    ...FLAGS,
    ...program
  ])
  const { promotedBytes, scavenges } = JSON.parse(stdout)
  // An object is promoted in the second scavenge that it survives.
  assert.isAtLeast(scavenges, 3)
  assert.isAtMost(promotedBytes, maxBytes)
}, 300_000)
