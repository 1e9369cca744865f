/** Tests that the application's code keeps to the time slices wherever one response of the store resumes many fibers. */
import { assert, describe, it } from "@effect/vitest"
import { Array, Clock, Effect, Fiber, Layer, Schema, type Scope, Stream } from "effect"
import { Backend, DgenServer, DgenWorkflow, Jobs, MemoryBackend, Tenant, Transaction } from "effect-dgen"
import { DurableClock } from "effect/workflow"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { runOnce } from "../../src/internal/store/transaction/retries/runAttempt.ts"
import { makeProcess } from "../support/computingProcess.ts"
import { withDriver } from "../support/driver.ts"
import { withVirtualTime } from "../support/virtualTime.ts"
import { Flow } from "../workflows/observe.ts"
import { step } from "../workflows/support.ts"

const NUMBERS = Array.range(1, 16)
const COMPUTE_MILLIS = 20

/** A remote store that answers all requests in flight together, as one that combines them in a round trip does. */
const RemoteStore = Layer.effect(
  Backend.Backend,
  Effect.map(Backend.Backend, (backend) => {
    const waiting: Array<() => void> = []
    const roundTrip = Effect.callback<void>((resume) => {
      if (waiting.length === 0) setImmediate(() => waiting.splice(0).forEach((respond) => respond()))
      waiting.push(() => resume(Effect.void))
    })
    const begin = Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
      readVersion: driver.readVersion,
      get: (key) => Effect.andThen(roundTrip, () => driver.get(key)),
      getRange: (...args) => Effect.andThen(roundTrip, () => driver.getRange(...args)),
      commit: (...args) => Effect.andThen(roundTrip, () => driver.commit(...args)),
      close: () => driver.close()
    }))
    return Backend.Backend.of({ ...backend, isRemote: true, begin })
  })
).pipe(Layer.provide(MemoryBackend.layer))

class Refused extends Schema.TaggedError<Refused>()("Refused", {}) {}

class Cart extends DgenServer.Service<Cart>()("Cart", {
  hosted: true,
  state: Schema.Int,
  messages: {
    Work: DgenServer.call({ transactional: true }),
    Add: DgenServer.call(),
    Refuse: DgenServer.call({ error: Refused }),
    Touch: DgenServer.cast(),
    Notify: DgenServer.call()
  },
  actions: { Notice: { total: Schema.Int } },
  events: Schema.Int
}) {}

const Work = Jobs.make("work", { data: Schema.Int })

type Scenario = Effect.Effect<unknown, unknown, Tenant.Tenant | Scope.Scope>

const forAll = <E, R>(run: (n: number) => Effect.Effect<unknown, E, R>) =>
  Effect.forEach(NUMBERS, run, { concurrency: "unbounded" })

const read = Transaction.get(["price"])
const cart = (n: number) => Cart.client({ tuid: [n] })

/** `work` is the handler of `Work`. */
const behaviourWith = (work: Effect.Effect<unknown, never, Transaction.Transaction>) =>
  Cart.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Work: (_, state) => Effect.as(work, DgenServer.reply(undefined, state + 1)),
      Add: (_, state) => DgenServer.reply(undefined, state + 1),
      Refuse: () => Effect.fail(new Refused()),
      Touch: (_, state) => DgenServer.noReply(state + 1),
      Notify: (_, state) => DgenServer.reply(undefined, state + 1, [Cart.action("Notice", { total: state })])
    }
  })

/** Hosts the carts. `notice` is the action of `Notify`. */
const host = (work: Parameters<typeof behaviourWith>[0] = Effect.void, notice = Effect.void) =>
  Layer.build(Layer.provide(Cart.layerHost(behaviourWith(work)), Cart.layerActions({ Notice: () => notice })))

const call = (n: number, tag: "Work" | "Add" | "Notify") => Effect.flatMap(cart(n), (client) => client.call(tag))

