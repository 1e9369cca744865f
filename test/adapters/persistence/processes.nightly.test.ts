/** Kills processes with SIGKILL while they hold an element of a persisted queue. */
import { assert, it } from "@effect/vitest"
import { Effect } from "effect"
import { spawn } from "node:child_process"
import * as path from "node:path"
import { createInterface } from "node:readline"
import { temporaryFolder } from "../../support/temporary.ts"
import { openQueue, stores } from "./mails.ts"

const MAILS = ["a", "b", "c"]
const filename = path.join(temporaryFolder(), "mails.db")

/**
 * Runs one process per mail until each has taken an element, and returns how many did. They are killed
 * together, because a process that starts late could otherwise take the element of one that was killed.
 */
const runUntilKilled = Effect.callback<number>((resume) => {
  const children = MAILS.map(() => spawn(process.execPath, [path.join(import.meta.dirname, "mails.ts"), filename]))
  const killAll = () => children.forEach((child) => child.kill("SIGKILL"))
  let taken = 0
  let running = children.length
  children.forEach((child) => {
    createInterface(child.stdout).on("line", (line) => {
      if (line === "taken") taken++
      if (taken === MAILS.length) killAll()
    })
    child.on("close", () => {
      killAll()
      if (--running === 0) resume(Effect.succeed(taken))
    })
  })
  return Effect.sync(killAll)
})

it.live(
  "the elements of a killed process are delivered again",
  () =>
    Effect.gen(function*() {
      const queue = yield* openQueue
      yield* Effect.forEach(MAILS, (mail) => queue.offer(mail))
      assert.strictEqual(yield* runUntilKilled, MAILS.length)
      const next = queue.take((mail, { attempts }) => Effect.succeed(`${mail} ${attempts}`))
      assert.deepStrictEqual((yield* Effect.replicateEffect(next, MAILS.length)).toSorted(), ["a 2", "b 2", "c 2"])
    }).pipe(Effect.provide(stores(filename)))
)
