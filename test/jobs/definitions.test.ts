/**
 * Tests, with a test clock, a job type with several definitions in one process, and jobs that a server's handler
 * changes.
 */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Logger, Option, Schema, type Scope } from "effect"
import { type Backend, DgenServer, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { memoryWithCommitHook } from "../support/driver.ts"
import { idle } from "../support/idle.ts"
import { openLayer, pass } from "./support.ts"

const { transact } = Tenant
const Data = Schema.Struct({ n: Schema.Number })

const timed = (
  title: string,
  test: Effect.Effect<void, unknown, Tenant.Tenant | Scope.Scope>,
  backend: Layer.Layer<Backend.Backend> = MemoryBackend.layer
) =>
  it.effect(title, () =>
    test.pipe(
      Effect.scoped,
      Effect.provide(Tenant.layer(["definitions"]).pipe(Layer.provide(backend))),
      Effect.provide(Logger.layer([]))
    ))

/** Returns a backend that runs `next.hook` once, before the next commit that deletes a key. */
const backendWithHook = () => {
  const next: { hook: Effect.Effect<void> | undefined } = { hook: undefined }
  const backend = memoryWithCommitHook(({ mutations }, commit) => {
    if (!mutations.some(({ op }) => op === "clear")) return commit
    const { hook = Effect.void } = next
    next.hook = undefined
    return Effect.andThen(hook, commit)
  })
  return { backend, next }
}

describe("several definitions of one job type", () => {
  const { backend, next } = backendWithHook()
  timed(
    "a worker without a retention that starts during a cleaner pass does not make the pass remove all finished jobs",
    Effect.gen(function*() {
      const Retained = Jobs.make("kept", { data: Data, retention: "1 hour" })
      const Forever = Jobs.make("kept", { data: Data })
      yield* openLayer(Retained.layerWorker(() => Effect.void))
      yield* transact(Retained.add("old", { n: 0 }))
      yield* pass("59 minutes")
      yield* transact(Effect.forEach([1, 2, 3], (n) => Retained.add(`young ${n}`, { n })))
      yield* idle
      assert.strictEqual((yield* transact(Retained.counts)).finished, 4)
      const context = yield* Effect.context<Tenant.Tenant | Scope.Scope>()
      let hasOpened = false
      next.hook = Effect.suspend(() => {
        hasOpened = true
        return Effect.asVoid(Effect.orDie(Effect.provide(openLayer(Forever.layerWorker(() => Effect.void)), context)))
      })
      for (let i = 0; i < 8; i++) yield* pass("20 seconds")
      assert.isTrue(hasOpened)
      assert.strictEqual((yield* transact(Retained.counts)).finished, 3)
    }),
    backend
  )

  timed(
    "the shorter lease timeout of a newly started worker applies immediately",
    Effect.gen(function*() {
      const Slow = Jobs.make("work", { data: Data, leaseTimeout: "10 hours" })
      const Quick = Jobs.make("work", { data: Data, leaseTimeout: "10 seconds" })
      yield* transact(Slow.add("x", { n: 1 }))
      // The lease owner never sends a heartbeat.
      yield* Slow.accept()
      yield* pass("2 seconds")
      yield* openLayer(Quick.layerWorker(() => Effect.never, { shutdownGrace: 0 }))
      for (let i = 0; i < 4; i++) yield* pass("5 seconds")
      assert.strictEqual((yield* transact(Quick.list())).items[0]!.attempts, 2)
    })
  )
})

class JobRemover extends DgenServer.Service<JobRemover>()("JobRemover", {
  state: Schema.Struct({}),
  messages: { Drop: DgenServer.call({ error: Schema.String }) }
}) {}

describe("a server handler that fails after changing a running job", () => {
  timed(
    "a server handler that removes a running job and then fails leaves the lease intact, so it still expires",
    Effect.gen(function*() {
      const Work = Jobs.make("work", { data: Data, leaseTimeout: "10 seconds" })
      const behaviour = JobRemover.behaviour({
        init: Effect.succeed({}),
        handlers: {
          Drop: () => Effect.andThen(Work.remove("one"), Effect.fail("rejected"))
        }
      })
      const server = yield* JobRemover.start(behaviour, { tuid: ["JobRemover"] })
      yield* transact(Work.add("one", { n: 1 }))
      assert.isTrue(Option.isSome(yield* Work.accept()))
      assert.strictEqual(yield* Effect.flip(server.call("Drop")), "rejected")
      for (let i = 0; i < 6; i++) yield* pass("5 seconds")
      assert.deepInclude(yield* transact(Work.counts), { pending: 1, running: 0, finished: 0, dead: 0 })
    })
  )
})
