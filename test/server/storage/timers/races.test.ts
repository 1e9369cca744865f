/** Tests changes of a server's timers and queue that another process overtakes. */
import { assert, describe } from "@effect/vitest"
import { Effect, Exit, Fiber, Scope } from "effect"
import { Admin, DgenQueue, Tenant, Transaction } from "effect-dgen"
import { remove } from "../../../../src/internal/server/api/kill.ts"
import type { Definition } from "../../../../src/internal/server/definition/model/model.ts"
import { openAgenda } from "../../../../src/internal/server/storage/agenda/access.ts"
import type { Agenda } from "../../../../src/internal/server/storage/agenda/agenda.ts"
import { ServerKeys } from "../../../../src/internal/server/storage/layout/layout.ts"
import { fireDueTimers } from "../../../../src/internal/server/storage/timers/fire.ts"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { runOnce } from "../../../../src/internal/store/transaction/retries/runAttempt.ts"
import { clearing, controlledProcess, overtake } from "../../../support/commits.ts"
import { withDriver } from "../../../support/driver.ts"
import { assertConsistent, backgroundStep, race } from "../../../support/races.ts"
import { scan } from "../../support.ts"
import { address, HOUR, makeReminders } from "./reminders.ts"

const { transact } = Tenant

/** Runs a body as `transactWith` does, and once more after a conflict. */
const callerManaged = <A, E>(body: Effect.Effect<A, E, Transaction.Transaction>) =>
  Effect.flatMap(
    CurrentTenant,
    (tenant) => withDriver(tenant.backend, (driver) => runOnce({ ...tenant, isCallerManaged: true }, driver, body))
  ).pipe(Effect.retry({ times: 1 }))

const fixture = (hosted: boolean) => {
  const { client, Reminders, run } = makeReminders({ hosted })
  const definition = { name: "Reminders", hosted, messages: new Map() as Definition["messages"] } as Definition
  const keysIn = ({ prefix }: { readonly prefix: Uint8Array }) => new ServerKeys(prefix, address.tuid, definition)
  const withAgenda = <A>(use: (agenda: Agenda) => Effect.Effect<A>) =>
    backgroundStep((tx) => Effect.flatMap(openAgenda(tx, keysIn(tx)), use))
  return {
    Reminders,
    definition,
    keysIn,
    run,
    withAgenda,
    split: withAgenda((agenda) => Effect.sync(() => agenda.split())),
    set: (id: string, delay = HOUR) => Reminders.castLaterTx("Ring", { text: id }, { ...address, id, delay }),
    cancel: (id: string) => Reminders.cancelTimerTx(id, address),
    cast: (text: string) => transact(Reminders.castTx("Ring", { text }, address)),
    timerIds: Effect.map(Effect.flatMap(client, ({ timers }) => timers), (timers) => timers.map(({ id }) => id)),
    rungSoon: Effect.map(Effect.flatMap(client, ({ state }) => Effect.delay(state, 3_000)), (state) => state?.rung)
  }
}

