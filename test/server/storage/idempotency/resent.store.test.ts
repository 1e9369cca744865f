/** Tests that a resent message needs neither queue capacity nor an unlocked server. */
import { assert, describe } from "@effect/vitest"
import { Effect, Fiber, Latch, Layer, Schema } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import { QueuedKeys } from "../../../../src/internal/server/storage/idempotency/queuedKeys.ts"
import { containing, inTable } from "../../../support/matchers.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import {
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  overwrite,
  rowsUnder,
  scan,
  serverKeys,
  until
} from "../../support.ts"

class Till extends DgenServer.Service<Till>()("Till", {
  maxQueueLength: 3,
  hosted: true,
  state: Schema.Int,
  messages: {
    Pay: DgenServer.call({ payload: Schema.Int, success: Schema.Int }),
    Note: DgenServer.cast({ payload: Schema.Int }),
    Hold: DgenServer.call({ success: Schema.Int, locks: true })
  }
}) {}

const behaviour = Till.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Pay: (amount, total) => DgenServer.reply(total + amount, total + amount),
    Note: (amount, total) => DgenServer.noReply(total + amount),
    Hold: (_, total) => DgenServer.lock(total)
  }
})

const address = { tuid: ["till"] }
const paid = { idempotencyKey: "paid" }
const noted = { idempotencyKey: "noted" }
const held = { idempotencyKey: "held" }

/** Handles a call and a cast with keys, and then locks the server with a third message until `release` opens. */
const lockAfterPayment = Effect.gen(function*() {
  const [entered, release] = [yield* Latch.make(), yield* Latch.make()]
  const locked = Till.layerLocked({
    Hold: (_, total) => Effect.as(Effect.andThen(entered.open, release.await), DgenServer.reply(total, total))
  })
  yield* Layer.build(Till.layerHost(behaviour, { lockTimeout: "1 hour" }).pipe(Layer.provide(locked)))
  yield* Effect.addFinalizer(() => release.open)
  const local = yield* Till.client(address)
  const remote = yield* inTenant(yield* otherTenantLayer)(Till.client(address))
  yield* local.cast("Note", 1, noted)
  assert.strictEqual(yield* local.call("Pay", 10, paid), 11)
  const holder = yield* Effect.forkChild(local.call("Hold", undefined, { ...held, timeout: "1 minute" }))
  yield* entered.await
  return { holder, local, release, remote }
})

