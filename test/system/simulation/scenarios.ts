/** The simulation scenarios. Each runs from a seed and returns the violated invariants. */
import { Clock, Effect, Fiber, Random, Stream } from "effect"
import { Admin, type Backend, Tenant } from "effect-dgen"
import type * as Scope from "effect/Scope"
import { allFaults, type Faults, run, type SimulationStuck, type World } from "../../../src/testing/Simulation.ts"
import * as Bank from "./bank.ts"
import * as Bursts from "./bursts.ts"
import * as Callers from "./callers.ts"
import * as Carts from "./carts.ts"
import * as Contention from "./contention.ts"
import * as Continuations from "./continuations.ts"
import * as Deploys from "./deploys.ts"
import * as Erasure from "./erasure.ts"
import * as Events from "./events.ts"
import * as Generated from "./generated/program.ts"
import { programWithSpike } from "./generated/spike.ts"
import * as Guests from "./guests.ts"
import * as Hosting from "./hosting.ts"
import * as Idempotency from "./idempotency.ts"
import * as Indexes from "./indexes.ts"
import * as JobQueue from "./jobQueue/program.ts"
import * as Jobs from "./jobs.ts"
import * as Journal from "./journal.ts"
import * as Kill from "./kill.ts"
import * as Linearizability from "./linearizability.ts"
import * as Live from "./live.ts"
import * as Mailboxes from "./mailboxes.ts"
import * as Persistence from "./persistence.ts"
import * as Places from "./places.ts"
import * as Poison from "./poison.ts"
import * as Projections from "./projections.ts"
import * as Repairs from "./repairs.ts"
import * as Rewind from "./rewind.ts"
import * as Workflows from "./workflows.ts"

/** The result of running a scenario with one seed. */
export interface Outcome {
  readonly history: ReadonlyArray<string>
  readonly problems: ReadonlyArray<string>
  readonly value: unknown
  readonly simulatedMillis: number
}

export interface Scenario {
  readonly name: string
  readonly run: (seed: number) => Effect.Effect<Outcome, SimulationStuck | Error>
}

const died = (history: ReadonlyArray<string>): boolean => history.some((line) => / crashes at | is killed/.test(line))

/** Runs the consistency check on a tenant and formats its findings. */
const checkTenant = (tenant: string) =>
  Stream.runCollect(Admin.tenants.check()).pipe(
    Effect.map((found) => Array.from(found, ({ kind, problem, subject }) => `${subject}, ${kind}: ${problem}`)),
    Effect.provide(Tenant.layer([tenant]))
  )

/** Builds a scenario from a program and a check. Each seed gets fresh observations. */
const scenario = <Observations, A, E>(options: {
  readonly name: string
  readonly tenant: string
  readonly faults: Faults
  readonly makeObservations: () => Observations
  readonly program: (world: World, observed: Observations) => Effect.Effect<A, E, Backend.Backend | Scope.Scope>
  readonly check: (observed: Observations, found: A, died: boolean) => ReadonlyArray<string>
}): Scenario => ({
  name: options.name,
  run: (seed) => {
    const observed = options.makeObservations()
    const program = (world: World) =>
      Effect.gen(function*() {
        const found = yield* options.program(world, observed)
        yield* world.stopFaults
        return { found, findings: yield* checkTenant(options.tenant) }
      })
    return run({ seed, faults: options.faults }, program).pipe(
      Effect.mapError((error) => error as SimulationStuck | Error),
      Effect.map((result) => ({
        ...result,
        problems: [...options.check(observed, result.value.found, died(result.history)), ...result.value.findings]
      }))
    )
  }
})

/** All faults except process crashes. Without crashes, scenarios can also check that actions run exactly once. */
const { death: _death, ...noCrashes } = allFaults

/** Store faults only: no process crashes or freezes. */
const { freeze: _freeze, ...noCrashesOrFreezes } = noCrashes

