/**
 * Tests corrupt bytes in the store. They affect only their own message or call, and never block others indefinitely.
 */
import { assert, describe } from "@effect/vitest"
import { Effect, Exit, Fiber, Schema } from "effect"
import { Admin, DgenQueue, Tenant, Tuple } from "effect-dgen"
import { packValue } from "../../src/internal/base/encoding/codec.ts"
import { DeadLetterRows } from "../../src/internal/queue/layout.ts"
import { Replies, ReplyWatch } from "../../src/internal/store/keys/processTables.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { storeSuite } from "../support/storeSuite.ts"
import * as DgenServer from "./hostable.ts"
import { fastRestart, inTenant, makeTests, otherTenantLayer, overwrite, scan, serverKeys, until } from "./support.ts"

class Ledger extends DgenServer.Service<Ledger>()("Ledger", {
  state: Schema.Array(Schema.Int),
  messages: {
    Add: DgenServer.cast({ payload: { amount: Schema.Int } }),
    Sum: DgenServer.call({ success: Schema.Int })
  }
}) {}

const behaviour = Ledger.behaviour({
  init: Effect.succeed([]),
  handlers: {
    Add: ({ amount }, state) => DgenServer.noReply([...state, amount]),
    Sum: (_, state) => DgenServer.reply(state.reduce((sum, amount) => sum + amount, 0), state)
  }
})

const tuid = ["Ledger"]

const startLedger = (options: DgenServer.Options = {}) =>
  Ledger.start(behaviour, { tuid, deadLetterThreshold: 2, ...fastRestart, ...options })

const put = (key: Uint8Array, value: Uint8Array) => overwrite([{ op: "set", key, value }])

const first = new Tuple.Versionstamp(new Uint8Array(10))

const garbage = Uint8Array.of(0xff, 0xc1, 1, 2, 3)

/** Encodes a raw value as a queue item with zero failed attempts. */
const encodeItem = (data: unknown): Uint8Array => new Uint8Array(Buffer.concat([new Uint8Array(4), packValue(data)]))

const messages: { readonly [name: string]: Uint8Array } = {
  "empty": new Uint8Array(0),
  "a truncated header": Uint8Array.of(1, 2),
  "garbage": garbage,
  "an unknown format": encodeItem([9, "Add", { amount: 1 }, null, null, 0, null]),
  "a tag that is not a string": encodeItem([1, 5, null, null, null, 0, null]),
  "an unknown tag": encodeItem([1, "Nope", null, null, null, 0, null]),
  "the tag __proto__": encodeItem([1, "__proto__", null, null, null, 0, null]),
  "an invalid payload": encodeItem([1, "Add", { amount: "1" }, null, null, 0, null]),
  "an invalid caller": encodeItem([1, "Sum", null, "x", null, 0, null]),
  "a caller too long for a key": encodeItem([1, "Sum", null, [new Uint8Array(11_000), 1, 1], null, 0, null])
}

const headers: { readonly [name: string]: ReadonlyArray<unknown> } = {
  "a time out of range": [1, [new Uint8Array(20), 1e300, "Sum", "call", 0]],
  "an invalid lock": [1, 5],
  "an unknown format": [9, []],
  "a state version of zero": [0, null]
}

const letters: { readonly [name: string]: unknown } = {
  "an unknown format": [9],
  "a time out of range": [1, 1, 1e300, "cause", Uint8Array.of(1)],
  "not a list": 5
}

/** Starts a call from a tenant layer that runs no server, and returns the keys through which its reply arrives. */
const startCall = Effect.gen(function*() {
  const { instance, prefix } = yield* CurrentTenant
  const replyPrefix = Replies.in(prefix, [instance]).prefix
  const watchKey = ReplyWatch.in(prefix, [instance]).prefix
  const client = yield* Ledger.client({ tuid })
  const call = yield* Effect.forkChild(Effect.exit(client.call("Sum", undefined, { timeout: "20 seconds" })))
  const waiting = yield* until(
    Effect.map(scan(tuid), (rows) => rows.find((row) => row[0] === "wait")),
    (row) => row !== undefined
  )
  return { replyPrefix, watchKey, call, id: waiting![3] as number }
})

