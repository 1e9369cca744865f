/** Tests the order of requests in a standing queue, its bound, and the work to which neither applies. */
import { assert } from "@effect/vitest"
import { Array, Context, Deferred, Effect, Exit, Fiber, Layer, Logger, Schema } from "effect"
import { BackendError, DgenQueue, DgenServer, DgenWorkflow, Tenant, Transaction } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { within } from "../../../support/within.ts"
import { burst, type Counts, measureCapacity, offer, type Request } from "../traffic.ts"
import { assertAllAnswered, assertServes, client, type Fleet, Hosted, inJob, runIn, tenant, test } from "./fleet.ts"

const write = (id: number) => Tenant.transact(Transaction.set(["other", id], new Uint8Array(1_000)))

const log = (server: number, id: number) => Effect.flatMap(client(server), (target) => target.cast("Log", id))

const REQUESTS: Record<string, (id: number) => Effect.Effect<unknown, unknown, Tenant.Tenant>> = {
  transactions: write,
  casts: (id) => log(id, id)
}

const LEAVING: Record<string, (request: Effect.Effect<unknown, unknown>) => Effect.Effect<unknown, unknown>> = {
  "leave before they are late": (request) => Effect.timeout(request, "2 seconds"),
  "leave without interrupting them": (request) =>
    Effect.flatMap(Effect.forkDetach(request), (fiber) => Effect.timeout(Fiber.join(fiber), "2 seconds"))
}

/** Takes all the memory that the requests of the current tenant layer may have. */
const exhaustBudget = Effect.map(CurrentTenant, ({ waitingRequests }) => {
  for (let bytes = 2 ** 40; bytes >= 1;) if (waitingRequests.begin(Context.empty(), bytes) === undefined) bytes /= 2
  while (waitingRequests.begin(Context.empty()) !== undefined) continue
})

const reasonOf = (error: unknown) => BackendError.isBackendError(error) ? error.reason : error

class Clerk extends DgenServer.Service<Clerk>()("Clerk", {
  state: Schema.Int,
  messages: {
    Act: DgenServer.cast(),
    Lock: DgenServer.cast({ locks: true }),
    File: DgenServer.cast({ payload: Schema.Uint8Array })
  },
  actions: { Work: {} }
}) {}

const clerk = Clerk.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Act: (_, state) => DgenServer.noReply(state, [Clerk.action("Work", {})]),
    Lock: (_, state) => DgenServer.lock(state),
    File: (_, state) => DgenServer.noReply(state)
  }
})

const Errand = Workflow.make("Errand", { payload: {}, idempotencyKey: () => "" })

type Work = Effect.Effect<void, never, Tenant.Tenant>

const inClerk = (tag: "Act" | "Lock") => (fleet: Fleet, work: Work) =>
  fleet.run(Effect.gen(function*() {
    const sideEffects = yield* Layer.build(Layer.merge(
      Clerk.layerActions({ Work: () => work }),
      Clerk.layerLocked({ Lock: (_, state) => Effect.as(work, DgenServer.noReply(state)) })
    ))
    const server = yield* Effect.provide(Clerk.start(clerk, { tuid: [0] }), sideEffects)
    yield* server.cast(tag)
  }))

/** Starts an effect as a part of work that has been accepted. */
const ACCEPTED: Record<string, (fleet: Fleet, work: Work) => Effect.Effect<unknown, unknown, any>> = {
  "a job's handler": (fleet, work) => inJob(fleet, "job", work),
  "an action": inClerk("Act"),
  "a locked handler": inClerk("Lock"),
  "an activity": (fleet, work) =>
    fleet.run(Effect.flatMap(
      Layer.build(
        Layer.provideMerge(Errand.toLayer(() => Activity.make({ name: "work", execute: work })), DgenWorkflow.layer())
      ),
      (engine) => Effect.provide(Errand.execute({}), engine)
    ))
}

