/** Tests transactions that wait for the same server and share a commit. */
import { assert, describe } from "@effect/vitest"
import { Context, Effect, Fiber, Latch, Layer, Schema, Stream } from "effect"
import { Admin, Backend, DgenServer, Jobs, Tenant, Transaction, Tuple } from "effect-dgen"
import { StrictMode } from "effect-dgen/testing"
import { appendHistory } from "../../../../src/internal/server/features/history/storage.ts"
import { withAttempt } from "../../../../src/internal/store/transaction/attempt/service.ts"
import { controlledProcess } from "../../../support/commits.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { hasRemoteWatches } from "../../../support/suiteTime.ts"
import { untilTrue } from "../../../support/until.ts"
import { withVirtualTime } from "../../../support/virtualTime.ts"
import { captureLogs, conflict, inTenant, makeTests, serverKeys, until } from "../../support.ts"
import { Account, at, balances, makeBank, Overdrawn } from "./bank.ts"
import { type Body, makeProcess, mark } from "./waitingLine.ts"

const { transact } = Tenant
const range = (length: number) => [...Array(length).keys()]
const stored = (...keys: ReadonlyArray<number>) =>
  transact(Effect.filter(keys, (key) => Effect.map(Transaction.get([key]), (value) => value !== undefined)))

