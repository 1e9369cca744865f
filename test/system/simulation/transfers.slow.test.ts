/** Tests that transactions with `callTx` make progress under contention (rule T7), on a simulated remote store. */
import { assert, it } from "@effect/vitest"
import { Clock, Effect, Layer, Logger, Random } from "effect"
import { type Backend, Tenant, Transaction } from "effect-dgen"
import { run, type World } from "../../../src/testing/Simulation.ts"
import { Account, account, at, hostLayer, tenant } from "./bank.ts"
import { type Conflicts, countConflicts } from "./contention.ts"

const simulate = <A>(
  program: (world: World) => Effect.Effect<A, unknown, Backend.Backend>,
  seed = 1,
  latencyMillis = 2
) =>
  run({ seed, faults: { latencyMillis } }, program).pipe(
    Effect.map(({ value }) => value),
    Effect.provide(Logger.layer([]))
  )

const transfer = (from: number, to: number) =>
  Effect.all([account.callTx("Add", 1, at(to)), account.callTx("Add", 1, at(from))])

const randomTransfer = Effect.flatMap(
  Random.shuffle([...Array(10).keys()]),
  ([from, to]) => Tenant.transact(transfer(from!, to!))
)

const durationOf = <E, R>(effect: Effect.Effect<unknown, E, R>) =>
  Effect.flatMap(
    Clock.currentTimeMillis,
    (start) => Effect.map(Effect.andThen(effect, Clock.currentTimeMillis), (end) => end - start)
  )

/** Runs 64 concurrent transfers at a time in each process, and returns the transfers per millisecond. */
const rateOf = (processes: number, conflicts: Conflicts = new Map()) =>
  simulate((world) => {
    const program = Effect.provide(Effect.replicateEffect(randomTransfer, 64, { concurrency: 64 }), tenant)
    const all = Effect.forEach(
      Array(processes).keys(),
      (index) =>
        Effect.flatMap(world.spawn(`${index}`, countConflicts(conflicts, "all", program)), ({ exit }) =>
          Effect.flatten(exit)),
      { concurrency: "unbounded" }
    )
    return Effect.map(durationOf(all), (millis) =>
      64 * processes / millis)
  })

it.live("contended transfers of one process wait for each other, and four processes keep a quarter of its rate", () =>
  Effect.gen(function*() {
    const conflicts: Conflicts = new Map()
    const one = yield* rateOf(1, conflicts)
    assert.isBelow(conflicts.get("all") ?? 0, 16)
    const four = yield* rateOf(4)
    assert.isAbove(four, one / 4)
  }))

it.live.each([1, 8])(
  "a slow transaction completes while a host commits continuously for %d callers",
  (callers) =>
    simulate(Effect.fnUntraced(function*(world) {
      let touches = 0
      const busy = Effect.gen(function*() {
        yield* Layer.build(hostLayer)
        const client = yield* Account.client(at(0))
        const caller = Effect.forever(Effect.map(client.call("Touch"), () => touches++))
        yield* Effect.replicateEffect(caller, callers, { concurrency: "unbounded" })
      })
      yield* world.spawn("host", Effect.provide(Effect.scoped(busy), tenant))
      yield* Effect.repeat(Effect.sleep(10), { until: () => touches > 20 })
      const reads = Effect.forEach([...Array(10).keys()], (key) => Transaction.get([key]))
      const slow = Effect.replicateEffect(Tenant.transact(Effect.andThen(transfer(0, 1), reads)), 3)
      const before = touches
      const { exit } = yield* world.spawn("caller", Effect.provide(slow, tenant))
      assert.isBelow(yield* durationOf(Effect.flatten(exit)), 10_000)
      assert.isAbove(touches, before + 10)
    }))
)

/** Starts processes whose callers each run one transaction after the other. Returns their statistics. */
const keepBusy = Effect.fnUntraced(function*(
  world: World,
  processes: number,
  makeBody: Effect.Effect<Effect.Effect<unknown, unknown, Transaction.Transaction>>,
  conflicts: Conflicts = new Map(),
  callers = 16
) {
  const seen = { runs: 0, slowestMillis: 0 }
  const caller = Effect.forever(Effect.map(durationOf(Effect.flatMap(makeBody, Tenant.transact)), (millis) => {
    seen.runs++
    seen.slowestMillis = Math.max(seen.slowestMillis, millis)
  }))
  const program = Effect.provide(Effect.replicateEffect(caller, callers, { concurrency: "unbounded" }), tenant)
  for (let index = 0; index < processes; index++) {
    yield* world.spawn(`busy ${index}`, countConflicts(conflicts, "all", program))
  }
  return seen
})

it.live("a slow transaction needs few attempts while three processes share commits on its server, and delays them briefly", () =>
  Effect.gen(function*() {
    const SEEDS = [1, 2, 3, 4]
    const add = account.callTx("Add", 1, at(0))
    let attempts = 0
    const slow = Tenant.transact(Effect.all([Effect.sync(() => attempts++), add, Effect.sleep(300)]))
    const program = Effect.fnUntraced(function*(world: World) {
      const seen = yield* keepBusy(world, 3, Effect.succeed(add), new Map(), 3)
      yield* Effect.repeat(Effect.sleep(10), { until: () => seen.runs > 20 })
      yield* Effect.flatten((yield* world.spawn("caller", Effect.provide(slow, tenant))).exit)
      yield* Effect.sleep("1 second")
      assert.isBelow(seen.slowestMillis, 3_000)
    })
    for (const seed of SEEDS) yield* simulate(program, seed, 20)
    // The first attempt loses, and the second has its backoff. A commit that has just missed the request rarely spoils that.
    assert.isBelow(attempts, 4 * SEEDS.length)
  }))

it.live("six processes that change one server back off, so that fewer than three commits conflict for two that succeed", () =>
  simulate(Effect.fnUntraced(function*(world) {
    const conflicts: Conflicts = new Map()
    const seen = yield* keepBusy(world, 6, Effect.succeed(account.callTx("Add", 1, at(0))), conflicts, 1)
    yield* Effect.repeat(Effect.sleep(10), { until: () => seen.runs > 200 })
    assert.isBelow(conflicts.get("all")!, 1.5 * seen.runs)
  })))

it.live("two processes that change the same eight servers alternate as a whole, so few commits conflict", () =>
  simulate(Effect.fnUntraced(function*(world) {
    const conflicts: Conflicts = new Map()
    const add = Effect.map(Random.nextIntBetween(0, 7), (index) => account.callTx("Add", 1, at(index)))
    const seen = yield* keepBusy(world, 2, add, conflicts)
    yield* Effect.repeat(Effect.sleep(10), { until: () => seen.runs > 1_000 })
    assert.isBelow(conflicts.get("all")!, 120)
  })))

it.live("a transaction that waits for something else with a granted reservation delays others for a limited time", () =>
  simulate(Effect.fnUntraced(function*(world) {
    const commit = Tenant.transact(transfer(0, 1))
    const program = Effect.gen(function*() {
      const context = yield* Effect.context<Tenant.Tenant>()
      let attempts = 0
      const interfere = Effect.suspend(() => ++attempts > 2 ? Effect.void : Effect.setContext(commit, context))
      yield* Tenant.transact(Effect.andThen(transfer(0, 1), interfere))
    })
    const { exit } = yield* world.spawn("caller", Effect.provide(program, tenant))
    assert.isBelow(yield* durationOf(Effect.flatten(exit)), 4_000)
  })))
