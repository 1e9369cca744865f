/** Tests that transactions, reads and casts are answered under more load than the store can serve. */
import { assert, describe } from "@effect/vitest"
import { Array, Effect, Fiber, Layer, Random, Schema, type Scope, Stream } from "effect"
import { Admin, DgenServer, DgenWorkflow, Jobs, Tenant, Transaction } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { byTier } from "../../../support/tier.ts"
import { burst, measureCapacity, offer, type Request } from "../traffic.ts"
import { assertAllAnswered, assertServes, type Fleet, runIn, tenant, test } from "./fleet.ts"

class Account extends DgenServer.Service<Account>()("Account", {
  hosted: true,
  state: Schema.Int,
  events: Schema.Int,
  indexes: { balance: DgenServer.index((balance) => [[balance]]) },
  messages: { Deposit: DgenServer.call({ transactional: true }), Touch: DgenServer.cast() }
}) {}

const account = Account.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Deposit: (_, balance) => DgenServer.reply(undefined, balance + 1),
    Touch: (_, balance) => DgenServer.noReply(balance)
  }
})

const Mails = Jobs.make("mails", { data: Schema.Int })

const Order = Workflow.make("Order", { payload: { id: Schema.Int }, idempotencyKey: ({ id }) => `${id}` })

/** Returns a request of one of the first `count` accounts. */
const ofAccount = <R>(count: number, use: (tuid: [number]) => Effect.Effect<unknown, unknown, R>) => () =>
  Effect.flatMap(Random.nextIntBetween(0, count - 1), (id) => use([id]))

const ofClient = (count: number, use: (client: Account["Service"]) => Effect.Effect<unknown, unknown>) =>
  ofAccount(count, (tuid) => Effect.flatMap(Account.client({ tuid }), use as never))

const deposit = (tuid: [number]) => Tenant.transact(account.callTx("Deposit", undefined, { tuid }))

const withNewId = <R>(use: (id: number) => Effect.Effect<unknown, unknown, R>) => () =>
  Effect.flatMap(Random.nextInt, use)

/**
 * Simultaneous starts share a transaction and its counters, and evenly spaced ones do not. The delay keeps the starts
 * apart while the capacity is measured too, so that it is the capacity for the load that follows.
 */
const startAlone = (id: number) => Effect.delay(Order.execute({ id }, { discard: true }), Math.abs(id) % 200)

const MANY = 10_000

/** Each kind has the keys per second with which the store serves a few hundred requests per second. */
const KINDS: Record<string, readonly [keysPerSecond: number, Request<any>, tier?: "gate"]> = {
  "callTx to many servers": [800, ofAccount(MANY, deposit), "gate"],
  "callTx to five servers": [500, ofAccount(5, deposit)],
  "reads of a state": [80, ofClient(20, (server) => server.state), "gate"],
  "casts to many servers": [600, ofClient(MANY, (server) => server.cast("Touch")), "gate"],
  "casts to fifty servers": [600, ofClient(50, (server) => server.cast("Touch"))],
  "job adds": [1_000, withNewId((id) => Tenant.transact(Mails.add(id, 0))), "gate"],
  "workflow starts": [1_500, withNewId(startAlone)],
  "workflow polls": [70, withNewId((id) => Order.poll(`${id}`))],
  "timers": [1_000, ofClient(MANY, (server) => server.castLater("Touch", { delay: "1 hour" }))],
  "emits": [600, ofClient(MANY, (server) => server.emit(1))],
  "reads of events": [100, ofClient(20, (server) => Stream.runDrain(server.events({ follow: false })))],
  "index queries": [100, () => Stream.runDrain(Account.findAll("balance", { prefix: [1] }))],
  "lists of servers": [80, () => Stream.runHead(Account.listAll({ limit: 1 }))]
}

const overloads = Admin.tenants.problems().pipe(
  Effect.map(({ items }) => items.filter(({ _tag }) => _tag === "overloaded")),
  Effect.provide(tenant)
)

/** Returns the request as a client of the fleet makes it, which leaves after five seconds. */
const leaving = (fleet: Fleet, request: Request<Tenant.Tenant | Scope.Scope>): Request => (index) =>
  fleet.run(Effect.timeout(request(index), "5 seconds"))

/** Asserts what twice the capacity achieves. Only the second part counts, because the first fills the queues. */
const assertSurvives = Effect.fnUntraced(function*(request: Request) {
  const capacity = yield* measureCapacity(request)
  assert.isEmpty(yield* overloads)
  yield* Effect.asVoid(offer(2 * capacity, 12, request))
  const spike = yield* offer(2 * capacity, 10, request)
  assert.lengthOf(yield* overloads, 1)
  yield* Effect.asVoid(offer(2 * capacity, 5, request))
  const counts = yield* spike
  assert.isAtLeast(counts.answered ?? 0, 0.8 * capacity * 10, JSON.stringify(counts))
  yield* Effect.sleep("5 seconds")
  yield* assertServes(0.7 * capacity, 3, request)
})

describe("at twice the capacity, with clients that leave, most of the capacity is answered", () => {
  for (const [kind, [keysPerSecond, request, tier = "nightly"]] of Object.entries(KINDS)) {
    test(kind, tier, function*(fleet) {
      yield* fleet.start("1x")
      const engine = yield* fleet.run(Layer.build(DgenWorkflow.layer()))
      yield* fleet.run(Effect.scoped(Effect.gen(function*() {
        yield* Layer.build(Account.layerHost(account))
        yield* Effect.forEach(Array.range(0, 19), (id) => deposit([id]))
        yield* Effect.sleep("2 seconds")
      })))
      fleet.store.keysPerSecond = keysPerSecond
      yield* assertSurvives(leaving(fleet, (index) => Effect.provide(request(index), engine) as never))
    })
  }
})

for (const kind of ["job adds", "casts to many servers"]) {
  test(`a burst of ${kind} completes`, "gate", function*(fleet) {
    const { context } = yield* fleet.spawn(Layer.empty)
    assertAllAnswered(yield* runIn(context, burst(byTier({ quick: 2_000, full: 50_000 }), KINDS[kind]![1] as Request)))
  })
}

test("a burst of transactions on one key completes, and keeps no other request out", "gate", function*(fleet) {
  const { context } = yield* fleet.spawn(Layer.empty)
  const rewrite = (key: number) =>
    Tenant.transact(Effect.andThen(Transaction.get(["key", key]), Transaction.set(["key", key], new Uint8Array(1_000))))
  const contenders = yield* Effect.forkChild(runIn(context, burst(300, () => rewrite(0))))
  yield* assertServes(4, 5, (index) => runIn(context, Effect.timeout(rewrite(1 + index), "3 seconds")))
  assertAllAnswered(yield* Fiber.join(contenders))
})
