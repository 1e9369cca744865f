/** Tests `callTx` in `Tenant.transact` (rule X4). */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Exit, Fiber, Layer, Option, Random, Redacted, Schema, Stream, Tracer } from "effect"
import { Admin, DgenServer, Tenant, Transaction } from "effect-dgen"
import { StrictMode } from "effect-dgen/testing"
import { commitWith } from "../../../support/commits.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { serverRows } from "../../hosting/accounts.ts"
import { startConsumer } from "../../startConsumer.ts"
import { captureLogs, conflict, defectOf, inTenant, interceptedTenant, makeTests, until } from "../../support.ts"
import { Account, accountOptions, at, balances, makeBank, Overdrawn } from "./bank.ts"

const { transact } = Tenant
const ONE = Uint8Array.of(1)
const overdrawn = Effect.fail(new Overdrawn({ balance: 0 }))
const stored = (...keys: ReadonlyArray<string>) =>
  transact(Effect.filter(keys, (key) => Effect.map(Transaction.get([key]), (value) => value !== undefined)))
const yieldOften = Effect.repeat(Effect.yieldNow, { times: 5 })

/** Returns a tenant layer that runs `interfere` before its first commit that changes an account. */
const interferingOnce = (interfere: Effect.Effect<unknown, any>) => {
  let isFirst = true
  const changesAccount = commitWith("header")
  return interceptedTenant({
    before: (request) =>
      isFirst && changesAccount(request) ?
        (isFirst = false, Effect.asVoid(interfere))
        : Effect.void
  })
}