const inHandlers = (work: Parameters<typeof host>[0]): Scenario =>
  Effect.andThen(host(work), forAll((n) => call(n, "Work")))

const inJobs = (handler: Effect.Effect<unknown, unknown, Tenant.Tenant>, after = Effect.void): Scenario =>
  Effect.andThen(
    Tenant.transact(Effect.forEach(NUMBERS, (n) => Work.add(n, n))),
    following(
      (n) => Effect.andThen(Work.awaitEnd(n), after),
      Layer.build(Work.layerWorker(() => Effect.asVoid(handler), { concurrency: NUMBERS.length }))
    )
  )

const inWorkflows = (body: Parameters<typeof Flow.toLayer>[0], after = Effect.void): Scenario =>
  Effect.provide(
    forAll((n) => Effect.andThen(Flow.execute({ n }), after)),
    Layer.provideMerge(Flow.toLayer(body), DgenWorkflow.layer())
  ) as Scenario

/** Runs `follow` for each number, and `change` once they all wait. */
const following = (follow: (n: number) => Scenario, change: Scenario): Scenario =>
  Effect.all([forAll(follow), Effect.delay(change, 1_000)], { concurrency: "unbounded" })

/** Runs `body` as `transactWith` does. */
const inSqlTransaction = (body: Effect.Effect<unknown, never, Transaction.Transaction>): Scenario =>
  Effect.flatMap(CurrentTenant, (tenant) => withDriver(tenant.backend, (driver) => runOnce(tenant, driver, body)))

const emit = Tenant.transact(Cart.emitTx(1, { tuid: [0] }))

const SCENARIOS: Record<string, (compute: Effect.Effect<void>) => Scenario> = {
  "handlers after a read": (compute) => inHandlers(Effect.andThen(read, compute)),
  "handlers after reading another server": (compute) =>
    inHandlers(Effect.andThen(Effect.orDie(Cart.stateTx(["prices"])), compute)),
  "handlers in a child fiber": (compute) => inHandlers(Effect.flatMap(Effect.forkChild(compute), Fiber.join)),
  "handlers of callTx": (compute) => {
    const carts = behaviourWith(compute)
    return forAll((n) => Tenant.transact(carts.callTx("Work", undefined, { tuid: [n] })))
  },
  "actions": (compute) => Effect.andThen(host(Effect.void, compute), forAll((n) => call(n, "Notify"))),
  "transactions after a read": (compute) => forAll(() => Tenant.transact(Effect.andThen(read, compute))),
  "transactions after a sleep": (compute) => forAll(() => Tenant.transact(Effect.delay(compute, 100))),
  "SQL transactions at their start": (compute) => forAll(() => inSqlTransaction(compute)),
  "SQL transactions after a read": (compute) => forAll(() => inSqlTransaction(Effect.andThen(read, compute))),
  "callers of an SQL transaction": (compute) => forAll(() => Effect.andThen(inSqlTransaction(read), compute)),
  "callers of a transaction": (compute) => forAll((n) => Effect.andThen(Tenant.transact(Work.add(n, n)), compute)),
  "callers of a transaction that fails": (compute) =>
    forAll(() => Effect.catch(Tenant.transact(Effect.andThen(read, new Refused())), () => compute)),
  "callers of one server": (compute) => Effect.andThen(host(), forAll(() => Effect.andThen(call(0, "Add"), compute))),
  "callers that get an error": (compute) =>
    Effect.andThen(
      host(),
      forAll(() => Effect.catch(Effect.flatMap(cart(0), (client) => client.call("Refuse")), () => compute))
    ),
  "senders of casts": (compute) =>
    forAll((n) => Effect.andThen(Effect.flatMap(cart(n), (client) => client.cast("Touch")), compute)),
  "readers of a state": (compute) =>
    Effect.all([
      Effect.scoped(Effect.andThen(host(), call(0, "Add"))),
      forAll(() => Effect.andThen(Effect.flatMap(cart(0), (client) => client.state), compute))
    ]),
  "subscribers to a state": (compute) =>
    following(
      () => Effect.flatMap(cart(0), ({ changes }) => Effect.andThen(Stream.runHead(Stream.drop(changes, 1)), compute)),
      Effect.andThen(host(), call(0, "Add"))
    ),
  "followers of events": (compute) =>
    following(
      () =>
        Effect.flatMap(cart(0), (client) => Effect.andThen(Stream.runHead(client.events({ follow: true })), compute)),
      emit
    ),
  "projections": (compute) => following((n) => Layer.build(Cart.layerProjection(`p${n}`, () => compute)), emit),
  "projections in a transaction": (compute) =>
    following((n) => Layer.build(Cart.layerProjectionTx(`p${n}`, () => compute)), emit),
  "jobs after a read": (compute) => inJobs(Tenant.transact(Effect.andThen(read, compute))),
  "jobs after a transaction": (compute) => inJobs(Effect.andThen(Tenant.transact(read), compute)),
  "jobs after a transaction that fails": (compute) =>
    inJobs(Effect.catch(Tenant.transact(Effect.andThen(read, new Refused())), () => compute)),
  "callers that await a job": (compute) => inJobs(Effect.void, compute),
  "workflows at their start": (compute) => inWorkflows(() => Effect.as(compute, "")),
  "workflows after an activity": (compute) => inWorkflows(() => Effect.tap(step([], "first"), compute)),
  "workflows after a sleep": (compute) =>
    inWorkflows(() =>
      DurableClock.sleep({ name: "nap", duration: "61 seconds" }).pipe(Effect.andThen(compute), Effect.as(""))
    ),
  "activities after an activity": (compute) =>
    inWorkflows(() => Effect.andThen(step([], "first"), step([], "second", compute))),
  "transactional activities after a read": (compute) =>
    inWorkflows(() => Effect.as(DgenWorkflow.activityTx({ name: "tx", execute: Effect.andThen(read, compute) }), "")),
  "callers of a workflow": (compute) => inWorkflows(() => step([], "first"), compute)
}

