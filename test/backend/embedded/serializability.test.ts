/** Interleaves transactions, flushes and the commits of other processes, and compares the results with a serial run. */
import { assert } from "@effect/vitest"
import { Effect, Exit } from "effect"
import type { Backend } from "effect-dgen"
import type { SeededRandom } from "../../../src/internal/backend/memory/simulation/random.ts"
import { between, bytes, commit, get, point, range, text } from "../../support/driver.ts"
import { itFrozen } from "../../support/frozenTime.ts"
import { append, applyAll, randomOperations, type Rows, select } from "../../support/mapStore.ts"
import { makeRandom, seed } from "../../support/seed.ts"
import { byTier } from "../../support/tier.ts"
import { MANY_ROWS, SharedFile } from "./sharedFile.ts"

/** Returns the number of transactions that have committed writes. */
const runHistory = (random: SeededRandom, initial: Rows) => {
  const draw = randomOperations(random, "abcde")
  const file = new SharedFile(initial)
  /** The rows after each durable commit. */
  const states = [initial]
  let commits = 0
  const unfired = new Set<{ readonly key: string; readonly value: string | undefined }>()
  const paused: Array<() => void> = []
  const pause = Effect.callback<void>((resume) => void paused.push(() => resume(Effect.void)))

  const transaction = Effect.fnUntraced(function*(driver: Backend.DriverTransaction) {
    yield* pause
    const [start, key] = [states.length - 1, draw.key()]
    const value = yield* get(driver, key)
    const [reads, checks] = [[point(key)], [(rows: Rows) => rows.get(key) === value]]
    for (const read of draw.some(0, 2, draw.read)) {
      const found = yield* Effect.andThen(pause, range(driver, ...read))
      reads.push(between(read[0], read[1]))
      checks.push((rows) => select(rows, ...read).join() === found.join())
    }
    yield* pause
    const mutations = [...draw.some(0, 2, draw.mutation), ...random.chance(0.2) ? [append("d", "x")] : []]
    const watched = { key, value }
    const watch = { key: bytes(key), fire: () => unfired.delete(watched), fail: () => {}, onCancel: undefined }
    unfired.add(watched)
    const stamp = yield* Effect.onError(
      commit(driver, mutations, { reads, watches: [watch] }),
      () => Effect.sync(watch.fire)
    )
    // A writer has read the latest state, and a reader any state since its start.
    const candidates = states.slice(mutations.length > 0 ? -1 : start)
    assert.isTrue(candidates.some((rows) => checks.every((holds) => holds(rows))), "the reads fit no state")
    if (mutations.length === 0) return
    states.push(applyAll(states.at(-1)!, mutations, text(stamp)))
    commits++
    watched.value = states.at(-1)!.get(key)
  }, (run, driver) => Effect.ensuring(Effect.ignore(run), Effect.sync(() => driver.close())))

  const fibers = draw.some(6, 8, () => Effect.runFork(transaction(file.begin())))
  while (paused.length > 0 || file.store.pending.length > 0) {
    if (random.chance(0.1)) {
      file.commitExternally(draw.mutation())
      states.push(file.rows)
    } else if (random.chance(0.01)) file.failFlush()
    else if (random.chance(0.08) || paused.length === 0) {
      file.flush()
      assert.strictEqual(select(file.rows, "a", "z").join(), select(states.at(-1)!, "a", "z").join())
    } else paused.splice(-random.between(1, 2), 1)[0]!()
  }
  for (const fiber of fibers) Effect.runSync(fiber.pollUnsafe() ?? Exit.die("a transaction never ends"))
  file.store.pollExternal()
  for (const { key, value } of unfired) assert.strictEqual(file.rows.get(key), value, "a watch has missed a change")
  return commits
}

for (const [size, rows, count] of [["small", new Map(), 75], ["large", MANY_ROWS, 25]] as const) {
  itFrozen(`transactions on a shared file with ${size} ranges are serializable (seed ${seed})`, function*() {
    const streams = Array(byTier({ quick: count, full: 40 * count })).keys()
    const commits = yield* Effect.forEach(streams, (stream) => Effect.sync(() => runHistory(makeRandom(stream), rows)))
    assert.isAbove(commits.filter(Boolean).length, commits.length / 2, "most histories must contain a commit")
  })
}
