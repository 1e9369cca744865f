/** Tests that a server that changes its agenda with every call starves no slower transaction, and is starved by none (rule T7). */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Logger, type Scope, Stream } from "effect"
import { Admin, type Backend, Tenant, Transaction } from "effect-dgen"
import { Simulation } from "effect-dgen/testing"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { runOnce } from "../../../../src/internal/store/transaction/retries/runAttempt.ts"
import { clearing, commitWith, setting } from "../../../support/commits.ts"
import { seed } from "../../../support/seed.ts"
import { byTier } from "../../../support/tier.ts"
import { inTenant, interceptedTenant } from "../../support.ts"
import { address, HOUR, makeReminders } from "./reminders.ts"

const test = (title: string, body: Effect.Effect<unknown, unknown, Tenant.Tenant | Backend.Backend | Scope.Scope>) => {
  const program = Effect.provide(Effect.scoped(body), Tenant.layer(["busy"]))
  const simulation = Simulation.run(
    { seed, faults: { latencyMillis: 1 } },
    (world) => Effect.flatMap(world.spawn("test", program), ({ exit }) => Effect.flatten(exit))
  )
  it.live(title, () => Effect.provide(simulation, Logger.layer([])))
}

const until = <A, E, R>(read: Effect.Effect<A, E, R>, isDone: (value: A) => boolean) =>
  Effect.repeat(Effect.delay(read, 100), { until: isDone })

const FAST_MILLIS = 20
const SLOW_MILLIS = 100

type Reminders = ReturnType<typeof makeReminders>
type Client = Effect.Success<Reminders["client"]>

const slowTransact = <A, E>(body: Effect.Effect<A, E, Transaction.Transaction>) =>
  Effect.flatMap(
    interceptedTenant({ before: () => Effect.sleep(SLOW_MILLIS) }),
    (tenant) => inTenant(tenant)(Tenant.transact(body))
  )

const slowClient = ({ client }: Reminders, millis = SLOW_MILLIS) =>
  Effect.flatMap(interceptedTenant({ before: () => Effect.sleep(millis) }), (tenant) => inTenant(tenant)(client))

/** Repeats a caller-managed transaction, which pauses for nobody, until the test ends. */
const keepWriting = Effect.fnUntraced(function*<E>(body: Effect.Effect<unknown, E, Transaction.Transaction>) {
  const tenant = { ...yield* CurrentTenant, isCallerManaged: true } as const
  const write = Effect.flatMap(tenant.backend.begin, (driver) => runOnce(tenant, driver, body))
  return yield* Effect.forkScoped(Effect.forever(Effect.delay(Effect.ignore(write), FAST_MILLIS)))
})

const slowServer = ({ run }: Reminders) =>
  Effect.flatMap(interceptedTenant({ before: () => Effect.sleep(SLOW_MILLIS) }), (tenant) => inTenant(tenant)(run))

/** Calls a server without a pause while `work` runs. Only the commits of messages are fast, also in its own process. */
const whileBusy = Effect.fnUntraced(function*<E, R>(
  { run }: Reminders,
  timerOf: (call: number) => { id: string; delay: number },
  work: (server: Client) => Effect.Effect<unknown, E, R>
) {
  const isMessage = commitWith("header")
  const tenant = yield* interceptedTenant({
    before: (request) => Effect.sleep(isMessage(request) ? FAST_MILLIS : SLOW_MILLIS)
  })
  const server = yield* inTenant(tenant)(run)
  let calls = 0
  const call = Effect.suspend(() => server.call("Postpone", timerOf(++calls), { idempotencyKey: `${calls}` }))
  yield* call
  const caller = yield* Effect.forkScoped(Effect.forever(call))
  yield* Effect.timeout(work(server), "8 seconds")
  assert.isUndefined(caller.pollUnsafe())
  yield* Fiber.interrupt(caller)
  assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
})

const postponed = () => ({ id: "own", delay: HOUR })

const untilRung = (server: Client, count: number) => until(server.state, (state) => state?.rung.length === count)

