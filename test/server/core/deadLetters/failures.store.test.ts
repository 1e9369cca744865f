/** Tests messages whose handlers crash (rules R3, R12, R13). */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Fiber, Redacted, Schedule, Schema } from "effect"
import { DgenQueue, Tenant } from "effect-dgen"
import { pushRaw } from "../../../support/rawQueue.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { atOnce } from "../../../support/within.ts"
import * as DgenServer from "../../hostable.ts"
import {
  captureLogs,
  failureOf,
  fastRestart,
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  serverKeys,
  touches,
  until
} from "../../support.ts"
import { FailureServer, type Run, startFailureServer, submitMessages } from "./failureServer.ts"

const deadLetters = Effect.map(Tenant.transact(DgenQueue.peekDeadLetters(FailureServer.queue())), (page) => page.items)

/** Reads the log from the stored state. */
const readLog = Effect.map(
  Effect.flatMap(FailureServer.client(), (client) => client.state),
  (state) => state?.log ?? []
)

storeSuite((name, backend) => {
  const live = makeTests(backend, "failures")

  describe(`${name}: handler crashes`, () => {
    live(
      "after a crash in the middle of a batch, earlier messages are committed and later messages wait",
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
        // After its first crash, the poison message ran in a batch of its own.
        const after = runs.slice(runs.findIndex(({ item }) => item === "poison") + 1)
        assert.deepStrictEqual(after.filter(({ item }) => item === "a" || item === "b").length, 2)
        assert.isTrue(runs.every(({ attempt, item }) => item === "poison" || attempt === 1))
      })
    )
    live.startedOnly("a process hosts a definition only once")(
      "failed delivery attempts are stored and survive a restart",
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
    live.startedOnly("only one of two hosts is notified of a message")(
      "two consumers that crash on the same delivery attempt count it once",
      Effect.gen(function*() {
        const runs: Array<Run> = []
        const { items } = yield* serverKeys(["FailureServer"])
        const both = yield* Deferred.make<void>()
        let recordingAttempts = 0
        // Each consumer records the attempt that it saw. Both commits are blocked until both have arrived.
        const hooks = {
          before: ({ mutations }: { readonly mutations: ReadonlyArray<any> }) =>
            mutations.some((mutation) => mutation.op === "set" && touches(items)(mutation)) && recordingAttempts < 2
              ? Effect.suspend(() => {
                if (++recordingAttempts === 2) Deferred.doneUnsafe(both, Effect.void)
                return Deferred.await(both)
              })
              : Effect.void
        }
        const one = yield* Effect.flatMap(
          interceptedTenant(hooks),
          (tenant) => inTenant(tenant)(startFailureServer({}, runs))
        )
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
      "a failed attempt that is recorded late does not lower the attempt count",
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
      "a crashing message is retried indefinitely by default",
      Effect.gen(function*() {
        const runs: Array<Run> = []
        const server = yield* startFailureServer({}, runs)
        yield* server.castAll(submitMessages(["a", "crash 30"]))
        yield* until(readLog, (log) => log.length === 1)
        assert.deepStrictEqual(runs.map(({ attempt }) => attempt), Array.from({ length: 31 }, (_, i) => i + 1))
        assert.deepStrictEqual(yield* deadLetters, [])
      })
    )
    live.slow(
      "a batch that is too large for one transaction is halved without recording a failed attempt",
      Effect.gen(function*() {
        const runs: Array<Run> = []
        const sender = yield* startFailureServer({ consume: false })
        const items = Array.from({ length: 8 }, (_, i) => `${i}`)
        yield* sender.castAll(submitMessages(...items.map((item) => [item, "large 30"] as const)))
        yield* startFailureServer({ consumeK: 8, deadLetterThreshold: 1 }, runs)
        assert.deepStrictEqual(yield* until(readLog, (log) => log.length === 8), items)
        assert.deepStrictEqual(new Set(runs.map(({ attempt }) => attempt)), new Set([1]))
        assert.deepStrictEqual(yield* deadLetters, [])
      })
    )
    live(
      "a message that is too large for a transaction on its own is dead-lettered without affecting other messages",
      Effect.gen(function*() {
        const sender = yield* startFailureServer({ consume: false })
        yield* sender.castAll(submitMessages("a", "b", ["giant", "large 120"], "c"))
        yield* startFailureServer({ consumeK: 8, deadLetterThreshold: 2 })
        assert.deepStrictEqual(yield* until(readLog, (log) => log.length === 3), ["a", "b", "c"])
        const letters = yield* deadLetters
        assert.deepStrictEqual(letters.map(({ attempts, payload }) => [attempts, payload]), [
          [1, { item: "giant", does: "large 120" }]
        ])
        assert.include(letters[0]!.cause, "bytes")
      })
    )
    for (const does of ["wide", "state"]) {
      live(
        `a write that the store or the schema rejects (${does}) counts only against its own message`,
        Effect.gen(function*() {
          const sender = yield* startFailureServer({ consume: false })
          yield* sender.castAll(submitMessages("a", "b", ["bad", does], "c", "d"))
          yield* startFailureServer({ consumeK: 8, deadLetterThreshold: 2 })
          assert.deepStrictEqual(yield* until(readLog, (log) => log.length === 4), ["a", "b", "c", "d"])
          const letters = yield* deadLetters
          assert.deepStrictEqual(letters.map(({ attempts, payload }) => [attempts, payload]), [
            [does === "wide" ? 1 : 2, { item: "bad", does }]
          ])
          assert.include(letters[0]!.cause, does === "wide" ? "100001" : "log")
        })
      )
      live(
        `a write that the store or the schema rejects (${does}) fails a priority or inline call`,
        Effect.gen(function*() {
          const server = yield* startFailureServer({ deadLetterThreshold: 2 })
          const urgent = yield* Effect.flip(server.priorityCall("Ask", { item: "a", does }))
          assert.strictEqual(urgent._tag, "HandlerCrashed")
          const inline = yield* Effect.flip(server.call("Ask", { item: "b", does }))
          assert.deepInclude(inline, { _tag: "DeadLettered", attempts: does === "wide" ? 1 : 2 })
          assert.deepStrictEqual(yield* server.call("Log"), [])
        })
      )
    }
    live(
      "a priority message that crashes is dropped, its sender gets HandlerCrashed, and nothing is written",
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
      "a crash of an inline call counts as the first attempt, and the call is queued while the caller keeps waiting",
      Effect.gen(function*() {
        const runs: Array<Run> = []
        const server = yield* startFailureServer({}, runs)
        assert.strictEqual(yield* server.call("Ask", { item: "a", does: "crash 1" }), 2)
        assert.deepStrictEqual(runs.map(({ attempt }) => attempt), [1, 2])
        assert.deepStrictEqual(yield* server.call("Log"), ["a"])
      })
    )
    live(
      "a message that fails with its declared error counts as handled",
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
      "a handler that returns an invalid outcome crashes its message, and the sender is notified",
      Effect.gen(function*() {
        const outcomes: { readonly [label: string]: () => unknown } = {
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
        const server = yield* FailureServer.start(behaviour, {
          ...fastRestart,
          tuid: ["FailureServer"],
          deadLetterThreshold: 1,
          consumeK: 10
        })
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

    describe("the restart schedule", () => {
      live.startedOnly("a hosted server is evicted instead of ending")(
        "an exhausted restart schedule stops the handle, fails its calls and logs an error, and the server remains stored",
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
            logs.lines.filter((line) => line.includes("Error") && line.includes("schedule is exhausted")).length,
            1
          )
          const again = yield* startFailureServer({}, runs)
          yield* until(readLog, (log) => log.length === 2)
          assert.deepStrictEqual(yield* again.call("Log"), ["a", "b"])
          assert.deepStrictEqual(runs.slice(3, 6).map(({ attempt }) => attempt), [4, 5, 6])
        })
      )
      live(
        "the restart schedule is reset after a commit",
        Effect.gen(function*() {
          const server = yield* startFailureServer({ restart: Schedule.recurs(2) })
          yield* server.castAll(submitMessages(["a", "crash 2"], ["b", "crash 2"], "c", ["d", "crash 2"]))
          assert.deepStrictEqual(yield* until(readLog, (log) => log.length === 4), ["a", "b", "c", "d"])
          assert.strictEqual((yield* server.call("Log")).length, 4)
        })
      )
      live(
        "stop and kill do not wait for the restart delay",
        Effect.gen(function*() {
          for (const end of ["stop", "kill"] as const) {
            const logs = captureLogs()
            const server = yield* startFailureServer({ restart: Schedule.spaced("1 hour") }).pipe(
              Effect.provide(logs.layer)
            )
            yield* server.castAll(submitMessages(["a", "crash"]))
            yield* until(Effect.sync(() => logs.count("crashed")), (count) => count === 1)
            yield* atOnce(end === "stop" ? server.stop() : server.kill)
          }
        })
      )
    })

    describe("undecodable messages", () => {
      /** The definition in a later application version: one message is new, and one has a different payload. */
      class Later extends DgenServer.Service<Later>()("FailureServer", {
        state: Schema.Struct({ log: Schema.Array(Schema.String) }),
        messages: {
          New: DgenServer.call(),
          Submit: DgenServer.cast({ payload: { weight: Schema.Int } })
        }
      }) {}

      live(
        "messages with corrupt bytes are dead-lettered, and the consumer continues",
        Effect.gen(function*() {
          const logs = captureLogs()
          const server = yield* startFailureServer({ consumeK: 3, deadLetterThreshold: 2 }).pipe(
            Effect.provide(logs.layer)
          )
          const garbage = [new Uint8Array(0), Uint8Array.of(1, 2, 3), Uint8Array.of(0xc1), new Uint8Array(300_000)]
          yield* Tenant.transact(pushRaw(FailureServer.queue(), garbage))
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
        "messages from another application version are dead-lettered, their callers are notified, and other messages are handled",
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
          // Redaction fails closed for a field that the handling version does not declare.
          const { weight } = letters[0]!.payload as { readonly weight: Redacted.Redacted<number> }
          assert.strictEqual(Redacted.value(weight), 7)
          assert.isNull(letters[1]!.payload)
          assert.include(letters[0]!.cause, "item")
          // The dead letters can be requeued for a later version.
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
