/** Two stores on one file, as two processes have them. */
import { assert, it } from "@effect/vitest"
import { Effect } from "effect"
import * as path from "node:path"
import { commit, get, outcome, point, put, withDriver, write } from "../../support/driver.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { armWatch, read } from "../../support/timeline.ts"
import { untilTrue } from "../../support/until.ts"
import { openConnection } from "./support.ts"

const folder = temporaryFolder()

const openTwice = (name: string) => openConnection(path.join(folder, name)).pipe((open) => Effect.all([open, open]))

it.effect("of two pending commits on different connections that have read and written a key, one conflicts", () =>
  Effect.gen(function*() {
    const backends = yield* openTwice("conflict.db")
    const outcomes = yield* Effect.forEach(
      backends,
      (backend, index) =>
        withDriver(backend, (driver) =>
          Effect.andThen(
            get(driver, "owner"),
            outcome(commit(driver, [put("owner", `${index}`)], { reads: [point("owner")] }))
          )),
      { concurrency: 2 }
    )
    assert.sameMembers(outcomes, ["success", "Conflict"])
    for (const backend of backends) assert.strictEqual(yield* read(backend, "owner"), `${outcomes.indexOf("success")}`)
  }))

it.effect("a commit fires the watch of another connection, and leaves the snapshots of its own unchanged", () =>
  Effect.gen(function*() {
    const [writer, watcher] = yield* openTwice("watch.db")
    const hasFired = yield* armWatch(watcher, "a")
    const [, , seen] = yield* withDriver(
      writer,
      (driver) => Effect.all([get(driver, "b"), write(writer, put("a", "1")), get(driver, "a")])
    )
    assert.isUndefined(seen)
    yield* untilTrue(hasFired)
  }))
