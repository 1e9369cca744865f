/** Tests a guest whose commits are slow or refused. */
import { assert } from "@effect/vitest"
import { Array, Effect, Fiber, Layer } from "effect"
import { controlledProcess } from "../../support/commits.ts"
import { race } from "../../support/races.ts"
import { makeNotebooks, MAX_QUEUE_LENGTH } from "./notebooks.ts"

/** Starts a host, and a guest in another process. */
const startGuest = Effect.gen(function*() {
  yield* Layer.build(makeNotebooks("host").layerHost())
  const { Book, layerInline } = makeNotebooks("guest")
  const process = yield* Effect.delay(controlledProcess, 100)
  yield* process.run(Layer.build(layerInline))
  return { ...process, book: yield* process.run(Book.client({ tuid: ["a"] })) }
})

race("a resent call gets its stored reply although the calls that wait in the guest fill the queue", function*() {
  const { book, hold } = yield* startGuest
  const pay = book.call("Add", "payment", { idempotencyKey: "payment" })
  assert.strictEqual(yield* pay, "guest")
  const held = yield* hold("line 0")
  const waiting = yield* Effect.forEach(
    Array.range(0, MAX_QUEUE_LENGTH - 1),
    (n) => Effect.tap(Effect.forkChild(book.call("Add", `line ${n}`), { startImmediately: true }), held.reached)
  )
  const resent = yield* Effect.forkChild(pay, { startImmediately: true })
  yield* Effect.all([Effect.sleep(10), held.release, Fiber.joinAll(waiting)])
  assert.strictEqual(yield* Fiber.join(resent), "guest")
})

race("a call does not overtake the calls that wait in a guest which has become busy", function*() {
  const { book, hold } = yield* startGuest
  const held = yield* hold("line 0")
  const lines = Array.makeBy(MAX_QUEUE_LENGTH, (n) => `line ${n}`)
  const calls = yield* Effect.forEach(
    lines,
    (line) => Effect.tap(Effect.forkChild(book.call("Add", line), { startImmediately: true }), held.reached)
  )
  yield* Effect.all([Effect.sleep(100), held.release, Fiber.joinAll(calls)])
  assert.deepStrictEqual((yield* book.state)?.lines, lines)
})

race("a guest leaves a call to the host if the store refuses its commit, and still runs the next call", function*() {
  const { book, fail } = yield* startGuest
  yield* fail("Unavailable", "first")
  assert.deepStrictEqual([yield* book.call("Add", "first"), yield* book.call("Add", "second")], ["host", "guest"])
  assert.deepStrictEqual((yield* book.state)?.lines, ["first", "second"])
})