/** Store faults only, and no commit has an unknown result. */
const { commitUnknown: _unknown, ...knownCommitsOnly } = noCrashesOrFreezes

const RESTART = { restart: true }

const awaitAll = (world: World, programs: Record<string, Parameters<World["spawn"]>[1]>, restart = false) =>
  Effect.gen(function*() {
    const processes = yield* Effect.forEach(
      Object.entries(programs),
      ([name, program]) => world.spawn(name, program, { restart })
    )
    yield* Effect.forEach(processes, (process) => process.exit)
    return processes
  })

const journal = (name: string, faults: Faults): Scenario =>
  scenario({
    name,
    tenant: "journal",
    faults,
    makeObservations: Journal.makeObservations,
    check: Journal.check,
    program: Effect.fnUntraced(function*(world, observed) {
      const lockTimeout = "5 seconds"
      yield* world.spawn("server one", Journal.serve(observed, { lockTimeout, consumeK: 1 }), RESTART)
      yield* world.spawn("server two", Journal.serve(observed, { lockTimeout, consumeK: 7 }), RESTART)
      yield* awaitAll(world, {
        a: Journal.send(observed, "a", 18),
        b: Journal.send(observed, "b", 18),
        c: Journal.send(observed, "c", 18)
      })
      return yield* Journal.settle(world, observed)
    })
  })

const poison = (name: string, faults: Faults): Scenario =>
  scenario({
    name,
    tenant: "processor",
    faults,
    makeObservations: Poison.makeObservations,
    check: Poison.check,
    program: Effect.fnUntraced(function*(world, observed) {
      yield* world.spawn("server one", Poison.serve(observed, 1), RESTART)
      yield* world.spawn("server two", Poison.serve(observed, 7), RESTART)
      yield* awaitAll(world, { a: Poison.send(observed, "a", 12), b: Poison.send(observed, "b", 12) })
      return yield* Poison.settle(world, observed)
    })
  })

const repairs = (name: string, faults: Faults): Scenario =>
  scenario({
    name,
    tenant: "clinic",
    faults,
    makeObservations: Repairs.makeObservations,
    check: Repairs.check,
    program: Effect.fnUntraced(function*(world, observed) {
      for (const host of ["host one", "host two"]) yield* world.spawn(host, Repairs.host(observed), RESTART)
      yield* world.spawn("operator", Repairs.operate(observed), RESTART)
      yield* awaitAll(world, Object.fromEntries(["a", "b", "c"].map((name) => [name, Repairs.send(observed, name, 8)])))
      return yield* Repairs.settle(world)
    })
  })

const callers = (name: string, faults: Faults, all: boolean): Scenario =>
  scenario({
    name,
    tenant: "responder",
    faults,
    makeObservations: Callers.makeObservations,
    program: Effect.fnUntraced(function*(world, observed) {
      const servers = [
        yield* world.spawn("server one", Callers.serve(1), RESTART),
        yield* world.spawn("server two", Callers.serve(7), RESTART)
      ]
      const dying = all ? [] : [yield* world.spawn("dying", Callers.call(observed, "dying", 20))]
      const calling = awaitAll(world, { a: Callers.call(observed, "a", 15), b: Callers.call(observed, "b", 15) })
      const killing = Effect.andThen(Effect.sleep("4 seconds"), Effect.forEach(dying, (process) => process.kill))
      const [ended] = yield* Effect.all([calling, killing], { concurrency: "unbounded" })
      return yield* Callers.settle(world, [...servers, ...ended])
    }),
    check: (observed: Callers.Observations, found: Effect.Success<ReturnType<typeof Callers.settle>>) =>
      Callers.check(observed, found, { all })
  })

