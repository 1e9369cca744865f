/** Tests concurrent changes of a queue and its dead letters, and the boundaries of their pages. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { Admin, DgenQueue, Tenant } from "effect-dgen"
import * as DeadLetters from "../../src/internal/queue/deadLetters.ts"
import { queueKeys } from "../../src/internal/queue/layout.ts"
import * as Queue from "../../src/internal/queue/queue.ts"
import { address, begin, makeShelf, operate, otherVersion, queued, settle } from "../server/shelf.ts"
import { scan } from "../server/support.ts"
import { controlledProcess, overtake } from "../support/commits.ts"
import { backgroundStep, race } from "../support/races.ts"

const { transact } = Tenant
const { client, deadLetters, host, put, queue, texts } = makeShelf()

/** Makes a dead letter, and returns its id. */
const bury = (text: string) =>
  Effect.map(Effect.all([put(text), operate("deadLetter"), deadLetters]), ([, , letters]) => letters.at(-1)!.id)

for (const [rival, expected] of [["requeue", ["b"]], ["removeDeadLetter", undefined]] as const) {
  race(`a requeue has no effect if a ${rival} of the same dead letter overtakes it`, function*() {
    // A removal also reads the first dead letters, so this one is further back.
    const [, id] = yield* Effect.all([Effect.forEach("xyz", bury), bury("b"), host()])
    yield* overtake(Effect.flip(transact(DgenQueue.requeue(queue, id))), transact(DgenQueue[rival](queue, id)))
    assert.deepStrictEqual(yield* texts, expected)
  })
}

race("a dead letter that arrives during the removal of the last one is counted", function*() {
  yield* overtake(transact(DgenQueue.removeDeadLetter(queue, yield* bury("a"))), bury("b"))
  assert.strictEqual(yield* transact(DgenQueue.deadLetterCount(queue)), 1)
})

race("an idle hosted server with a dead letter is listed as stuck", function*() {
  yield* Effect.all([put("crash"), host({ deadLetterThreshold: 1 })])
  const { items } = yield* transact(Admin.servers.list({ stuck: true }))
  assert.deepStrictEqual(items.map(({ stuck }) => stuck), [["deadLetters"]])
})

race("requeueAll ends although it leaves a dead call", function*() {
  yield* Effect.all([begin((yield* client).call("Ask", "a")), operate("deadLetter"), bury("b")])
  assert.deepStrictEqual(yield* DgenQueue.requeueAll(queue), { requeued: 1, callsLeft: 1 })
})

race("removing all dead letters frees a timer's id behind a whole page of other dead letters", function*() {
  const letter = { attempts: 1, cause: "", message: new Uint8Array(1) }
  yield* backgroundStep((tx) =>
    Effect.sync(() => {
      for (let count = 0; count < 101; count++) DeadLetters.write(tx, queueKeys(queue, tx.prefix), letter)
    })
  )
  const server = yield* host({ deadLetterThreshold: 1 })
  yield* Effect.andThen(server.castLater("Put", "crash", { id: "t", delay: 1 }), settle)
  assert.strictEqual(yield* DgenQueue.removeAllDeadLetters(queue), 102)
  yield* server.castLater("Put", "again", { id: "t", delay: 1, ifExists: "ignore" })
  assert.deepStrictEqual(yield* texts, ["again"])
})

race("a timer can be set again with ifExists ignore after an operator has removed its message", function*() {
  const server = yield* host()
  yield* Effect.all([put("a"), server.castLater("Put", "crash", { id: "t", delay: 1 }), settle, operate("remove")])
  yield* server.castLater("Put", "again", { id: "t", delay: 1, ifExists: "ignore" })
  assert.deepStrictEqual(yield* texts, ["a", "again"])
})

for (const [operation, count] of [["remove", 0], ["deadLetter", 1]] as const) {
  race(`the last crash of a message adds no dead letter if an operator's ${operation} overtakes it`, function*() {
    yield* Effect.all([put("crash"), put("b")])
    yield* overtake(host({ deadLetterThreshold: 1 }), operate(operation), "deadCount")
    assert.deepStrictEqual(yield* texts, ["b"])
    assert.lengthOf(yield* deadLetters, count)
  })

  race(`an operator's ${operation} fails if the message is handled first`, function*() {
    yield* put("a")
    yield* overtake(Effect.flip(operate(operation)), host())
    assert.deepStrictEqual([yield* texts, yield* deadLetters], [["a"], []])
  })
}

race("a server without a state leaves no row if its last two messages are removed at the same time", function*() {
  yield* put("a")
  const call = yield* begin((yield* client).call("Ask", "b", { timeToLive: 100 }))
  yield* overtake(operate("remove"), call.outcome)
  assert.deepStrictEqual(yield* scan(address.tuid), [])
})

for (const [consumeK, length] of [[2, 150_000], [3, 250_000]] as const) {
  race(`a host handles all messages behind one of several chunks (consumeK ${consumeK})`, function*() {
    yield* Effect.andThen(Effect.forEach(["a".repeat(length), "b", "c", "d"], put), host({ consumeK }))
    assert.deepStrictEqual((yield* texts)?.slice(1), ["b", "c", "d"])
  })
}

race("the undecodable message of a cancelled timer is dropped, and does not block the queue", function*() {
  const server = yield* client
  yield* server.castLater("Put", "a", { id: "t", delay: 1 })
  yield* otherVersion({ undecodableGrace: "1 second" })
  assert.lengthOf(yield* queued, 1)
  yield* server.cancelTimer("t")
  assert.strictEqual(yield* Effect.delay(server.queueLength, "2 seconds"), 0)
})

race("the undecodable message of a valid timer is kept for a version that can decode it", function*() {
  yield* (yield* client).castLater("Put", "a", { id: "t", delay: 1 })
  yield* Effect.andThen(Effect.scoped(otherVersion({ undecodableGrace: 0 })), host())
  assert.deepStrictEqual(yield* texts, ["a"])
})

race("an undecodable message gets its grace period although the stored start of that period is corrupt", function*() {
  yield* put("a")
  yield* backgroundStep(Effect.fnUntraced(function*(tx) {
    const [item] = yield* Queue.peek(tx, queueKeys(queue, tx.prefix), 1)
    yield* Queue.updateHeader(tx, item!, () => ({ firstSeenMillis: NaN }))
  }))
  yield* Effect.scoped(otherVersion({ undecodableGrace: "1 minute", deadLetterThreshold: 1 }))
  yield* host()
  assert.deepStrictEqual(yield* texts, ["a"])
})

race("a cast does not overtake the slow commit of an earlier one", function*() {
  const sender = yield* controlledProcess
  const server = yield* sender.run(client)
  const send = (text: string) => begin(server.cast("Put", text))
  // "a" commits in its sender's fiber. "c" follows concurrent casts, so it commits in a background batch.
  for (const [earlier, later] of [["a", "b"], ["c", "d"]] as const) {
    const held = yield* sender.hold()
    yield* Effect.all([send(earlier), held.reached, send(later), held.release, settle])
  }
  yield* host()
  assert.deepStrictEqual(yield* texts, ["a", "b", "c", "d"])
})
