/** Checks the time limits of a real process on a real store. The bounds allow for a loaded machine. */
import { assert } from "@effect/vitest"
import { Effect, type Scope } from "effect"
import { spawn } from "node:child_process"
import * as path from "node:path"
import { GRACE_MILLIS, TIMEOUT_MILLIS } from "./outage.ts"
import { untilTrue } from "./until.ts"

/** Runs `outageChild.ts` on `store`, and makes the store unavailable with `startOutage`. */
export const assertEndsDuringOutage = Effect.fnUntraced(
  function*(store: string, root: string, startOutage: Effect.Effect<unknown, never, Scope.Scope>) {
    const child = yield* Effect.acquireRelease(
      Effect.sync(() =>
        spawn(process.execPath, [path.join(import.meta.dirname, "outageChild.ts"), store, root], {
          stdio: ["pipe", "pipe", "inherit"]
        })
      ),
      (child) => Effect.sync(() => child.kill("SIGKILL"))
    )
    let output = ""
    child.stdout.on("data", (chunk) => output += chunk)
    yield* untilTrue(() => output === "ready\n")
    yield* startOutage
    child.stdin.end()
    yield* untilTrue(() => output !== "ready\n")
    const [operationMillis, closeMillis] = output.split(/\s/).slice(1).map(Number)
    assert.isBelow(operationMillis!, TIMEOUT_MILLIS + 4_000)
    assert.isBelow(closeMillis!, GRACE_MILLIS + 8_000)
    yield* Effect.timeout(untilTrue(() => child.exitCode !== null), "5 seconds")
    assert.strictEqual(child.exitCode, 0)
  }
)