const kill = (name: string, faults: Faults): Scenario =>
  scenario({
    name,
    tenant: "target",
    faults,
    makeObservations: Kill.makeObservations,
    check: Kill.check,
    program: Effect.fnUntraced(function*(world, observed) {
      yield* world.spawn("server one", Kill.serve(observed, { consumeK: 1 }))
      yield* world.spawn("server two", Kill.serve(observed, { consumeK: 5 }))
      // Wait for both starts, because a start after the kill would create a new incarnation.
      while (observed.started < 2) yield* Effect.sleep("1 second")
      yield* awaitAll(world, { a: Kill.use(observed), b: Kill.use(observed), killer: Kill.end(observed) })
      return yield* Kill.settle(world)
    })
  })

const erasure = (name: string, faults: Faults): Scenario =>
  scenario({
    name,
    tenant: "tickets",
    faults,
    makeObservations: Erasure.makeObservations,
    check: Erasure.check,
    program: Effect.fnUntraced(function*(world, observed) {
      yield* world.spawn("host one", Erasure.host(observed), RESTART)
      yield* world.spawn("host two", Erasure.host(observed), RESTART)
      yield* awaitAll(world, { a: Erasure.send(observed, Erasure.ERASED), b: Erasure.send(observed, Erasure.KEPT) })
      yield* awaitAll(world, { purger: Erasure.purge(observed) }, true)
      return yield* Erasure.settle(world)
    })
  })

const linearizability = (name: string, faults: Faults): Scenario =>
  scenario({
    name,
    tenant: "container",
    faults,
    makeObservations: Linearizability.makeObservations,
    check: Linearizability.check,
    program: Effect.fnUntraced(function*(world, observed) {
      yield* world.spawn("server one", Linearizability.serve(observed, 1, 1))
      yield* world.spawn("server two", Linearizability.serve(observed, 4, undefined), RESTART)
      yield* awaitAll(world, { a: Linearizability.send(observed, 2), b: Linearizability.send(observed, 3) })
      yield* Effect.sleep("1 minute")
    })
  })

/** Nothing fails, but reads and commits are slow, so that transactions overlap. */
const slow: Faults = { slowCommit: 0.3, slowRead: 0.2, lostWatch: 0.1, spuriousWatch: 0.2 }

const contention = (name: string): Scenario =>
  scenario({
    name,
    tenant: "journal",
    faults: slow,
    makeObservations: () => ({ conflicts: new Map() as Contention.Conflicts, journal: Journal.makeObservations() }),
    check: (observed) => Contention.check(observed.conflicts),
    program: Effect.fnUntraced(function*(world, observed) {
      const { conflicts } = observed
      const consumer = Contention.countConflicts(conflicts, "the consumer", Contention.consume(observed.journal))
      yield* world.spawn("consumer", consumer)
      // Ignore the start-up, because creating a directory or a server can conflict.
      yield* Effect.sleep("1 minute")
      conflicts.clear()
      yield* awaitAll(
        world,
        Object.fromEntries(
          ["a", "b", "c"].map((name) => [
            name,
            Contention.countConflicts(conflicts, `sender ${name}`, Contention.push(name, 15))
          ])
        )
      )
      yield* Effect.sleep("1 minute")
    })
  })

/**
 * Runs two consumers with messages that do not change the state. Only conflicts on queue items prevent duplicate
 * handling.
 */
const competingConsumers = (name: string): Scenario =>
  scenario({
    name,
    tenant: "journal",
    faults: slow,
    makeObservations: Journal.makeObservations,
    check: Journal.check,
    program: Effect.fnUntraced(function*(world, observed) {
      yield* world.spawn("server one", Journal.serve(observed, { consumeK: 1 }, { priorityCasts: 0 }))
      yield* world.spawn("server two", Journal.serve(observed, { consumeK: 7 }, { priorityCasts: 0 }))
      yield* awaitAll(world, {
        a: Journal.send(observed, "a", 15, "tally"),
        b: Journal.send(observed, "b", 15, "tally")
      })
      return yield* Journal.settle(world, observed)
    })
  })

