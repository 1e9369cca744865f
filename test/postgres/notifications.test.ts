// @module-tag slow
/** How often a layer looks for commits of others, and tells of its own, on a clock that the test moves. */
import { afterEach, assert, beforeEach, describe, it, vi } from "vitest"
import { CommitNotifier } from "../../src/internal/backend/postgres/notifier.ts"
import type { Pool } from "../../src/internal/backend/postgres/pool.ts"
import { WatchRegistry } from "../../src/internal/backend/postgres/watches.ts"
import { bytes } from "../support/driver.ts"

beforeEach(() => void vi.useFakeTimers())
afterEach(() => void vi.useRealTimers())

describe("a layer", () => {
  for (const [isListening, polls] of [[true, 3], [false, 240]] as const) {
    it(`that waits and ${isListening ? "hears" : "is deaf"} looks ${polls} times in its first minute`, async () => {
      const readChanges = vi.fn<ConstructorParameters<typeof WatchRegistry>[0]["readChanges"]>(() =>
        Promise.resolve({ newestVersion: 0n, isComplete: true, events: [] })
      )
      const registry = new WatchRegistry({ readChanges, subscribe: () => {}, isListening: () => isListening })
      registry.arm({ key: bytes("a"), fire: () => {}, fail: () => {}, onCancel: undefined }, 0n)
      await vi.advanceTimersByTimeAsync(60_000)
      assert.lengthOf(readChanges.mock.calls, polls)
    })
  }

  it("notifies of its first commit at once, and of the commits that follow within 3 ms together", async () => {
    let notifications = 0
    const connection = { queryColumn: () => Promise.resolve(notifications++) }
    const pool = { acquire: () => Promise.resolve({ connection, preamble: "" }), release: () => {} }
    const notifier = new CommitNotifier(pool as unknown as Pool)
    const counts: Array<number> = []
    for (const millis of [0, 1, 2, 10, 0]) {
      notifier.notify(0n, 1n)
      await vi.advanceTimersByTimeAsync(millis)
      counts.push(notifications)
    }
    assert.deepStrictEqual(counts, [1, 1, 2, 3, 4])
  })
})
