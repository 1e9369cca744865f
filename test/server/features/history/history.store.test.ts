/** Tests the history of handled messages. */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Fiber, Layer, Redacted, Schema, Stream } from "effect"
import { Admin, DgenServer, Tenant, Transaction } from "effect-dgen"
import { StrictMode } from "effect-dgen/testing"
import { History } from "../../../../src/internal/server/features/history/storage.ts"
import type { HistoryRow } from "../../../../src/internal/tools/admin/servers/history.ts"
import { controlledProcess } from "../../../support/commits.ts"
import { inTable } from "../../../support/matchers.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { makeBank } from "../../extensions/transactional/bank.ts"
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
import { at, historyPage, shown, summary, till } from "./till.ts"

const rows = Effect.flatMap(serverKeys(at.tuid, "Till"), (keys) => rowsUnder(History.prefixOf(keys)))
const findings = Stream.runCollect(Admin.tenants.check())
const amounts = Effect.map(historyPage(), ({ items }) => items.map(shown))
const range = (count: number) => Array.from({ length: count }, (_, index) => index + 1)

/** A server with a history, whose call `Sum` only reads an account. */
const makeReport = () => {
  const { add } = makeBank()
  class Report extends DgenServer.Service<Report>()("Report", {
    hosted: true,
    history: 5,
    state: Schema.Int,
    messages: { Open: DgenServer.call(), Sum: DgenServer.call({ success: Schema.Int }) }
  }) {}
  const report = Report.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Open: () => DgenServer.reply(undefined, 1),
      Sum: (_, state) => Effect.map(Effect.orDie(add("a", 0)), (sum) => DgenServer.reply(sum, state))
    }
  })
  return { add, Report, report }
}

