/** Tests that transactions with `callTx` make progress under contention (rule T7), on a simulated remote store. */
import { assert, it } from "@effect/vitest"
import { Clock, Effect, Layer, Logger, Random } from "effect"
import { Backend, type BackendError, Tenant, Transaction } from "effect-dgen"
import { run, type World } from "../../../src/testing/Simulation.ts"
import { failWith, interceptCommits } from "../../support/commits.ts"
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
        Effect.flatMap(
          world.spawn(`${index}`, countConflicts(conflicts, "all", program)),
          ({ exit }) => Effect.flatten(exit)
        ),
      { concurrency: "unbounded" }
    )
    return Effect.map(durationOf(all), (millis) => 64 * processes / millis)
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

it.live("a transaction that has passed another in the common list and then waits for something else delays others briefly", () =>
  simulate(
    Effect.fnUntraced(function*(world) {
      const commits: Array<Effect.Effect<unknown, BackendError.BackendError>> = []
      const control = (backend: Backend.Backend["Service"]) => {
        const { begin } = interceptCommits(
          backend,
          (_, commit) => Effect.andThen(commits.shift() ?? Effect.void, commit)
        )
        return { ...backend, begin: Effect.delay(begin, 10) }
      }
      const start = (body: Body, millis: number) => Effect.forkChild(Effect.delay(Tenant.transact(body), millis))
      const program = Effect.gen(function*() {
        // Each concurrent transaction first creates a commit marker of its own, which later transactions reuse.
        yield* Effect.replicateEffect(Tenant.transact(Effect.sleep(50)), 4, { concurrency: 4 })
        // After this conflict, transfers that use the accounts 1 to 4 join the common list.
        commits.push(failWith("Conflict"))
        yield* Tenant.transact(Effect.andThen(transfer(1, 2), transfer(3, 4)))
        // The second transaction waits for the first. The third passes it, and conflicts just before the first ends.
        commits.push(Effect.sleep(100), Effect.delay(failWith("Conflict"), 55))
        let attempts = 0
        yield* start(account.callTx("Add", 1, at(0)), 0)
        yield* start(transfer(0, 1), 20)
        yield* start(
          Effect.andThen(transfer(2, 3), () => ++attempts === 2 ? Effect.sleep("20 seconds") : Effect.void),
          40
        )
        yield* Effect.sleep(200)
        assert.strictEqual(attempts, 2)
        return yield* durationOf(Tenant.transact(transfer(4, 5)))
      })
      const caller = Effect.updateService(Effect.provide(program, tenant), Backend.Backend, control)
      assert.isBelow(Number(yield* Effect.flatten((yield* world.spawn("caller", caller)).exit)), 3_000)
    }),
    1,
    0
  ))

const transferAmong = (accounts: number, first = 0) =>
  Effect.map(Random.shuffle([...Array(accounts).keys()]), ([from, to]) => transfer(first + from!, first + to!))

it.live.each([1, 2])(
  "transfers between 100 accounts share their commits in %d processes",
  (processes) =>
    simulate(Effect.fnUntraced(function*(world) {
      let commits = 0
      const count = Effect.updateService(
        Backend.Backend,
        (backend) => interceptCommits(backend, (_, commit) => Effect.andThen(Effect.sync(() => commits++), commit))
      )
      const counted: World = { ...world, spawn: (name, program) => world.spawn(name, count(program)) }
      const seen = yield* keepBusy(counted, processes, transferAmong(100), new Map(), 64 / processes)
      yield* Effect.repeat(Effect.sleep(2), { until: () => seen.runs > 300 })
      commits = seen.runs = 0
      yield* Effect.repeat(Effect.sleep(2), { until: () => seen.runs > 600 })
      // A process has 32 or 64 transfers in progress. At least 12 of them share a commit, including those that conflict.
      assert.isBelow(commits, seen.runs / 12)
    }))
)

type Body = Effect.Effect<unknown, unknown, Transaction.Transaction>

/**
 * Returns the time of 300 transactions by `callers`, while `others` more callers of the process keep running `other`, and
 * another process `remote`.
 */