const WORK: Record<string, (outside: Client, server: Client) => Effect.Effect<unknown, unknown>> = {
  "setting and firing a timer": (outside, server) =>
    Effect.andThen(outside.castLater("Ring", { text: "a" }, { delay: 500 }), untilRung(server, 1)),
  "setting a timer unless it exists": (outside) =>
    outside.castLater("Tick", { delay: HOUR, id: "a", ifExists: "ignore" }),
  "the firing of a timer that it has set itself": (_, server) =>
    Effect.andThen(server.call("Set", { id: "a", text: "a", at: 0 }), untilRung(server, 1)),
  "cancelling a timer": (outside, server) =>
    Effect.andThen(
      server.call("Postpone", { id: "a", delay: HOUR }),
      Effect.map(outside.cancelTimer("a"), assert.isTrue)
    ),
  "replacing the timer that it keeps setting": (outside) => outside.castLater("Tick", postponed()),
  "cancelling the timer that it keeps setting": (outside) => Effect.map(outside.cancelTimer("own"), assert.isTrue),
  "a cast with an idempotency key": (outside, server) =>
    Effect.andThen(outside.cast("Ring", { text: "a" }, { idempotencyKey: "a" }), untilRung(server, 1)),
  "50 concurrent setters": (outside, server) =>
    Effect.andThen(
      Effect.replicateEffect(outside.castLater("Ring", { text: "a" }, { delay: 500 }), 50, {
        concurrency: "unbounded"
      }),
      untilRung(server, 50)
    )
}

const HOSTED: ReadonlyArray<boolean> = byTier({ quick: [true], full: [true, false] })

describe.each(HOSTED)("a busy server (hosted: %s)", (hosted) => {
  const reminders = makeReminders({ hosted })

  for (const [name, work] of Object.entries(WORK)) {
    for (const [form, ids] of [["packed", ""], ["split", "vwxyz"]] as const) {
      test(
        `a busy server with a ${form} agenda does not starve ${name}`,
        whileBusy(
          reminders,
          postponed,
          Effect.fnUntraced(function*(server) {
            for (const id of ids) yield* server.call("Postpone", { id, delay: 2 * HOUR })
            yield* work(yield* slowClient(reminders), server)
          })
        )
      )
    }
  }

  for (const [name, idOf] of [["new timers", String], ["one timer", () => "own"]] as const) {
    test(
      `a server that keeps setting ${name} without a delay starves neither the setting nor the firing of another`,
      whileBusy(
        reminders,
        (call) => ({ id: idOf(call), delay: 0 }),
        (server) =>
          Effect.flatMap(slowClient(reminders, 300), (outside) => WORK["setting and firing a timer"]!(outside, server))
      )
    )
  }

  const set = reminders.Reminders.castLaterTx("Tick", { ...address, delay: HOUR })

  test(
    "a busy server does not starve a transaction that sets one timer and cancels another",
    whileBusy(
      reminders,
      postponed,
      () => slowTransact(Effect.andThen(set, reminders.Reminders.cancelTimerTx("a", address)))
    )
  )

  test(
    "a busy server does not starve a transaction that sets ten timers",
    whileBusy(reminders, postponed, () => slowTransact(Effect.replicateEffect(set, 10)))
  )

  test(
    "a transaction with many servers is not starved by a different one each time",
    Effect.gen(function*() {
      const servers = Array.from({ length: 40 }, (_, n) => ({ tuid: [`${n}`], delay: HOUR }))
      const setAll = (id: string, some = servers) =>
        Effect.forEach(some, (server) => reminders.Reminders.castLaterTx("Tick", { ...server, id }), {
          concurrency: "unbounded"
        })
      yield* Tenant.transact(setAll("own"))
      yield* Effect.forkScoped(
        Effect.forEach(servers, (server) => Effect.delay(Tenant.transact(setAll("own", [server])), 80))
      )
      let attempts = 0
      yield* slowTransact(Effect.andThen(Effect.sync(() => attempts++), setAll("outside")))
      assert.isBelow(attempts, 10)
    })
  )

  test(
    "a busy server does not starve the deletion of its expired idempotency records",
    whileBusy(makeReminders({ hosted, retention: 1_000 }), postponed, () =>
      until(
        Tenant.transact(Admin.servers.idempotencyKeys("Reminders", address.tuid, { limit: 1 })),
        ({ items }) => items[0]?.idempotencyKey !== "1"
      ))
  )

  test(
    "a process that sets a timer without a pause does not starve the calls of a slower server",
    Effect.gen(function*() {
      const server = yield* slowServer(reminders)
      const outside = yield* slowClient(reminders, FAST_MILLIS)
      yield* Effect.forkScoped(Effect.forever(outside.castLater("Tick", { delay: HOUR, id: "outside" })))
      for (const key of "abc") yield* server.call("Postpone", postponed(), { idempotencyKey: key })
    })
  )

  test(
    "a transaction that keeps conflicting on a key of its own does not starve the calls of a slower server",
    Effect.gen(function*() {
      const server = yield* slowServer(reminders)
      const context = yield* Effect.context<Tenant.Tenant>()
      const change = Effect.setContext(Tenant.transact(Transaction.add(["own"], 1)), context)
      const hopeless = yield* Effect.forkScoped(Tenant.transact(Effect.all([set, Transaction.get(["own"]), change])))
      yield* Effect.sleep("1 second")
      for (const key of "abc") yield* server.call("Postpone", postponed(), { idempotencyKey: key })
      assert.isUndefined(hopeless.pollUnsafe())
    })
  )
})