storeSuite((name, backend) => {
  const live = makeTests(backend, "hostile bytes")

  describe(`${name}: corrupt stored bytes`, () => {
    for (const [label, bytes] of Object.entries(messages)) {
      live(
        `a corrupt queue item (${label}) is dead-lettered, and the next message is handled`,
        Effect.gen(function*() {
          const { items } = yield* serverKeys(tuid)
          const sender = yield* startLedger({ consume: false })
          yield* put(Tuple.pack([first, 1, 1], items), bytes)
          yield* sender.cast("Add", { amount: 7 })
          const server = yield* startLedger({ undecodableGrace: 0 })
          assert.strictEqual(yield* server.call("Sum", undefined, { timeout: "20 seconds" }), 7)
          const letters = (yield* Tenant.transact(DgenQueue.peekDeadLetters(Ledger.queue({ tuid })))).items
          assert.strictEqual(letters.length, 1)
        })
      )
    }
    for (const [label, data] of Object.entries(headers)) {
      live(
        `a corrupt header (${label}) stops the handle with an error, and the server can be killed`,
        Effect.gen(function*() {
          const { header } = yield* serverKeys(tuid)
          const server = yield* startLedger()
          yield* put(header, new Uint8Array(Buffer.concat([new Uint8Array(22), packValue(data)])))
          assert.strictEqual((yield* Effect.flip(server.locked))._tag, "StateError")
          assert.strictEqual((yield* Effect.flip(server.call("Sum")))._tag, "ServerStopped")
          assert.strictEqual((yield* Effect.flip(startLedger()))._tag, "StateError")
          yield* Tenant.transact(Admin.servers.lock("Ledger", tuid))
          yield* server.kill
          assert.deepStrictEqual(yield* scan(tuid), [])
        })
      )
    }
    for (const [label, data] of Object.entries(letters)) {
      live(
        `a corrupt dead letter (${label}) is listed and can be removed`,
        Effect.gen(function*() {
          const dead = DeadLetterRows.prefixOf(yield* serverKeys(tuid))
          yield* put(Tuple.pack([first, 1, 1], dead), packValue(data))
          const queue = Ledger.queue({ tuid })
          const [letter] = (yield* Tenant.transact(DgenQueue.peekDeadLetters(queue))).items
          assert.include(letter!.cause, "Remove it")
          const listed = letter!.bytes.slice()
          letter!.bytes.fill(9)
          const [again] = (yield* Tenant.transact(DgenQueue.peekDeadLetters(queue))).items
          assert.deepStrictEqual(again!.bytes, listed)
          yield* Tenant.transact(DgenQueue.removeDeadLetter(queue, letter!.id))
          assert.deepStrictEqual((yield* Tenant.transact(DgenQueue.peekDeadLetters(queue))).items, [])
        })
      )
    }
    for (
      const [label, bytes] of Object.entries({ garbage, unknown: packValue([77, { toString: 5 }]), none: packValue(5) })
    ) {
      live(
        `a corrupt reply (${label}) fails its call with HandlerCrashed`,
        Effect.gen(function*() {
          const { replyPrefix, watchKey, call, id } = yield* startCall
          yield* overwrite([
            { op: "set", key: Tuple.pack([0, 1, 1], replyPrefix), value: packValue([[bytes, [id]]]) },
            { op: "set", key: watchKey, value: garbage }
          ])
          const exit = yield* Fiber.join(call)
          const error: any = yield* Effect.flip(exit)
          assert.deepStrictEqual([error._tag, error.server, error.tag], ["HandlerCrashed", "Ledger", "Sum"])
        })
      )
    }
    live(
      "a damaged entry of the reply log is not delivered, and does not hide the next entry",
      Effect.gen(function*() {
        const { replyPrefix, watchKey, call, id } = yield* startCall
        yield* overwrite([
          { op: "set", key: Tuple.pack([0, 1, 3], replyPrefix), value: packValue([[garbage, [id]]]) },
          { op: "set", key: Tuple.pack([1, 1, 1], replyPrefix), value: packValue([[packValue([0, 5]), [id]]]) },
          { op: "set", key: watchKey, value: garbage }
        ])
        assert.deepStrictEqual(yield* Fiber.join(call), Exit.succeed(5))
      })
    )
    live(
      "corrupt reply keys do not prevent valid replies from arriving",
      Effect.gen(function*() {
        const { instance, prefix } = yield* CurrentTenant
        const replyPrefix = Replies.in(prefix, [instance]).prefix
        yield* put(Tuple.pack(["x"], replyPrefix), garbage)
        yield* put(Tuple.pack([999_999, 0, 5], replyPrefix), garbage)
        yield* put(new Uint8Array(Buffer.concat([replyPrefix, Uint8Array.of(3, 1)])), garbage)
        const client = yield* Ledger.client({ tuid })
        const call = yield* Effect.forkChild(client.call("Sum", undefined, { timeout: "20 seconds" }))
        yield* Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(startLedger()))
        assert.strictEqual(yield* Fiber.join(call), 0)
      })
    )
  })
})
