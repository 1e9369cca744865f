/**
 * Arms one watch, then writes a key for each index that its parent sends. Usage: `node changeDetectorChild.ts
 * <filename>`.
 */
import { Effect } from "effect"
import { bytes, commit, put, withDriver, write } from "../support/driver.ts"
import { keyAt, withBackend } from "./support.ts"

await Effect.runPromise(withBackend(process.argv[2]!, (backend) =>
  Effect.gen(function*() {
    const watch = { key: bytes("never"), fire: () => {}, fail: () => {}, onCancel: undefined }
    yield* withDriver(backend, (driver) => commit(driver, [], { watches: [watch] }))
    process.on("message", (i) => void Effect.runPromise(write(backend, put(keyAt(Number(i)), "1"))))
    process.once("disconnect", () => process.exit())
    process.send!("ready")
    return yield* Effect.never
  })))
