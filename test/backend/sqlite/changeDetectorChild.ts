/**
 * Arms one watch, then writes a key for each index that its parent sends. Usage: `node changeDetectorChild.ts
 * <filename>`.
 */
import { Effect } from "effect"
import * as fs from "node:fs"
import { bytes, commit, put, withDriver, write } from "../../support/driver.ts"
import { keyAt, withBackend } from "./support.ts"

const filename = process.argv[2]!

/** A process that watches the WAL looks for the commit for at least 127 ms after a write, and then relies on its timer. */
const SLOW_COMMIT_MILLIS = 100

await Effect.runPromise(withBackend(filename, (backend) =>
  Effect.gen(function*() {
    const watch = { key: bytes("never"), fire: () => {}, fail: () => {}, onCancel: undefined }
    yield* withDriver(backend, (driver) => commit(driver, [], { watches: [watch] }))
    process.on("message", async (i) => {
      const start = performance.now()
      await Effect.runPromise(write(backend, put(keyAt(Number(i)), "1")))
      // The parent may have disabled its timer, so a commit that stalled needs another event on the WAL.
      if (performance.now() - start > SLOW_COMMIT_MILLIS) fs.utimesSync(`${filename}-wal`, new Date(), new Date())
    })
    process.once("disconnect", () => process.exit())
    process.send!("ready")
    return yield* Effect.never
  })))
