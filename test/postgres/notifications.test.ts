// @module-tag slow
/** How often a layer polls for external commits and sends notifications of its own, under fake timers. */
import { afterEach, assert, beforeEach, describe, it, vi } from "vitest"
import { CommitNotifier } from "../../src/internal/backend/postgres/notifier.ts"
import type { Pool } from "../../src/internal/backend/postgres/pool.ts"
import { WatchRegistry } from "../../src/internal/backend/postgres/watches.ts"
import { bytes } from "../support/driver.ts"

beforeEach(() => void vi.useFakeTimers())
afterEach(() => void vi.useRealTimers())

describe("PostgreSQL polling and notifications", () => {
  for (const [isListening, polls] of [[true, 3], [false, 240]] as const) {
    it(`a layer that has a watch and ${isListening ? "is listening" : "is not listening"} polls ${polls} times in its first minute`, async () => {
      const readChanges = vi.fn<ConstructorParameters<typeof WatchRegistry>[0]["readChanges"]>(() =>
        Promise.resolve({ newestVersion: 0n, isComplete: true, events: [] })
      )
      const registry = new WatchRegistry({ readChanges, subscribe: () => {}, isListening: () => isListening })
      registry.arm({ key: bytes("a"), fire: () => {}, fail: () => {}, onCancel: undefined }, 0n)
      await vi.advanceTimersByTimeAsync(60_000)
      assert.lengthOf(readChanges.mock.calls, polls)
    })
  }

  it("a layer notifies of its first commit immediately, and coalesces the commits within the next 3 ms", async () => {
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