storeSuite((name, backend) => {
  const test = makeTests(backend, "callTx")
  const gen = (title: string, body: () => Effect.fn.Return<void, unknown, any>) => test(title, Effect.gen(body) as any)

  describe(`${name}: callTx`, () => {
    gen("a call does not see what a crashed turn of the host has changed in place", function*() {
      class Box extends DgenServer.Service<Box>()("Box", {
        hosted: true,
        state: Schema.Struct({ count: Schema.Uint8Array }),
        messages: { Add: DgenServer.call({ success: Schema.Int, transactional: true }), Crash: DgenServer.call() }
      }) {}
      const box = Box.behaviour({
        // The array is too large to be compared after each handler.
        init: Effect.sync(() => ({ count: new Uint8Array(100_001) })),
        handlers: {
          Add: (_, { count }) => DgenServer.reply(count[0]! + 1, { count: count.map((n) => n + 1) }),
          Crash: (_, state) => Effect.die(state.count[0] = 50)
        }
      })
      yield* Layer.build(Box.layerHost(box, { deadLetterThreshold: 1 }))
      const client = yield* Box.client({ tuid: ["a"] })
      yield* client.call("Add")
      yield* Effect.flip(client.call("Crash"))
      assert.strictEqual(yield* transact(box.callTx("Add", undefined, { tuid: ["a"] })), 2)
    })

    gen("the calls of a transaction commit together or not at all, without any host", function*() {
      const { add } = makeBank()
      assert.deepStrictEqual(yield* transact(Effect.all([add("a", -30), add("b", 30), add("a", -5)])), [70, 130, 65])
      const error = yield* Effect.flip(transact(Effect.all([add("b", 70), add("c", 1), add("a", -70)])))
      assert.deepStrictEqual(error, new Overdrawn({ balance: 65 }))
      assert.deepStrictEqual(yield* balances("a", "b", "c"), [65, 130, undefined])
      assert.deepStrictEqual(yield* transact(Effect.all([add("b", 0), add("c", 0)])), [130, 100])
      assert.deepStrictEqual((yield* transact(Account.list())).items, [["a"], ["b"]])
      assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
    })

    gen("a declared error undoes the writes of its call only, including those of the calls that it made", function*() {
      const { account, add, scripts } = makeBank()
      scripts.fail = Effect.all([
        Transaction.set(["callee"], ONE),
        Transaction.clear(["before"]),
        add("b", 5),
        Effect.ignore(add("b", -1_000)),
        Account.castSelfTx("Bonus", 1),
        overdrawn
      ])
      yield* transact(Effect.all([
        Transaction.set(["before"], ONE),
        add("b", 1),
        Effect.flip(account.callTx("Run", "fail", at("a"))),
        Transaction.set(["after"], ONE)
      ]))
      assert.deepStrictEqual(yield* stored("before", "callee", "after"), ["before", "after"])
      assert.deepStrictEqual(yield* balances("a", "b"), [undefined, 101])
      assert.strictEqual(yield* (yield* Account.client(at("a"))).queueLength, 0)
      // The undone state of "b" had the same version as the committed one.
      assert.strictEqual(yield* transact(add("b", 1)), 102)
    })

    gen("an undone call to a new server creates nothing, and undoes the writes of init", function*() {
      const { add, scripts } = makeBank()
      scripts.init = Effect.all([Transaction.set(["init"], ONE), Account.castLaterSelfTx("Bonus", 1, { delay: 1 })])
      yield* transact(Effect.flip(add("a", -101)))
      assert.deepStrictEqual(yield* serverRows, [])
    })

    gen("an undone call keeps its read conflicts", function*() {
      const { add } = makeBank()
      yield* transact(add("a", -100))
      const tenant = yield* interferingOnce(inTenant(yield* Effect.context<Tenant.Tenant>())(transact(add("a", 10))))
      yield* inTenant(tenant)(transact(Effect.catchTag(add("a", -10), "Overdrawn", () => add("b", -10))))
      assert.deepStrictEqual(yield* balances("a", "b"), [0, undefined])
    })

    gen("a transaction that races with kill runs again on a new server", function*() {
      const { add } = makeBank()
      yield* transact(add("a", 50))
      const tenant = yield* interferingOnce((yield* Account.client(at("a"))).kill)
      assert.strictEqual(yield* inTenant(tenant)(transact(add("a", 1))), 101)
      assert.strictEqual(yield* transact(add("a", 0)), 101)
    })

    gen("concurrent fibers of a transaction lose no call, and an undone call undoes none of their writes", function*() {
      const { account, add, scripts } = makeBank()
      const slowly = (key: string) => Effect.all([Transaction.set([key], ONE), Transaction.get(["x"]), yieldOften])
      scripts.fail = Effect.andThen(slowly("failed"), overdrawn)
      scripts.slow = slowly("slow")
      const calls = Array.from({ length: 5 }, (_, i) => [
        Effect.flip(account.callTx("Run", "fail", at("a"))),
        Effect.all([Effect.repeat(Effect.yieldNow, { times: i }), Transaction.get(["y"]), Transaction.add(["n"], 1)]),
        account.callTx("Run", "slow", at("a")),
        add("b", 1)
      ])
      yield* transact(Effect.all(calls.flat(), { concurrency: "unbounded" }))
      assert.deepStrictEqual(yield* balances("a", "b"), [105, 105])
      assert.deepStrictEqual(yield* stored("failed", "slow"), ["slow"])
      assert.strictEqual((yield* transact(Transaction.get(["n"])))![0], 5)
    })

    gen("an interrupted call takes effect completely or not at all", function*() {
      const { account, scripts } = makeBank()
      for (let steps = 0; steps < 4; steps++) {
        const key = `write ${steps}`
        scripts.slow = Effect.all([Transaction.set([key], ONE), yieldOften])
        const rival = Effect.as(Effect.repeat(Effect.yieldNow, { times: steps }), false)
        const call = Effect.as(Effect.andThen(Effect.yieldNow, account.callTx("Run", "slow", at(steps))), true)
        const won = yield* transact(Effect.raceFirst(rival, call))
        assert.deepStrictEqual([yield* stored(key), yield* balances(steps)], won ? [[key], [101]] : [[], [undefined]])
      }
    })

    gen("a transaction can be interrupted while the handler of a callee runs", function*() {
      const { account, scripts } = makeBank()
      let isRunning = false
      scripts.outer = account.callTx("Run", "spin", at("b"))
      scripts.spin = Effect.forever(Effect.map(Effect.yieldNow, () => isRunning = true))
      const fiber = yield* Effect.forkChild(transact(account.callTx("Run", "outer", at("a"))))
      yield* Effect.repeat(Effect.yieldNow, { until: () => isRunning })
      const startMillis = yield* Clock.currentTimeMillis
      yield* Fiber.interrupt(fiber)
      assert.isBelow((yield* Clock.currentTimeMillis) - startMillis, 4_000)
      assert.deepStrictEqual(yield* balances("a", "b"), [undefined, undefined])
    })

    gen("a callee's crash, impurity or invalid result is a defect of the caller", function*() {
      const { account, scripts } = makeBank()
      const write = Transaction.set(["k"], ONE)
      scripts.crash = Effect.andThen(write, Effect.die(new Error("on purpose")))
      scripts.impure = Effect.andThen(write, Effect.promise(async () => {}))
      scripts.undeclared = Effect.andThen(write, Effect.fail("undeclared" as never))
      for (const [script, text] of Object.entries({ crash: "on purpose", undeclared: "schema" })) {
        const [exit] = yield* transact(Effect.all(
          [Effect.exit(account.callTx("Run", script, at("a"))), Transaction.get(["other"])],
          { concurrency: "unbounded" }
        ))
        assert.isTrue(Exit.hasDies(exit))
        assert.include(defectOf(exit), text)
      }
      // Like the refusal of the body's own promise, that of its callee's cannot be caught.
      const caught = Effect.andThen(write, Effect.exit(account.callTx("Run", "impure", at("a"))))
      assert.include(defectOf(yield* Effect.exit(transact(caught))), "waited")
      assert.isUndefined(yield* transact(Transaction.get(["k"])))
      assert.deepStrictEqual(yield* serverRows, [])
    })

    gen("a transactional handler that does more than reply crashes, however its call is sent", function*() {
      class Odd extends DgenServer.Service<Odd>()("Odd", {
        hosted: true,
        state: Schema.Int,
        messages: { Do: DgenServer.call({ payload: Schema.String, success: Schema.Int, transactional: true }) },
        actions: { Beep: {} }
      }) {}
      const outcomes: Record<string, any> = {
        "must return DgenServer.reply": DgenServer.noReply(1),
        "transactional: true": DgenServer.stop("done", 1),
        "must not lock": DgenServer.lock(1),
        "must not terminate": DgenServer.reply(1, DgenServer.terminate),
        "only durable actions": DgenServer.reply(1, 1, [Odd.action("Beep", {})]),
        "the reply of \"Do\" does not match": DgenServer.reply("one", 1),
        "Odd [\"a\"]: the state does not match": DgenServer.reply(1, 0.5)
      }
      const odd = Odd.behaviour({ init: Effect.succeed(0), handlers: { Do: (text) => outcomes[text] as never } })
      for (const text of Object.keys(outcomes)) {
        const exit = yield* Effect.exit(transact(odd.callTx("Do", text, at("a"))))
        assert.isTrue(Exit.hasDies(exit))
        assert.include(defectOf(exit), text)
      }
      const handle = yield* Effect.provide(
        startConsumer(Odd, odd, at("a")),
        Odd.layerActions({ Beep: () => Effect.void })
      )
      assert.include(
        (yield* Effect.flip(handle.priorityCall("Do", "must not terminate"))).message,
        "must not terminate"
      )
    })

    gen("invalid input to callTx is a defect that says what is wrong", function*() {
      const { callTx } = makeBank().account as any
      class Started extends DgenServer.Service<Started>()("Started", {
        state: Schema.Int,
        messages: { Get: DgenServer.call({ transactional: true }) }
      }) {}
      const started: any = Started.behaviour({
        init: Effect.succeed(0),
        handlers: { Get: (_, state) => DgenServer.reply(undefined, state) }
      })
      const cases: ReadonlyArray<readonly [Effect.Effect<unknown>, string]> = [
        [callTx("Missing", 1, at("a")), "no such message"],
        [callTx("Bonus", 1, at("a")), "it is a cast"],
        [callTx("Hold", undefined, at("a")), "transactional: true"],
        [callTx("Add", 0.5, at("a")), "does not match its schema"],
        [callTx("Add", 1), "invalid tuid"],
        [callTx("Add", 1, { tuid: "a" }), "invalid tuid"],
        [callTx("Add", 1, { ...at("a"), idempotencyKey: "k" }), "idempotencyKey"],
        [started.callTx("Get", undefined, at("a")), "hosted: true"]
      ]
      for (const [call, text] of cases) {
        const exit = yield* Effect.exit(transact(call))
        assert.isTrue(Exit.hasDies(exit), text)
        assert.include(defectOf(exit), text)
      }
      assert.throws(() => DgenServer.call({ transactional: true, locks: true } as never), /without locks/)
      assert.throws(() => DgenServer.cast({ transactional: true } as never), /only a call/)
    })

    gen("payloads and replies of callTx are copies, and tools redact the state that it writes", function*() {
      const Entry = Schema.Struct({ at: Schema.Date, pin: Schema.Redacted(Schema.String) })
      class Safe extends DgenServer.Service<Safe>()("Safe", {
        hosted: true,
        state: Schema.Array(Entry),
        messages: { Put: DgenServer.call({ payload: Entry, success: Entry, transactional: true }) }
      }) {}
      const received: Array<object> = []
      const safe = Safe.behaviour({
        init: Effect.succeed([]),
        handlers: { Put: (entry) => (received.push(entry), DgenServer.reply(entry, [entry])) }
      })
      const entry = { at: new Date(5), pin: Redacted.make("pin-4711"), extra: true }
      const reply = yield* transact(safe.callTx("Put", entry, at("a")))
      assert.deepStrictEqual([Object.keys(received[0]!), reply.at], [["at", "pin"], new Date(5)])
      assert.strictEqual(new Set([entry, received[0], reply]).size, 3)
      const shown = JSON.stringify(yield* transact(Admin.servers.get("Safe", ["a"], { values: true })))
      assert.include(shown, "1970")
      assert.notInclude(shown, "pin-4711")
    })

    gen("callTx migrates an older state, and fails with StateError on a newer one", function*() {
      const { add } = makeBank()
      const state = DgenServer.versions(accountOptions.state)
        .to(Schema.Struct({ cents: Schema.Int }), ({ balance }) => ({ cents: 100 * balance }))
      const { Add } = accountOptions.messages
      class Next extends DgenServer.Service<Next>()("Account", { hosted: true, state, messages: { Add } }) {}
      const next = Next.behaviour({
        init: Effect.succeed({ cents: 0 }),
        handlers: { Add: (amount, { cents }) => DgenServer.reply(cents + amount, { cents: cents + amount }) }
      })
      const addCent = next.callTx("Add", 1, at("a"))
      assert.deepStrictEqual(yield* transact(Effect.all([add("a", 1), addCent, addCent])), [101, 10_101, 10_102])
      assert.deepInclude(yield* Effect.flip(transact(add("a", 1))), { _tag: "StateError", server: "Account" })
    })

    gen("a retried transaction gives its callees the same ids and random numbers, and logs once", function*() {
      const { account, add, messageIds, scripts } = makeBank()
      const logs = captureLogs()
      const draws: Array<number> = []
      const draw = Effect.map(Random.next, (number) => draws.push(number))
      scripts.init = draw
      scripts.inner = Effect.all([draw, Effect.log("inner")])
      scripts.outer = Effect.all([draw, Effect.log("outer"), account.callTx("Run", "inner", at("b"))])
      scripts.fail = Effect.andThen(Effect.log("failing"), overdrawn)
      const body = Effect.all([account.callTx("Run", "outer", at("a")), add("a", 1), add("a", 1)])
      yield* Effect.provide(inTenant(yield* interferingOnce(conflict))(transact(body)), logs.layer)
      assert.deepStrictEqual([draws.length, new Set(draws).size], [8, 4])
      assert.deepStrictEqual([messageIds.length, new Set(messageIds).size], [4, 2])
      yield* Effect.provide(transact(body), [logs.layer, StrictMode.layer])
      yield* Effect.provide(Effect.flip(transact(account.callTx("Run", "fail", at("a")))), logs.layer)
      assert.deepStrictEqual(["outer", "inner", "failing"].map(logs.count), [2, 2, 1])
    })

    gen("a caller may change its tuid array after a call", function*() {
      const { account, scripts } = makeBank()
      const address = at("a")
      yield* transact(account.callTx("Add", 1, address))
      address.tuid[0] = "b"
      scripts.bonus = Account.castSelfTx("Bonus", 1)
      yield* transact(account.callTx("Run", "bonus", at("a")))
      assert.strictEqual(yield* (yield* Account.client(at("a"))).queueLength, 1)
    })

    gen("the span of a callee's handler is a descendant of its caller's span", function*() {
      const { account, add, scripts } = makeBank()
      scripts.pay = add("b", 1)
      const spans: Array<Tracer.Span> = []
      const tracer = Tracer.make({ span: (options) => spans[spans.push(new Tracer.NativeSpan(options)) - 1]! })
      yield* Effect.withTracer(Effect.withSpan(transact(account.callTx("Run", "pay", at("a"))), "root"), tracer)
      const names = ["Run", "Add"].flatMap((tag) => [`callTx Account.${tag}`, `process Account.${tag}`])
      assert.deepStrictEqual(spans.map((span) => span.name), ["root", ...names])
      spans.slice(1).forEach((span, index) =>
        assert.strictEqual(Option.getOrThrow(span.parent).spanId, spans[index]!.spanId)
      )
    })

    gen("a host runs the timers and durable actions of callees, and sees the states that they wrote", function*() {
      const { account, actionIds, add, host, scripts } = makeBank()
      const other = yield* interceptedTenant({})
      yield* host()
      const client = yield* Account.client(at("a"))
      assert.strictEqual(yield* client.call("Add", 1), 101)
      assert.strictEqual(yield* transact(add("a", 1)), 102)
      assert.strictEqual(yield* inTenant(other)(transact(add("a", 1))), 103)
      assert.strictEqual(yield* client.call("Add", 1), 104)
      assert.strictEqual(yield* transact(add("a", 0)), 104)
      scripts.timer = Account.castLaterSelfTx("Bonus", 10, { delay: "1 second" })
      const mail = (name: string) => account.callTx("Mail", at(name))
      yield* inTenant(other)(
        transact(Effect.all([account.callTx("Run", "timer", at("a")), mail("a"), mail("b"), mail("a")]))
      )
      yield* Stream.runDrain(Stream.takeUntil(client.changes, (state) => state?.balance === 115))
      yield* until(Effect.void, () => actionIds.length === 6)
      assert.strictEqual(new Set(actionIds).size, 6)
    })

    gen("indexes and events follow a call, and a unique violation undoes that call only", function*() {
      class User extends DgenServer.Service<User>()("User", {
        hosted: true,
        state: Schema.String,
        messages: { Rename: DgenServer.call({ payload: Schema.String, transactional: true }) },
        events: Schema.String,
        indexes: { name: DgenServer.index((state: string) => state === "" ? [] : [[state]], { unique: true }) }
      }) {}
      const user = User.behaviour({
        init: Effect.succeed(""),
        handlers: { Rename: (next) => Effect.as(User.emitSelfTx(next), DgenServer.reply(undefined, next)) }
      })
      const rename = (id: string, next: string) =>
        Effect.match(user.callTx("Rename", next, at(id)), { onSuccess: () => "ok", onFailure: ({ _tag }) => _tag })
      const first = [rename("a", "ada"), rename("b", "ada"), rename("b", "bob"), rename("c", "bob")]
      assert.deepStrictEqual(yield* transact(Effect.all(first)), ["ok", "UniqueViolation", "ok", "UniqueViolation"])
      const swap = [rename("a", "bob"), rename("a", "tmp"), rename("b", "ada"), rename("a", "bob")]
      assert.deepStrictEqual(yield* transact(Effect.all(swap)), ["UniqueViolation", "ok", "ok", "ok"])
      const found = yield* transact(User.find("name"))
      assert.deepStrictEqual(found.items.map(({ key, tuid }) => `${key} ${tuid}`), ["ada b", "bob a"])
      const logs = yield* transact(Effect.forEach(["a", "b", "c"], (id) => User.readEvents(at(id))))
      assert.deepStrictEqual(logs.map(({ items }) => items.map(({ event }) => event).join()), [
        "ada,tmp,bob",
        "bob,ada",
        ""
      ])
      assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
    })

    gen("concurrent transfers among a few accounts all complete, and every snapshot has the same sum", function*() {
      const { add } = makeBank()
      const layers = [yield* interceptedTenant({}), yield* interceptedTenant({})]
      const sum = transact(Effect.forEach([0, 1, 2], (index) => add(index, 0), { concurrency: "unbounded" }))
      const transfer = (index: number) =>
        transact(Effect.all([add(index % 3, -1), Effect.yieldNow, add((index + 1) % 3, 1)])).pipe(
          Effect.andThen(sum),
          Effect.map(([a, b, c]) => assert.strictEqual(a! + b! + c!, 300)),
          inTenant(layers[index % 2]!)
        )
      yield* Effect.forEach(Array(31).keys(), transfer, { concurrency: "unbounded" })
      assert.deepStrictEqual(yield* sum, [99, 101, 100])
    })

    gen("a transfer between cached servers is one commit that reads only their headers and backoff keys", function*() {
      const { add } = makeBank()
      const counts = { commits: 0, gets: 0, ranges: 0 }
      const tenant = yield* interceptedTenant({
        before: () => Effect.sync(() => void counts.commits++),
        gets: () => void counts.gets++,
        reads: () => void counts.ranges++
      })
      const transfer = inTenant(tenant)(transact(Effect.all([add("a", -1), add("b", 1)])))
      yield* transfer
      // The layer registers itself in the background.
      yield* Effect.sleep("1 second")
      Object.assign(counts, { commits: 0, gets: 0, ranges: 0 })
      yield* transfer
      assert.deepStrictEqual(counts, { commits: 1, gets: 4, ranges: 0 })
    })
  })
})
