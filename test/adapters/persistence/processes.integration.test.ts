/** Kills processes with SIGKILL while they hold an element of a persisted queue and modify a value. */
import { assert, it } from "@effect/vitest"
import { Effect } from "effect"
import { KeyValueStore } from "effect/persistence"
import { spawn } from "node:child_process"
import * as path from "node:path"
import { createInterface } from "node:readline"
import { temporaryFolder } from "../../support/temporary.ts"
import { increment, openQueue, stores } from "./mails.ts"

const MAILS = ["a", "b", "c"]
const INCREMENTS = 40
const filename = path.join(temporaryFolder(), "mails.db")

/**
 * Runs one process per mail until each has reported `INCREMENTS` counts, and returns all the counts. They are killed
 * together, because a process that starts late could otherwise take the element of one that was killed.
 */
const runUntilKilled = Effect.callback<ReadonlyArray<string>>((resume) => {
  const children = MAILS.map(() => spawn(process.execPath, [path.join(import.meta.dirname, "mails.ts"), filename]))
  const killAll = () => children.forEach((child) => child.kill("SIGKILL"))
  const counts = children.map((): Array<string> => [])
  let running = children.length
  children.forEach((child, index) => {
    createInterface(child.stdout).on("line", (line) => {
      if (/^\d+$/.test(line)) counts[index]!.push(line)
      if (counts.every(({ length }) => length >= INCREMENTS)) killAll()
    })
    child.on("close", () => {
      killAll()
      if (--running === 0) resume(Effect.succeed(counts.flat()))
    })
  })
  return Effect.sync(killAll)
})

it.live(
  "the elements of a killed process are delivered again, and modify loses no update of the other processes",
  () =>
    Effect.gen(function*() {
      const queue = yield* openQueue
      yield* (yield* KeyValueStore.KeyValueStore).set("count", "0")
      yield* Effect.forEach(MAILS, (mail) => queue.offer(mail))
      const counts = yield* runUntilKilled
      assert.isAtLeast(counts.length, MAILS.length * INCREMENTS)
      assert.strictEqual(new Set(counts).size, counts.length)
      assert.isAbove(Number(yield* increment), Math.max(...counts.map(Number)))
      const next = queue.take((mail, { attempts }) => Effect.succeed(`${mail} ${attempts}`))
      assert.deepStrictEqual((yield* Effect.replicateEffect(next, MAILS.length)).toSorted(), ["a 2", "b 2", "c 2"])
    }).pipe(Effect.provide(stores(filename)))
)
