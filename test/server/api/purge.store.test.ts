import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, identity, Layer, Schedule, Schema, Stream } from "effect"
import { Admin, BackendError, DgenServer, Tenant, type Tuple } from "effect-dgen"
import { toLatin1 } from "../../../src/internal/base/encoding/bytes.ts"
import { ERASED_MESSAGE } from "../../../src/internal/server/features/events/projectionRows.ts"
import { IndexSpace, readBackfill, writeBackfill } from "../../../src/internal/server/features/indexes/storage.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { accounts } from "../hosting/accounts.ts"
import { failureOf, inTenant, interceptedTenant, makeTests, otherTenantLayer, until } from "../support.ts"
import { layerTickets, rowsContaining, Ticket } from "./tickets.ts"

const ADA = "customer-ada"

const ticket = (...tuid: Tuple.Tuple) => Ticket.client({ tuid })
const purgeAda = Ticket.purge({ prefix: [ADA] })
const actionCounts = Tenant.transact(Admin.durableActions.counts(Ticket))

const assertErased = Effect.gen(function*() {
  assert.deepStrictEqual(yield* rowsContaining(ADA), [])
  assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
})

/** A durable action that succeeds, fails or never ends, depending on the first word of its text. */
const pay = (text: string) =>
  text.startsWith("fail") ? Effect.fail(text) : text.startsWith("hang") ? Effect.never : Effect.void

/** Gives a customer five servers, of which only the first has a state. */
const populate = Effect.fnUntraced(function*(customer: string) {
  const text = `text of ${customer}`
  const open = yield* ticket(customer)
  yield* open.call("Comment", text, { idempotencyKey: text })
  yield* open.castLater("Crash", text, { delay: "1 day", id: text })
  yield* open.call("Refund", [`ok ${text}`, `fail ${text}`, `hang ${text}`, text, text.padEnd(200_000)])
  const crashed = yield* ticket(customer, "crashed")
  yield* crashed.cast("Crash", text)
  yield* until(crashed.queueLength, (length) => length === 0)
  yield* (yield* ticket(customer, "events", 1)).emit(text)
  yield* (yield* ticket(customer, "dead action")).call("Refund", [`fail ${text}`])
  const closed = yield* ticket(customer, "closed")
  yield* closed.call("Comment", text, { idempotencyKey: text })
  yield* closed.call("Close")
})

