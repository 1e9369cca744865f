/** Tests that the idempotency key of a message that has taken the lock stays used, however that message ends. */
import { assert, describe } from "@effect/vitest"
import { Effect, Exit, Fiber, Latch, Layer, Option, Schema, Scope, Stream } from "effect"
import { Admin, DgenQueue, DgenServer, Tenant } from "effect-dgen"
import { Records } from "../../../../src/internal/server/storage/idempotency/records.ts"
import { withAttempt } from "../../../../src/internal/store/transaction/attempt/service.ts"
import { idle } from "../../../support/idle.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { inTenant, makeTests, otherTenantLayer, serverKeys, until } from "../../support.ts"

class Wallet extends DgenServer.Service<Wallet>()("Wallet", {
  hosted: true,
  state: Schema.Int,
  idempotencyRetention: "2 days",
  messages: {
    TopUp: DgenServer.call({ payload: Schema.Int, success: Schema.Int, locks: true }),
    Webhook: DgenServer.cast({ payload: Schema.Int, locks: true }),
    Close: DgenServer.cast()
  }
}) {}

const tuid = ["ada"]
const KEY = "order-7"
const DAY_MILLIS = 86_400_000

/** What the handlers do. The provider's key is the message's id, so every new message that reaches it is a charge. */
interface Control {
  handler: "locks" | "throws" | "repliesWrongly"
  provider: "answers" | "throws" | "answersLater"
  /** The provider does nothing more while this is closed. */
  readonly connection: Latch.Latch
  readonly charges: Set<string>
}

const makeHost = (control: Control, options: DgenServer.HostOptions) => {
  const charge = <A>(id: string, outcome: A, balance: number) =>
    Effect.gen(function*() {
      control.charges.add(id)
      yield* control.connection.await
      if (control.provider === "throws") throw new Error("503")
      return control.provider === "answers" ? outcome : DgenServer.noReply(balance)
    })
  const behaviour = Wallet.behaviour({
    init: Effect.succeed(0),
    handlers: {
      TopUp: (_, balance) => {
        if (control.handler === "throws") throw new Error("a bug")
        return control.handler === "locks" ? DgenServer.lock(balance) : DgenServer.reply(0.5, balance)
      },
      Webhook: (_, balance) => DgenServer.lock(balance),
      Close: () => DgenServer.noReply(DgenServer.terminate)
    }
  })
  const locked = Wallet.layerLocked({
    TopUp: (cents, balance, { id }) => charge(id, DgenServer.reply(balance + cents, balance + cents), balance),
    Webhook: (cents, balance, { id }) => charge(id, DgenServer.noReply(balance + cents), balance)
  })
  return Layer.provide(Wallet.layerHost(behaviour, { lockTimeout: "30 seconds", ...options }), locked)
}

/** Returns the reply, or the tag of the error. */
const outcomeOf = <A>(call: Effect.Effect<A, { readonly _tag: string }>) =>
  Effect.catch(call, ({ _tag }) => Effect.succeed(_tag))

/** Starts a host whose provider throws after it has charged. The client is in the host's process if `isInline`. */
const setUp = Effect.fnUntraced(function*(options: DgenServer.HostOptions = {}, isInline = false) {
  const control: Control = {
    handler: "locks",
    provider: "throws",
    connection: Latch.makeUnsafe(true),
    charges: new Set()
  }
  const startHost = Effect.gen(function*() {
    const other = isInline ? undefined : yield* otherTenantLayer
    const scope = yield* Scope.fork(yield* Effect.scope)
    const build = Layer.buildWithScope(Layer.fresh(makeHost(control, options)), scope)
    yield* other === undefined ? build : inTenant(other)(build)
    return Scope.close(scope, Exit.void)
  })
  const stopHost = yield* startHost
  const wallet = yield* Wallet.client({ tuid })
  const pay = outcomeOf(wallet.call("TopUp", 100, { idempotencyKey: KEY, timeout: "10 minutes" }))
  const result = Effect.flatMap(
    wallet.result(KEY),
    (found) => found._tag === "Done" ? outcomeOf(found.exit) : Effect.succeed(found._tag)
  )
  /** Returns a call whose locked handler waits for `control.connection`. */
  const startPaying = Effect.gen(function*() {
    yield* control.connection.close
    const call = yield* Effect.forkChild(pay)
    yield* until(Effect.sync(() => control.charges.size), (size) => size === 1)
    return call
  })
  /** Asserts that a retry gets `expected` without a charge, although everything works again. */
  const assertKept = Effect.fnUntraced(function*(expected: string | number) {
    Object.assign(control, { handler: "locks", provider: "answers" })
    yield* control.connection.open
    assert.deepStrictEqual([yield* pay, yield* result, control.charges.size], [expected, expected, 1])
    assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
  })
  return { assertKept, control, pay, result, startHost, startPaying, stopHost, wallet }
})

