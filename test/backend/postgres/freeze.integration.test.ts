/** A suspended machine: its monotonic clock stands still, its wall clock jumps, and its connections are dropped silently. */
import { assert, it } from "@effect/vitest"
import { Effect, Fiber } from "effect"
import { afterEach, vi } from "vitest"
import { get, put, withDriver, write } from "../../support/driver.ts"
import { idle } from "../../support/idle.ts"
import { NIGHTLY } from "../../support/tier.ts"
import { untilTrue } from "../../support/until.ts"
import { scopedProxy } from "./proxy.ts"
import { backends, COMMIT_QUERY, freshSchema, server } from "./support.ts"

afterEach(() => void vi.restoreAllMocks())

const freeze = () => {
  const { now } = Date
  vi.spyOn(Date, "now").mockImplementation(() => now() + 35_000)
}

const open = Effect.gen(function*() {
  const proxy = yield* scopedProxy(server)
  const [backend] = yield* backends(1, freshSchema(), proxy.url)
  return { proxy, read: withDriver(backend!, (driver) => get(driver, "a")), commit: write(backend!, put("a", "1")) }
})

it.live("the first attempt after a freeze succeeds although the idle connections were dropped", () =>
  Effect.gen(function*() {
    const { commit, proxy, read } = yield* open
    yield* commit
    proxy.silence("existing")
    freeze()
    assert.strictEqual(yield* read, "1")
  }))

it.live("a connection that has survived a freeze is used again", () =>
  Effect.gen(function*() {
    const { proxy, read } = yield* open
    yield* read
    // The read returns its connection after its result. The comparison of the clocks would otherwise find it still in use.
    yield* idle
    let opened = 0
    proxy.onConnection(() => opened++)
    freeze()
    yield* read
    assert.strictEqual(opened, 0)
  }))

it.live(
  "a commit that was in flight during a freeze gets a short time limit, and its result is unknown",
  () =>
    Effect.gen(function*() {
      const { commit, proxy, read } = yield* open
      yield* read
      for (const connection of proxy.connections()) {
        connection.onData("requests", (chunk) => {
          if (!COMMIT_QUERY.test(String(chunk))) return
          proxy.silence("existing")
          freeze()
        })
      }
      assert.match((yield* Effect.flip(commit)).message, /CommitUnknown.*within 1 second/)
      yield* commit
    }),
  NIGHTLY
)

it.live("a connection that was being opened during a freeze is opened again", () =>
  Effect.gen(function*() {
    const { proxy, read } = yield* open
    let opened = 0
    proxy.onConnection(() => opened++)
    proxy.silence("all")
    const reading = yield* Effect.forkChild(read)
    yield* untilTrue(() => opened > 0)
    proxy.resume("new")
    freeze()
    assert.isUndefined(yield* Fiber.join(reading))
  }))