storeSuite((store, backend) => {
  const test = makeTests(backend, "purge")
  // Time slicing is off in virtual time, so servers that never pause could starve the test.
  const inRealTime = makeTests(backend, "purge in real time", identity)

  describe(`${store}: purge`, () => {
    test(
      "purge leaves neither the tuid nor the text of a customer in the store",
      Effect.gen(function*() {
        yield* Layer.build(layerTickets({ pay }))
        yield* populate(ADA)
        yield* populate("customer-bob")
        yield* inTenant(yield* otherTenantLayer)(Effect.flatMap(ticket(ADA), (open) => open.cast("Crash", ADA)))
        yield* until(actionCounts, ({ dead, running }) => dead === 4 && running === 2)
        assert.strictEqual(yield* purgeAda, 5)
        yield* assertErased
        assert.deepInclude(yield* actionCounts, { pending: 2, running: 1, finished: 1, dead: 2 })
        assert.deepStrictEqual(yield* (yield* ticket("customer-bob")).state, ["text of customer-bob"])
        assert.strictEqual(yield* purgeAda, 0)
      })
    )

    test(
      "purge erases the idempotency keys of servers that were killed before, and keeps those of similar tuids",
      Effect.gen(function*() {
        yield* Layer.build(layerTickets())
        const kept = [["a\0"], ["ab"], [["a"]], ["b", ["a"]]]
        const erased = [["a"], ["a", null], ...Array.from({ length: 8 }, (_, number) => ["a", number])]
        for (const tuid of [...kept, ...erased]) {
          const open = yield* ticket(...tuid)
          yield* open.call("Comment", "text", { idempotencyKey: kept.includes(tuid as never) ? "kept" : ADA })
          yield* open.kill
        }
        assert.lengthOf(yield* rowsContaining(ADA), erased.length)
        yield* Ticket.purge({ prefix: ["a"] })
        yield* assertErased
        assert.lengthOf(yield* rowsContaining("kept"), kept.length)
      })
    )

    test.slow(
      "purge erases more idempotency keys than one transaction reads, beside calls to other servers",
      Effect.gen(function*() {
        yield* Layer.build(layerTickets())
        const [open, other] = [yield* ticket(ADA), yield* ticket("customer-bob")]
        for (let page = 0; page < 11; page++) {
          const casts = Array.from(
            { length: 500 },
            (_, n) => ["Note", undefined, { idempotencyKey: `${page} ${n}` }] as const
          )
          yield* Effect.andThen(open.castAll(casts), until(open.queueLength, (length) => length === 0))
        }
        const keys = Array.from({ length: 20 }, (_, number) => `key of bob ${number}`)
        const calls = Effect.forEach(keys, (idempotencyKey) => other.call("Refund", [], { idempotencyKey }))
        yield* Effect.all([purgeAda, calls], { concurrency: 2 })
        yield* assertErased
        // Each key has its record and its expiry entry.
        assert.lengthOf(yield* rowsContaining("key of bob"), 2 * keys.length)
      })
    )

    test(
      "purge selects whole tuid elements of one definition, and a later message creates a new server",
      Effect.gen(function*() {
        yield* Layer.build(layerTickets())
        const tuids = [["a"], ["a", 1], ["a", null], ["a\0"], ["ab"], [["a"]], ["b", "a"]]
        for (const tuid of tuids) yield* (yield* ticket(...tuid)).call("Comment", "old", { idempotencyKey: "key" })
        const account = yield* accounts("Account", true).open(["a"])
        yield* account.call("Append", "kept")
        assert.strictEqual(yield* Ticket.purge({ prefix: ["a"] }), 3)
        assert.sameDeepMembers([...(yield* Tenant.transact(Ticket.list())).items], tuids.slice(3))
        assert.deepStrictEqual(yield* account.state, ["kept"])
        const again = yield* ticket("a")
        yield* again.call("Comment", "new", { idempotencyKey: "key" })
        assert.deepStrictEqual(yield* again.state, ["new"])
      })
    )

    test(
      "a purged durable action does not run, and the running one is interrupted",
      Effect.gen(function*() {
        const started: Array<string> = []
        const interrupted = yield* Deferred.make<void>()
        yield* Layer.build(layerTickets({
          pay: (text) => {
            started.push(text)
            return Effect.onInterrupt(pay(text), () => Deferred.succeed(interrupted, undefined))
          }
        }))
        const open = yield* ticket(ADA)
        yield* open.call("Refund", ["hang", ...Array.from({ length: 300 }, () => ADA)])
        yield* until(Effect.sync(() => started.length), (count) => count === 1)
        yield* purgeAda
        yield* Deferred.await(interrupted)
        yield* assertErased
        // Actions of one server run in order, so any that survived would run before this one.
        yield* open.call("Refund", ["later"])
        yield* until(actionCounts, ({ finished }) => finished > 0)
        assert.deepStrictEqual(started, ["hang", "later"])
      })
    )

    test(
      "a locked handler that is running during a purge cannot commit",
      Effect.gen(function*() {
        const [started, purged] = [yield* Deferred.make<void>(), yield* Deferred.make<void>()]
        const work = Effect.uninterruptible(
          Effect.andThen(Deferred.succeed(started, undefined), Deferred.await(purged))
        )
        yield* Layer.build(layerTickets({ work: () => work }))
        const open = yield* ticket(ADA)
        const call = yield* Effect.forkChild(open.call("Work", ADA))
        yield* Deferred.await(started)
        yield* inTenant(yield* otherTenantLayer)(purgeAda)
        yield* Deferred.succeed(purged, undefined)
        assert.strictEqual((yield* failureOf(call))._tag, "ServerKilled")
        yield* open.call("Comment", "new")
        assert.deepStrictEqual(yield* open.state, ["new"])
      })
    )

    inRealTime(
      "servers that keep sending messages to each other do not survive a purge",
      Effect.gen(function*() {
        yield* Layer.build(layerTickets())
        yield* (yield* ticket(ADA, 0)).cast("Forward", ADA)
        yield* until((yield* ticket(ADA, 1)).state, (state) => state !== undefined)
        yield* purgeAda
        yield* assertErased
      })
    )

    test.slow(
      "a purge that fails midway leaves a consistent store and completes when it is run again",
      Effect.gen(function*() {
        yield* Layer.build(layerTickets({ pay }))
        const fill = (number: number) =>
          Effect.tap(
            ticket(ADA, number),
            (open) =>
              Effect.andThen(open.call("Comment", ADA), open.call("Refund", Array(number % 9).fill(`hang ${ADA}`)))
          )
        yield* Effect.forEach(Array.from({ length: 70 }, (_, number) => number), fill, { concurrency: 10 })
        const reason = new BackendError.Unavailable({ message: "injected by a test" })
        let remaining = Infinity
        const failing = yield* interceptedTenant({
          before: () => remaining-- > 0 ? Effect.void : Effect.die(new BackendError.BackendError({ reason }))
        })
        for (const commits of [1, 2]) {
          remaining = commits
          assert.strictEqual((yield* Effect.exit(inTenant(failing)(purgeAda)))._tag, "Failure")
          remaining = Infinity
          assert.isNotEmpty(yield* rowsContaining(ADA))
          assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
        }
        yield* Admin.servers.purge("Ticket", { prefix: [ADA] })
        yield* assertErased
      })
    )

    test.slow(
      "the number of reads of a purge does not depend on other customers without idempotency keys",
      Effect.gen(function*() {
        yield* Layer.build(layerTickets({ pay }))
        let reads = 0
        const counted = yield* interceptedTenant({ gets: () => reads++, reads: () => reads++ })
        const measure = Effect.fnUntraced(function*(others: number) {
          const customers = [ADA, ...Array.from({ length: others }, (_, number) => `other ${number}`)]
          const refund = (customer: string) => Effect.tap(ticket(customer), (open) => open.call("Refund", ["fail"]))
          yield* Effect.forEach(customers, refund, { concurrency: 10 })
          yield* until(actionCounts, ({ dead }) => dead === customers.length)
          yield* until((yield* ticket(ADA)).queueLength, (length) => length === 0)
          reads = 0
          yield* inTenant(counted)(purgeAda)
          return reads
        })
        const alone = yield* measure(0)
        // A conflict with the host can repeat one transaction.
        assert.isBelow(yield* measure(150), alone + 50)
      })
    )

    test(
      "purge removes a server's tuid from the reports of a unique index that is not ready",
      Effect.gen(function*() {
        const define = (indexes: Record<string, DgenServer.Index<string>>) => {
          const messages = { Set: DgenServer.call({ payload: Schema.String, transactional: true }) }
          class User
            extends DgenServer.Service<User>()("User", { hosted: true, state: Schema.String, messages, indexes })
          {}
          const handlers = { Set: (email: string) => DgenServer.reply(undefined, email) }
          return { User, behaviour: User.behaviour({ init: Effect.succeed(""), handlers }) }
        }
        for (const id of [ADA, "zoe"]) {
          yield* Tenant.transact(define({}).behaviour.callTx("Set", "same", { tuid: [id] }))
        }
        const { behaviour, User } = define({ email: DgenServer.index((email) => [[email]], { unique: true }) })
        yield* Effect.provide(until(rowsContaining("duplicate"), (rows) => rows.length > 0), User.layerHost(behaviour))
        yield* User.purge({ prefix: [ADA] })
        yield* assertErased
        yield* Layer.build(User.layerHost(behaviour))
        const found = yield* until(Effect.option(Tenant.transact(User.find("email"))), ({ _tag }) => _tag === "Some")
        assert.deepNestedInclude(found, { "value.items": [{ tuid: ["zoe"], key: ["same"] }] })
      })
    )

    test(
      "purge erases the last error of a projection, also if the batch fails after the purge",
      Effect.gen(function*() {
        const [started, purged] = [yield* Deferred.make<void>(), yield* Deferred.make<void>()]
        const failAfter = (name: string, wait: Effect.Effect<void>) =>
          Layer.build(Ticket.layerProjection(name, ([first]) => Effect.andThen(wait, Effect.fail(first!.event)), {
            retry: Schedule.spaced("1 hour")
          }))
        // A projection clears its error as soon as it finds the event gone, so the test looks at what it writes.
        const written: Array<string> = []
        const observed = yield* interceptedTenant({
          after: ({ mutations }) =>
            Effect.sync(() => mutations.forEach((write) => "value" in write && written.push(toLatin1(write.value))))
        })
        const status = (name: string) => Tenant.transact(Admin.projections.get("Ticket", name))
        yield* (yield* ticket(ADA)).emit(ADA)
        yield* failAfter("early", Effect.void)
        yield* inTenant(observed)(
          failAfter("late", Effect.andThen(Deferred.succeed(started, undefined), Deferred.await(purged)))
        )
        yield* until(status("early"), ({ lastError }) => lastError !== undefined)
        yield* Deferred.await(started)
        yield* purgeAda
        yield* assertErased
        written.length = 0
        yield* Deferred.succeed(purged, undefined)
        yield* until(Effect.succeed(written), (values) => values.some((value) => value.includes(ERASED_MESSAGE)))
        yield* until(status("late"), ({ lastError }) => lastError === undefined)
        assert.notInclude(written.join(), ADA)
        yield* assertErased
      })
    )

    test(
      "purge deletes the replies that its process has received from another process",
      Effect.gen(function*() {
        yield* inTenant(yield* otherTenantLayer)(Layer.build(layerTickets()))
        yield* (yield* ticket(ADA)).call("Comment", ADA)
        yield* purgeAda
        yield* assertErased
      })
    )

    test(
      "purge moves an interrupted backfill to the server before the purged one",
      Effect.gen(function*() {
        const fill = (customer: string) => Effect.tap(ticket(customer), (open) => open.call("Comment", customer))
        yield* Effect.provide(Effect.forEach(["abe", ADA, "zoe"], fill), layerTickets())
        const layout = IndexSpace.at((yield* CurrentTenant).prefix, ["Ticket", "text@1"])
        yield* Tenant.transact(withAttempt((tx) => Effect.sync(() => writeBackfill(tx, layout, [ADA]))))
        yield* purgeAda
        yield* assertErased
        assert.deepStrictEqual((yield* Tenant.transact(withAttempt((tx) => readBackfill(tx, layout))))?.last, ["abe"])
        // A backfill that has not reached the purged servers must not skip ahead.
        yield* Ticket.purge({ prefix: ["zora"] })
        assert.deepStrictEqual((yield* Tenant.transact(withAttempt((tx) => readBackfill(tx, layout))))?.last, ["abe"])
      })
    )

    test(
      "purge of a started server stops its handle",
      Effect.gen(function*() {
        const account = yield* accounts("Account", false).open([ADA])
        yield* account.call("Append", ADA)
        assert.strictEqual(yield* Admin.servers.purge("Account", { prefix: [ADA] }), 1)
        assert.strictEqual((yield* Effect.flip(account.call("Append", ADA)))._tag, "ServerKilled")
        yield* assertErased
      })
    )

    test(
      "purge rejects a missing, empty or misspelled prefix and an unknown definition, and deletes nothing",
      Effect.gen(function*() {
        const open = yield* ticket(ADA)
        yield* open.cast("Crash", ADA)
        const inputs = [undefined, {}, { prefix: [] }, { prefix: ADA }, { prefix: [undefined] }, { tuid: [ADA] }]
        for (const options of [...inputs, { prefix: [ADA], limit: 0 }]) {
          const error = yield* Effect.flip(Ticket.purge(options as never))
          assert.strictEqual(error._tag, "InvalidOption")
          assert.include(error.message, "Ticket")
        }
        assert.deepInclude(yield* Effect.flip(Admin.servers.purge("Tiket", { prefix: [ADA] })), {
          _tag: "NameNotFound",
          kind: "definition"
        })
        assert.strictEqual((yield* Effect.flip(Admin.servers.purge(7 as never, {} as never)))._tag, "InvalidOption")
        assert.strictEqual(yield* open.queueLength, 1)
      })
    )
  })
})