for (const [kind, request] of Object.entries(REQUESTS)) {
  test(`the oldest ${kind} are served under a lasting overload`, "gate", function*(fleet) {
    const { context } = yield* fleet.spawn(Layer.empty)
    fleet.store.keysPerSecond = 500
    const send: Request = (id) => runIn(context, request(id))
    const early = yield* offer(400, 1, send)
    const overload = yield* Effect.forkChild(offer(400, 100, (id) => Effect.timeout(send(1_000 + id), "5 seconds")))
    assertAllAnswered(yield* Effect.timeout(early, "60 seconds"))
    yield* Fiber.interrupt(overload)
  })

  test(`${kind} of a fixed number of callers, which are in time in order, are not overtaken`, "gate", function*(fleet) {
    const { context } = yield* fleet.spawn(Layer.empty)
    fleet.store.keysPerSecond = 1_000
    const send = (id: number) => runIn(context, Effect.exit(Effect.timeout(request(id), "4 seconds")))
    const exits = yield* Effect.forEach(Array.range(0, 1_999), send, { concurrency: kind === "casts" ? 600 : 400 })
    assertAllAnswered(yield* burst(exits.length, (id) => exits[id]!))
  })

  test(
    `no ${kind} time out after the store has stalled for 3 seconds at 0.8 of its capacity`,
    "gate",
    function*(fleet) {
      const { context } = yield* fleet.spawn(Layer.empty)
      fleet.store.keysPerSecond = 1_000
      const send: Request = (id) => runIn(context, Effect.timeout(request(id), "5 seconds"))
      const capacity = yield* measureCapacity(send)
      yield* fleet.store.stall(3_000)
      yield* assertServes(0.8 * capacity, 10, send)
    }
  )

  for (const [callers, leave] of Object.entries(LEAVING)) {
    test(`${kind} are answered in an overload whose callers ${callers}`, "gate", function*(fleet) {
      const { context } = yield* fleet.spawn(Layer.empty)
      fleet.store.keysPerSecond = 1_000
      const send: Request = (id) => runIn(context, request(id))
      const capacity = yield* measureCapacity(send)
      const overload = (seconds: number, firstId: number) =>
        offer(2 * capacity, seconds, (id) => leave(send(firstId + id)))
      // At twice the capacity, the oldest request has waited for ten seconds after twenty.
      yield* Effect.asVoid(overload(callers.includes("without") ? 22 : 6, 10_000))
      const spike = yield* overload(3, 30_000)
      yield* Effect.asVoid(overload(2, 40_000))
      assert.isAtLeast((yield* spike).answered ?? 0, 0.7 * capacity * 3)
    })
  }

  test(`${kind} beyond the bound fail without effect, and those of other tenants do not`, "gate", function*(fleet) {
    yield* fleet.start("1x")
    const quiet = yield* fleet.run(Layer.build(Tenant.layer(["quiet"])))
    yield* fleet.run(exhaustBudget)
    const send = (id: number) => Effect.exit(Effect.mapError(request(id), reasonOf))
    const exits = yield* fleet.run(Effect.forEach(Array.range(0, 299), send, { concurrency: "unbounded" }))
    assert.hasAllKeys(yield* burst(300, (id) => exits[id]!), ["answered", "TooManyRequests"])
    assertAllAnswered(yield* fleet.run(Effect.provide(burst(300, request), quiet)))
    yield* assertServes(100, 2, fleet.add())
    const rows = yield* Effect.provide(Tenant.transact(Transaction.getRange(["other"])), tenant)
    const stored = kind === "casts" ? [...fleet.logged] : rows.map(({ key }) => key.at(-1))
    assert.sameMembers(stored, Array.range(0, 299).filter((id) => Exit.isSuccess(exits[id]!)))
  })

  test(`${kind} that wait for too long are logged as one start and one end`, "gate", function*(fleet) {
    const lines: Array<string> = []
    const logger = Logger.layer([Logger.make(({ message }) => lines.push(String(message)))])
    const { context } = yield* fleet.spawn(Layer.provide(Layer.fresh(tenant), logger))
    fleet.store.keysPerSecond = 500
    const send: Request = (id) => runIn(context, Effect.provide(Effect.timeout(request(id), "2 seconds"), logger))
    yield* Effect.flatten(offer(400, 6, send))
    assert.lengthOf(lines, 1)
    assert.include(lines[0], "the process is overloaded")
    yield* Effect.sleep("15 seconds")
    assert.lengthOf(lines, 2)
    assert.include(lines[1], "no longer overloaded")
  })

  for (const [place, start] of Object.entries(ACCEPTED)) {
    test(`the ${kind} of ${place} are neither rejected nor reordered`, "gate", function*(fleet) {
      yield* fleet.start("1x")
      fleet.store.keysPerSecond = 1_000
      const order: Array<number> = []
      const send = (id: number) => Effect.map(request(id), () => order.push(id))
      const done = yield* Deferred.make<Counts>()
      const work = Effect.asVoid(Deferred.into(Effect.andThen(exhaustBudget, burst(600, send)), done))
      yield* start(fleet, work) as Effect.Effect<unknown, unknown>
      assertAllAnswered(yield* Deferred.await(done))
      assert.isAbove(order.indexOf(599), order.indexOf(400))
    })
  }
}

