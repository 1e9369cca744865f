/** Checks that a sender that is interrupted between any two operations leaks nothing and blocks no other sender. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { Backend, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { afterEach, vi } from "vitest"
import { LinkedList } from "../../src/internal/base/collections/linkedList.ts"
import { ActivationTable } from "../../src/internal/server/hosting/activationTable.ts"
import { PendingReplies } from "../../src/internal/store/messaging/pendingReplies.ts"
import { interruptAtEveryStep } from "../support/interrupting.ts"

const Ids = Schema.Array(Schema.Int)

const parts = {
  state: Ids,
  messages: {
    Ask: DgenServer.call({ payload: Schema.Int, success: Ids }),
    Append: DgenServer.cast({ payload: Schema.Int })
  }
}

class Started extends DgenServer.Service<Started>()("Started", parts) {}
class Hosted extends DgenServer.Service<Hosted>()("Hosted", { ...parts, hosted: true }) {}

const recording = {
  init: Effect.succeed([]),
  handlers: {
    Ask: (id: number, ids: typeof Ids.Type) => DgenServer.reply(ids, [...ids, id]),
    Append: (id: number, ids: typeof Ids.Type) => DgenServer.noReply([...ids, id])
  }
}

const tuid = ["notes"]

const host = Layer.build(Hosted.layerHost(Hosted.behaviour(recording)))

const senders = {
  "a handle": Started.start(Started.behaviour(recording), { tuid }),
  "a handle with batching": Started.start(Started.behaviour(recording), { tuid, consumeK: 10 }),
  "a client in the host's process": Effect.andThen(host, Hosted.client({ tuid })),
  "the host's own client": Effect.flatMap(host, (context) => Effect.provide(Hosted.hosted({ tuid }), context))
}

/** A backend whose commit results can be unknown, so that transactions write commit markers. */
const store = Layer.provide(
  Layer.effect(
    Backend.Backend,
    Effect.map(Backend.Backend, (memory) => ({ ...memory, commitCanBeUnknown: true, isRemote: true }))
  ),
  MemoryBackend.layer
)

/** Spies on `method`. Returns the live set of its results whose `releaseMethod` has not been called. */
const trackUnreleased = (prototype: any, method: string, releaseMethod: string): ReadonlySet<unknown> => {
  const unreleased = new Set()
  const acquire = prototype[method]
  vi.spyOn(prototype, method).mockImplementation(function(this: unknown, ...args) {
    const resource = acquire.apply(this, args)
    unreleased.add(resource)
    return { ...resource, [releaseMethod]: () => unreleased.delete(resource) && resource[releaseMethod]() }
  })
  return unreleased
}

afterEach(() => void vi.restoreAllMocks())

describe("interruption at every step", () => {
  for (const [sender, make] of Object.entries(senders)) {
    for (const kind of ["cast", "call"]) {
      it.live(`an interrupted ${kind} through ${sender} takes effect at most once and does not block later messages`, () =>
        Effect.gen(function*() {
          const calls = trackUnreleased(PendingReplies.prototype, "register", "unregister")
          const pins = trackUnreleased(ActivationTable.prototype, "pin", "release")
          const appendSpy = vi.spyOn(LinkedList.prototype, "append")
          const server = yield* make
          let sent = 0
          const cast = Effect.suspend(() => server.cast("Append", ++sent))
          const call = Effect.suspend(() => server.call("Ask", ++sent, { timeout: "1 hour" }))
          yield* interruptAtEveryStep(kind === "cast" ? cast : call, (operations) =>
            Effect.gen(function*() {
              assert.deepStrictEqual([calls.size, pins.size], [0, 0], `after ${operations} operations`)
              yield* cast
              assert.include(yield* call, sent - 1)
            }))
          const ids = yield* call
          assert.deepStrictEqual(ids, [...new Set(ids)])
          // No listener for the handle's shutdown remains.
          const lists = new Set(appendSpy.mock.contexts as Array<LinkedList<unknown>>)
          assert.isEmpty([...lists].filter(({ first }) => typeof first === "function"))
        }).pipe(Effect.scoped, Effect.provide(Layer.provide(Tenant.layer(["interruptions"]), store))))
    }
  }
})
