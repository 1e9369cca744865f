/** Tests running servers whose store goes back to an earlier state, as after a restore or a failover. */
import { assert } from "@effect/vitest"
import { Effect, Schedule } from "effect"
import { controlledProcess } from "../support/commits.ts"
import { backUp, race } from "../support/races.ts"
import { makeBlockingHandler, startLockServer } from "./core/locks/lockServer.ts"
import { startDesk } from "./desk.ts"
import { begin, makeShelf, settle } from "./shelf.ts"

const { host, put, texts } = makeShelf()

/** A failover that loses nothing. */
const failOver = Effect.flatMap(backUp, ({ restore }) => Effect.andThen(restore, settle))

race("a host handles a message at once that a restore has brought back", function*() {
  const { restore } = yield* Effect.andThen(put("a"), backUp)
  yield* Effect.andThen(host(), restore)
  assert.deepStrictEqual(yield* texts, ["a"])
})

race("a host does not wait for a lock of its own that a restore has brought back", function*() {
  const call = yield* begin((yield* host()).call("Work", "a"))
  const { restore } = yield* backUp
  yield* Effect.all([call.outcome, settle, restore])
  assert.deepStrictEqual(yield* Effect.delay(texts, 1_100), ["a"])
})

race("a failover does not repeat a locked handler that is still running", function*() {
  const { go, locked, runs } = yield* makeBlockingHandler
  const server = yield* startLockServer(locked)
  const call = yield* begin(server.call("Work", { item: "a" }))
  yield* Effect.all([failOver, server.cast("Note", { item: "b" }), settle, go, call.outcome])
  assert.deepStrictEqual(runs, ["a 1"])
})

race("a failover does not reset a server again that was started with reset", function*() {
  const { server } = yield* startDesk({ reset: true })
  yield* Effect.andThen(server.call("Ask", "a"), failOver)
  assert.deepStrictEqual(yield* server.call("Ids"), ["a"])
})

for (const consume of [true, false]) {
  race(`a failover does not bring back a server that was killed (consume: ${consume})`, function*() {
    const { server } = yield* startDesk({ consume })
    yield* Effect.scoped(Effect.flatMap(startDesk(), (other) => other.server.kill))
    yield* Effect.andThen(settle, failOver)
    assert.isUndefined(yield* server.state)
  })
}

race("a lock that expires while the store fails does not make its message a dead letter", function*() {
  const { restore } = yield* Effect.scoped(
    Effect.flatMap(host(), (server) => Effect.andThen(begin(server.call("Work", "a")), backUp))
  )
  const other = yield* Effect.andThen(restore, controlledProcess)
  const failure = yield* other.fail("DiskFull", "header")
  yield* Effect.andThen(other.run(host({ deadLetterThreshold: 1, restart: Schedule.spaced(100) })), failure.reached)
  assert.deepStrictEqual(yield* Effect.delay(texts, 3_000), ["a"])
})
