/**
 * Tests dead letters: how messages are dead-lettered, how callers and handlers are notified, and admin operations (rule
 * R12).
 */
import { assert, describe } from "@effect/vitest"
import { Context, DateTime, Effect, Layer } from "effect"
import { DgenQueue, type DgenServer, Tenant } from "effect-dgen"
import { DeadLetterCount, DeadLetterRows } from "../../../../src/internal/queue/layout.ts"
import { inTable } from "../../../support/matchers.ts"
import { pushRaw } from "../../../support/rawQueue.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import {
  captureLogs,
  failureOf,
  inTenant,
  makeTests,
  otherTenantLayer,
  scan,
  until,
  waitingCalls
} from "../../support.ts"
import { FailureServer, type Run, startFailureServer, submitMessages } from "./failureServer.ts"

const queue = FailureServer.queue()
const peek = (options?: Parameters<typeof DgenQueue.peekDeadLetters>[1]) =>
  Effect.map(Tenant.transact(DgenQueue.peekDeadLetters(queue, options)), (page) => page.items)
const count = Tenant.transact(DgenQueue.deadLetterCount(queue))
const requeue = (id: string) => Tenant.transact(DgenQueue.requeue(queue, id))
const remove = (id: string) => Tenant.transact(DgenQueue.removeDeadLetter(queue, id))
const readLog = Effect.map(
  Effect.flatMap(FailureServer.client(), (client) => client.state),
  (state) => state?.log ?? []
)

const names = (letters: ReadonlyArray<DgenQueue.DeadLetter>) =>
  letters.map(({ payload }) => (payload as { readonly item: string }).item)

/** Sends a failing message for each item and waits until all are dead-lettered. */
const makeDeadLetters = (items: ReadonlyArray<string>, does = "broken") =>
  Effect.scoped(Effect.gen(function*() {
    const server = yield* startFailureServer({ deadLetterThreshold: 1, consumeK: 5 })
    yield* server.castAll(submitMessages(...items.map((item) => [item, does] as const)))
    yield* until(count, (count) => count === items.length)
  }))

/** A service that only the dead-letter handler requires. */
class Sink extends Context.Service<Sink, { readonly put: (letter: DgenServer.DeadLetter) => Effect.Effect<void> }>()(
  "Sink"
) {}

const assertNotFound = (error: object) => assert.deepInclude(error, { _tag: "NameNotFound", kind: "dead letter" })