storeSuite((name, backend) => {
  const test = makeTests(backend, "resent")
  describe(`${name}: resent messages`, () => {
    test(
      "a resent call gets its stored reply behind a lock and at a full queue, and is not enqueued",
      Effect.gen(function*() {
        const { local, remote } = yield* lockAfterPayment
        for (const client of [local, remote]) assert.strictEqual(yield* client.call("Pay", 10, paid), 11)
        assert.strictEqual(yield* local.queueLength, 1)
        yield* local.castAll([["Note", 100], ["Note", 100]])
        for (const client of [local, remote]) {
          assert.strictEqual(yield* client.call("Pay", 10, paid), 11)
          assert.strictEqual((yield* Effect.flip(client.call("Pay", 10, { idempotencyKey: "new" })))._tag, "QueueFull")
          assert.strictEqual((yield* Effect.flip(client.call("Pay", 99, paid)))._tag, "QueueFull")
        }
      })
    )
    test(
      "a resent cast succeeds at a full queue, and does not count towards the limit",
      Effect.gen(function*() {
        const { local, remote } = yield* lockAfterPayment
        yield* remote.castAll([["Note", 1, noted], ["Note", 100], ["Note", 100]])
        yield* remote.cast("Note", 1, noted)
        yield* Tenant.transact(Till.castTx("Note", 1, { ...address, ...noted }))
        assert.strictEqual((yield* Effect.flip(remote.castAll([["Note", 1, noted], ["Note", 5]])))._tag, "QueueFull")
        assert.strictEqual(yield* local.queueLength, 3)
      })
    )
    test(
      "a message can be sent again after its damaged original was removed",
      Effect.gen(function*() {
        const client = yield* Till.client(address)
        yield* client.cast("Note", 1, noted)
        const [row] = yield* rowsUnder((yield* serverKeys(address.tuid, "Till")).items)
        yield* overwrite([{ op: "set", key: row!.key, value: row!.value.slice(0, -5) }])
        const { items: [original] } = yield* Tenant.transact(Admin.servers.queue("Till", address.tuid))
        yield* Tenant.transact(Admin.messages.remove("Till", address.tuid, original!.id))
        yield* client.cast("Note", 1, noted)
        assert.strictEqual(yield* client.queueLength, 1)
      })
    )
    test(
      "a resent call gets the reply of its original while a later message holds the lock",
      Effect.gen(function*() {
        const [entered, release, resending] = [yield* Latch.make(), yield* Latch.make(), yield* Latch.make()]
        const locked = Till.layerLocked({
          Hold: (_, total) =>
            total > 0 ? Effect.never : Effect.as(Effect.andThen(entered.open, release.await), DgenServer.reply(1, 1))
        })
        const options = { lockTimeout: "1 hour", shutdownGrace: 0 } as const
        yield* Layer.build(Till.layerHost(behaviour, options).pipe(Layer.provide(locked)))
        const local = yield* Till.client(address)
        yield* Effect.forkChild(local.call("Hold", undefined, held))
        yield* entered.await
        const tenant = yield* interceptedTenant({
          watched: (watches) => watches.length > 0 && !release.isOpen() ? Effect.asVoid(resending.open) : Effect.void
        })
        const remote = yield* inTenant(tenant)(Till.client(address))
        yield* Effect.forkChild(local.call("Hold", undefined, { timeout: "1 minute" }))
        yield* until(local.queueLength, (length) => length === 2)
        const resent = yield* Effect.forkChild(remote.call("Hold", undefined, held))
        yield* resending.await
        yield* release.open
        assert.strictEqual(yield* Fiber.join(resent), 1)
      })
    )
    test(
      "a resent message whose original is still queued is neither rejected nor enqueued",
      Effect.gen(function*() {
        const { local, release, remote } = yield* lockAfterPayment
        const [call, cast] = [{ idempotencyKey: "call" }, { idempotencyKey: "cast" }]
        const calls = [yield* Effect.forkChild(local.call("Pay", 100, call))]
        yield* until(local.queueLength, (length) => length === 2)
        yield* remote.castAll([["Note", 1_000, cast], ["Note", 1_000, cast]])
        for (const client of [local, remote]) {
          calls.push(yield* Effect.forkChild(client.call("Pay", 100, call), { startImmediately: true }))
          yield* client.cast("Note", 1_000, cast)
          assert.strictEqual((yield* Effect.flip(client.call("Pay", 99, call)))._tag, "QueueFull")
        }
        assert.strictEqual(yield* local.queueLength, 3)
        yield* release.open
        assert.deepStrictEqual(yield* Fiber.joinAll(calls), [111, 111, 111])
        yield* until(local.state, (total) => total === 1_111)
        assert.isEmpty((yield* scan(address.tuid)).filter(inTable(QueuedKeys)))
      })
    )
    test(
      "a version without maxQueueLength forgets that a key is queued when it handles the message",
      Effect.gen(function*() {
        const messages = { Note: DgenServer.cast({ payload: Schema.Int }) }
        class Unlimited
          extends DgenServer.Service<Unlimited>()("Till", { hosted: true, state: Schema.Int, messages })
        {}
        const unlimited = Unlimited.behaviour({
          init: Effect.succeed(0),
          handlers: { Note: (amount, total) => DgenServer.noReply(total + amount) }
        })
        const tables = Effect.map(scan(address.tuid), (keys) => keys.map(([kind]) => kind))
        const client = yield* Till.client(address)
        yield* client.cast("Note", 1, noted)
        assert.include(yield* tables, "idemQueued")
        yield* inTenant(yield* otherTenantLayer)(Layer.build(Unlimited.layerHost(unlimited)))
        yield* until(client.state, (total) => total === 1)
        assert.notInclude(yield* tables, "idemQueued")
      })
    )
    test(
      "a resent call whose original holds the lock is not enqueued",
      Effect.gen(function*() {
        const { local, release, remote } = yield* lockAfterPayment
        const resent = yield* Effect.forkChild(remote.call("Hold", undefined, held), { startImmediately: true })
        // The enqueues of one tenant layer commit in order.
        yield* remote.cast("Note", 100)
        assert.strictEqual(yield* local.queueLength, 2)
        yield* release.open
        assert.strictEqual(yield* Fiber.join(resent), 11)
      })
    )
    test(
      "a message can be sent again after an operator has removed its original",
      Effect.gen(function*() {
        const client = yield* Till.client(address)
        yield* client.cast("Note", 1, noted)
        const { items: [original] } = yield* Tenant.transact(Admin.servers.queue("Till", address.tuid))
        yield* Tenant.transact(Admin.messages.remove("Till", address.tuid, original!.id))
        yield* client.cast("Note", 1, noted)
        assert.strictEqual(yield* client.queueLength, 1)
      })
    )
    test(
      "a resent call waits at a full queue for its original, which is in progress",
      Effect.gen(function*() {
        const { holder, local, release } = yield* lockAfterPayment
        yield* local.castAll([["Note", 100], ["Note", 100]])
        const waiting = yield* Latch.make()
        const isRecord = containing("held")
        const tenant = yield* interceptedTenant({
          watched: (watches) => watches.some(({ key }) => isRecord(key)) ? Effect.asVoid(waiting.open) : Effect.void
        })
        const remote = yield* inTenant(tenant)(Till.client(address))
        const resent = yield* Effect.forkChild(remote.call("Hold", undefined, held))
        yield* Effect.raceFirst(waiting.await, Fiber.join(resent))
        yield* release.open
        assert.deepStrictEqual([yield* Fiber.join(holder), yield* Fiber.join(resent)], [11, 11])
      })
    )
  })
})