const jobs = (name: string, faults: Faults, isSteady: boolean): Scenario =>
  scenario({
    name,
    tenant: "jobs",
    faults,
    makeObservations: Jobs.makeObservations,
    program: Effect.fnUntraced(function*(world, observed) {
      yield* world.spawn("worker one", Jobs.work(observed), RESTART)
      yield* world.spawn("worker two", Jobs.work(observed), RESTART)
      yield* awaitAll(world, { a: Jobs.create(observed, "a", 10), b: Jobs.create(observed, "b", 10) }, true)
      return yield* Jobs.settle(world, observed)
    }),
    check: (observed: Jobs.Observations, found: Effect.Success<ReturnType<typeof Jobs.settle>>) =>
      Jobs.check(observed, found, isSteady)
  })

const jobQueue = (name: string, faults: Faults): Scenario =>
  scenario({
    name,
    tenant: JobQueue.TENANT,
    faults,
    makeObservations: () => undefined,
    program: (world) => JobQueue.program(world, faults),
    check: (_, { problems }) => problems
  })

const continuations = (name: string, faults: Faults): Scenario =>
  scenario({
    name,
    tenant: "budget",
    faults,
    makeObservations: () => undefined,
    check: (_, problems: ReadonlyArray<string>) => problems,
    program: Effect.fnUntraced(function*(world) {
      for (const index of [1, 2]) {
        yield* world.spawn(`host ${index}`, Continuations.host, RESTART)
        yield* world.spawn(`worker ${index}`, Continuations.work, RESTART)
      }
      yield* awaitAll(world, { a: Continuations.send("a", 12), b: Continuations.send("b", 12) }, true)
      return yield* Continuations.settle(world, 24)
    })
  })

const workflows = (name: string, faults: Faults): Scenario =>
  scenario({
    name,
    tenant: "orders",
    faults,
    makeObservations: () => undefined,
    check: (_, problems: ReadonlyArray<string>) => problems,
    program: Effect.fnUntraced(function*(world) {
      for (const index of [1, 2]) yield* world.spawn(`worker ${index}`, Workflows.work(index), RESTART)
      yield* awaitAll(world, { a: Workflows.send(0), b: Workflows.send(1) }, true)
      return yield* Workflows.settle(world, faults.rewind !== undefined)
    })
  })

const places: Scenario = scenario({
  name: "places",
  tenant: "devices",
  faults: allFaults,
  makeObservations: Places.makeObservations,
  check: (_, problems: ReadonlyArray<string>) => problems,
  program: Effect.fnUntraced(function*(world, observed) {
    for (const index of [1, 2]) yield* world.spawn(`worker ${index}`, Places.work(observed), RESTART)
    yield* awaitAll(world, { a: Places.operate, b: Places.operate })
    return yield* Places.settle(world)
  })
})

const mailboxes = (name: string, faults: Faults): Scenario =>
  scenario({
    name,
    tenant: "chats",
    faults,
    makeObservations: Mailboxes.makeObservations,
    check: (_, problems: ReadonlyArray<string>) => problems,
    program: Effect.fnUntraced(function*(world, observed) {
      for (const cache of [0, 100]) yield* world.spawn(`worker ${cache}`, Mailboxes.work(observed, cache), RESTART)
      const clients = Mailboxes.EXECUTIONS.flatMap((n) => [
        [`starter ${n}`, Mailboxes.startAndInterrupt(n)],
        [`sender a${n}`, Mailboxes.send(observed, n, "a")],
        [`sender b${n}`, Mailboxes.send(observed, n, "b")]
      ])
      yield* awaitAll(world, Object.fromEntries(clients), true)
      return yield* Mailboxes.settle(world, observed)
    })
  })