storeSuite((name, backend) => {
  const live = makeTests(backend, "dead letters")

  describe(`${name}: dead letters`, () => {
    for (const threshold of [1, 2, 3]) {
      live(
        `inline, queued and remote calls are dead-lettered at a threshold of ${threshold}`,
        Effect.gen(function*() {
          const runs: Array<Run> = []
          const logs = captureLogs()
          const server = yield* startFailureServer({ deadLetterThreshold: threshold }, runs).pipe(
            Effect.provide(logs.layer)
          )
          const local = yield* FailureServer.client()
          const remote = yield* Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(FailureServer.client()))
          for (const [item, caller] of [["inline", server], ["queued", local], ["elsewhere", remote]] as const) {
            const error: any = yield* Effect.flip(caller.call("Ask", { item, does: "crash" })).pipe(
              Effect.provide(logs.layer)
            )
            assert.deepStrictEqual([error._tag, error.attempts], ["DeadLettered", threshold])
            assert.include(error.cause, `${item} is poison`)
            assert.include(error.message, "Ask")
            assert.deepStrictEqual(
              runs.filter((run) => run.item === item).map(({ attempt }) => attempt),
              Array.from({ length: threshold }, (_, i) => i + 1)
            )
          }
          // A remote caller can receive its reply before the consumer learns that its commit succeeded.
          const warnings = Effect.sync(() => logs.lines.filter((line) => /^Warn.*Ask.*dead-lettered/.test(line)))
          assert.lengthOf(yield* until(warnings, ({ length }) => length >= 3), 3)
          const letters = yield* peek()
          assert.deepStrictEqual(names(letters), ["inline", "queued", "elsewhere"])
          assert.isTrue(letters.every((letter) => letter.attempts === threshold && letter.tag === "Ask"))
          assert.strictEqual(yield* server.queueLength, 0)
          assert.deepStrictEqual(yield* waitingCalls(["FailureServer"]), [])
          assert.deepStrictEqual(yield* server.call("Log"), [])
        })
      )
    }
    live(
      "a dead letter retains its payload, attempts, time and cause across restarts",
      Effect.gen(function*() {
        const before = yield* DateTime.now
        yield* makeDeadLetters(["a"])
        const after = yield* DateTime.now
        yield* Effect.scoped(Effect.flatMap(startFailureServer(), (server) => server.call("Log")))
        const [letter] = yield* peek()
        assert.strictEqual(letter!.tag, "Submit")
        assert.deepStrictEqual(letter!.payload, { item: "a", does: "broken" })
        assert.strictEqual(letter!.attempts, 1)
        assert.include(letter!.cause, "the handler is broken")
        assert.isAtLeast(DateTime.toEpochMillis(letter!.deadLetteredAt), DateTime.toEpochMillis(before))
        assert.isAtMost(DateTime.toEpochMillis(letter!.deadLetteredAt), DateTime.toEpochMillis(after))
      })
    )

    describe("the dead-letter handler", () => {
      const layerRecording = (letters: Array<DgenServer.DeadLetter>, crash = false) =>
        FailureServer.layerDeadLetter((letter) =>
          Effect.flatMap(Sink, (sink) =>
            crash && letters.length === 0
              ? Effect.andThen(sink.put(letter), Effect.die(new Error("the sink is full")))
              : sink.put(letter))
        ).pipe(
          Layer.provide(Layer.succeed(Sink, { put: (letter) => Effect.sync(() => void letters.push(letter)) }))
        )

      live(
        "the dead-letter handler receives the message and its handler context",
        Effect.gen(function*() {
          const letters: Array<DgenServer.DeadLetter> = []
          const server = yield* startFailureServer({ deadLetterThreshold: 2 }).pipe(
            Effect.provide(layerRecording(letters))
          )
          yield* server.castAll(submitMessages(["a", "crash"], ["b", "crash"]))
          yield* Effect.flip(server.call("Ask", { item: "c", does: "crash" }))
          yield* until(Effect.sync(() => letters.length), (length) => length === 3)
          assert.deepStrictEqual(
            letters.map(({ attempt, attempts, from, kind, payload, tag, tuid }) => ({
              attempt,
              attempts,
              from: from?.tag,
              item: (payload as any).item,
              kind: kind as string,
              tag: tag as string | undefined,
              tuid
            })) as ReadonlyArray<object>,
            [
              ["a", "Submit", "cast", undefined],
              ["b", "Submit", "cast", undefined],
              ["c", "Ask", "call", "Ask"]
            ].map(([item, tag, kind, from]) => ({
              attempt: 2,
              attempts: 2,
              from,
              item,
              kind,
              tag,
              tuid: ["FailureServer"]
            }))
          )
          assert.include(letters[0]!.cause, "a is poison")
          assert.strictEqual(new Set(letters.map(({ id }) => id)).size, 3)
        })
      )
      live(
        "the dead-letter handler also receives undecodable messages",
        Effect.gen(function*() {
          const letters: Array<DgenServer.DeadLetter> = []
          yield* startFailureServer({ deadLetterThreshold: 1 }).pipe(Effect.provide(layerRecording(letters)))
          yield* Tenant.transact(pushRaw(queue, [Uint8Array.of(0xc1)]))
          yield* until(Effect.sync(() => letters.length), (length) => length === 1)
          assert.strictEqual(letters[0]!.attempts, 1)
          assert.isUndefined(letters[0]!.payload)
        })
      )
      live(
        "a crash of the dead-letter handler is logged, and neither stops the consumer nor loses the dead letter",
        Effect.gen(function*() {
          const letters: Array<DgenServer.DeadLetter> = []
          const logs = captureLogs()
          const server = yield* startFailureServer({ deadLetterThreshold: 1 }).pipe(
            Effect.provide(Layer.merge(layerRecording(letters, true), logs.layer))
          )
          yield* server.castAll(submitMessages(["a", "crash"], ["b", "crash"], "c"))
          yield* until(readLog, (log) => log.length === 1)
          yield* until(Effect.sync(() => letters.length), (length) => length === 2)
          assert.strictEqual(logs.count("the sink is full"), 1)
          assert.strictEqual(yield* count, 2)
        })
      )
    })

    describe("admin operations", () => {
      live(
        "dead letters are counted and listed in pages, oldest first",
        Effect.gen(function*() {
          const items = Array.from({ length: 25 }, (_, i) => `${i}`)
          yield* makeDeadLetters(items)
          assert.deepStrictEqual(names(yield* peek()), items)
          const pages: Array<ReadonlyArray<string>> = []
          let cursor: string | undefined
          do {
            const page = yield* Tenant.transact(DgenQueue.peekDeadLetters(queue, { limit: 10, cursor }))
            pages.push(names(page.items))
            cursor = page.cursor
          } while (cursor !== undefined)
          const fullPage = yield* Tenant.transact(DgenQueue.peekDeadLetters(queue, { limit: 25 }))
          assert.isUndefined(fullPage.cursor)
          assert.deepStrictEqual(pages.map((page) => page.length), [10, 10, 5])
          assert.deepStrictEqual(pages.flat(), items)
          assert.strictEqual(yield* count, 25)
        })
      )
      live(
        "listing dead letters rejects an invalid limit",
        Effect.gen(function*() {
          for (const limit of [0, -1, 1.5, 1_001, NaN, "5" as any]) {
            const error = yield* Effect.flip(peek({ limit }))
            assert.strictEqual(error.reason._tag, "InvalidArgument")
          }
        })
      )
      live(
        "listing dead letters rejects an invalid cursor and accepts the id of a removed dead letter",
        Effect.gen(function*() {
          yield* makeDeadLetters(["a", "b", "c"])
          for (const cursor of ["", "nope", 7 as any]) {
            const error = yield* Effect.flip(peek({ cursor }))
            assert.strictEqual(error.reason._tag, "InvalidArgument")
          }
          const [, b] = yield* peek()
          yield* remove(b!.id)
          assert.deepStrictEqual(names(yield* peek({ cursor: b!.id })), ["c"])
        })
      )
      live(
        "a requeued dead letter goes to the tail of the queue with its attempts reset, and is handled",
        Effect.gen(function*() {
          yield* makeDeadLetters(["a", "b", "c"])
          const [first] = yield* peek()
          let isBroken = true
          const runs: Array<Run> = []
          const sender = yield* startFailureServer({ consume: false })
          yield* sender.castAll(submitMessages("waits"))
          yield* requeue(first!.id)
          assert.strictEqual(yield* sender.queueLength, 2)
          assert.strictEqual(yield* count, 2)
          isBroken = false
          yield* startFailureServer({}, runs, () => isBroken)
          assert.deepStrictEqual(yield* until(readLog, (log) => log.length === 2), ["waits", "a"])
          assert.deepStrictEqual(runs, [{ item: "waits", attempt: 1 }, { item: "a", attempt: 1 }])
          // A requeue wakes an idle consumer.
          const [second] = yield* peek()
          yield* requeue(second!.id)
          assert.deepStrictEqual(yield* until(readLog, (log) => log.length === 3), ["waits", "a", "b"])
          assert.deepStrictEqual(names(yield* peek()), ["c"])
        })
      )
      live(
        "a requeued call is handled although its caller no longer waits",
        Effect.gen(function*() {
          let isBroken = true
          const runs: Array<Run> = []
          const server = yield* startFailureServer({ deadLetterThreshold: 2 }, runs, () => isBroken)
          yield* Effect.flip(server.call("Ask", { item: "a", does: "broken" }))
          isBroken = false
          yield* Effect.flatMap(peek(), ([letter]) => requeue(letter!.id))
          assert.deepStrictEqual(yield* until(readLog, (log) => log.length === 1), ["a"])
          assert.deepStrictEqual(runs.map(({ attempt }) => attempt), [1, 2, 1])
          assert.strictEqual(yield* count, 0)
        })
      )
      live(
        "a requeued message that keeps failing is dead-lettered again after the full threshold",
        Effect.gen(function*() {
          const runs: Array<Run> = []
          const server = yield* startFailureServer({ deadLetterThreshold: 2 }, runs)
          yield* server.castAll(submitMessages(["a", "crash"]))
          const [letter] = yield* until(peek(), (letters) => letters.length === 1)
          yield* requeue(letter!.id)
          const [again] = yield* until(peek(), (letters) => letters.length === 1 && letters[0]!.id !== letter!.id)
          assert.strictEqual(again!.attempts, 2)
          assert.deepStrictEqual(runs.map(({ attempt }) => attempt), [1, 2, 1, 2])
        })
      )
      live(
        "requeue and remove commit or roll back with their transaction",
        Effect.gen(function*() {
          yield* makeDeadLetters(["a", "b"])
          const [a, b] = yield* peek()
          const both = Effect.andThen(
            DgenQueue.requeue(queue, a!.id),
            DgenQueue.removeDeadLetter(queue, b!.id)
          )
          yield* Effect.flip(Tenant.transact(Effect.andThen(both, Effect.fail("no"))))
          assert.strictEqual(yield* count, 2)
          yield* Tenant.transact(both)
          assert.deepStrictEqual(yield* peek(), [])
          const client = yield* FailureServer.client()
          assert.strictEqual(yield* client.queueLength, 1)
        })
      )
      live.slow(
        "requeueAll moves every dead cast to the queue and returns the count",
        Effect.gen(function*() {
          const items = Array.from({ length: 105 }, (_, i) => `${i}`)
          yield* makeDeadLetters(items)
          assert.deepStrictEqual(yield* DgenQueue.requeueAll(queue), { requeued: 105, callsLeft: 0 })
          assert.strictEqual(yield* count, 0)
          assert.strictEqual(yield* Tenant.transact(DgenQueue.length(queue)), 105)
          assert.deepStrictEqual(yield* DgenQueue.requeueAll(queue), { requeued: 0, callsLeft: 0 })
          const error = yield* Effect.flip(DgenQueue.requeueAll({} as any))
          assert.strictEqual(error.reason._tag, "InvalidArgument")
        })
      )
      live(
        "remove deletes one dead letter, and removeAll deletes all of them",
        Effect.gen(function*() {
          yield* makeDeadLetters(["a", "b", "c"])
          const [a] = yield* peek()
          yield* remove(a!.id)
          assert.deepStrictEqual(names(yield* peek()), ["b", "c"])
          assert.strictEqual(yield* count, 2)
          assert.strictEqual(yield* DgenQueue.removeAllDeadLetters(queue), 2)
          assert.deepStrictEqual(yield* peek(), [])
          assert.strictEqual(yield* count, 0)
          assert.isFalse((yield* scan(["FailureServer"])).some(inTable(DeadLetterRows, DeadLetterCount)))
          yield* makeDeadLetters(["d"])
          assert.strictEqual(yield* count, 1)
        })
      )
      live(
        "requeue and remove fail with NameNotFound for an invalid or removed id",
        Effect.gen(function*() {
          yield* makeDeadLetters(["a"])
          const [a] = yield* peek()
          const other = `${a!.id.slice(0, -1)}f`
          for (
            const id of ["", "nope", other, "f".repeat(24), a!.id.toUpperCase() + "0", 7, undefined, {}] as Array<any>
          ) {
            assertNotFound(yield* Effect.flip(requeue(id)))
            assertNotFound(yield* Effect.flip(remove(id)))
          }
          assertNotFound(
            yield* Effect.flip(
              Tenant.transact(DgenQueue.requeue(FailureServer.queue({ tuid: ["other"] }), a!.id))
            )
          )
          assert.deepStrictEqual(yield* scan(["other"]), [])
          yield* remove(a!.id)
          assertNotFound(yield* Effect.flip(remove(a!.id)))
          assertNotFound(yield* Effect.flip(requeue(a!.id)))
          assert.strictEqual(yield* count, 0)
        })
      )
      live.slow(
        "a dead letter of 3 MB is stored intact, listed, and handled after a requeue",
        Effect.gen(function*() {
          const item = "é".repeat(1_500_000)
          let isBroken = true
          const server = yield* startFailureServer({ deadLetterThreshold: 2 }, [], () => isBroken)
          const call = yield* Effect.forkChild(
            server.call("Ask", { item, does: "broken" }, { timeout: "20 seconds" })
          )
          assert.strictEqual((yield* failureOf(call))._tag, "DeadLettered")
          const [letter] = yield* peek({ limit: 1 })
          assert.isTrue((letter!.payload as any).item === item)
          isBroken = false
          yield* requeue(letter!.id)
          assert.deepStrictEqual(yield* until(readLog, (log) => log.length === 1), [item.slice(0, 20)])
        })
      )
      live(
        "counting the dead letters of an invalid queue fails with InvalidArgument",
        Effect.gen(function*() {
          const error = yield* Effect.flip(Tenant.transact(DgenQueue.deadLetterCount({} as any)))
          assert.strictEqual(error.reason._tag, "InvalidArgument")
        })
      )
    })
  })
})
