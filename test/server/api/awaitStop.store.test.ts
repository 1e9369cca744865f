/** Tests that the owner of a started server learns that its handle has stopped, and why. */
import { assert, describe } from "@effect/vitest"
import { Effect, Exit, Fiber, Schedule, Schema, Scope } from "effect"
import { DgenServer } from "effect-dgen"
import { idle } from "../../support/idle.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { inTenant, makeTests, otherTenantLayer } from "../support.ts"

class Door extends DgenServer.Service<Door>()("Door", {
  state: Schema.Int,
  messages: { Crash: DgenServer.cast(), Stop: DgenServer.cast(), Terminate: DgenServer.cast() }
}) {}

const behaviour = Door.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Crash: () => Effect.die("a bug"),
    Stop: (_, n) => DgenServer.stop("closing time", n),
    Terminate: () => DgenServer.noReply(DgenServer.terminate)
  }
})

const start = Door.start(behaviour, { tuid: ["door"], restart: Schedule.recurs(1) })

const ENDS: ReadonlyArray<
  readonly [string, (door: Effect.Success<typeof start>) => Effect.Effect<unknown, unknown, any>, string, RegExp]
> = [
  ["its restart schedule ends", (door) => door.cast("Crash"), "ServerStopped", /restart schedule is exhausted/],
  ["a handler stops it", (door) => door.cast("Stop"), "ServerStopped", /closing time/],
  ["its owner stops it", (door) => door.stop("maintenance"), "ServerStopped", /maintenance/],
  ["a handler terminates it", (door) => door.cast("Terminate"), "ServerKilled", /deleted/],
  ["its owner kills it", (door) => door.kill, "ServerKilled", /deleted/],
  [
    "another process kills it",
    () => Effect.flatMap(otherTenantLayer, (other) => Effect.flatMap(inTenant(other)(start), ({ kill }) => kill)),
    "ServerKilled",
    /deleted/
  ]
]

storeSuite((name, backend) => {
  const test = makeTests(backend, "awaitStop")

  describe(`${name}: awaitStop`, () => {
    for (const [title, end, tag, text] of ENDS) {
      test(
        `awaitStop waits until ${title}, and then always gives that reason`,
        Effect.gen(function*() {
          const door = yield* start
          const monitor = yield* Effect.forkChild(door.awaitStop)
          yield* idle
          assert.isUndefined(monitor.pollUnsafe())
          yield* end(door)
          const first = yield* Fiber.join(monitor)
          yield* door.stop("too late")
          for (const reason of [first, yield* door.awaitStop]) {
            assert.strictEqual(reason._tag, tag)
            assert.match(reason.message, text)
          }
        })
      )
    }

    for (const consume of [true, false]) {
      test(
        `awaitStop ends when the tenant layer of an idle handle closes (consume: ${consume})`,
        Effect.gen(function*() {
          const scope = yield* Scope.fork(yield* Scope.Scope)
          const other = yield* Scope.provide(otherTenantLayer, scope)
          const door = yield* inTenant(other)(Door.start(behaviour, { tuid: ["door"], consume }))
          yield* Effect.andThen(idle, Scope.close(scope, Exit.void))
          assert.include((yield* door.awaitStop).message, "the tenant layer or the store was closed")
        })
      )
    }

    test(
      "awaitStop ends when a handler terminates the server of a handle that has no consumer",
      Effect.gen(function*() {
        const door = yield* Door.start(behaviour, { tuid: ["door"], consume: false })
        yield* door.priorityCast("Terminate")
        assert.strictEqual((yield* Effect.timeout(door.awaitStop, "1 minute"))._tag, "ServerKilled")
      })
    )

    test(
      "awaitStop ends when the scope of the server closes",
      Effect.gen(function*() {
        const door = yield* Effect.scoped(start)
        assert.deepInclude(yield* door.awaitStop, { _tag: "ServerStopped", reason: "the server's scope closed" })
      })
    )
  })
})
