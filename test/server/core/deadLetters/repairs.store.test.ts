/** Tests the stored error of a failing message, and an operator's changes to a message. */
import { assert, describe } from "@effect/vitest"
import { Effect, Fiber, Schedule, Schema } from "effect"
import { Admin, DgenQueue, DgenServer, Tenant } from "effect-dgen"
import { Agendas, toRow } from "../../../../src/internal/server/storage/agenda/row.ts"
import { TimerIds } from "../../../../src/internal/server/storage/agenda/timerRows.ts"
import { serversPrefix } from "../../../../src/internal/server/storage/layout/layout.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { commitWith, setting } from "../../../support/commits.ts"
import { idle } from "../../../support/idle.ts"
import { inTable } from "../../../support/matchers.ts"
import { pushRaw, takeRaw } from "../../../support/rawQueue.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { atOnce } from "../../../support/within.ts"
import { assertConsistent, deadLetters, Desk, detail, failing, operate, queued, startDesk, TUID } from "../../desk.ts"
import { inTenant, interceptedTenant, makeTests, otherTenantLayer, rowsUnder, until } from "../../support.ts"

class Alarm
  extends DgenServer.Service<Alarm>()("Alarm", { state: Schema.Null, messages: { Ring: DgenServer.cast() } })
{}

const WAIT = { timeout: "1 minute" } as const

/** Starts the server in another tenant layer, so that only the store connects it with the operator. */
const startElsewhere = (options?: Parameters<typeof startDesk>[0]) =>
  Effect.flatMap(otherTenantLayer, (tenant) => inTenant(tenant)(startDesk(options)))

/** The ids of the server's timers, including the fired ones, in either form of its agenda. */
const timerIds = Effect.map(
  Effect.flatMap(CurrentTenant, ({ prefix }) => rowsUnder(serversPrefix(prefix))),
  (rows) =>
    rows.flatMap(({ key, value }): ReadonlyArray<unknown> => {
      if (inTable(TimerIds)(key)) return [key]
      return inTable(Agendas)(key) ? [...toRow(value).timers, ...toRow(value).fired] : []
    })
)