const { removeAllDeadLetters, requeueAll } = DgenQueue

for (const [name, operation] of Object.entries({ requeueAll, removeAllDeadLetters })) {
  test(`${name}, which may need several transactions, is not rejected`, "gate", function*(fleet) {
    yield* fleet.start("1x")
    yield* fleet.run(exhaustBudget)
    const both = Effect.all([burst(300, write), operation(Hosted.queue({ tuid: [0] }))], { concurrency: 2 })
    const [counts] = yield* fleet.run(both)
    assert.hasAllKeys(counts, ["answered", "BackendError"])
  })
}

test("calls and the casts of a job overtake a standing queue of casts", "gate", function*(fleet) {
  yield* fleet.start("1+1")
  const flood = yield* Effect.forkChild(offer(1_000, 60, (id) => fleet.run(log(id, id))))
  yield* Effect.sleep("3 seconds")
  yield* assertServes(5, 1, () => fleet.addTo(client(-1)))
  assertAllAnswered(yield* inJob(fleet, "job", Effect.timeout(burst(200, (id) => log(-2 - id, id)), "5 seconds")))
  yield* Fiber.interrupt(flood)
})

test("the casts to a server keep their order in a standing queue", "gate", function*(fleet) {
  yield* fleet.start("1x")
  fleet.store.keysPerSecond = 250
  const written: Array<number> = []
  const send: Request = (id) => fleet.run(Effect.map(log(id % 200, id), () => written.push(id)))
  assertAllAnswered(yield* Effect.flatten(offer(1_000, 2, send)))
  yield* Effect.sleep("2 minutes")
  assert.notDeepEqual(written, Array.range(0, 1_999))
  assert.strictEqual(fleet.logged.size, 2_000)
  for (const ids of Map.groupBy(fleet.logged, (id) => id % 200).values()) {
    assert.deepStrictEqual(ids, ids.toSorted((a, b) => a - b))
  }
})

test("a large cast is written while calls keep coming", "gate", function*(fleet) {
  Object.assign(fleet.store, { keysPerSecond: Infinity, roundTripMillis: 20 })
  yield* fleet.start("1+1")
  const calls = yield* Effect.forkChild(offer(200, 60, fleet.add()))
  yield* Effect.sleep(200)
  const cast = Effect.flatMap(Clerk.client({ tuid: [0] }), (server) => server.cast("File", new Uint8Array(2_000_000)))
  assertAllAnswered(yield* fleet.run(burst(1, () => Effect.timeout(cast, "1 second"))))
  yield* Fiber.interrupt(calls)
})

test("the call of an action does not wait behind a burst of calls", "gate", function*(fleet) {
  yield* fleet.start("1x")
  const done = yield* Deferred.make<Counts>()
  const call = burst(1, () => Effect.flatMap(client(0), (server) => server.call("Add", -1)))
  yield* inClerk("Act")(
    fleet,
    Effect.asVoid(
      Effect.all([burst(1_500, fleet.add(1)), Effect.delay(Deferred.into(call, done), 10)], { concurrency: 2 })
    )
  )
  // The call waits only for those that were sent before it. The rest of the burst waits for 2.5 seconds.
  assertAllAnswered(yield* within(1_500, Deferred.await(done)))
})

test("during an outage, the oldest transactions get the store's error while new ones arrive", "gate", function*(fleet) {
  const { context } = yield* fleet.spawn(Layer.empty)
  fleet.store.isAway = true
  const early = yield* offer(300, 1, (id) => runIn(context, write(id)))
  const later = yield* Effect.forkChild(offer(20, 100, (id) => runIn(context, write(id))))
  assert.deepStrictEqual(yield* Effect.timeout(early, "65 seconds"), { BackendError: 300 })
  yield* Fiber.interrupt(later)
})
