/**
 * With `maxQueueLength`, a sender enqueues nothing if it finds its idempotency key queued. These tests check that it finds
 * the key only while that same message can still take effect.
 */
import { assert } from "@effect/vitest"
import { Effect, type Scope, Stream } from "effect"
import { Admin, type Backend, DgenQueue, type Tenant } from "effect-dgen"
import { queuedKey } from "../../../../src/internal/server/storage/idempotency/queuedKeys.ts"
import { race } from "../../../support/races.ts"
import { address, begin, makeShelf, operate, otherVersion, type Shelf } from "../../shelf.ts"
import { overwrite, rowsUnder, serverKeys } from "../../support.ts"

const LIMITED = { maxQueueLength: 10 }
const KEYED = { idempotencyKey: "key" }

const keys = serverKeys(address.tuid, "Shelf")

const damageMessage = Effect.gen(function*() {
  const [row] = yield* rowsUnder((yield* keys).items)
  yield* overwrite([{ op: "set", key: row!.key, value: new Uint8Array(9) }])
})

type Removal = (shelf: Shelf) => Effect.Effect<unknown, { _tag: string }, Tenant.Tenant | Backend.Backend | Scope.Scope>

const REMOVALS: Record<string, Removal> = {
  "has crashed too often": ({ host }) => host({ deadLetterThreshold: 1 }),
  "has stayed undecodable": () => otherVersion({ deadLetterThreshold: 1, undecodableGrace: 0 }),
  "was damaged": ({ host, queue }) =>
    Effect.all([damageMessage, host({ deadLetterThreshold: 1 }), DgenQueue.removeAllDeadLetters(queue)]),
  "was dead-lettered by an operator": () => operate("deadLetter"),
  "was removed by an operator": () => operate("remove"),
  "was deleted by a kill": ({ kill }) => kill
}

for (const [fate, remove] of Object.entries(REMOVALS)) {
  race(`a cast takes effect if it is resent after its original ${fate}`, function*() {
    const shelf = makeShelf(LIMITED)
    const send = (yield* shelf.client).cast("Put", "crash", KEYED)
    yield* Effect.all([send, Effect.scoped(remove(shelf)), send])
    shelf.control.isFixed = true
    yield* shelf.host()
    assert.deepStrictEqual(yield* shelf.texts, ["crash"])
  })

  race(`a resent call stops waiting for an original that ${fate}`, function*() {
    const shelf = makeShelf(LIMITED)
    const send = begin((yield* shelf.client).call("Ask", "crash", KEYED))
    const [, resent] = yield* Effect.all([send, send, Effect.scoped(remove(shelf))])
    shelf.control.isFixed = true
    yield* shelf.host()
    assert.oneOf(yield* resent.outcome, ["crash", "DeadLettered"])
  })
}

race("a resent call takes the place of an original that expires", function*() {
  const shelf = makeShelf(LIMITED)
  const client = yield* shelf.client
  const original = yield* begin(client.call("Ask", "a", { ...KEYED, timeToLive: 500 }))
  const resent = yield* begin(client.call("Ask", "a", KEYED))
  assert.strictEqual(yield* client.queueLength, 1)
  assert.strictEqual(yield* original.outcome, "MessageExpired")
  yield* shelf.host()
  assert.strictEqual(yield* resent.outcome, "a")
})

race(
  "a resent cast is dropped after the locked handler of its original has crashed, and a requeue runs it once",
  function*() {
    const { control, host, queue, texts } = makeShelf(LIMITED)
    const send = Effect.andThen((yield* host()).cast("Hold", "crash", KEYED), Effect.sleep("2 seconds"))
    yield* send
    control.isFixed = true
    yield* send
    assert.deepStrictEqual(yield* texts, [])
    yield* Effect.andThen(DgenQueue.requeueAll(queue), send)
    assert.deepStrictEqual(yield* texts, ["crash"])
  }
)

for (const way of ["together", "separately"]) {
  race(`two different casts with one key are both enqueued if they are sent ${way}`, function*() {
    const shelf = makeShelf(LIMITED)
    const casts = [["Put", "crash", KEYED], ["Put", "corrected", KEYED]] as const
    yield* Effect.forEach(
      way === "together" ? [casts] : [[casts[0]], [casts[1]]],
      (group) => Effect.flatMap(shelf.client, (client) => client.castAll(group))
    )
    yield* shelf.host({ deadLetterThreshold: 1 })
    assert.deepStrictEqual(yield* shelf.texts, ["corrected"])
  })
}

race("the consistency check reports a key that is listed as queued although its message is a dead letter", function*() {
  const { client, kill } = makeShelf(LIMITED)
  yield* Effect.andThen((yield* client).cast("Put", "a", KEYED), operate("deadLetter"))
  yield* overwrite([{ op: "set", key: queuedKey(yield* keys, "key"), value: new Uint8Array(32) }])
  const findings = yield* Stream.runCollect(Admin.tenants.check())
  assert.include(findings.map(({ problem }) => problem).join(), `"key" is listed as queued`)
  yield* kill
})