const deadLetters = Effect.map(Tenant.transact(Admin.deadLetters.list("Wallet", tuid)), ({ items }) => items)
const deadLetterId = Effect.map(until(deadLetters, (items) => items.length === 1), ([letter]) => letter!.id)
const requeue = Effect.flatMap(deadLetterId, (id) => Tenant.transact(Admin.deadLetters.requeue("Wallet", tuid, id)))
const unlock = Tenant.transact(Admin.servers.unlock("Wallet", tuid))
const keyRow = Effect.map(Tenant.transact(Admin.servers.idempotencyKeys("Wallet", tuid)), ({ items }) => items[0]!)

/** The time for which the server will still remember the key. */
const remainingDays = Effect.gen(function*() {
  const nowMillis = yield* Tenant.transact(withAttempt((tx) => Effect.succeed(tx.timeMillis)))
  return ((yield* keyRow).expiresAt!.epochMilliseconds - nowMillis) / DAY_MILLIS
})

const endLockedMessage = Effect.fnUntraced(function*(operation: "deadLetter" | "remove") {
  const { token } = Option.getOrThrow(yield* Tenant.transact(Admin.servers.lock("Wallet", tuid)))
  yield* Tenant.transact(Admin.messages[operation]("Wallet", tuid, token))
})

/** Returns the key's stored record, and a function that replaces it. */
const editRecord = Effect.gen(function*() {
  const records = Records.of(yield* serverKeys(tuid, "Wallet"))
  const record = (yield* Tenant.transact(withAttempt((tx) => records.get(tx, [KEY]))))!
  const save = (next: typeof record) =>
    Tenant.transact(withAttempt((tx) => Effect.sync(() => records.set(tx, [KEY], next))))
  return { record, save }
})

/** Deletes the key's record, as the end of its retention does. */
const forgetRecord = Effect.flatMap(
  serverKeys(tuid, "Wallet"),
  (keys) => Tenant.transact(withAttempt((tx) => Effect.sync(() => Records.of(keys).clear(tx, [KEY]))))
)

