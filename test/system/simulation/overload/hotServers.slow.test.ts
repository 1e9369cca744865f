/** Tests that transactions on a few servers are answered when more arrive than those servers can take. */
import { assert, describe } from "@effect/vitest"
import { Effect, Fiber, Random, Schema } from "effect"
import { DgenServer, Jobs, Tenant, Transaction } from "effect-dgen"
import { burst, measureCapacity, offer } from "../traffic.ts"
import { assertAllAnswered, assertServes, type Fleet, gateIf, inJob, type Shape, test } from "./fleet.ts"

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: { Next: DgenServer.call({ success: Schema.Int, transactional: true }) }
}) {}

const counter = Counter.behaviour({
  init: Effect.succeed(0),
  handlers: { Next: (_, last) => DgenServer.reply(last + 1, last + 1) }
})

const Invoices = Jobs.make("invoices", { data: Schema.Int })

const next = (server: number) => counter.callTx("Next", undefined, { tuid: [server] })

/** The job's id is new in each attempt, so each member of a shared commit needs a round trip of its own. */
const addInvoice = (server: number) =>
  Effect.flatMap(next(server), (number) => Invoices.add(`${server}-${number}`, number))

const invoice = (server: number) => Tenant.transact(addInvoice(server))

type Send = Effect.Effect<unknown, unknown, Tenant.Tenant>

/** The most requests that a process runs at a time. Further ones wait for a slot, whichever servers they use. */
const MAX_SLOTS = 1_024

const MEASURED_SECONDS = 8

/** Starts the processes on a store that is distant but never busy, and returns the rate that it sustains. */
const start = (fleet: Fleet, shape: Shape, send: Send) => {
  Object.assign(fleet.store, { keysPerSecond: Infinity, roundTripMillis: 20 })
  return Effect.andThen(fleet.start(shape), measureCapacity(() => fleet.run(send)))
}

/** Starts an overload whose clients leave after `patience` seconds, and returns once the first of them have left. */
const overload = Effect.fnUntraced(function*(fleet: Fleet, shape: Shape, send: Send, load: number, patience: number) {
  const capacity = yield* start(fleet, shape, send)
  let answered = 0
  const client = Effect.map(fleet.run(Effect.timeout(send, 1_000 * patience)), () => answered++)
  const clients = yield* Effect.forkChild(offer(load * capacity, 1_000, () => client))
  // In order of arrival, the wait grows by `1 - 1 / load` seconds in each second.
  yield* Effect.sleep(1_000 * (patience / (1 - 1 / load) + 3))
  const assertSustained = Effect.gen(function*() {
    const before = answered
    yield* Effect.sleep(1_000 * MEASURED_SECONDS)
    assert.isAtLeast(answered - before, 0.8 * capacity * MEASURED_SECONDS)
  })
  return { assertSustained, fitsInSlots: load * capacity * patience < MAX_SLOTS, stop: Fiber.interrupt(clients) }
})

const CASES = [1, 2].flatMap((servers) =>
  [2, 5].flatMap((load) => [1, 2, 5, 30].map((patience) => ({ shape: "1x" as Shape, servers, load, patience })))
).concat({ shape: "2x", servers: 1, load: 2, patience: 5 }, { shape: "2x", servers: 2, load: 5, patience: 1 })

describe("in an overload of transactions on hot servers, most of the sustained rate and all other work is answered", () => {
  for (const { load, patience, servers, shape } of CASES) {
    const title = `${shape}, ${servers} hot, ${load} times the capacity, and clients that leave after ${patience} s`
    test(title, gateIf(shape === "1x" && servers === 1 && load === 2 && patience === 2), function*(fleet) {
      const send = Effect.flatMap(Random.nextIntBetween(0, servers - 1), invoice)
      const { assertSustained, fitsInSlots, stop } = yield* overload(fleet, shape, send, load, patience)
      // A patient request waits for a slot and then for the server, each time until the older clients have left.
      const patiently = (work: Effect.Effect<unknown, unknown, any>) =>
        Effect.forkChild(burst(1, () => Effect.timeout(work as Effect.Effect<unknown>, 1_000 * (2 * patience + 2))))
      const waiting = [yield* patiently(fleet.run(invoice(0))), yield* patiently(inJob(fleet, "job", invoice(0)))]
      const write = (id: number) => Tenant.transact(Transaction.set(["healthy", id], new Uint8Array(1)))
      const healthy = yield* Effect.forkChild(
        Effect.flatten(offer(5, MEASURED_SECONDS, (id) => fleet.run(Effect.timeout(write(id), 1_000 * patience))))
      )
      yield* assertSustained
      const counts = yield* Fiber.join(healthy)
      if (fitsInSlots) assertAllAnswered(counts)
      // Otherwise the healthy requests get the same share of the slots as all others, which is about `1 / load`.
      else assert.isAtLeast(counts.answered ?? 0, 0.5 * 5 * MEASURED_SECONDS / load, JSON.stringify(counts))
      for (const fiber of waiting) assertAllAnswered(yield* Fiber.join(fiber))
      yield* stop
    })
  }
})

test("transactions are answered in an overload if the hot server is not their first", "gate", function*(fleet) {
  const ofCustomer = Effect.flatMap(Random.nextIntBetween(1, 1_000_000), next)
  const { assertSustained, stop } = yield* overload(
    fleet,
    "1x",
    Tenant.transact(Effect.andThen(ofCustomer, addInvoice(0))),
    2,
    1
  )
  yield* Effect.andThen(assertSustained, stop)
})

test("a job's transactions do not wait for the old requests of an overloaded server", "gate", function*(fleet) {
  const { stop } = yield* overload(fleet, "1x", invoice(0), 2, 3)
  const work = Effect.timeout(Effect.replicateEffect(invoice(0), 10), "5 seconds")
  assertAllAnswered(yield* inJob(fleet, "job", burst(1, () => work)))
  yield* stop
})

test("a job's many transactions leave most of an overloaded server to the requests", "gate", function*(fleet) {
  const { assertSustained, stop } = yield* overload(fleet, "1x", invoice(0), 2, 3)
  const backlog = yield* Effect.forkChild(inJob(fleet, "job", burst(8, () => Effect.forever(invoice(0)))))
  yield* Effect.andThen(assertSustained, stop)
  yield* Fiber.interrupt(backlog)
})

test("no transaction on a hot server times out after a stall at 0.8 of its capacity", "gate", function*(fleet) {
  const capacity = yield* start(fleet, "1x", invoice(0))
  yield* fleet.store.stall(3_000)
  yield* assertServes(0.8 * capacity, 10, () => fleet.run(Effect.timeout(invoice(0), "5 seconds")))
})
