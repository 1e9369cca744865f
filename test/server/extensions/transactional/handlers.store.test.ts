/** Tests `callTx` in the handlers of other servers, and on locked servers (rules X3, X4). */
import { assert, describe } from "@effect/vitest"
import { Effect, Fiber, Latch, Layer, Schema } from "effect"
import { DgenQueue, DgenServer, Tenant } from "effect-dgen"
import { storeSuite } from "../../../support/storeSuite.ts"
import { captureLogs, defectOf, makeTests, overwrite, rowsUnder, serverKeys, until } from "../../support.ts"
import { Account, at, balances, makeBank, Overdrawn } from "./bank.ts"

const { transact } = Tenant
const deadLetters = (name: string) =>
  Effect.map(transact(DgenQueue.peekDeadLetters(Account.queue(at(name)))), ({ items }) => items)
const untilBalances = (expected: Record<string, number>) =>
  until(balances(...Object.keys(expected)), (found) => found.join() === Object.values(expected).join())

storeSuite((name, backend) => {
  const test = makeTests(backend, "callTx in handlers")
  const gen = (title: string, body: () => Effect.fn.Return<void, unknown, any>) => test(title, Effect.gen(body) as any)

  describe(`${name}: callTx in handlers`, () => {
    gen("a handler's declared error undoes its calls, and later messages of its batch do not see them", function*() {
      const { add, host, scripts } = makeBank()
      scripts.pay = Effect.all([add("b", 10), add("c", 10), add("b", 10)], { concurrency: "unbounded" })
      scripts.fail = Effect.andThen(add("b", 1_000), Effect.fail(new Overdrawn({ balance: 0 })))
      const client = yield* Account.client(at("a"))
      const calls = yield* Effect.forEach(["pay", "fail", "pay", "fail"], (script, index) =>
        Effect.tap(
          Effect.forkChild(Effect.isSuccess(client.call("Run", script, { timeout: "1 minute" }))),
          until(client.queueLength, (length) => length > index)
        ))
      yield* host()
      assert.deepStrictEqual(yield* Fiber.joinAll(calls), [true, false, true, false])
      assert.deepStrictEqual(yield* balances("a", "b", "c"), [102, 140, 120])
      assert.strictEqual(yield* transact(add("b", 0)), 140)
    })

    gen("castSelfTx addresses the callee during a call, and the caller again afterwards", function*() {
      const { account, host, scripts } = makeBank()
      scripts.inner = Effect.all([Effect.yieldNow, Account.castSelfTx("Bonus", 10)])
      const bonus = Account.castSelfTx("Bonus", 1_000)
      scripts.outer = Effect.andThen(
        Effect.all([account.callTx("Run", "inner", at("b")), bonus], { concurrency: "unbounded" }),
        bonus
      )
      yield* host()
      yield* (yield* Account.client(at("a"))).call("Run", "outer")
      yield* untilBalances({ a: 2_101, b: 111 })
      const outside = transact(Effect.andThen(account.callTx("Run", "inner", at("b")), bonus))
      assert.include(defectOf(yield* Effect.exit(outside)), "only be used inside a handler")
    })

    gen("a call to a server whose handler is running is a defect that names the cycle", function*() {
      const { account, add, host, scripts } = makeBank()
      scripts.there = account.callTx("Run", "back", at("b"))
      scripts.back = scripts.update = add("a", 1)
      const rest = "Account [\"b\"] \"Run\" -> Account [\"a\"] \"Add\""
      const direct = yield* Effect.exit(transact(account.callTx("Run", "there", at("a"))))
      assert.include(defectOf(direct), `Account ["a"] "Run" -> ${rest}`)
      yield* host()
      const client = yield* Account.client(at("a"))
      yield* client.cast("RunLater", "there")
      const [letter] = yield* until(deadLetters("a"), (letters) => letters.length > 0)
      assert.include(letter!.cause, `Account ["a"] "RunLater" -> ${rest}`)
      assert.include((yield* Effect.flip(client.call("Hold"))).message, "\"Hold\" -> Account [\"a\"] \"Add\"")
      scripts.init = add("c", 1)
      assert.include(defectOf(yield* Effect.exit(transact(add("c", 1)))), "\"init\" -> Account [\"c\"] \"Add\"")
    })

    gen("a server whose init has written is stored, so that init's calls take effect once", function*() {
      const { add, host, scripts } = makeBank()
      yield* transact(add("bank", 1_000))
      scripts.init = add("bank", -100)
      yield* host()
      for (let i = 0; i < 2; i++) {
        yield* transact(add("a", 0))
        yield* (yield* Account.client(at("b"))).call("Add", 0)
        yield* Effect.flip((yield* Account.client(at("c"))).call("Add", -500))
      }
      scripts.init = Effect.andThen(add("bank", 0), Effect.ignore(add("bank", -5_000)))
      yield* transact(add("reader", 0))
      assert.deepStrictEqual(yield* balances("bank", "a", "b", "c", "reader"), [800, 100, 100, 100, undefined])
    })

    gen("a call by a fiber that outlives its handler undoes no other write of the transaction", function*() {
      const { account, add, scripts } = makeBank()
      const yields = Effect.replicateEffect(Effect.yieldNow, 5)
      scripts.fail = Effect.andThen(yields, Effect.fail(new Overdrawn({ balance: 0 })))
      scripts.detach = Effect.forkDetach(account.callTx("Run", "fail", at("b")))
      const deposits = Effect.replicateEffect(Effect.andThen(add("c", 1), Effect.yieldNow), 20)
      yield* transact(Effect.andThen(account.callTx("Run", "detach", at("a")), deposits))
      assert.deepStrictEqual(yield* balances("a", "b", "c"), [101, undefined, 120])
    })

    gen("callTx overtakes a queued cast", function*() {
      const { add, host } = makeBank()
      yield* (yield* Account.client(at("a"))).cast("Bonus", 10)
      assert.strictEqual(yield* transact(add("a", 1)), 101)
      yield* host()
      yield* untilBalances({ a: 111 })
    })

    gen("callTx fails with Locked on a locked server, and blocks a calling message without an attempt", function*() {
      const release = Latch.makeUnsafe(false)
      const { account, add, host, scripts } = makeBank(release.await)
      const logs = captureLogs()
      scripts.direct = add("b", 10)
      scripts.nested = account.callTx("Run", "direct", at("c"))
      yield* Effect.provide(host(), logs.layer)
      const locked = yield* Account.client(at("b"))
      const holding = yield* Effect.forkChild(locked.call("Hold", { timeout: "1 minute" }))
      yield* until(locked.locked, Boolean)
      assert.deepInclude(yield* Effect.flip(transact(scripts.nested)), { _tag: "Locked", tuid: "[\"b\"]" })
      const client = yield* Account.client(at("a"))
      yield* client.cast("RunLater", "nested")
      const calling = yield* Effect.forkChild(
        (yield* Account.client(at("d"))).call("Run", "direct", { timeout: "1 minute" })
      )
      yield* until(Effect.void, () => logs.count("blocked by a locked server") > 4)
      yield* release.open
      yield* Fiber.joinAll([holding, calling])
      yield* untilBalances({ a: 101, b: 120, c: 101, d: 101 })
    })

    gen("two locked servers that call each other both complete", function*() {
      class Peer extends DgenServer.Service<Peer>()("Peer", {
        hosted: true,
        state: Schema.Int,
        messages: {
          Pay: DgenServer.call({ payload: Schema.String, locks: true }),
          Receive: DgenServer.call({ transactional: true })
        }
      }) {}
      const peer = Peer.behaviour({
        init: Effect.succeed(0),
        handlers: {
          Pay: (_, state) => DgenServer.lock(state),
          Receive: (_, state) => DgenServer.reply(undefined, state)
        }
      })
      const locked = Peer.layerLocked({
        Pay: (to) =>
          Effect.as(
            Effect.sleep(50),
            DgenServer.update((state: number) =>
              Effect.as(peer.callTx("Receive", at(to)), DgenServer.reply(undefined, state))
            )
          )
      })
      yield* Layer.build(Layer.provide(Peer.layerHost(peer, { lockTimeout: "1 minute" }), locked))
      const pay = (from: string, to: string) =>
        Effect.flatMap(Peer.client(at(from)), (client) => client.call("Pay", to, { timeout: "1 minute" }))
      yield* Effect.all([pay("a", "b"), pay("b", "a")], { concurrency: 2 })
    })

    gen("callTx succeeds once a host has broken an expired lock", function*() {
      const { add, host } = makeBank(Effect.never)
      yield* host({ lockTimeout: "2 seconds" })
      const client = yield* Account.client(at("a"))
      yield* Effect.forkChild(client.call("Hold"))
      yield* until(client.locked, Boolean)
      assert.strictEqual(yield* until(Effect.orElseSucceed(transact(add("a", 1)), () => 0), Boolean), 101)
    })

    gen("a callee's unreadable state blocks a calling message without an attempt", function*() {
      const { add, host, scripts } = makeBank()
      const logs = captureLogs()
      scripts.pay = add("b", 10)
      yield* transact(add("b", 1))
      const { header } = yield* serverKeys(["b"], "Account")
      const { value } = (yield* rowsUnder(header.subarray(0, -1))).find(({ key }) => key.length === header.length)!
      yield* overwrite([{ op: "set", key: header, value: Uint8Array.of(1) }])
      yield* Effect.provide(host(), logs.layer)
      yield* (yield* Account.client(at("a"))).cast("RunLater", "pay")
      yield* until(Effect.void, () => logs.count("blocked by the unreadable state") > 2)
      yield* overwrite([{ op: "set", key: header, value }])
      yield* untilBalances({ a: 101, b: 111 })
    })

    gen("a callee can cast to the full queue of its caller", function*() {
      class Relay extends DgenServer.Service<Relay>()("Relay", {
        hosted: true,
        maxQueueLength: 1,
        state: Schema.Int,
        messages: { Ask: DgenServer.cast(), Answer: DgenServer.cast(), Echo: DgenServer.call({ transactional: true }) }
      }) {}
      const relay: DgenServer.Behaviour<Relay> = Relay.behaviour({
        init: Effect.succeed(0),
        handlers: {
          Ask: (_, state) => Effect.as(relay.callTx("Echo", at("b")), DgenServer.noReply(state)),
          Echo: (_, state) => Effect.as(Relay.castTx("Answer", undefined, at("a")), DgenServer.reply(undefined, state)),
          Answer: (_, state) => DgenServer.noReply(state + 1)
        }
      })
      yield* Layer.build(Relay.layerHost(relay))
      const client = yield* Relay.client(at("a"))
      yield* client.cast("Ask")
      yield* until(client.state, (state) => state === 1)
    })
  })
})