storeSuite((name, backend) => {
  const test = makeTests(backend, "locked keys")

  describe(`${name}: the idempotency key of a message that has taken the lock`, () => {
    for (const route of ["queued", "inline"]) {
      test(
        `a retry of a dead call (${route}) that has taken the lock gets its error, and runs no handler`,
        Effect.gen(function*() {
          const { assertKept, pay, wallet } = yield* setUp({}, route === "inline")
          assert.strictEqual(yield* pay, "DeadLettered")
          yield* assertKept("DeadLettered")
          assert.lengthOf(yield* deadLetters, 1)
          assert.deepInclude(yield* keyRow, { state: "failed", tag: "TopUp" })
          assert.closeTo(yield* remainingDays, 2, 0.01)
          const otherAmount = wallet.call("TopUp", 200, { idempotencyKey: KEY })
          assert.strictEqual(yield* outcomeOf(otherAmount), "IdempotencyKeyReused")
          assert.strictEqual(yield* wallet.call("TopUp", 100, { idempotencyKey: "order-8" }), 100)
        })
      )
    }

    test(
      "a retry that was queued behind its original gets the dead letter's error",
      Effect.gen(function*() {
        const { assertKept, control, pay, startHost, stopHost, wallet } = yield* setUp()
        yield* stopHost
        const calls = yield* Effect.forkChild(Effect.all([pay, pay], { concurrency: 2 }))
        yield* until(wallet.queueLength, (length) => length === 2)
        yield* startHost
        assert.deepStrictEqual(yield* Fiber.join(calls), ["DeadLettered", "DeadLettered"])
        assert.strictEqual(control.charges.size, 1)
        yield* assertKept("DeadLettered")
      })
    )

    test(
      "a message that crashes before it has taken the lock frees its key",
      Effect.gen(function*() {
        const { assertKept, control, pay, result } = yield* setUp()
        control.handler = "throws"
        assert.deepStrictEqual([yield* pay, yield* result], ["DeadLettered", "Unknown"])
        yield* assertKept(100)
      })
    )

    const removals = {
      remove: Effect.flatMap(deadLetterId, (id) => Tenant.transact(Admin.deadLetters.remove("Wallet", tuid, id))),
      removeAll: Admin.deadLetters.removeAll("Wallet", tuid)
    }
    for (const [operation, remove] of Object.entries(removals)) {
      test(
        `a key stays used after an operator's ${operation} of its dead letter`,
        Effect.gen(function*() {
          const { assertKept, pay } = yield* setUp()
          yield* pay
          yield* remove
          yield* assertKept("DeadLettered")
        })
      )
    }

    for (const [operation, error] of [["deadLetter", "DeadLettered"], ["remove", "MessageRemoved"]] as const) {
      test(
        `a key stays used for the definition's retention after an operator's ${operation} of the lock's message`,
        Effect.gen(function*() {
          const { assertKept, startPaying } = yield* setUp()
          const call = yield* startPaying
          yield* endLockedMessage(operation)
          assert.strictEqual(yield* Fiber.join(call), error)
          yield* assertKept(error)
          assert.closeTo(yield* remainingDays, 2, 0.01)
        })
      )
    }

    test(
      "a key stays used after its message's lock has expired too often",
      Effect.gen(function*() {
        const { assertKept, startPaying } = yield* setUp({ deadLetterThreshold: 2, lockTimeout: "1 second" })
        assert.strictEqual(yield* Fiber.join(yield* startPaying), "DeadLettered")
        yield* assertKept("DeadLettered")
      })
    )

    for (const [handler, error] of [["throws", "DeadLettered"], ["repliesWrongly", "HandlerCrashed"]] as const) {
      test(
        `a key stays used if the normal handler fails with ${error} after a broken lock`,
        Effect.gen(function*() {
          const { assertKept, control, startPaying } = yield* setUp()
          const call = yield* startPaying
          control.handler = handler
          yield* unlock
          assert.strictEqual(yield* Fiber.join(call), error)
          yield* assertKept(error)
        })
      )
    }

    test(
      "a key stays used if the server terminates before the deferred reply of a locked handler",
      Effect.gen(function*() {
        const { assertKept, control, startPaying, wallet } = yield* setUp()
        control.provider = "answersLater"
        const call = yield* startPaying
        yield* wallet.cast("Close")
        yield* control.connection.open
        assert.strictEqual(yield* Fiber.join(call), "ServerKilled")
        yield* assertKept("ServerKilled")
      })
    )

    test(
      "a retry waits for a requeued message, although the server terminates before that message runs",
      Effect.gen(function*() {
        const { assertKept, control, pay, result, startHost, stopHost, wallet } = yield* setUp()
        yield* Effect.andThen(pay, stopHost)
        yield* Effect.andThen(wallet.cast("Close"), requeue)
        const retry = yield* Effect.forkChild(pay)
        // The requeued message crashes for a while, so that the waiting retry sees what the termination has written.
        Object.assign(control, { handler: "throws", provider: "answers" })
        yield* startHost
        yield* until(wallet.queueLength, (length) => length <= 1)
        assert.strictEqual(yield* result, "Waiting")
        control.handler = "locks"
        assert.strictEqual(yield* Fiber.join(retry), 100)
        yield* assertKept(100)
      })
    )

    const requeues = {
      Admin: requeue,
      DgenQueue: Effect.flatMap(deadLetterId, (id) => Tenant.transact(DgenQueue.requeue(Wallet.queue({ tuid }), id)))
    }
    for (const [tool, requeueWithTool] of Object.entries(requeues)) {
      test(
        `after a requeue with ${tool}, a retry waits for the real reply`,
        Effect.gen(function*() {
          const { assertKept, control, pay, result, startHost, stopHost } = yield* setUp()
          yield* Effect.andThen(pay, stopHost)
          assert.strictEqual(yield* result, "DeadLettered")
          yield* requeueWithTool
          assert.strictEqual(yield* result, "Waiting")
          assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
          const retry = yield* Effect.forkChild(pay)
          yield* idle
          control.provider = "answers"
          yield* startHost
          assert.strictEqual(yield* Fiber.join(retry), 100)
          yield* assertKept(100)
          assert.strictEqual((yield* keyRow).state, "completed")
        })
      )
    }

    /** Makes a dead letter, and requeues it after its key was forgotten, while no host runs. */
    const requeueAfterRetention = Effect.fnUntraced(function*(how: "has expired" | "was freed by release 0.2") {
      const shop = yield* setUp()
      yield* Effect.andThen(shop.pay, shop.stopHost)
      const { record, save } = yield* editRecord
      assert(record._tag === "Done")
      yield* how === "has expired" ? forgetRecord : save({ ...record, _tag: "Free", lockRetentionMillis: undefined })
      assert.strictEqual(yield* shop.result, "Unknown")
      yield* requeue
      return shop
    })

    for (const how of ["has expired", "was freed by release 0.2"] as const) {
      test(
        `a requeue uses a key again that ${how}`,
        Effect.gen(function*() {
          const { assertKept, control, pay, result, startHost } = yield* requeueAfterRetention(how)
          assert.strictEqual(yield* result, "Waiting")
          const retry = yield* Effect.forkChild(pay)
          control.provider = "answers"
          yield* startHost
          assert.strictEqual(yield* Fiber.join(retry), 100)
          yield* assertKept(100)
          assert.closeTo(yield* remainingDays, 2, 0.01)
        })
      )
    }

    test(
      "a key that a requeue has used again stays used if the message fails before it takes the lock again",
      Effect.gen(function*() {
        const { assertKept, control, startHost } = yield* requeueAfterRetention("has expired")
        control.handler = "throws"
        yield* Effect.andThen(startHost, deadLetterId)
        yield* assertKept("DeadLettered")
        assert.closeTo(yield* remainingDays, 2, 0.01)
      })
    )

    test(
      "a requeued message that fails again keeps its key, and the retention starts again",
      Effect.gen(function*() {
        const { assertKept, control, pay } = yield* setUp()
        yield* pay
        const first = (yield* keyRow).expiresAt!
        yield* Effect.sleep("1 second")
        control.handler = "throws"
        yield* requeue
        assert.strictEqual(yield* pay, "DeadLettered")
        assert.isAtLeast((yield* keyRow).expiresAt!.epochMilliseconds - first.epochMilliseconds, 1_000)
        yield* assertKept("DeadLettered")
      })
    )

    test(
      "a repetition of a dead cast is dropped, and requeueAll runs the cast once",
      Effect.gen(function*() {
        const { control, result, wallet } = yield* setUp()
        const deliver = Effect.andThen(
          wallet.cast("Webhook", 100, { idempotencyKey: KEY }),
          until(wallet.queueLength, (length) => length === 0)
        )
        yield* deliver
        control.provider = "answers"
        yield* deliver
        assert.deepStrictEqual([yield* result, yield* wallet.state], ["DeadLettered", 0])
        assert.deepStrictEqual(yield* Admin.deadLetters.requeueAll("Wallet", tuid), { requeued: 1, callsLeft: 0 })
        yield* deliver
        assert.deepStrictEqual([yield* result, yield* wallet.state, control.charges.size], [undefined, 100, 1])
      })
    )

    const deletions = {
      kill: Admin.servers.kill("Wallet", tuid),
      purge: Admin.servers.purge("Wallet", { prefix: tuid })
    }
    for (const [operation, deleteServer] of Object.entries(deletions)) {
      test(
        `a ${operation} frees the key of a dead letter that has taken the lock`,
        Effect.gen(function*() {
          const { control, pay } = yield* setUp()
          yield* pay
          yield* deleteServer
          control.provider = "answers"
          assert.deepStrictEqual([yield* pay, control.charges.size], [100, 2])
        })
      )
    }

    test(
      "a host keeps the key of a message whose record does not say that it has taken the lock, as in release 0.2",
      Effect.gen(function*() {
        const { assertKept, control, startPaying } = yield* setUp()
        const call = yield* startPaying
        const { record, save } = yield* editRecord
        yield* save({ ...record, lockRetentionMillis: undefined })
        yield* control.connection.open
        assert.strictEqual(yield* Fiber.join(call), "DeadLettered")
        yield* assertKept("DeadLettered")
        assert.closeTo(yield* remainingDays, 2, 0.01)
      })
    )

    test(
      "the reply of a requeued message replaces the error in a record that the requeue has left, as in release 0.2",
      Effect.gen(function*() {
        const { assertKept, control, pay, startHost, stopHost, wallet } = yield* setUp()
        yield* Effect.andThen(pay, stopHost)
        const { record, save } = yield* editRecord
        // The requeue does not open a record that belongs to another message.
        yield* save({ ...record, messageId: "another" })
        yield* Effect.andThen(requeue, save(record))
        control.provider = "answers"
        yield* startHost
        yield* until(wallet.state, (balance) => balance === 100)
        yield* assertKept(100)
      })
    )
  })
})