storeSuite((store, backend) =>
  describe(`${store}: message history`, () => {
    const test = makeTests(backend, "history")

    test(
      "the history has one entry for each handled message, however the message arrived",
      Effect.gen(function*() {
        const { addTx, host, start } = till(20)
        const client = yield* host()
        yield* client.call("Add", 1)
        yield* Effect.flip(client.call("Add", -1))
        yield* client.cast("Put", 2)
        yield* client.call("Flaky", 2)
        for (const _ of [1, 2]) yield* client.call("Add", 3, { idempotencyKey: "once" })
        yield* client.call("Hold", 2)
        yield* Tenant.transact(addTx(4))
        const handle = yield* start
        yield* handle.priorityCall("Add", 5)
        yield* handle.info("Note", 6)
        yield* client.castLater("Put", 7, { delay: "1 second" })
        assert.deepStrictEqual(yield* until(summary, (lines) => lines.length >= 10), [
          "Add 1 reply 1",
          "Add -1 error 1",
          "Put 2 noReply 1",
          "Flaky 2 reply 2",
          "Add 3 reply 1",
          "Hold 2 reply 1",
          "Add 4 reply 1",
          "Add 5 reply 1",
          "Note 6 noReply 1",
          "Put 7 noReply 1"
        ])
        assert.isAtLeast((yield* historyPage()).items.find(({ tag }) => tag === "Hold")!.durationMillis!, 2_000)
        assert.deepStrictEqual(yield* findings, [])
      })
    )

    test(
      "the history records messages that are dead-lettered, expire or are removed, without their secrets",
      Effect.gen(function*() {
        const { addTx, host, Till } = till(20)
        yield* Tenant.transact(addTx(1))
        const client = yield* Till.client(at)
        yield* client.cast("Put", 2)
        yield* Effect.ignore(client.call("Pay", { text: "", card: Redacted.make("pin-4111") }, { timeout: "1 second" }))
        yield* client.cast("Put", 3, { timeToLive: "1 second" })
        const [put, pay] = (yield* Tenant.transact(Admin.servers.queue("Till", at.tuid))).items
        yield* Tenant.transact(Admin.messages.deadLetter("Till", at.tuid, put!.id))
        yield* Tenant.transact(Admin.messages.remove("Till", at.tuid, pay!.id))
        yield* Effect.sleep("2 seconds")
        const hosted = yield* host()
        yield* Effect.flip(hosted.call("Flaky", 9))
        yield* Effect.flip(hosted.call("Hold", 0))
        assert.deepStrictEqual((yield* summary).slice(1), [
          "Put 2 deadLettered 0",
          "Pay [object Object] removed 0",
          "Put 3 expired 0",
          "Flaky 9 deadLettered 3",
          "Hold 0 deadLettered 3"
        ])
        for (const { value } of yield* rows) assert.notInclude(Buffer.from(value).toString(), "pin-4111")
        assert.deepStrictEqual(yield* findings, [])
      })
    )

    test(
      "a history entry has the time and the sender's trace id, also in strict mode",
      Effect.gen(function*() {
        const { addTx, host } = till(5)
        const client = yield* host()
        const before = yield* Clock.currentTimeMillis
        const { traceId } = yield* Effect.withSpan("sender")(Effect.gen(function*() {
          yield* client.cast("Put", 1)
          yield* client.call("Add", 2)
          yield* Tenant.transact(addTx(3))
          return yield* Effect.currentSpan
        }))
        const { items } = yield* historyPage()
        assert.deepStrictEqual(items.map((row) => row.traceId), [traceId, traceId, traceId])
        assert.isTrue(items.every(({ endedAt }) => endedAt.epochMilliseconds >= Math.floor(before)))
      }).pipe(
        Effect.provide(StrictMode.layer),
        // Each reading of this clock is later than the previous one, so the two runs measure different durations.
        Effect.updateService(Clock.Clock, (clock) => {
          let readings = 0n
          const monotonicTimeNanosUnsafe = () => clock.monotonicTimeNanosUnsafe() + readings * readings++
          return Object.assign(Object.create(clock), { monotonicTimeNanosUnsafe })
        })
      )
    )

    test(
      "the history records a callTx only if its transaction commits, and records an error reply that the caller catches",
      Effect.gen(function*() {
        const { addTx } = till(3)
        yield* Tenant.transact(Effect.all([addTx(1), addTx(2), Effect.ignore(addTx(-1)), addTx(3)]))
        yield* Effect.flip(Tenant.transact(Effect.andThen(addTx(4), addTx(-2))))
        assert.deepStrictEqual(yield* summary, ["Add 2 reply 1", "Add -1 error 1", "Add 3 reply 1"])
        assert.lengthOf(yield* rows, 3)
      })
    )

    test(
      "a transaction that only reads with callTx writes nothing, also after a deploy has changed the history's length",
      Effect.gen(function*() {
        yield* Tenant.transact(till(3).addTx(1))
        let commits = 0
        const tenant = yield* interceptedTenant({ before: () => Effect.sync(() => void commits++) })
        for (const { addTx } of [till(3), till(5), till(0)]) {
          yield* inTenant(tenant)(Tenant.transact(Effect.all([addTx(0), Effect.flip(addTx(-1))])))
        }
        assert.strictEqual(commits, 0)
        yield* Tenant.transact(Effect.all([till(3).addTx(0), Transaction.add(["n"], 1)]))
        assert.deepStrictEqual(yield* summary, ["Add 1 reply 1", "Add 0 reply 1"])
      })
    )

    test(
      "the history of a call that only reads other servers does not make it conflict with their writers",
      Effect.gen(function*() {
        const { add, Report, report } = makeReport()
        const write = inTenant(yield* Effect.context<Tenant.Tenant>())(Effect.orDie(Tenant.transact(add("a", 1))))
        const tenant = yield* interceptedTenant({ before: () => Effect.asVoid(write) })
        yield* inTenant(tenant)(Layer.build(Report.layerHost(report)))
        const client = yield* inTenant(tenant)(Report.client(at))
        yield* client.call("Open")
        assert.isAbove(yield* client.call("Sum"), 100)
        assert.lengthOf((yield* Tenant.transact(Admin.servers.history("Report", at.tuid))).items, 2)
      })
    )

    test(
      "a call that only reads other servers leaves no history of a server that was killed before its commit",
      Effect.gen(function*() {
        const { add, Report, report } = makeReport()
        yield* Tenant.transact(add("a", 1))
        const process = yield* controlledProcess
        const client = yield* process.run(Effect.andThen(Layer.build(Report.layerHost(report)), Report.client(at)))
        yield* client.call("Open")
        const held = yield* Effect.delay(process.hold("history"), 100)
        const call = yield* Effect.forkChild(client.call("Sum"))
        yield* Effect.all([held.reached, (yield* Report.client(at)).kill, held.release, Fiber.await(call)])
        assert.isFalse((yield* scan(at.tuid)).some(inTable(History)))
      })
    )

    test(
      "the history never has more than its length, after a large batch and after a deploy lowers it or switches it off",
      Effect.gen(function*() {
        const deploy = (history: number, sent: ReadonlyArray<number>) =>
          Effect.scoped(Effect.gen(function*() {
            const client = yield* inTenant(yield* otherTenantLayer)(till(history).host())
            yield* client.castAll(sent.map((amount) => ["Put", amount] as const))
            yield* until(client.queueLength, (length) => length === 0)
            return [yield* amounts, (yield* rows).length]
          }))
        assert.deepStrictEqual(yield* deploy(0, [1]), [[], 0])
        assert.deepStrictEqual(yield* deploy(4, range(50)), [[50, 49, 48, 47], 4])
        assert.deepStrictEqual(yield* deploy(5, [1, 2]), [[2, 1, 50, 49, 48], 5])
        assert.deepStrictEqual(yield* deploy(2, [0]), [[0, 2], 2])
        assert.deepStrictEqual(yield* deploy(0, [0]), [[], 0])
        assert.deepStrictEqual(yield* findings, [])
      })
    )

    test(
      "concurrent calls that change nothing do not conflict because of the history, and none is lost from it",
      Effect.gen(function*() {
        const { addTx } = till(8)
        for (const amount of range(4)) yield* Tenant.transact(addTx(amount))
        let runs = 0
        const body = Effect.all([addTx(0), Transaction.add(["reads"], 1), Effect.yieldNow])
        const read = Tenant.transact(Effect.suspend(() => (runs++, body)))
        yield* Effect.all(range(6).map(() => read), { concurrency: "unbounded" })
        assert.strictEqual(runs, 6)
        const first = yield* historyPage({ limit: 5 })
        const second = yield* historyPage({ limit: 5, cursor: first.cursor })
        assert.deepStrictEqual([...first.items, ...second.items].map(shown), [0, 0, 0, 0, 0, 0, 4, 3])
        assert.isUndefined(second.cursor)
      })
    )

    test(
      "the history stores no redacted value, and shortens a large payload",
      Effect.gen(function*() {
        const client = yield* till(5).host()
        yield* client.call("Pay", { text: "é".repeat(300_000), card: Redacted.make("pin-4111") })
        const [row] = yield* rows
        assert.notInclude(Buffer.from(row!.value).toString(), "pin-4111")
        assert.isBelow(row!.value.length, 2_000)
        const [{ payload }] = (yield* historyPage({ values: true })).items as [HistoryRow]
        assert.deepNestedInclude(payload, { isTruncated: true, "value.card": "<redacted>" })
      })
    )

    test(
      "the history hides a payload that a later application version marks as secret",
      Effect.gen(function*() {
        yield* Tenant.transact(till(5).addTx(1))
        const messages = { Add: DgenServer.cast({ payload: Schema.Redacted(Schema.Int) }) }
        const Newer = DgenServer.Service<unknown>()("Till", { hosted: true, state: Schema.Int, messages })
        yield* Tenant.transact(Newer.castTx("Add", Redacted.make(2), at))
        assert.deepStrictEqual(yield* amounts, ["Hidden"])
      })
    )

    for (const terminates of [false, true]) {
      test(
        `a version without a history deletes the stored one when it ${
          terminates ? "terminates" : "changes"
        } the server`,
        Effect.gen(function*() {
          yield* Tenant.transact(till(5).addTx(1))
          assert.isNotEmpty(yield* rows)
          const client = yield* till(0).host()
          if (terminates) yield* client.call("Close")
          else yield* client.call("Add", 1)
          assert.isEmpty(yield* rows)
        })
      )
    }

    test(
      "terminate, kill and purge delete the history, and a message that leaves a server unstored creates none",
      Effect.gen(function*() {
        const { host, Till } = till(5)
        const client = yield* host()
        for (const end of [client.call("Close"), client.kill, Till.purge({ prefix: at.tuid })]) {
          yield* client.call("Add", 1)
          assert.deepStrictEqual(yield* amounts, [1])
          yield* end as Effect.Effect<unknown, unknown, Tenant.Tenant>
          yield* client.call("Add", 0)
          yield* until(scan(at.tuid), (keys) => keys.length === 0)
        }
      })
    )

    test(
      "a history costs no commit, and a definition without one neither reads nor writes its keys",
      Effect.gen(function*() {
        const history = History.prefixOf(yield* serverKeys(at.tuid, "Till"))
        const isHistory = (key: Uint8Array) => Buffer.from(key).includes(Buffer.from(history))
        const measure = (length: number) =>
          Effect.gen(function*() {
            const cost = { commits: 0, reads: 0, writes: 0 }
            const tenant = yield* interceptedTenant({
              reads: (key) => void (cost.reads += Number(isHistory(key))),
              after: ({ mutations }) =>
                Effect.sync(() => {
                  cost.commits++
                  cost.writes += mutations.filter((m) => isHistory(m.op === "clearRange" ? m.begin : m.key)).length
                })
            })
            const add = inTenant(tenant)(Tenant.transact(till(length).addTx(1)))
            yield* add
            Object.assign(cost, { commits: 0, reads: 0, writes: 0 })
            yield* Effect.forEach(range(10), () => add)
            return cost
          })
        assert.deepStrictEqual(yield* measure(0), { commits: 10, reads: 0, writes: 0 })
        assert.deepStrictEqual(yield* measure(1), { commits: 10, reads: 10, writes: 20 })
      })
    )

    test(
      "a damaged history entry does not stop its server, and the consistency check reports it",
      Effect.gen(function*() {
        const { addTx } = till(5)
        yield* Tenant.transact(addTx(1))
        yield* overwrite([{ op: "set", key: (yield* rows)[0]!.key, value: Uint8Array.of(1) }])
        yield* Tenant.transact(addTx(2))
        assert.deepStrictEqual(yield* amounts, [2])
        assert.deepStrictEqual((yield* findings).map(({ kind }) => kind), ["unreadable"])
      })
    )

    test(
      "an invalid history length, limit or cursor is rejected with the name of the option",
      Effect.gen(function*() {
        for (const length of [-1, 1.5, 1_001, "5"]) assert.throws(() => till(length as number), /Till: history must/)
        yield* Tenant.transact(till(5).addTx(1))
        assert.propertyVal(yield* Effect.flip(historyPage({ limit: 0 })), "option", "limit")
        assert.propertyVal(yield* Effect.flip(historyPage({ cursor: "00" })), "option", "cursor")
      })
    )
  })
)