const persistence: Scenario = scenario({
  name: "persistence",
  tenant: "stores",
  faults: allFaults,
  makeObservations: Persistence.makeObservations,
  check: (_, problems: ReadonlyArray<string>) => problems,
  program: Effect.fnUntraced(function*(world, observed) {
    for (const index of [1, 2]) yield* world.spawn(`taker ${index}`, Persistence.take(observed), RESTART)
    yield* awaitAll(world, { a: Persistence.send, b: Persistence.send }, true)
    return yield* Persistence.settle(world, observed)
  })
})

const hosting = (name: string, faults: Faults, host = Hosting.host): Scenario =>
  scenario({
    name,
    tenant: "ledger",
    faults,
    makeObservations: Hosting.makeObservations,
    check: (observed: Hosting.Observations, found: Effect.Success<ReturnType<typeof Hosting.settle>>) =>
      // Clocks keep jumping after the other faults have stopped. Each is behind half of the time, and may then skip ticks.
      Hosting.check(observed, found, Hosting.MIN_TICKS / (host === Hosting.hostWithClockJumps ? 2 : 1)),
    program: Effect.fnUntraced(function*(world, observed) {
      const clock = yield* Clock.Clock
      observed.now = () => clock.currentTimeMillisUnsafe()
      const small = { concurrency: 2, maxResident: 2, idleTimeToLive: "3 seconds" } as const
      yield* world.spawn("host one", host(observed, { consumeK: 1 }), RESTART)
      yield* world.spawn("host two", host(observed, { ...small, consumeK: 7 }), RESTART)
      yield* world.spawn("host three", host(observed, { maxLocked: 1 }), RESTART)
      yield* world.spawn("transient", Hosting.transientHosts(observed), RESTART)
      yield* world.spawn("tick", Hosting.setTick, RESTART)
      yield* Effect.forkScoped(Hosting.watch(observed))
      yield* awaitAll(world, {
        a: Hosting.send(observed, "a", 18),
        b: Hosting.send(observed, "b", 18),
        c: Hosting.send(observed, "c", 18)
      })
      return yield* Hosting.settle(world, observed)
    })
  })

const bank = (name: string, faults: Faults): Scenario =>
  scenario({
    name,
    tenant: "bank",
    faults,
    makeObservations: Bank.makeObservations,
    check: (_, problems: ReadonlyArray<string>) => problems,
    program: Effect.fnUntraced(function*(world, observed) {
      yield* world.spawn("host one", Bank.host(observed), RESTART)
      yield* world.spawn("host two", Bank.host(observed), RESTART)
      yield* awaitAll(world, { a: Bank.send(observed, 9), b: Bank.send(observed, 9) })
      return yield* Bank.settle(world, observed)
    })
  })

const idempotency = (name: string, faults: Faults, isHosted: boolean): Scenario =>
  scenario({
    name,
    tenant: "accounts",
    faults,
    makeObservations: Idempotency.makeObservations,
    check: (observed: Idempotency.Observations, found: Effect.Success<ReturnType<typeof Idempotency.settle>>) =>
      Idempotency.check(observed, found),
    program: Effect.fnUntraced(function*(world, observed) {
      yield* world.spawn("server one", Idempotency.serve(observed, isHosted, { consumeK: 1 }), RESTART)
      yield* world.spawn("server two", Idempotency.serve(observed, isHosted, { consumeK: 5 }), RESTART)
      yield* awaitAll(world, {
        a: Idempotency.send(observed, isHosted, 18),
        b: Idempotency.send(observed, isHosted, 18)
      }, true)
      return yield* Idempotency.settle(world, observed, isHosted)
    })
  })

