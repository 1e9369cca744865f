/**
 * Tests that messages with the same idempotency key take effect once and receive the same reply, whatever happens to
 * the first message.
 */
import { assert, describe } from "@effect/vitest"
import { Cause, Effect, Exit, Fiber, Scope } from "effect"
import { Admin, DgenQueue, type DgenServer, Tenant } from "effect-dgen"
import { failWithDefect } from "../../../support/defects.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { failureOf, inTenant, makeTests, otherTenantLayer, until } from "../../support.ts"
import { gate, keyRows, kinds, observeWaiter, poison } from "./support.ts"

const key = "order-17"
const pay = { item: "pay" }

/** Returns the reply of a call, or the tag of its error. */
const replyOrErrorTag = <A, E>(call: Effect.Effect<A, E>) =>
  Effect.map(Effect.exit(call), (exit) => Exit.isSuccess(exit) ? exit.value : (Cause.squash(exit.cause) as any)._tag)

/** Returns the error tag of a forked call that fails. */
const errorTag = <A>(call: Fiber.Fiber<A, { readonly _tag: string }>) => Effect.map(failureOf(call), ({ _tag }) => _tag)

storeSuite((name, backend) => {
  const test = makeTests(backend, "keys")
  for (const [kind, { castTx, client, hosted, kill, queue, run, unlock }] of Object.entries(kinds)) {
    const done = Effect.flatMap(client, (checkout) => Effect.map(checkout.state, (state) => state?.done ?? []))
    for (const consumeK of [1, 5]) {
      describe(`${name}: idempotency keys of a ${kind} server (consumeK ${consumeK})`, () => {
        const start = (options: DgenServer.Options = {}, locked?: any) => run({ consumeK, ...options }, locked)
        test(
          "concurrent calls with the same idempotency key take effect once and all receive the same reply",
          Effect.gen(function*() {
            yield* start()
            const other = yield* otherTenantLayer
            const local = yield* client
            const remote = yield* inTenant(other)(client)
            const replies = yield* Effect.all(
              Array.from(
                { length: 20 },
                (_, i) => (i % 2 === 0 ? local : remote).call("Pay", pay, { idempotencyKey: key })
              ),
              { concurrency: "unbounded" }
            )
            assert.deepStrictEqual([...new Set(replies)], ["pay 1"])
            assert.deepStrictEqual(yield* done, ["pay"])
            assert.deepStrictEqual(yield* local.result(key), { _tag: "Done", exit: Exit.succeed("pay 1") })
            assert.strictEqual(yield* local.call("Pay", pay), "pay 2")
            assert.strictEqual(yield* local.call("Pay", pay, { idempotencyKey: "order-18" }), "pay 3")
          })
        )
        test(
          "a duplicate call receives the first call's result, whether it is a value, an error or a large reply",
          Effect.gen(function*() {
            yield* start()
            const checkout = yield* client
            for (const item of ["a", "no", "long"]) {
              const first = yield* replyOrErrorTag(checkout.call("Pay", { item }, { idempotencyKey: item }))
              assert.strictEqual(
                yield* replyOrErrorTag(checkout.call("Pay", { item }, { idempotencyKey: item })),
                first
              )
              const stored = yield* checkout.result(item)
              assert.strictEqual(
                stored._tag === "Done" ? yield* replyOrErrorTag(stored.exit as any) : stored._tag,
                first
              )
            }
            assert.deepStrictEqual(yield* done, ["a", "long"])
          })
        )
        test(
          "an idempotency key deduplicates casts across cast, castTx, castAll and castLater",
          Effect.gen(function*() {
            const checkout = yield* client
            yield* checkout.cast("Note", { item: "a", times: 1 }, { idempotencyKey: key })
            yield* castTx("a", key)
            yield* checkout.castAll([
              ["Note", { item: "a", times: 1 }, { idempotencyKey: key }],
              ["Bare", undefined, {
                idempotencyKey: "bare"
              }]
            ])
            yield* checkout.castLater("Note", { item: "a", times: 1 }, { delay: 0, idempotencyKey: key })
            yield* checkout.cast("Bare", undefined, { idempotencyKey: "bare" })
            yield* start()
            yield* checkout.cast("Bare")
            yield* until(checkout.queueLength, (length) => length === 0)
            yield* until(done, (items) => items.filter((item) => item === "bare").length === 2)
            yield* until(checkout.timers, (timers) => timers.length === 0)
            yield* until(checkout.queueLength, (length) => length === 0)
            assert.deepStrictEqual((yield* done).filter((item) => item !== "bare"), ["a 1"])
            assert.deepStrictEqual(yield* checkout.result(key), { _tag: "Done", exit: Exit.void })
          })
        )
        test(
          "reuse of an idempotency key is detected by comparing the tag and the payload with defaults applied",
          Effect.gen(function*() {
            yield* start()
            const checkout = yield* client
            yield* checkout.call("Pay", pay, { idempotencyKey: key })
            const error = yield* Effect.flip(checkout.call("Pay", { item: "other" }, { idempotencyKey: key }))
            assert.deepInclude(error, {
              _tag: "IdempotencyKeyReused",
              idempotencyKey: key,
              tag: "Pay",
              tuid: "[\"checkout\",1]"
            })
            assert.strictEqual(
              yield* replyOrErrorTag(checkout.call("Later", pay, { idempotencyKey: key })),
              "IdempotencyKeyReused"
            )
            yield* checkout.cast("Note", { item: "pay", times: 2 }, { idempotencyKey: key })
            yield* checkout.cast("Note", { item: "b", times: 1 }, { idempotencyKey: "b" })
            // Simulates an older sender whose schema lacks the field with the default.
            yield* checkout.cast("Note", { item: "b" } as any, { idempotencyKey: "b" }).pipe(Effect.ignore)
            yield* until(checkout.queueLength, (length) => length === 0)
            assert.strictEqual(yield* checkout.call("Pay", pay, { idempotencyKey: key }), "pay 1")
            assert.deepStrictEqual(yield* done, ["pay", "b 1"])
          })
        )
        test(
          "a cast whose idempotency key belongs to another message is counted as a problem, and cannot be requeued",
          Effect.gen(function*() {
            const definition = hosted ? "HostedCheckout" : "Checkout"
            const checkout = yield* client
            const note = (item: string) => checkout.cast("Note", { item, times: 1 }, { idempotencyKey: key })
            const problems = Effect.map(
              Effect.andThen(until(checkout.queueLength, (length) => length === 0), Admin.tenants.problems()),
              ({ items }) =>
                items.map(({ _tag, description, subject }) => `${_tag}: ${JSON.stringify(subject)} ${description}`)
            )
            yield* Effect.all([note("paid"), note("paid"), start()])
            // A call tells its sender.
            yield* Effect.flip(checkout.call("Pay", pay, { idempotencyKey: key }))
            assert.deepStrictEqual(yield* problems, [])

            yield* Effect.all([note("shipped"), checkout.cast("Bare", undefined, { idempotencyKey: key })])
            assert.match((yield* problems).join("\n"), /^droppedCasts: .* 2 casts .*"Bare", "Note"\.$/)
            assert.include((yield* problems)[0], JSON.stringify({ _tag: "Definition", definition }))
            assert.deepStrictEqual(yield* done, ["paid 1"])
            assert.strictEqual(yield* Tenant.transact(DgenQueue.deadLetterCount(queue)), 0)
            assert.strictEqual(yield* Tenant.transact(Admin.servers.clearDroppedCasts(definition)), 2)
            assert.deepStrictEqual(yield* problems, [])

            // The key outlives its server, and the dropped cast does not create the server again.
            yield* Effect.andThen(checkout.call("End", pay), hosted ? Effect.void : start())
            yield* note("late")
            assert.match((yield* problems).join("\n"), /^droppedCasts: .* 1 cast /)
          })
        )
        test(
          "duplicate calls wait for the first call's locked handler and all receive its reply",
          Effect.gen(function*() {
            const { started, release, locked, runs } = yield* gate
            yield* start({}, locked)
            const other = yield* inTenant(yield* otherTenantLayer)(client)
            const checkout = yield* client
            const first = yield* Effect.forkChild(checkout.call("Work", pay, { idempotencyKey: key }))
            yield* started
            assert.deepStrictEqual(yield* checkout.result(key), { _tag: "Waiting" })
            const others = yield* Effect.forEach(
              [checkout, other, checkout],
              (sender) => Effect.forkChild(sender.call("Work", pay, { idempotencyKey: key }))
            )
            yield* release()
            for (const call of [first, ...others]) assert.strictEqual(yield* Fiber.join(call), "worked pay")
            assert.deepStrictEqual(runs, ["pay"])
            assert.deepStrictEqual(yield* done, ["lock pay", "worked pay"])
          })
        )
        test(
          "duplicate calls wait for a deferred reply and receive it even if the first caller was interrupted",
          Effect.gen(function*() {
            yield* start()
            const checkout = yield* client
            const interrupted = yield* Effect.forkChild(checkout.call("Later", pay, { idempotencyKey: key }))
            yield* until(checkout.result(key), (result) => result._tag === "Waiting")
            yield* Fiber.interrupt(interrupted)
            const waiting = yield* Effect.forEach(
              [1, 2, 3],
              () => Effect.forkChild(checkout.call("Later", pay, { idempotencyKey: key }))
            )
            yield* until(checkout.queueLength, (length) => length === 0)
            yield* checkout.call("Reply", { item: "yes" })
            for (const call of waiting) assert.strictEqual(yield* Fiber.join(call), "yes")
            assert.strictEqual(yield* checkout.call("Later", pay, { idempotencyKey: key }), "yes")
            assert.strictEqual(
              yield* checkout.call("Later", { item: "immediate" }, { idempotencyKey: "b" }),
              "immediate"
            )
            assert.strictEqual(
              yield* checkout.call("Later", { item: "immediate" }, { idempotencyKey: "b" }),
              "immediate"
            )
            assert.deepStrictEqual(yield* done, ["pay", "immediate"])
          })
        )
        test(
          "an idempotency record outlives the process that handled its message",
          Effect.gen(function*() {
            const scope = yield* Scope.fork(yield* Effect.scope)
            yield* Effect.provideService(start(), Scope.Scope, scope)
            const checkout = yield* client
            assert.strictEqual(yield* checkout.call("Pay", pay, { idempotencyKey: key }), "pay 1")
            yield* Scope.close(scope, Exit.void)
            yield* inTenant(yield* otherTenantLayer)(start())
            assert.strictEqual(yield* checkout.call("Pay", pay, { idempotencyKey: key }), "pay 1")
            assert.deepStrictEqual(yield* done, ["pay"])
          })
        )
        test(
          "dead-lettering a message releases its idempotency key, and the dead letter is still deduplicated when requeued",
          Effect.gen(function*() {
            poison.isFixed = false
            yield* start({ deadLetterThreshold: 2 })
            const checkout = yield* client
            const poisoned = { item: "die" }
            assert.strictEqual(
              yield* replyOrErrorTag(checkout.call("Pay", poisoned, { idempotencyKey: key })),
              "DeadLettered"
            )
            assert.deepStrictEqual(yield* checkout.result(key), { _tag: "Unknown" })
            poison.isFixed = true
            assert.strictEqual(yield* checkout.call("Pay", poisoned, { idempotencyKey: key }), "die 1")
            // The idempotency key is now in use, so the requeued dead letter is dropped.
            const [letter] = (yield* Tenant.transact(DgenQueue.peekDeadLetters(queue))).items
            yield* Tenant.transact(DgenQueue.requeue(queue, letter!.id))
            yield* until(checkout.queueLength, (length) => length === 0)
            assert.strictEqual(yield* checkout.call("Pay", poisoned, { idempotencyKey: key }), "die 1")
            assert.deepStrictEqual(yield* done, ["die"])
          })
        )
        test(
          "a requeued dead letter reclaims its idempotency key if no other message has used the key",
          Effect.gen(function*() {
            poison.isFixed = false
            yield* start({ deadLetterThreshold: 1 })
            const checkout = yield* client
            assert.strictEqual(
              yield* replyOrErrorTag(checkout.call("Pay", { item: "die" }, { idempotencyKey: key })),
              "DeadLettered"
            )
            poison.isFixed = true
            const [letter] = (yield* Tenant.transact(DgenQueue.peekDeadLetters(queue))).items
            yield* Tenant.transact(DgenQueue.requeue(queue, letter!.id))
            yield* until(checkout.result(key), (result) => result._tag === "Done")
            assert.strictEqual(yield* checkout.call("Pay", { item: "die" }, { idempotencyKey: key }), "die 1")
            assert.deepStrictEqual(yield* done, ["die"])
          })
        )
        for (const threshold of [Infinity, 1]) {
          test(
            `a crashed locked handler keeps the idempotency key (threshold ${threshold}) and fails all waiting calls`,
            Effect.gen(function*() {
              const { started, release, locked } = yield* gate
              yield* start({ deadLetterThreshold: threshold }, locked)
              const checkout = yield* client
              const calls = [yield* Effect.forkChild(checkout.call("Work", pay, { idempotencyKey: key }))]
              yield* started
              calls.push(yield* Effect.forkChild(checkout.call("Work", pay, { idempotencyKey: key })))
              // The second call stays in the queue until the lock is released.
              yield* release(Effect.die(new Error("the locked handler crashed")))
              for (const call of calls) assert.strictEqual(yield* errorTag(call), "DeadLettered")
              assert.strictEqual((yield* checkout.result(key))._tag, "Done")
            })
          )
        }
        test(
          "after an operator breaks a lock, its message is handled once more and all duplicate calls receive the reply",
          Effect.gen(function*() {
            const { started, release, locked, runs } = yield* gate
            const checkout = yield* client
            const other = yield* inTenant(yield* otherTenantLayer)(client)
            const calls = yield* Effect.forEach(
              [checkout, checkout, other, checkout],
              (sender) => Effect.forkChild(sender.call("Work", pay, { idempotencyKey: key }))
            )
            yield* until(checkout.queueLength, (length) => length === 4)
            yield* start({ deadLetterThreshold: 5 }, locked)
            yield* started
            // Unlocking requeues the first message behind its duplicates, so the duplicates are dequeued first.
            yield* Tenant.transact(unlock)
            yield* release()
            for (const each of calls) assert.strictEqual(yield* Fiber.join(each), "worked pay")
            assert.strictEqual(yield* checkout.call("Work", pay, { idempotencyKey: key }), "worked pay")
            assert.strictEqual(runs.length, 2)
          })
        )
        if (hosted) {
          test(
            "termination keeps completed idempotency records and releases the keys of open calls",
            Effect.gen(function*() {
              yield* start()
              const checkout = yield* client
              yield* checkout.call("Pay", pay, { idempotencyKey: key })
              const open = yield* Effect.forkChild(checkout.call("Later", pay, { idempotencyKey: "open" }))
              yield* until(checkout.result("open"), (result) => result._tag === "Waiting")
              const other = yield* observeWaiter("open")
              const duplicate = yield* Effect.forkChild(
                (yield* inTenant(other.context)(client)).call("Later", pay, { idempotencyKey: "open" })
              )
              yield* other.waiting
              assert.strictEqual(yield* checkout.call("End", { item: "bye" }, { idempotencyKey: "end" }), "bye")
              for (const call of [open, duplicate]) assert.strictEqual(yield* errorTag(call), "ServerKilled")
              assert.strictEqual(yield* checkout.call("Pay", pay, { idempotencyKey: key }), "pay 1")
              assert.strictEqual(yield* checkout.call("End", { item: "bye" }, { idempotencyKey: "end" }), "bye")
              assert.isUndefined(yield* checkout.state)
              assert.deepStrictEqual(yield* checkout.result("open"), { _tag: "Unknown" })
            })
          )
        }
      })
    }
    describe(`${name}: validation and deletion of idempotency keys of a ${kind} server`, () => {
      test(
        "an idempotency key must be a well-formed string of 1 to 256 bytes",
        Effect.gen(function*() {
          const checkout = yield* client
          for (const wrong of ["", "x".repeat(257), "é".repeat(129), 7 as any, "\ud800", null as any]) {
            for (
              const send of [
                checkout.call("Pay", pay, { idempotencyKey: wrong }),
                checkout.cast("Note", { item: "a", times: 1 }, { idempotencyKey: wrong }),
                checkout.castAll([["Note", { item: "a", times: 1 }, { idempotencyKey: wrong }]]),
                checkout.castLater("Note", { item: "a", times: 1 }, { delay: 0, idempotencyKey: wrong }),
                failWithDefect(castTx("a", wrong)),
                checkout.result(wrong)
              ]
            ) {
              const error = yield* Effect.flip(send as Effect.Effect<unknown, any, any>)
              assert.deepInclude(error, { _tag: "InvalidOption", option: "idempotencyKey" })
            }
          }
          assert.include((yield* Effect.flip(checkout.result(""))).message, `not ""`)
          assert.deepStrictEqual(yield* checkout.result("x".repeat(256)), { _tag: "Unknown" })
          assert.strictEqual(yield* checkout.queueLength, 0)
        })
      )
      test(
        "kill deletes all idempotency records and fails the calls that wait on them with ServerKilled",
        Effect.gen(function*() {
          yield* run()
          const checkout = yield* client
          yield* checkout.call("Pay", pay, { idempotencyKey: key })
          const open = yield* Effect.forkChild(checkout.call("Later", pay, { idempotencyKey: "open" }))
          yield* until(checkout.result("open"), (result) => result._tag === "Waiting")
          const other = yield* observeWaiter("open")
          const duplicate = yield* Effect.forkChild(
            (yield* inTenant(other.context)(client)).call("Later", pay, { idempotencyKey: "open" })
          )
          yield* other.waiting
          yield* kill
          for (const call of [open, duplicate]) assert.strictEqual(yield* errorTag(call), "ServerKilled")
          // The expiry entry of the done record stays until it is due.
          assert.deepStrictEqual(yield* keyRows, [0, 0, 1, 0, 0])
        })
      )
    })
  }
})