const timeBeside = (
  makeBody: Effect.Effect<Body>,
  callers: number,
  other: Effect.Effect<Body> | undefined,
  others = 3,
  remote: Effect.Effect<unknown, unknown, Tenant.Tenant> = Tenant.transact(Transaction.add(["contended"], 1))
) =>
  simulate(Effect.fnUntraced(function*(world) {
    const rival = Effect.forever(remote)
    yield* world.spawn("rival", Effect.provide(Effect.all([rival, rival], { concurrency: 2 }), tenant))
    const run = (body: Effect.Effect<Body>) => Effect.flatMap(body, Tenant.transact)
    const all = Effect.replicateEffect(run(makeBody), 300, { concurrency: callers })
    const program = Effect.gen(function*() {
      // The first transactions of a process conflict on the manifest, and their servers would then count as contended.
      yield* run(makeBody)
      if (other) yield* Effect.replicateEffect(Effect.forkChild(Effect.forever(Effect.ignore(run(other)))), others)
      yield* all
      return yield* durationOf(all)
    })
    const { exit } = yield* world.spawn("caller", Effect.provide(program, tenant))
    return Number(yield* Effect.flatten(exit))
  }))

const elsewhere = (extra: Body, accounts = 2) => Effect.map(transferAmong(accounts, 100), Effect.andThen(extra))

it.live.each(
  [
    ["take 20 ms", elsewhere(Effect.sleep(20)), 3],
    ["take 50 ms on changing accounts", elsewhere(Effect.sleep(50), 100), 8],
    ["take 50 ms", elsewhere(Effect.sleep(50)), 3],
    ["take 500 ms", elsewhere(Effect.sleep(500)), 3],
    ["keep conflicting", elsewhere(Transaction.get(["contended"])), 3]
  ] as const
)(
  "transfers that %s do not hold up the contended transfers between other accounts",
  ([, other, others]) =>
    Effect.gen(function*() {
      const alone = yield* timeBeside(transferAmong(20), 16, undefined)
      assert.isBelow(yield* timeBeside(transferAmong(20), 16, other, others), 1.25 * alone)
    })
)

it.live("a burst of transfers does not wait for slow ones between other accounts, although those have set the median", () =>
  simulate(Effect.fnUntraced(function*(world) {
    const SLOW_MILLIS = 80
    const slow = Effect.flatMap(elsewhere(Effect.sleep(SLOW_MILLIS)), Tenant.transact)
    const burst = Effect.replicateEffect(Tenant.transact(transfer(0, 1)), 6, { concurrency: 2 })
    const program = Effect.gen(function*() {
      yield* Effect.replicateEffect(Effect.forkChild(Effect.forever(slow)), 3)
      return yield* Effect.delay(durationOf(burst), "2 seconds")
    })
    const { exit } = yield* world.spawn("caller", Effect.provide(program, tenant))
    assert.isBelow(Number(yield* Effect.flatten(exit)), SLOW_MILLIS)
  })))

it.live("slow transactions on one contended server do not hold up the contended transfers between other accounts", () =>
  Effect.gen(function*() {
    const add = account.callTx("Add", 1, at(100))
    const slow = Effect.succeed(Effect.andThen(add, Effect.sleep(20)))
    const alone = yield* timeBeside(transferAmong(20), 16, undefined)
    // One conflict makes the server contended for the rest of the test.
    const rival = Effect.andThen(Effect.delay(Tenant.transact(add), 10), Effect.never)
    assert.isBelow(yield* timeBeside(transferAmong(20), 16, slow, 3, rival), 1.25 * alone)
  }))

it.live.each(
  [
    ["calls of a server without contention", account.callTx("Add", 1, at(200)), 1],
    ["transfers without contention", transfer(200, 201), 1],
    ["calls of one busy server", account.callTx("Add", 1, at(200)), 16]
  ] as const
)("%s do not wait for the contended transfers between other accounts", ([, body, callers]) =>
  Effect.gen(function*() {
    const alone = yield* timeBeside(Effect.succeed(body), callers, undefined)
    assert.isBelow(yield* timeBeside(Effect.succeed(body), callers, transferAmong(4)), 1.15 * alone)
  }))