storeSuite((name, backend) => {
  const test = makeTests(backend, "shared commits")
  const gen = (title: string, body: () => Effect.fn.Return<void, unknown, any>) => test(title, Effect.gen(body) as any)
  // On the live clock, the time for starting members can end before the last one, which then gets another commit.
  const virtualTest = makeTests(backend, "counted shared commits", withVirtualTime)
  const virtual: typeof gen = (title, body) => virtualTest(title, Effect.gen(body) as any)

  describe(`${name}: shared commits`, () => {
    gen("transactions that wait for one server share a commit, each with its own result, id and logs", function*() {
      const process = yield* makeProcess
      const { account, messageIds, pay, scripts } = process
      const logs = captureLogs()
      const Name = Context.Reference("test/Name", { defaultValue: () => "none" })
      scripts.log = Effect.log("called")
      const body = (key: number) => () =>
        Effect.all([pay(key), account.callTx("Run", "log", at(key)), Name]).pipe(Effect.map((all) => all.join()))
      const results = yield* process.results(range(20).map(body)).pipe(
        Effect.provideService(Name, "mine"),
        Effect.provide(logs.layer)
      )
      // On the live clock the members can be split among commits, which need not keep their order.
      const inOrder = hasRemoteWatches() ? results.toSorted() : results
      assert.deepStrictEqual(inOrder, range(20).map((index) => `${102 + index},,mine`))
      assert.deepStrictEqual([new Set(messageIds).size, logs.count("called")], [21, 20])
      // On the live clock, the time for starting members can end before the last one.
      assert.oneOf(process.commits, hasRemoteWatches() ? [1, 2, 3, 4] : [1])
      assert.deepStrictEqual(yield* stored(...range(20)), range(20))
      assert.strictEqual(yield* process.run(process.add("hot", 0)), 121)
      assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
    })

    gen("a member that writes only a history entry runs again if a key that it has read changes", function*() {
      const process = yield* makeProcess
      const keys = yield* serverKeys(["reader"], "Account")
      const message = { id: "id", tag: "Read", outcome: "reply", attempts: 1, payload: null } as const
      const entry = { ...message, durationMillis: 0, traceId: undefined, mask: [] }
      // This is what a server with a history does if its handler only reads, and uses `callTx`.
      const read = (isFirst: boolean) =>
        process.add("hot", isFirst ? 1 : 0).pipe(
          Effect.andThen(withAttempt((tx) => appendHistory(tx, keys, 1, [entry]))),
          Effect.andThen(Effect.map(Transaction.get([9]), (value) => value?.[0]))
        )
      process.before = yield* Effect.cached(Effect.provide(transact(mark(9)), yield* Effect.context<Tenant.Tenant>()))
      assert.deepStrictEqual(yield* process.results([() => process.pay(0), read]), [102, 1])
    })

    gen("no member returns before the shared commit is durable", function*() {
      const { backend, holdDurability } = yield* controlledProcess
      const { line, pay } = yield* Effect.provideService(makeProcess, Backend.Backend, backend)
      const held = yield* holdDurability("receipt")
      const fibers = yield* line(range(2).map((key) => () => Effect.tap(pay(key), Transaction.add(["receipt"], 1))))
      yield* Effect.andThen(held.reached, Effect.sleep(100))
      assert.deepStrictEqual(fibers.map((fiber) => fiber.pollUnsafe()), [undefined, undefined])
      yield* Effect.andThen(held.release, Fiber.joinAll(fibers))
    })

    virtual("a member that fails, dies or exceeds a limit writes nothing, and the others commit", function*() {
      const process = yield* makeProcess
      const failing = (key: number, failure: Body) => (isFirst: boolean) =>
        Effect.tap(process.pay(key), isFirst ? Effect.void : failure)
      const results = yield* process.results([
        failing(0, Effect.fail(new Overdrawn({ balance: 0 }))),
        () => process.pay(1),
        failing(2, Effect.die("on purpose")),
        failing(3, Effect.exit(Transaction.set(["large"], new Uint8Array(100_001)))),
        () => process.pay(4)
      ])
      assert.deepStrictEqual(results, ["Overdrawn", 102, "Die", "EntryTooLarge", 103])
      assert.deepStrictEqual([process.commits, yield* stored(...range(5))], [1, [1, 4]])
      assert.strictEqual(yield* process.run(process.add("hot", 0)), 103)
    })

    gen("a member whose callee changes its state in place and crashes damages no other member's state", function*() {
      class Box extends DgenServer.Service<Box>()("Box", {
        hosted: true,
        state: Schema.Struct({ count: Schema.Uint8Array }),
        messages: { Add: DgenServer.call({ payload: Schema.Boolean, success: Schema.Int, transactional: true }) }
      }) {}
      const box = Box.behaviour({
        // The array is too large to be compared after each handler.
        init: Effect.sync(() => ({ count: new Uint8Array(100_001) })),
        handlers: {
          Add: (crashes, { count }) =>
            crashes ? Effect.die(count[0] = 50) : DgenServer.reply(count[0]! + 1, { count: count.map((n) => n + 1) })
        }
      })
      const process = yield* makeProcess
      const add = (name: string, crashes: boolean) => box.callTx("Add", crashes, at(name))
      const member = (name: string, crashes: boolean) => (isFirst: boolean) =>
        Effect.andThen(process.pay(0), add(name, crashes && !isFirst))
      const members = [member("a", false), member("a", true), member("a", false), member("b", false), member("b", true)]
      assert.deepStrictEqual(yield* process.results(members), [1, "Die", 2, 1, "Die"])
      assert.strictEqual(yield* process.run(add("b", false)), 2)
    })

    gen("each member has the whole size limit of a transaction", function*() {
      const process = yield* makeProcess
      const large = (key: number) => () =>
        Effect.andThen(
          Effect.forEach(range(60), (index) => Transaction.set(["large", key, index], new Uint8Array(90_000))),
          process.pay(key)
        )
      assert.deepStrictEqual(yield* process.results([large(0), large(1)]), [102, 103])
    })

    gen("no member gets a result before the commit, not even a failure that depends on another member", function*() {
      const process = yield* makeProcess
      const commit = Latch.makeUnsafe(false)
      process.before = Effect.andThen(commit.await, Effect.suspend(() => process.commits > 1 ? Effect.void : conflict))
      let amount = -100
      const fibers = yield* process.line([() => process.add("hot", amount), () => process.add("hot", -50)])
      yield* untilTrue(() => process.commits === 1)
      assert.deepStrictEqual(fibers.map((fiber) => fiber.pollUnsafe()), [undefined, undefined])
      amount = -10
      yield* commit.open
      assert.deepStrictEqual(yield* Fiber.joinAll(fibers), [91, 41])
    })

    gen("the reads of a member that fails are validated by the shared commit", function*() {
      const process = yield* makeProcess
      const outside = inTenant(yield* Effect.context<Tenant.Tenant>())(transact(mark(9)))
      process.before = Effect.suspend(() => process.commits === 1 ? outside : Effect.void)
      const guarded = (isFirst: boolean) =>
        Effect.flatMap(Transaction.get([9]), (value) => process.add("hot", isFirst || value ? 1 : -1_000))
      assert.deepStrictEqual(yield* process.results([() => process.pay(0), guarded]), [102, 103])
    })

    virtual("the members' casts, timers and durable actions are all kept, in order", function*() {
      const process = yield* makeProcess
      const { account, actionIds, host, messageIds, scripts } = process
      const order: Array<number> = []
      const body = (key: number) => () => {
        scripts[key] = Effect.sync(() => order.includes(key) || order.push(key))
        return Effect.all([
          process.pay(key),
          account.callTx("Mail", at("hot")),
          Account.castTx("RunLater", `${key}`, at("queue")),
          Account.castLaterTx("Bonus", 1, { ...at("timers"), delay: 1 })
        ])
      }
      yield* process.results(range(10).map(body))
      assert.deepStrictEqual([process.commits, new Set(messageIds).size], [1, 11])
      yield* host()
      yield* until(balances("queue", "timers"), (found) => found.join() === "110,110")
      yield* untilTrue(() => new Set(actionIds).size === 20)
      assert.deepStrictEqual(order, range(10))
    })

    gen("a member reads the events of the earlier members, also after it has emitted", function*() {
      class Log extends DgenServer.Service<Log>()("Log", {
        hosted: true,
        state: Schema.Int,
        messages: {},
        events: Schema.Int
      }) {}
      const process = yield* makeProcess
      const emit = (key: number) => Effect.andThen(process.pay(key), Log.emitTx(key, at("log")))
      const read = Effect.map(Log.readEvents(at("log")), ({ items }) => items.map(({ event }) => event).join())
      const results = yield* process.results([
        () => emit(0),
        () => emit(1),
        () => Effect.andThen(process.pay(2), read),
        () => Effect.andThen(emit(3), read)
      ])
      assert.deepStrictEqual(results.slice(2), ["0,1", "0,1"])
      assert.strictEqual(yield* transact(read), "0,1,3")
    })

    gen("transactions that write their own versionstamps get different ones", function*() {
      const process = yield* makeProcess
      const stamp = Tuple.Versionstamp.incomplete()
      const append = (key: number) => () =>
        Effect.andThen(process.pay(key), Transaction.setVersionstampedKey(["log", stamp], Uint8Array.of(key)))
      const set = (key: number) => () =>
        Effect.andThen(process.pay(key), Transaction.setVersionstampedValue(["value", key], [stamp]))
      yield* process.results([append(0), append(1), append(2), set(3), set(4)])
      const [log, values] = yield* transact(
        Effect.all([Transaction.getRange(["log"]), Transaction.getRange(["value"])])
      )
      assert.deepStrictEqual(log.map(({ value }) => value[0]), [0, 1, 2])
      assert.strictEqual(new Set(values.map(({ value }) => value.join())).size, 2)
    })

    gen("a waiting transaction that watches a key sees the write of the next one, or is told of it", function*() {
      const process = yield* makeProcess
      const [watcher] = yield* process.results([
        () => Effect.all([Transaction.get([1]), Transaction.watch([1]), process.pay(0)]),
        () => process.pay(1)
      ])
      const [value, watch] = watcher as [unknown, Transaction.Watch]
      if (value === undefined) yield* watch.changed
    })

    gen("a slow member holds up neither the earlier nor the later ones, and commits once", function*() {
      const process = yield* makeProcess
      const resume = Latch.makeUnsafe(false)
      const [before, slow, after] = yield* process.line([
        () => process.pay(0),
        (isFirst) => Effect.tap(process.pay(1), isFirst ? Effect.void : resume.await),
        () => process.pay(2)
      ])
      assert.deepStrictEqual(yield* Fiber.joinAll([before!, after!]), [102, 103])
      yield* resume.open
      assert.strictEqual(yield* Fiber.join(slow!), 104)
    })

    gen("interrupting a member undoes that member only, and nothing once the commit has started", function*() {
      const process = yield* makeProcess
      const [running, commit] = [Latch.makeUnsafe(false), Latch.makeUnsafe(false)]
      process.before = commit.await
      const [leader, stuck, waiting, last] = yield* process.line([
        () => process.pay(0),
        (isFirst) => Effect.tap(process.pay(1), isFirst ? Effect.void : Effect.andThen(running.open, Effect.never)),
        () => process.pay(2),
        () => process.pay(3)
      ])
      yield* running.await
      yield* Fiber.interrupt(waiting!)
      yield* Fiber.interrupt(stuck!)
      yield* untilTrue(() => process.commits === 1)
      yield* Fiber.interrupt(leader!)
      yield* commit.open
      assert.strictEqual(yield* Fiber.join(last!), 103)
      assert.deepStrictEqual(yield* stored(...range(4)), [0, 3])
    })

    gen("a member whose own keys keep conflicting does not keep the earlier ones from committing", function*() {
      const process = yield* makeProcess
      const outside = inTenant(yield* Effect.context<Tenant.Tenant>())(transact(Transaction.add(["n"], 1)))
      process.before = outside
      const fibers = yield* process.line([
        () => process.pay(0),
        () => Effect.andThen(Transaction.get(["n"]), process.pay(1))
      ])
      assert.strictEqual(yield* Fiber.join(fibers[0]!), 102)
      process.before = Effect.void
      assert.strictEqual(yield* Fiber.join(fibers[1]!), 103)
    })

    gen("a member whose own keys keep conflicting does not keep the later ones from committing", function*() {
      const process = yield* makeProcess
      process.before = inTenant(yield* Effect.context<Tenant.Tenant>())(transact(Transaction.add(["n"], 1)))
      const [starving, ...later] = yield* process.line([
        () => Effect.andThen(Transaction.get(["n"]), process.pay(0)),
        () => process.pay(1),
        () => process.pay(2)
      ])
      assert.deepStrictEqual([yield* Fiber.joinAll(later), starving!.pollUnsafe()], [[102, 103], undefined])
      process.before = Effect.void
      assert.strictEqual(yield* Fiber.join(starving!), 104)
    })

    virtual("members share a commit in strict mode, which still detects an impure one", function*() {
      const process = yield* makeProcess
      let runs = 0
      const cast = (key: number) => () => Effect.tap(process.pay(key), Account.castTx("Bonus", 1, at("queue")))
      const impure = (isFirst: boolean) => Effect.tap(process.pay(1), mark(isFirst ? 10 : 10 + ++runs))
      const results = yield* Effect.provide(process.results([cast(0), impure, cast(2)]), StrictMode.layer)
      assert.deepStrictEqual([results, process.commits], [[102, "Die", 103], 1])
    })

    gen("the calls of hosted servers whose handlers call one server share a commit, without the queue", function*() {
      const process = yield* makeProcess
      const { add, gate, host, scripts, tenant } = process
      let runs = 0
      scripts.pay = Effect.tap(add("hot", 1), Effect.sync(() => runs++))
      yield* inTenant(tenant)(host())
      const call = (key: number) =>
        inTenant(tenant)(
          Effect.flatMap(Account.client(at(key)), (it) => it.call("Run", "pay", { timeout: "1 minute" }))
        )
      gate.closeUnsafe()
      const calls = yield* Effect.forkChild(Effect.forEach(range(21), call, { concurrency: "unbounded" }))
      yield* untilTrue(() => runs === 21)
      yield* Effect.andThen(gate.open, Fiber.join(calls))
      assert.oneOf(process.commits, hasRemoteWatches() ? [1, 2, 3, 4] : [1])
      assert.deepStrictEqual([runs, yield* balances("hot")], [41, [121]])
    })

    gen("a message whose transaction gives up under contention has neither crashed nor used an attempt", function*() {
      const process = yield* makeProcess
      const logs = captureLogs()
      process.scripts.pay = process.add("hot", 1)
      process.before = Effect.andThen(Effect.sleep("4 seconds"), conflict)
      yield* Effect.provide(inTenant(process.tenant)(process.host({ restart: undefined })), logs.layer)
      yield* (yield* Account.client(at("a"))).cast("RunLater", "pay")
      yield* untilTrue(() => process.commits > 10)
      process.before = Effect.void
      yield* until(balances("a", "hot"), (found) => found.join() === "101,101")
      assert.deepStrictEqual(logs.lines.filter((line) => !line.startsWith("Info")), [])
    })

    gen("a locked handler whose own transaction gives up under contention runs again, without a crash", function*() {
      let runs = 0
      const { host } = makeBank(Effect.suspend(() => ++runs < 3 ? Effect.orDie(conflict) : Effect.void))
      const logs = captureLogs()
      yield* Effect.provide(host(), logs.layer)
      yield* (yield* Account.client(at("a"))).call("Hold", { timeout: "1 minute" })
      assert.deepStrictEqual([runs, logs.count("crashed")], [3, 0])
    })

    gen("a job whose own transaction gives up under contention uses no attempt", function*() {
      const Work = Jobs.make("work", { data: Schema.Int, maxAttempts: 1 })
      const attempts: Array<number> = []
      yield* Layer.build(Work.layerWorker(({ attempt }) => attempts.push(attempt) < 3 ? conflict : Effect.void))
      yield* transact(Work.add("a", 1))
      yield* untilTrue(() => attempts.length === 3)
      assert.deepStrictEqual(attempts, [1, 1, 1])
    })
  })
})