/** Three processes serve and send, and a fourth only sends. One of the servers is killed while the others are busy. */
export const bursts = (name: string, faults: Faults, isHosted: boolean, makeObservations = Bursts.makeObservations) =>
  scenario({
    name,
    tenant: "bursts",
    faults: { ...faults, latencyMillis: 2 },
    makeObservations,
    check: Bursts.check,
    program: Effect.fnUntraced(function*(world, observed) {
      const doomed = yield* world.spawn("server one", Bursts.serve(observed, isHosted))
      yield* world.spawn("server two", Bursts.serve(observed, isHosted))
      yield* world.spawn("server three", Bursts.serve(observed, isHosted))
      yield* Effect.forkScoped(Effect.delay(doomed.kill, 2_000 + (yield* Random.next) * 6_000))
      yield* awaitAll(world, { client: Bursts.send(observed, isHosted) })
      yield* Effect.sleep("30 seconds")
      return yield* Bursts.settle(world, observed, isHosted)
    })
  })

export const carts = (name: string, faults: Faults, makeObservations = Carts.makeObservations): Scenario =>
  scenario({
    name,
    tenant: "carts",
    faults: { ...faults, latencyMillis: 2 },
    makeObservations,
    check: Carts.check,
    program: Effect.fnUntraced(function*(world, observed) {
      observed.dueMillis = (yield* Clock.currentTimeMillis) + 60_000
      yield* world.spawn("follower", Carts.follow(observed), RESTART)
      for (const host of ["host one", "host two"]) yield* world.spawn(host, Carts.host(observed, { shops: true }))
      yield* awaitAll(world, { guest: Carts.guest(observed) })
      yield* Effect.sleep("20 seconds")
      return yield* Carts.settle(world, observed)
    })
  })

const rewind = (name: string, faults: Faults): Scenario =>
  scenario({
    name,
    tenant: "rewind",
    faults: { ...faults, rewind: 0.001 },
    makeObservations: Rewind.makeObservations,
    check: (_, problems: ReadonlyArray<string>) => problems,
    program: Effect.fnUntraced(function*(world, observed) {
      const serve = Effect.provideService(Rewind.serve, Rewind.FinishedActions, observed.finishedActions)
      yield* world.spawn("server one", serve, RESTART)
      yield* world.spawn("server two", serve, RESTART)
      const senders = yield* Effect.forkChild(
        awaitAll(world, { a: Rewind.send(world, observed, "a", 12), b: Rewind.send(world, observed, "b", 12) })
      )
      const restore = yield* Effect.delay(world.backup, (yield* Random.next) * 15_000)
      yield* Fiber.join(senders)
      return yield* Rewind.settle(world, observed, restore)
    })
  })

const projections = (name: string, faults: Faults): Scenario =>
  scenario({
    name,
    tenant: "projections",
    faults,
    makeObservations: Projections.makeObservations,
    check: (_, problems: ReadonlyArray<string>) => problems,
    program: Effect.fnUntraced(function*(world, observed) {
      for (const size of [1, 3, 100]) yield* world.spawn(`runner ${size}`, Projections.project(observed, size), RESTART)
      yield* awaitAll(world, {
        a: Projections.emit("a", 15),
        b: Projections.emit("b", 15),
        reset: Projections.reset,
        erase: Projections.erase
      })
      return yield* Projections.settle(world, observed)
    })
  })

const events = (name: string, faults: Faults): Scenario =>
  scenario({
    name,
    tenant: "events",
    faults,
    makeObservations: Events.makeObservations,
    check: Events.check,
    program: Effect.fnUntraced(function*(world, observed) {
      yield* world.spawn("host one", Events.host, RESTART)
      yield* world.spawn("host two", Events.host, RESTART)
      yield* world.spawn("follower one", Events.follow(observed), RESTART)
      yield* world.spawn("follower two", Events.follow(observed), RESTART)
      yield* awaitAll(world, { a: Events.send(observed, "a", 12), b: Events.send(observed, "b", 12) })
      return yield* Events.settle(world)
    })
  })

