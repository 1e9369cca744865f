/**
 * Holds short, overlapping snapshots, so that one is always open. Usage: `node readersChild.ts <filename>`.
 *
 * It answers each message with the longest time for which it has held a snapshot, in milliseconds.
 */
import { DatabaseSync } from "node:sqlite"

const HOLD_MILLIS = 60

const readers = [0, 1].map(() => {
  const db = new DatabaseSync(process.argv[2]!, { readOnly: true, timeout: 1_000 })
  return { begin: db.prepare("BEGIN"), read: db.prepare("SELECT count(*) FROM kv"), end: db.prepare("COMMIT") }
})

let turn = 0
let heldSince = performance.now()
let longestHoldMillis = 0
const next = () => {
  const now = performance.now()
  const reader = readers[turn++ % 2]!
  reader.begin.run()
  reader.read.get()
  if (turn > 1) readers[turn % 2]!.end.run()
  longestHoldMillis = Math.max(longestHoldMillis, performance.now() - heldSince)
  heldSince = now
}
next()
setInterval(next, HOLD_MILLIS)
process.on("message", () => process.send!(Math.max(longestHoldMillis, performance.now() - heldSince)))
process.once("disconnect", () => process.exit())
process.send!("ready")