storeSuite((name, backend) => {
  const test = makeTests(backend, "repairs")

  describe(`${name}: repairing messages`, () => {
    test(
      "a failing message has its last error, its attempts and its next retry time, without a deadLetterThreshold",
      Effect.gen(function*() {
        const { server } = yield* startElsewhere()
        yield* server.castAll([["Put", "crash"], ["Put", "b"]])
        const { lastError, nextRetryAt } = yield* failing()
        assert.strictEqual(lastError!.message, "crash failed")
        assert.match(lastError!.stack, /desk\.ts[^]*the root cause/)
        assert.strictEqual(nextRetryAt!.epochMilliseconds - lastError!.at.epochMilliseconds, 3_600_000)
        assert.deepStrictEqual((yield* queued).map((row) => row.lastError?.message), ["crash failed", undefined])
      })
    )
    test(
      "retrying a message with an old error ends the delay of a later message that crashed in its batch",
      Effect.gen(function*() {
        const { control, server } = yield* startElsewhere({ consumeK: 10 })
        yield* server.castAll([["Put", "blocked"], ["Put", "crash"]])
        const { id } = yield* failing(0)
        control.hasRoom = true
        yield* operate("retry", id)
        yield* until(queued, (rows) => rows.at(-1)!.attempts === 1)
        control.isFixed = true
        const [head] = yield* queued
        yield* operate("retry", head!.id)
        assert.deepStrictEqual(yield* atOnce(server.call("Ids", undefined, WAIT)), ["blocked", "crash"])
      })
    )
    test(
      "a very long error of a message with several chunks is shortened, and the message stays intact",
      Effect.gen(function*() {
        const { control, server } = yield* startElsewhere()
        const id = `crash\u001b${"語".repeat(70_000)}`
        yield* server.cast("Put", id)
        yield* operate("retry", (yield* failing()).id)
        const { lastError } = yield* failing(2)
        assert.isBelow(Buffer.byteLength(lastError!.message + lastError!.stack), 10_000)
        assert.notInclude(lastError!.stack, "\u001b")
        assert.isTrue(control.runs.every((run) => run === id))
        yield* assertConsistent
      })
    )
    for (
      const [tag, id, attempts] of [
        ["Ask", "crash", 1],
        ["Work", "crash", 1],
        ["Ask", "blocked", 0],
        ["Work", "blocked", 0]
      ] as const
    ) {
      const send = Effect.gen(function*() {
        const desk = yield* startElsewhere({ deadLetterThreshold: 5 })
        const client = yield* Desk.client()
        const call = yield* Effect.forkChild(client.call(tag, id, { ...WAIT, idempotencyKey: "k" }))
        const row = yield* failing(attempts)
        yield* Effect.andThen(client.cast("Put", "next"), idle)
        return { ...desk, call, client, row }
      })
      test(
        `retrying a message (${tag} ${id}) ends the restart delay of another process`,
        Effect.gen(function*() {
          const { call, control, row } = yield* send
          control.isFixed = true
          assert.isTrue(yield* operate("retry", row.id))
          assert.strictEqual(yield* atOnce(Fiber.join(call)), id)
          assert.strictEqual((yield* until(detail, (row) => row.queueLength === 0)).failingMessage, undefined)
          yield* assertConsistent
        })
      )
      // "Work" fails in its locked handler, so it has taken the lock.
      const fateOfKey = tag === "Work" ? "keeps the key" : "frees the key"
      for (const [operation, error] of [["deadLetter", "DeadLettered"], ["remove", "MessageRemoved"]] as const) {
        test(
          `${operation} (${tag} ${id}) answers the caller, ${fateOfKey} and lets the next message run at once`,
          Effect.gen(function*() {
            const { call, client, control, row } = yield* send
            yield* operate(operation, row.id)
            assert.strictEqual((yield* atOnce(Effect.flip(Fiber.join(call))))._tag, error)
            assert.deepStrictEqual(yield* atOnce(client.call("Ids")), ["next"])
            const causes = (yield* deadLetters).map(({ cause }) => cause.includes(row.lastError!.message))
            assert.deepStrictEqual(causes, operation === "remove" ? [] : [true])
            control.isFixed = true
            const retry = Effect.catch(
              client.call(tag, id, { idempotencyKey: "k" }),
              ({ _tag }) => Effect.succeed(_tag)
            )
            assert.strictEqual(yield* retry, tag === "Work" ? error : id)
            yield* assertConsistent
          })
        )
      }
    }
    test(
      "a retry runs a failing message once, and does nothing for a message that is not failing",
      Effect.gen(function*() {
        const { control, server } = yield* startElsewhere()
        yield* server.castAll([["Put", "crash"], ["Put", "b"]])
        yield* operate("retry", (yield* failing()).id)
        yield* failing(2)
        assert.isFalse(yield* operate("retry", (yield* queued)[1]!.id))
        yield* Effect.sleep("1 minute")
        assert.deepStrictEqual(control.runs, ["crash", "crash"])
      })
    )
    test(
      "an operator can remove a message from the middle of a queue, and an undecodable one",
      Effect.gen(function*() {
        const { server } = yield* startElsewhere()
        yield* Tenant.transact(pushRaw(Desk.queue({ tuid: TUID }), [Uint8Array.of(0xc1)]))
        yield* server.castAll([["Put", "a"], ["Put", "b"], ["Put", "c"]])
        const { id } = yield* failing()
        yield* operate("remove", (yield* queued)[2]!.id)
        yield* operate("remove", id)
        assert.deepStrictEqual(yield* atOnce(server.call("Ids")), ["a", "c"])
        assert.deepInclude(yield* Effect.flip(operate("remove", id)), {
          _tag: "NameNotFound",
          kind: "message",
          definition: "Desk"
        })
        assert.deepInclude(yield* Effect.flip(operate("retry", "nonsense")), { _tag: "NameNotFound", kind: "message" })
        assert.deepInclude(yield* Effect.flip(operate("retry", 7 as never)), { _tag: "InvalidOption", option: "id" })
        yield* assertConsistent
      })
    )
    test(
      "dead-lettering the message that holds the lock fences its handler, and the dead letter can be requeued",
      Effect.gen(function*() {
        const { control, server } = yield* startElsewhere()
        yield* server.castAll([["Hold", undefined, { idempotencyKey: "k" }], ["Put", "a"]])
        const { id } = (yield* until(detail, (row) => row.lockedMessage !== undefined)).lockedMessage!
        assert.isFalse(yield* operate("retry", id))
        yield* operate("deadLetter", id)
        assert.deepStrictEqual(yield* atOnce(server.call("Ids")), ["a"])
        yield* assertConsistent
        yield* Effect.andThen(control.lock.open, Admin.deadLetters.requeueAll("Desk", TUID))
        yield* until(server.result("k"), ({ _tag }) => _tag === "Done")
      })
    )
    test.slow(
      "a repeating timer continues after its message is removed, and a fired timer leaves no row",
      Effect.gen(function*() {
        const { control, server } = yield* startElsewhere()
        yield* server.castLater("Put", "crash once", { delay: 1 })
        yield* operate("remove", (yield* failing()).id)
        assert.deepStrictEqual(yield* timerIds, [])
        yield* server.castLater("Put", "crash", { every: "10 seconds" })
        const { id } = yield* failing()
        control.isFixed = true
        yield* operate("remove", id)
        yield* until(server.state, (state) => state!.items.length === 1)
        yield* assertConsistent
      })
    )
    for (const operation of ["remove", "removeAll"] as const) {
      test(
        `a timer can be set again with ifExists ignore after ${operation} has deleted its dead letter`,
        Effect.gen(function*() {
          const { server } = yield* startElsewhere()
          const setTimer = (id: string) => server.castLater("Put", id, { delay: 1, id: "timer", ifExists: "ignore" })
          yield* server.castLater("Put", "later", { delay: "1 day", id: "upcoming" })
          yield* setTimer("crash")
          yield* operate("deadLetter", (yield* failing()).id)
          const [letter] = yield* deadLetters
          if (operation === "removeAll") assert.strictEqual(yield* Admin.deadLetters.removeAll("Desk", TUID), 1)
          else yield* Tenant.transact(Admin.deadLetters.remove("Desk", TUID, letter!.id))
          assert.lengthOf(yield* timerIds, 1)
          yield* setTimer("next")
          yield* until(server.state, (state) => state?.items.length === 1)
          yield* assertConsistent
        })
      )
    }
    test(
      "removeAll frees the id of a server's first timer, whose message becomes a dead letter during the removal",
      Effect.gen(function*() {
        const { server } = yield* startElsewhere()
        const addLetter = server.castLater("Put", "crash", { delay: 1 }).pipe(
          Effect.andThen(failing()),
          Effect.flatMap(({ id }) => operate("deadLetter", id))
        )
        const once = yield* Effect.cached(Effect.asVoid(Effect.orDie(inTenant(yield* otherTenantLayer)(addLetter))))
        const isRemoval = commitWith("deadCount")
        const tenant = yield* interceptedTenant({ before: (request) => isRemoval(request) ? once : Effect.void })
        const count = yield* inTenant(tenant)(Admin.deadLetters.removeAll("Desk", TUID))
        assert.deepStrictEqual([count, yield* timerIds], [1, []])
      })
    )
    test(
      "consuming the messages of fired timers and removing several pages of their dead letters leaves no timer id",
      Effect.gen(function*() {
        const queue = Alarm.queue({ tuid: TUID })
        const behaviour = Alarm.behaviour({
          init: Effect.succeed(null),
          handlers: { Ring: () => Effect.die("broken") }
        })
        const options = { deadLetterThreshold: 1, restart: Schedule.spaced(1), tuid: TUID }
        yield* Tenant.transact(Effect.replicateEffect(Alarm.castLaterTx("Ring", { delay: 1, tuid: TUID }), 102))
        yield* Effect.scoped(
          Effect.andThen(
            Alarm.start(behaviour, options),
            until(Tenant.transact(DgenQueue.deadLetterCount(queue)), (count) => count === 102)
          )
        )
        const { items } = yield* Tenant.transact(DgenQueue.peekDeadLetters(queue))
        yield* Tenant.transact(DgenQueue.requeue(queue, items[0]!.id))
        yield* Tenant.transact(takeRaw(queue, 1))
        assert.strictEqual(yield* DgenQueue.removeAllDeadLetters(queue), 101)
        assert.deepStrictEqual(yield* timerIds, [])
        yield* assertConsistent
      })
    )
    test(
      "a message that is removed while a consumer commits it has no effect",
      Effect.gen(function*() {
        let remove: Effect.Effect<void> | undefined
        const isBatch = commitWith(setting("raced"))
        const tenant = yield* interceptedTenant({ before: (request) => isBatch(request) ? remove! : Effect.void })
        const removeHead = Effect.flatMap(queued, ([head]) => Effect.asVoid(operate("remove", head!.id)))
        remove = Effect.orDie(inTenant(yield* otherTenantLayer)(removeHead))
        const { server } = yield* inTenant(tenant)(startDesk())
        const client = yield* Desk.client()
        assert.strictEqual((yield* Effect.flip(client.call("Ask", "raced")))._tag, "MessageRemoved")
        assert.deepStrictEqual(yield* server.call("Ids"), [])
        yield* assertConsistent
      })
    )
  })
})