const indexes = (name: string, faults: Faults): Scenario =>
  scenario({
    name,
    tenant: "indexes",
    faults,
    makeObservations: Indexes.makeObservations,
    check: (_, problems: ReadonlyArray<string>) => problems,
    program: Effect.fnUntraced(function*(world, observed) {
      const oldest = yield* world.spawn("host without the index", Indexes.host(0))
      yield* awaitAll(world, { first: Indexes.send(observed, 0, 5) })
      for (const version of [1, 2]) yield* world.spawn(`host ${version}`, Indexes.host(version), RESTART)
      yield* Effect.forkScoped(Effect.delay(oldest.kill, "10 seconds"))
      yield* awaitAll(world, { a: Indexes.send(observed, 1, 20), b: Indexes.send(observed, 2, 20), drop: Indexes.drop })
      return yield* Indexes.settle(world, observed)
    })
  })

const deploys = (name: string, faults: Faults): Scenario =>
  scenario({
    name,
    tenant: "deploys",
    faults,
    makeObservations: Deploys.makeObservations,
    check: (_, problems: ReadonlyArray<string>) => problems,
    program: Effect.fnUntraced(function*(world, observed) {
      for (const host of ["old one", "old two"]) yield* world.spawn(host, Deploys.host("old"), RESTART)
      const first = yield* world.spawn("new, rolled back", Deploys.host("newState"))
      const redeploy = Effect.andThen(
        Effect.delay(first.kill, "8 seconds"),
        Effect.delay(world.spawn("new", Deploys.host("newState"), RESTART), "10 seconds")
      )
      const senders = { a: Deploys.send(observed, "old", 15), b: Deploys.send(observed, "newState", 15) }
      yield* Effect.all([redeploy, awaitAll(world, senders)], { concurrency: "unbounded" })
      return yield* Deploys.settle(world, observed)
    })
  })

export const guests = (name: string, faults: Faults, makeObservations = Guests.makeObservations): Scenario =>
  scenario({
    name,
    tenant: "guests",
    faults: { ...faults, latencyMillis: 2 },
    makeObservations,
    check: (_, problems: ReadonlyArray<string>) => problems,
    program: Effect.fnUntraced(function*(world, observed) {
      for (const host of ["old one", "old two"]) yield* world.spawn(host, Guests.host(observed, host, 1), RESTART)
      yield* world.spawn("subscriber", Guests.subscribe(observed), RESTART)
      const runAndKill = Effect.fnUntraced(function*(name: string, program: Parameters<World["spawn"]>[1]) {
        yield* Effect.delay((yield* world.spawn(name, program)).kill, 2_000 + (yield* Random.next) * 3_000)
      })
      const deploy = runAndKill("new, rolled back", Guests.host(observed, "rolled back", 2)).pipe(
        Effect.andThen(Effect.delay(world.spawn("new", Guests.host(observed, "new", 2), RESTART), "4 seconds")),
        Effect.delay("5 seconds")
      )
      const kills = Effect.forEach(
        [1, 2, 2] as const,
        (version, index) => runAndKill(`doomed ${index}`, Guests.guest(observed, `doomed ${index}`, version, 100))
      )
      const senders = { a: Guests.guest(observed, "a", 1, 8), b: Guests.guest(observed, "b", 2, 14) }
      yield* Effect.all([deploy, kills, awaitAll(world, senders)], { concurrency: "unbounded" })
      return yield* Guests.settle(world, observed)
    })
  })

const live = (name: string, faults: Faults): Scenario =>
  scenario({
    name,
    tenant: "live",
    faults,
    makeObservations: Live.makeObservations,
    check: (_, problems: ReadonlyArray<string>) => problems,
    program: Effect.fnUntraced(function*(world, observed) {
      yield* world.spawn("server", Live.serve(world), RESTART)
      for (const name of ["subscriber one", "subscriber two"]) {
        yield* world.spawn(name, Live.watch(world, observed, name), RESTART)
      }
      const sender = yield* Effect.forkChild(awaitAll(world, { sender: Live.send(world, observed, 20) }))
      const restore = yield* Effect.delay(world.backup, (yield* Random.next) * 10_000)
      yield* Fiber.join(sender)
      return yield* Live.settle(world, observed, restore)
    })
  })

