/** Tests which subscriptions a full budget or a shutdown ends, on sockets whose progress the test controls. */
import { assert } from "@effect/vitest"
import { Context, Effect, Fiber, Layer, Pull, type Scope } from "effect"
import type { Tenant } from "effect-dgen"
import { HttpServerRequest } from "effect/http/HttpServerRequest"
import { Writable } from "node:stream"
import { Exposed } from "../../../src/internal/adapters/proxy/definition/options.ts"
import { CurrentShutdown, withShutdownSignal } from "../../../src/internal/adapters/proxy/server/shutdown.ts"
import { subscribe } from "../../../src/internal/adapters/proxy/server/subscriptions.ts"
import { idle } from "../../support/idle.ts"
import { itVirtual } from "../../support/itVirtual.ts"
import { Room, Rooms, Rpcs } from "./rooms.ts"

const BATCH_BYTES = 100_000

/** Subscribes and pulls one batch, which uses the whole budget. */
const pullBatch = Effect.gen(function*() {
  const exposure = Context.getUnsafe(Rpcs.requests.get("Room.textChanges")!.annotations, Exposed)
  const pull = yield* subscribe(
    {
      service: Room as never,
      tenant: yield* Effect.context<Tenant.Tenant>(),
      openSubscriptions: new Map()
    },
    { ...exposure, limits: { ...exposure.limits, maxSubscriptionBytes: BATCH_BYTES } },
    { address: "a", headers: {} } as never,
    () => Effect.succeed(() => Effect.succeed({ elements: [{ json: "x".repeat(BATCH_BYTES) }] }))
  )
  return yield* Pull.catchDone(Effect.as(pull, "batch"), () => Effect.succeed("end"))
})

/** Returns the socket of a client that holds the budget. A write to it never completes. */
const holdBudget = Effect.gen(function*() {
  const socket = Object.assign(new Writable({ write: () => {} }), { bytesWritten: 0, _handle: { bytesWritten: 0 } })
  yield* Effect.scoped(Effect.andThen(pullBatch, Effect.never)).pipe(
    Effect.provideService(HttpServerRequest, { source: { socket } } as never),
    Effect.forkScoped
  )
  yield* Effect.addFinalizer(() => Effect.sync(() => socket.destroy()))
  return yield* Effect.as(idle, socket)
})

const test = (title: string, body: Effect.Effect<void, unknown, Tenant.Tenant | Scope.Scope>) =>
  itVirtual(title, () => Effect.provide(Effect.scoped(Effect.timeout(body, "20 seconds")), Rooms))

const CLIENTS = {
  "keeps a client that has received its batch": { batch: "sent", bytesPerSecond: 0, isKept: true },
  "keeps a slow client while it reads": { batch: "buffered", bytesPerSecond: 100_000, isKept: true },
  "disconnects a client that barely reads": { batch: "buffered", bytesPerSecond: 100, isKept: false },
  "disconnects a client that reads only other responses": { batch: "unwritten", bytesPerSecond: 100_000, isKept: false }
}

for (const [behaviour, { batch, bytesPerSecond, isKept }] of Object.entries(CLIENTS)) {
  test(
    `a full budget ${behaviour}, and then serves the next one`,
    Effect.gen(function*() {
      const socket = yield* holdBudget
      if (batch !== "unwritten") socket.bytesWritten += BATCH_BYTES
      if (batch === "buffered") socket.write("batch")
      const next = yield* Effect.forkChild(pullBatch)
      for (let second = 0; second < 5; second++) {
        socket._handle.bytesWritten += bytesPerSecond
        yield* Effect.sleep("1 second")
      }
      assert.strictEqual(socket.destroyed, !isKept)
      assert.strictEqual(yield* Fiber.join(next), "batch")
    })
  )
}

test(
  "a subscription that opens after the shutdown has begun ends without a batch",
  Effect.gen(function*() {
    const server = withShutdownSignal(Layer.effect(CurrentShutdown, CurrentShutdown))
    const closed = yield* Effect.scoped(Layer.build(server))
    assert.strictEqual(yield* Effect.provideContext(pullBatch, closed), "end")
  })
)