describe.each([["remote", RemoteStore], ["in-process", MemoryBackend.layer]])("on the %s store", (_, Store) => {
  for (const [name, scenario] of Object.entries(SCENARIOS)) {
    it.live(`${name} compute one at a time`, () =>
      withVirtualTime(Effect.gen(function*() {
        const { clock, compute, stalls } = makeProcess(yield* Clock.Clock, COMPUTE_MILLIS)
        yield* Effect.andThen(scenario(Effect.sync(compute)), Effect.sleep(1_000)).pipe(
          Effect.scoped,
          Effect.provide(Layer.provide(Tenant.layer(["slices"]), Store)),
          Effect.provideService(Clock.Clock, clock)
        )
        assert.isAtLeast(stalls.totalMillis, NUMBERS.length * COMPUTE_MILLIS)
        // The end of a stall is noticed only after the next time slice, so it includes two computations.
        assert.isAtMost(stalls.longestMillis, 2 * COMPUTE_MILLIS)
      })))
  }
})

it.live("a transaction with many reads in a row waits only once for the others that compute", () =>
  withVirtualTime(Effect.gen(function*() {
    const READS = 30
    const { clock, compute, stalls } = makeProcess(yield* Clock.Clock, COMPUTE_MILLIS)
    const load = forAll(() => Effect.forever(Tenant.transact(Effect.andThen(read, Effect.sync(compute)))))
    const reads = Effect.forEach(Array.range(1, READS), (n) => Transaction.get(["price", n]))
    yield* Effect.raceFirst(Tenant.transact(reads), load).pipe(
      Effect.provide(Layer.provide(Tenant.layer(["slices"]), RemoteStore)),
      Effect.provideService(Clock.Clock, clock)
    )
    // Up to two computations fit into each of its round trips.
    assert.isAtMost(stalls.totalMillis / COMPUTE_MILLIS, NUMBERS.length + 2 * READS)
  })))