const generated = (name: string, faults: Faults, program = Generated.program): Scenario =>
  scenario({
    name,
    tenant: Generated.TENANT,
    faults,
    makeObservations: () => undefined,
    check: (_, found: Effect.Success<ReturnType<typeof Generated.program>>) => found.run.problems,
    program
  })

/** Faults that are rare enough for a process to build a hit streak and speculate. */
export const rareFaults: Faults = {
  ...allFaults,
  conflict: 0.01,
  commitUnknown: 0.02,
  tooOld: 0.002,
  unavailable: 0.0003,
  slowCommit: 0.005,
  death: 0.0001,
  freeze: 0.0001
}

export const scenarios: ReadonlyArray<Scenario> = [
  journal("journal", allFaults),
  journal("journal-no-crashes", noCrashes),
  poison("poison", allFaults),
  poison("poison-no-crashes", noCrashes),
  repairs("repairs", allFaults),
  callers("callers", { ...noCrashesOrFreezes, death: 0.001 }, false),
  callers("call-timeouts", knownCommitsOnly, true),
  kill("kill", noCrashesOrFreezes),
  erasure("erasure", allFaults),
  linearizability("linearizability", allFaults),
  bursts("bursts", rareFaults, false),
  bursts("bursts-hosted", rareFaults, true),
  carts("carts", rareFaults),
  contention("contention"),
  competingConsumers("competing-consumers"),
  hosting("hosting", allFaults),
  hosting("hosting-clocks", allFaults, Hosting.hostWithClockJumps),
  hosting("hosting-no-crashes", noCrashes),
  bank("bank", allFaults),
  // Few transactions share a commit on a slow store.
  bank("bank-fast", { latencyMillis: 2, conflict: 0.05, commitUnknown: 0.15, death: 0.002 }),
  idempotency("idempotency", allFaults, false),
  idempotency("idempotency-no-crashes", noCrashes, false),
  idempotency("idempotency-hosted", allFaults, true),
  idempotency("idempotency-hosted-no-crashes", noCrashes, true),
  live("live", allFaults),
  rewind("rewind", allFaults),
  rewind("rewind-no-crashes", noCrashesOrFreezes),
  projections("projections", { ...allFaults, death: 0.003, freeze: 0.003 }),
  projections("projections-rewind", { ...allFaults, rewind: 0.002 }),
  continuations("continuations", { ...allFaults, death: 0.003 }),
  persistence,
  workflows("workflows", allFaults),
  workflows("workflows-rewind", { ...allFaults, rewind: 0.002 }),
  places,
  mailboxes("mailboxes", allFaults),
  mailboxes("mailboxes-rare-faults", { ...rareFaults, latencyMillis: 2 }),
  events("events", allFaults),
  deploys("deploys", allFaults),
  guests("guests", allFaults),
  guests("guests-rare-faults", rareFaults),
  indexes("indexes", allFaults),
  indexes("indexes-rewind", { ...allFaults, rewind: 0.002 }),
  generated("generated", Generated.FAULTS),
  generated("generated-rare-faults", { ...Generated.FAULTS, ...rareFaults }),
  // A lost watch holds back replies until the next poll, which can come after the time that is allowed for the recovery.
  generated("generated-spikes", { ...Generated.FAULTS, ...rareFaults, lostWatch: 0 }, programWithSpike),
  jobQueue("queue-model", { latencyMillis: 50, conflict: 0.03, commitUnknown: 0.01, clockSkewMillis: 200 }),
  jobQueue("queue-faults", { ...allFaults, ...rareFaults, latencyMillis: 4, clockSkewMillis: 500 }),
  jobs("jobs", allFaults, false),
  jobs("jobs-steady", { conflict: 0.05, commitUnknown: 0.03, lostWatch: 0.1, spuriousWatch: 0.1 }, true)
]