describe("a hosted server", () => {
  const { cancel, cast, run, rungSoon, set, split } = fixture(true)

  for (
    const [kind, commit, prepare] of [
      ["ordinary", transact, split],
      ["caller-managed", callerManaged, Effect.void]
    ] as const
  ) {
    race(`a timer fires on time if the alarm that its ${kind} transaction relied on has moved`, function*() {
      yield* Effect.all([prepare, transact(Effect.all([set("first", 500), set("last")])), run])
      yield* overtake(commit(set("second", 2_000)), Effect.sleep(1_000))
      assert.deepStrictEqual(yield* rungSoon, ["first", "second"])
    })
  }

  race("a timer that is set while the host fires another one fires on time", function*() {
    yield* Effect.all([split, transact(Effect.all([set("first", 500), set("last")]))])
    yield* overtake(run, transact(set("second", 2_000)), clearing("timer"))
    assert.deepStrictEqual(yield* rungSoon, ["first", "second"])
  })

  race("a timer that is set while the only other one is cancelled keeps its alarm", function*() {
    // The idempotency record outlives the server, and keeps its agenda from being packed.
    const server = yield* run
    yield* server.call("Cancel", "none", { idempotencyKey: "key" })
    yield* Effect.all([server.cast("End"), Effect.sleep(100), split, transact(set("first", 500))])
    yield* overtake(transact(cancel("first")), transact(set("second", 2_000)))
    assert.deepStrictEqual(yield* rungSoon, ["second"])
  })

  race("a cast that arrives while the host empties the queue is handled by the next host", function*() {
    yield* cast("first")
    const [host, scope] = [yield* controlledProcess, yield* Scope.fork(yield* Effect.scope)]
    const held = yield* host.hold(clearing("ready"))
    yield* Effect.andThen(host.run(Scope.provide(run, scope)), held.reached)
    const stop = Effect.forkChild(Scope.close(scope, Exit.void))
    yield* host.whileAsleep(Effect.all([cast("second"), stop, held.release, assertConsistent]))
    yield* run
    assert.deepStrictEqual(yield* rungSoon, ["first", "second"])
  })
})