test(
  "a busy server does not starve its start in a slower process",
  Effect.suspend(() => {
    const slowTenant = interceptedTenant({ before: () => Effect.sleep(SLOW_MILLIS) })
    const start = Effect.flatMap(slowTenant, (tenant) => inTenant(tenant)(makeReminders({ hosted: false }).run))
    return whileBusy(makeReminders({ hosted: false }), postponed, () => Effect.scoped(start))
  })
)

for (const [kind, hosted] of [["hosted", true], ["started", false]] as const) {
  test(
    `caller-managed transactions that keep setting due timers starve neither the calls nor the timers of a slower ${kind} server`,
    Effect.gen(function*() {
      const reminders = makeReminders({ hosted, consumeK: 100 })
      const server = yield* slowServer(reminders)
      for (const id of "abcde") yield* server.call("Postpone", { id, delay: 2 * HOUR })
      yield* keepWriting(reminders.Reminders.castLaterTx("Tick", { ...address, delay: 0 }))
      for (const count of [1, 2, 3]) {
        yield* server.call("Set", { id: "ring", text: "a", at: 0 }, { idempotencyKey: `${count}` })
        yield* Effect.timeout(untilRung(server, count), "3 seconds")
      }
    })
  )
}

describe.each(["hosted", "started"])("the termination of a %s server", (kind) => {
  for (const [form, ids] of [["packed", "a"], ["split", "abcde"]] as const) {
    for (const queued of [0, 1]) {
      test(
        `a nonstop caller-managed timer setter does not starve the termination of a ${kind} server with a ${form} agenda and ${queued} later messages`,
        Effect.gen(function*() {
          const reminders = makeReminders({ hosted: kind === "hosted" })
          const server = yield* slowServer(reminders)
          for (const id of ids) yield* server.call("Postpone", { id, delay: HOUR })
          const outside = yield* slowClient(reminders, FAST_MILLIS)
          const set = reminders.Reminders.castLaterTx("Tick", { ...address, delay: HOUR, id: "outside" })
          const setter = yield* keepWriting(set)
          const tags = queued === 0 ? ["End"] as const : ["End", "Tick"] as const
          yield* Effect.forEach(tags, (tag) => server.cast(tag), { concurrency: "unbounded" })
          yield* Effect.timeout(until(outside.timers, (timers) => timers.every(({ id }) => id !== "a")), "3 seconds")
          yield* Fiber.interrupt(setter)
          assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
        })
      )
    }
  }
})

test(
  "a message that arrives during the retry of a termination stays counted",
  Effect.gen(function*() {
    const reminders = makeReminders({ hosted: false })
    const outside = yield* reminders.client
    const context = yield* Effect.context<never>()
    const interferences: Array<Effect.Effect<unknown, unknown>> = [
      outside.castLater("Tick", { delay: HOUR }),
      outside.cast("Tick")
    ]
    const isTermination = commitWith(clearing("header"))
    const tenant = yield* interceptedTenant({
      before: (request) => {
        const interference = isTermination(request) ? interferences.shift() : undefined
        return Effect.asVoid(Effect.orDie(Effect.setContext(interference ?? Effect.void, context)))
      }
    })
    const server = yield* inTenant(tenant)(reminders.run)
    yield* server.cast("End")
    yield* until(outside.state, (state) => state === undefined)
    assert.isEmpty(interferences)
    assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
  })
)

test(
  "a producer that casts during each commit of a hosted server costs its batch only one conflict",
  Effect.gen(function*() {
    const reminders = makeReminders({ hosted: true })
    const outside = yield* reminders.client
    const cast = Effect.orDie(Effect.setContext(outside.cast("Ring", { text: "a" }), yield* Effect.context<never>()))
    const isBatch = commitWith(setting("header"))
    let attempts = 0
    let hasCommitted = false
    const tenant = yield* interceptedTenant({
      before: (request) => isBatch(request) && !hasCommitted ? Effect.map(cast, () => void attempts++) : Effect.void,
      after: (request) => Effect.sync(() => void (hasCommitted ||= isBatch(request)))
    })
    yield* cast
    yield* inTenant(tenant)(reminders.run)
    yield* until(outside.state, (state) => state !== undefined)
    assert.strictEqual(attempts, 2)
  })
)
