/** What becomes of messages whose handlers crash (rules R3, R12, R13). */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Fiber, Redacted, Schedule, Schema } from "effect"
import { DgenQueue, Tenant } from "effect-dgen"
import { storeSuite } from "../store.ts"
import { submitMessages, FailureServer, type Run, startFailureServer } from "./failureServer.ts"
import * as DgenServer from "./hostable.ts"
import { otherTenantLayer, failureOf, fastRestart, inTenant, captureLogs, serverKeys, interceptedTenant, makeTests, touches, until } from "./support.ts"

const deadLetters = Effect.map(Tenant.transact(DgenQueue.peekDeadLetters(FailureServer.queue())), (page) => page.items)

/** The log of the state in the store. */
const readLog = Effect.map(Effect.flatMap(FailureServer.client(), (client) => client.state), (state) => state?.log ?? [])

storeSuite((name, backend) => {
  const live = makeTests(backend, "failures")

  describe(`${name}: crashes`, () => {
    live(
      "in the middle of a batch: what is in front is handled, what is behind waits",
      Effect.gen(function*() {
        let isBroken = true
        const runs: Array<Run> = []
        const server = yield* startFailureServer({ consume: false })
        yield* server.castAll(submitMessages("a", "b", ["poison", "broken"], "c", "d"))
        yield* startFailureServer({ consumeK: 10 }, runs, () => isBroken)
        yield* until(readLog, (log) => log.length === 2)
        yield* until(Effect.sync(() => runs.at(-1)!.attempt), (attempt) => attempt > 5)
        assert.deepStrictEqual(yield* readLog, ["a", "b"])
        assert.strictEqual(yield* server.queueLength, 3)
        isBroken = false
        assert.deepStrictEqual(yield* until(readLog, (log) => log.length === 5), ["a", "b", "poison", "c", "d"])
        // it ran alone after its first crash
        const after = runs.slice(runs.findIndex(({ item }) => item === "poison") + 1)
        assert.deepStrictEqual(after.filter(({ item }) => item === "a" || item === "b").length, 2)
        assert.isTrue(runs.every(({ attempt, item }) => item === "poison" || attempt === 1))
      })
    )
    live.startedOnly("a process hosts a definition only once")(
      "are counted in the store: another start sees them",
      Effect.gen(function*() {
        const runs: Array<Run> = []
        const first = yield* startFailureServer({ restart: Schedule.recurs(1) }, runs)
        const call = yield* Effect.forkChild(
          Effect.flatMap(
            FailureServer.client(),
            (client) => client.call("Ask", { item: "a", does: "crash 2" }, { timeout: "20 seconds" })
          )
        )
        yield* until(Effect.sync(() => runs.length), (length) => length === 2)
        assert.strictEqual((yield* Effect.flip(first.call("Log")))._tag, "ServerStopped")
        assert.deepStrictEqual(runs, [{ item: "a", attempt: 1 }, { item: "a", attempt: 2 }])
        yield* Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(startFailureServer({}, runs)))
        assert.strictEqual(yield* Fiber.join(call), 3)
        assert.deepStrictEqual(runs.map(({ attempt }) => attempt), [1, 2, 3])
      })
    )
    live(
      "of two consumers on one message count once",
      Effect.gen(function*() {
        const runs: Array<Run> = []
        const { items } = yield* serverKeys(["FailureServer"])
        const both = yield* Deferred.make<void>()
        let recordingAttempts = 0
        // each counts the attempt that it saw; both commits are let go when both are there
        const hooks = {
          before: ({ mutations }: { readonly mutations: ReadonlyArray<any> }) =>
            mutations.some((mutation) => mutation.op === "set" && touches(items)(mutation)) && recordingAttempts < 2
              ? Effect.suspend(() => {
                if (++recordingAttempts === 2) Deferred.doneUnsafe(both, Effect.void)
                return Deferred.await(both)
              })
              : Effect.void
        }
        const one = yield* Effect.flatMap(interceptedTenant(hooks), (tenant) => inTenant(tenant)(startFailureServer({}, runs)))
        yield* Effect.flatMap(interceptedTenant(hooks), (tenant) => inTenant(tenant)(startFailureServer({}, runs)))
        yield* one.castAll(submitMessages(["a", "crash 1"]))
        yield* until(readLog, (log) => log.length === 1)
        assert.strictEqual(recordingAttempts, 2)
        const attempts = runs.map(({ attempt }) => attempt).sort()
        assert.deepStrictEqual(attempts.slice(0, 3), [1, 1, 2])
        assert.notInclude(attempts, 3)
      })
    )
    live.startedOnly("a process hosts a definition only once")(
      "that are counted late, when others have counted more, take nothing back",
      Effect.gen(function*() {
        const runs: Array<Run> = []
        const { items } = yield* serverKeys(["FailureServer"])
        const begun = yield* Deferred.make<void>()
        const go = yield* Deferred.make<void>()
        const slowTenant = yield* interceptedTenant({
          before: ({ mutations }) =>
            mutations.some((mutation) => mutation.op === "set" && touches(items)(mutation))
              ? Effect.andThen(Deferred.succeed(begun, undefined), Deferred.await(go))
              : Effect.void
        })
        const one = yield* inTenant(slowTenant)(startFailureServer({}, runs))
        yield* one.castAll(submitMessages(["a", "crash 2"]))
        yield* Deferred.await(begun)
        const two = yield* startFailureServer({ restart: Schedule.recurs(1), consumeK: 2 }, runs)
        yield* until(Effect.sync(() => runs.length), (length) => length === 3)
        assert.strictEqual((yield* Effect.flip(two.call("Log")))._tag, "ServerStopped")
        yield* Deferred.succeed(go, undefined)
        yield* until(readLog, (log) => log.includes("a"))
        assert.deepStrictEqual(runs.filter(({ item }) => item === "a").map(({ attempt }) => attempt), [1, 1, 2, 3])
      })
    )
    live(
      "are retried for ever by default",
      Effect.gen(function*() {
        const runs: Array<Run> = []
        const server = yield* startFailureServer({}, runs)
        yield* server.castAll(submitMessages(["a", "crash 30"]))
        yield* until(readLog, (log) => log.length === 1)
        assert.deepStrictEqual(runs.map(({ attempt }) => attempt), Array.from({ length: 31 }, (_, i) => i + 1))
        assert.deepStrictEqual(yield* deadLetters, [])
      })
    )
    live(
      "of a batch that is too large for a transaction: it is halved, nobody is charged",
      Effect.gen(function*() {
        const runs: Array<Run> = []
        const sender = yield* startFailureServer({ consume: false })
        const items = Array.from({ length: 8 }, (_, i) => `${i}`)
        yield* sender.castAll(submitMessages(...items.map((item) => [item, "large 30"] as const)))
        yield* startFailureServer({ consumeK: 8, deadLetterThreshold: 1 }, runs)
        assert.deepStrictEqual(yield* until(readLog, (log) => log.length === 8), items)
        assert.isTrue(runs.every(({ attempt }) => attempt === 1))
        assert.deepStrictEqual(yield* deadLetters, [])
      })
    )
    live(
      "of one message that is too large alone: it is charged, and no other",
      Effect.gen(function*() {
        const sender = yield* startFailureServer({ consume: false })
        yield* sender.castAll(submitMessages("a", "b", ["giant", "large 120"], "c"))
        yield* startFailureServer({ consumeK: 8, deadLetterThreshold: 2 })
        assert.deepStrictEqual(yield* until(readLog, (log) => log.length === 3), ["a", "b", "c"])
        const letters = yield* deadLetters
        assert.deepStrictEqual(letters.map(({ attempts, payload }) => [attempts, payload]), [
          [2, { item: "giant", does: "large 120" }]
        ])
        assert.include(letters[0]!.cause, "bytes")
      })
    )
    for (const does of ["wide", "state"]) {
      live(
        `of what the store or the schema refuses (${does}): only their message is charged`,
        Effect.gen(function*() {
          const sender = yield* startFailureServer({ consume: false })
          yield* sender.castAll(submitMessages("a", "b", ["bad", does], "c", "d"))
          yield* startFailureServer({ consumeK: 8, deadLetterThreshold: 2 })
          assert.deepStrictEqual(yield* until(readLog, (log) => log.length === 4), ["a", "b", "c", "d"])
          const letters = yield* deadLetters
          assert.deepStrictEqual(letters.map(({ attempts, payload }) => [attempts, payload]), [
            [2, { item: "bad", does }]
          ])
          assert.include(letters[0]!.cause, does === "wide" ? "100001" : "log")
        })
      )
      live(
        `of what the store or the schema refuses (${does}), past the queue: the caller is told`,
        Effect.gen(function*() {
          const server = yield* startFailureServer({ deadLetterThreshold: 2 })
          const urgent = yield* Effect.flip(server.priorityCall("Ask", { item: "a", does }))
          assert.strictEqual(urgent._tag, "HandlerCrashed")
          const inline = yield* Effect.flip(server.call("Ask", { item: "b", does }))
          assert.deepInclude(inline, { _tag: "DeadLettered", attempts: 2 })
          assert.deepStrictEqual(yield* server.call("Log"), [])
        })
      )
    }
    live(
      "of a message past the queue lose it; its sender is told, nothing is written",
      Effect.gen(function*() {
        const runs: Array<Run> = []
        const server = yield* startFailureServer({}, runs)
        for (
          const run of [
            server.priorityCall("Ask", { item: "a", does: "crash" }),
            server.priorityCast("Submit", { item: "a", does: "crash" })
          ]
        ) {
          const error = yield* Effect.flip(run as Effect.Effect<unknown, DgenServer.CallError>)
          assert.strictEqual(error._tag, "HandlerCrashed")
          assert.include(error.message, "a is poison")
        }
        assert.strictEqual(runs.length, 2)
        assert.strictEqual(yield* server.queueLength, 0)
        assert.deepStrictEqual(yield* server.call("Log"), [])
      })
    )
    live(
      "of an inline call are its first attempt: the message is queued, the caller waits on",
      Effect.gen(function*() {
        const runs: Array<Run> = []
        const server = yield* startFailureServer({}, runs)
        assert.strictEqual(yield* server.call("Ask", { item: "a", does: "crash 1" }), 2)
        assert.deepStrictEqual(runs.map(({ attempt }) => attempt), [1, 2])
        assert.deepStrictEqual(yield* server.call("Log"), ["a"])
      })
    )
    live(
      "do not touch a message that fails with its declared error: it is handled",
      Effect.gen(function*() {
        const runs: Array<Run> = []
        const server = yield* startFailureServer({ deadLetterThreshold: 1, consumeK: 5 }, runs)
        const error = yield* Effect.flip(server.call("Ask", { item: "a", does: "refused" }))
        assert.strictEqual(error._tag, "Refused")
        assert.strictEqual(runs.length, 1)
        assert.strictEqual(yield* server.queueLength, 0)
        assert.deepStrictEqual(yield* deadLetters, [])
      })
    )

    live(
      "of handlers that return what is no outcome of theirs: their message is charged, the sender told",
      Effect.gen(function*() {
        const outcomes: { readonly [what: string]: () => unknown } = {
          nothing: () => undefined,
          text: () => "text",
          reply: () => DgenServer.reply(1, { log: [] }),
          lock: () => DgenServer.lock({ log: [] }),
          throws: () => {
            throw new Error("thrown")
          }
        }
        const behaviour = FailureServer.behaviour({
          init: Effect.succeed({ log: [] }),
          handlers: {
            Submit: ({ does }) => outcomes[does]!() as any,
            Ask: (_, state) => DgenServer.reply(0, state),
            Log: (_, state) => DgenServer.reply(state.log, state)
          }
        })
        const server = yield* FailureServer.start(behaviour, { ...fastRestart, tuid: ["FailureServer"], deadLetterThreshold: 1, consumeK: 10 })
        for (const does of Object.keys(outcomes)) {
          const error = yield* Effect.flip(server.priorityCast("Submit", { item: "a", does }))
          assert.strictEqual(error._tag, "HandlerCrashed")
          if (does !== "throws") assert.include(error.message, "the handler of \"Submit\" in FailureServer")
        }
        yield* server.castAll(submitMessages(...Object.keys(outcomes).map((does) => ["a", does] as const)))
        const letters = yield* until(deadLetters, (letters) => letters.length === Object.keys(outcomes).length)
        assert.deepStrictEqual(letters.map(({ payload }: any) => payload.does), Object.keys(outcomes))
        assert.isFalse(yield* server.locked)
        assert.deepStrictEqual(yield* server.state, { log: [] })
      })
    )

    describe("and the restart schedule", () => {
      live.startedOnly("a hosted server is evicted instead of ending")(
        "its end stops the handle: calls settle, an error is logged, the durable server stays",
        Effect.gen(function*() {
          const logs = captureLogs()
          const runs: Array<Run> = []
          const server = yield* startFailureServer({ restart: Schedule.recurs(2), consumeK: 2 }, runs).pipe(
            Effect.provide(logs.layer)
          )
          yield* server.castAll(submitMessages(["a", "crash 5"]))
          const waiting = yield* Effect.forkChild(server.call("Ask", { item: "b", does: "" }))
          const error: any = yield* failureOf(waiting)
          assert.strictEqual(error._tag, "ServerStopped")
          assert.include(error.reason, "schedule")
          assert.strictEqual((yield* Effect.flip(server.call("Log")))._tag, "ServerStopped")
          assert.strictEqual((yield* Effect.flip(server.priorityCall("Log")))._tag, "ServerStopped")
          assert.strictEqual(runs.length, 3)
          assert.strictEqual(
            logs.lines.filter((line) => line.includes("Error") && line.includes("has ended")).length,
            1
          )
          const again = yield* startFailureServer({}, runs)
          yield* until(readLog, (log) => log.length === 2)
          assert.deepStrictEqual(yield* again.call("Log"), ["a", "b"])
          assert.deepStrictEqual(runs.slice(3, 6).map(({ attempt }) => attempt), [4, 5, 6])
        })
      )
      live(
        "it starts over after a commit",
        Effect.gen(function*() {
          const server = yield* startFailureServer({ restart: Schedule.recurs(2) })
          yield* server.castAll(submitMessages(["a", "crash 2"], ["b", "crash 2"], "c", ["d", "crash 2"]))
          assert.deepStrictEqual(yield* until(readLog, (log) => log.length === 4), ["a", "b", "c", "d"])
          assert.strictEqual((yield* server.call("Log")).length, 4)
        })
      )
      live(
        "stop and kill do not wait for it",
        Effect.gen(function*() {
          for (const end of ["stop", "kill"] as const) {
            const logs = captureLogs()
            const server = yield* startFailureServer({ restart: Schedule.spaced("1 hour") }).pipe(Effect.provide(logs.layer))
            yield* server.castAll(submitMessages(["a", "crash"]))
            yield* until(Effect.sync(() => logs.count("crashed")), (count) => count === 1)
            yield* (end === "stop" ? server.stop() : server.kill)
          }
        })
      )
    })

    describe("of messages that cannot be handled at all", () => {
      /** The mill of a later version of the application: one message is new, and one has another payload. */
      class Later extends DgenServer.Service<Later>()("FailureServer", {
        state: Schema.Struct({ log: Schema.Array(Schema.String) }),
        messages: {
          New: DgenServer.call(),
          Submit: DgenServer.cast({ payload: { weight: Schema.Int } })
        }
      }) {}

      live(
        "because their bytes say nothing: they die, the consumer goes on",
        Effect.gen(function*() {
          const logs = captureLogs()
          const server = yield* startFailureServer({ consumeK: 3, deadLetterThreshold: 2 }).pipe(Effect.provide(logs.layer))
          const garbage = [new Uint8Array(0), Uint8Array.of(1, 2, 3), Uint8Array.of(0xc1), new Uint8Array(300_000)]
          yield* Tenant.transact(DgenQueue.pushAll(FailureServer.queue(), garbage))
          yield* server.castAll(submitMessages("a"))
          yield* until(readLog, (log) => log.length === 1)
          const letters = yield* deadLetters
          assert.deepStrictEqual(
            letters.map(({ attempts, bytes, tag }) => [tag, attempts, [...bytes]]),
            garbage.map((bytes) => [undefined, 2, [...bytes]])
          )
          assert.strictEqual(yield* server.queueLength, 0)
          assert.strictEqual(logs.count("times and was dead-lettered"), 4)
        })
      )
      live(
        "because the handler or the payload is of another version of the application: their caller is told, the others are handled",
        Effect.gen(function*() {
          const later = yield* Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(Later.client()))
          yield* later.cast("Submit", { weight: 7 })
          const call = yield* Effect.forkChild(later.call("New", undefined, { timeout: "20 seconds" }))
          yield* until(later.queueLength, (length) => length === 2)
          const server = yield* startFailureServer({ consumeK: 3, deadLetterThreshold: 3, undecodableGrace: 0 })
          yield* server.castAll(submitMessages("a"))
          const error: any = yield* failureOf(call)
          assert.deepStrictEqual([error._tag, error.attempts], ["DeadLettered", 3])
          assert.include(error.cause, "New")
          yield* until(readLog, (log) => log.length === 1)
          const letters = yield* deadLetters
          assert.deepStrictEqual(letters.map(({ tag }) => tag), ["Submit", "New"])
          // redaction fails closed for a field that the handling version does not know
          const { weight } = letters[0]!.payload as { readonly weight: Redacted.Redacted<number> }
          assert.strictEqual(Redacted.value(weight), 7)
          assert.isNull(letters[1]!.payload)
          assert.include(letters[0]!.cause, "item")
          // a later version can handle them
          yield* server.stop()
          for (const { id } of letters) {
            yield* Tenant.transact(DgenQueue.requeue(FailureServer.queue(), id))
          }
          assert.strictEqual(yield* later.queueLength, 2)
        })
      )
    })
  })
})