describe("a started server", () => {
  const { cancel, cast, definition, keysIn, Reminders, run, rungSoon, set, split, timerIds, withAgenda } = fixture(
    false
  )
  const pack = withAgenda((agenda) => agenda.tryPack())
  const setAlarm = withAgenda((agenda) => Effect.sync(() => agenda.setAlarm(agenda.tx.timeMillis + HOUR)))
  const length = transact(DgenQueue.length(Reminders.queue(address)))

  race("a transaction cancels a timer that was set before its commit", function*() {
    yield* overtake(transact(Effect.andThen(cancel("a"), Transaction.add(["cancelled"], 1))), transact(set("a")))
    assert.deepStrictEqual(yield* timerIds, [])
  })

  race("two transactions that set one id in a split agenda leave one timer", function*() {
    yield* Effect.andThen(split, overtake(transact(set("a")), transact(set("a"))))
    assert.deepStrictEqual(yield* timerIds, ["a"])
  })

  race("a timer without an id is kept if its agenda is packed before its commit", function*() {
    yield* split
    const [id] = yield* overtake(transact(Reminders.castLaterTx("Tick", { ...address, delay: HOUR })), pack)
    assert.isTrue(yield* transact(cancel(id)))
  })

  race("packing an agenda keeps a timer that was set meanwhile", function*() {
    yield* Effect.andThen(split, overtake(pack, transact(set("a"))))
    assert.deepStrictEqual(yield* timerIds, ["a"])
  })

  race("packing an agenda keeps an alarm that was set meanwhile", function*() {
    yield* Effect.andThen(split, overtake(pack, setAlarm))
    assert.isDefined(yield* withAgenda((agenda) => Effect.succeed(agenda.alarmMillis)))
  })

  race("a kill leaves no alarm that was set meanwhile", function*() {
    const kill = Effect.flatMap(CurrentTenant, (tenant) => remove({ definition, tenant, keys: keysIn(tenant) }))
    const hasRows = Effect.map(
      backgroundStep((tx) => tx.getRange(tx.prefix, Uint8Array.of(...tx.prefix, 0xff))),
      (rows) => rows.some(({ key }) => Buffer.from(key).includes("ada"))
    )
    assert.isTrue(yield* Effect.andThen(split, hasRows))
    assert.isFalse(yield* Effect.andThen(overtake(kill, setAlarm), hasRows))
  })

  race("a cast that arrives while the last timer is cancelled counts towards the queue's length", function*() {
    yield* Effect.andThen(transact(set("a")), overtake(transact(cancel("a")), cast("b")))
    assert.strictEqual(yield* length, 1)
  })

  race("a message that an operator removes before the commit of its handler has no effect", function*() {
    yield* cast("refund")
    const { items } = yield* transact(Admin.servers.queue("Reminders", address.tuid))
    yield* overtake(run, transact(Admin.messages.remove("Reminders", address.tuid, items[0]!.id)), "refund")
    assert.deepStrictEqual(yield* rungSoon, [])
  })

  /** A retry of a termination has other read conflicts than its first attempt. */
  const duringRetriedTermination = Effect.fnUntraced(function*<E>(rival: Effect.Effect<unknown, E, Tenant.Tenant>) {
    const process = yield* controlledProcess
    yield* process.fail("Conflict", clearing("header"))
    const held = yield* process.hold(clearing("header"))
    const started = yield* Effect.forkChild(process.run(run))
    yield* Effect.all([held.reached, rival, held.release, Fiber.join(started), Effect.sleep(1_000)])
  })
  const end = transact(Reminders.castTx("End", undefined, address))

  race("a cast that arrives during a retried termination counts towards the queue's length", function*() {
    yield* Effect.andThen(end, duringRetriedTermination(cast("a")))
    assert.strictEqual(yield* length, 1)
  })

  race("a server leaves no keys if its last message is removed during a retried termination", function*() {
    yield* Effect.andThen(end, cast("a"))
    const { items } = yield* transact(Admin.servers.queue("Reminders", address.tuid))
    yield* duringRetriedTermination(transact(Admin.messages.remove("Reminders", address.tuid, items[1]!.id)))
    assert.deepStrictEqual(yield* scan(address.tuid), [])
  })

  /** Fires the due timers without a consumer, so that their messages stay in the queue. */
  const fire = backgroundStep((tx) => fireDueTimers({ definition, name: "Reminders", keys: keysIn(tx) }, tx))
  const deadLetter = transact(Effect.flatMap(
    Admin.servers.queue("Reminders", address.tuid),
    ({ items }) => Admin.messages.deadLetter("Reminders", address.tuid, items[0]!.id)
  ))
  const setAndFire = Effect.all([transact(set("a", 1)), Effect.sleep(10), fire])

  for (const ids of [["a"], ["a", "b", "c", "d", "e", "f"]]) {
    race(`the queued messages of ${ids.length} fired timers survive splitting and packing their agenda`, function*() {
      yield* transact(Effect.forEach(ids, (id) => set(id, 1)))
      yield* Effect.all([Effect.sleep(10), fire, split, pack, run])
      assert.deepStrictEqual(yield* rungSoon, ids)
    })
  }

  /** Gives the only timer a schedule of which its due time is no occurrence, as other time zone data can. */
  const changeSchedule = (timeZone: string) =>
    withAgenda((agenda) =>
      Effect.map(agenda.findTimer("a"), (record) => {
        const recurrence = { cron: "0 0 29 2 *", timeZone, missed: "latest" } as const
        agenda.putTimer({ ...agenda.row.timers[0]!, recurrence }, record)
      })
    )

  for (
    const [situation, timeZone, before] of [
      ["the rules of its time zone have changed", "UTC", Effect.void],
      ["its time zone is unknown", "Nowhere/Land", Effect.void],
      ["its time zone becomes unknown while its message is queued", "Nowhere/Land", fire]
    ] as const
  ) {
    race(`the due message of a repeating timer is handled once if ${situation}`, function*() {
      yield* transact(Reminders.castLaterTx("Ring", { text: "a" }, { ...address, id: "a", every: 1_000 }))
      yield* Effect.all([Effect.sleep(1_100), before, changeSchedule(timeZone), Effect.sleep(1_000), fire, run])
      assert.deepStrictEqual(yield* rungSoon, ["a"])
    })
  }

  for (
    const [when, before, meanwhile] of [
      ["fired before", setAndFire, deadLetter],
      ["was set during", Effect.all([split, setAlarm]), Effect.andThen(setAndFire, deadLetter)]
    ] as const
  ) {
    race(`a timer that ${when} the removal of all dead letters, and became one, can be set again`, function*() {
      yield* before
      yield* overtake(DgenQueue.removeAllDeadLetters(Reminders.queue(address)), meanwhile)
      yield* transact(Reminders.castLaterTx("Tick", { ...address, id: "a", delay: HOUR, ifExists: "ignore" }))
      assert.deepStrictEqual(yield* timerIds, ["a"])
    })
  }
})
