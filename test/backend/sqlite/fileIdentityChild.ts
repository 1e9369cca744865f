/**
 * A process that commits before and after its parent tampers with the files. Usage: `node fileIdentityChild.ts
 * <filename>`.
 *
 * It writes some keys, notifies its parent, and waits for a signal. Then it writes more keys, sends a `CommitReport`,
 * and waits to be killed.
 */
import { Effect } from "effect"
import type { BackendError } from "../../../src/BackendError.ts"
import { put, range, withDriver, write } from "../../support/driver.ts"
import { keyAt, valueAt, withBackend, writeKeys } from "./support.ts"

const COMMITS_BEFORE = 20
const COMMITS_AFTER = 5

const parentSignal = Effect.callback<void>((resume) => void process.once("message", () => resume(Effect.void)))

const describeError = (error: BackendError) => ({ tag: error.reason._tag, message: error.reason.message })

/** The number of acknowledged commits, and the errors of the failed commits and of the first failed read. */
export interface CommitReport {
  readonly acknowledged: number
  readonly errors: ReadonlyArray<{ readonly tag: string; readonly message: string }>
}

if (process.argv[1]?.endsWith("fileIdentityChild.ts")) {
  await Effect.runPromise(withBackend(process.argv[2]!, (backend) =>
    Effect.gen(function*() {
      yield* writeKeys(backend, 0, COMMITS_BEFORE)
      process.send!("begun")
      yield* parentSignal
      const report = { acknowledged: COMMITS_BEFORE, errors: [] as Array<unknown> }
      for (let i = COMMITS_BEFORE; i < COMMITS_BEFORE + COMMITS_AFTER; i++) {
        const result = yield* Effect.result(write(backend, put(keyAt(i), valueAt(i))))
        if (result._tag === "Success") report.acknowledged++
        else report.errors.push(describeError(result.failure))
      }
      // Reads may still succeed for a short time.
      const read = Effect.flip(Effect.forever(
        Effect.andThen(withDriver(backend, (driver) => range(driver, "k", "l")), Effect.sleep(20))
      ))
      report.errors.push(describeError(yield* read as Effect.Effect<BackendError>))
      process.send!(report)
      process.on("message", () => {})
      return yield* Effect.never
    })))
}
