/**
 * Runs a generated application in three phases:
 *
 * 1. Senders, the operator and a deployment run under faults.
 * 2. The faults stop, and the operator repairs everything. When no work is left, the run is compared with the model.
 * 3. Every server terminates, and all retentions end. Only a fixed set of rows may remain.
 *
 * The consistency check runs in each phase.
 */
import { Effect, Exit, Fiber, Random, Stream } from "effect"
import { Admin, Tenant, type Transaction } from "effect-dgen"
import { Headers, ServerKeys } from "../../../../src/internal/server/storage/layout/layout.ts"
import { withAttempt } from "../../../../src/internal/store/transaction/attempt/service.ts"
import { allFaults, type Faults, type Process, type World } from "../../../../src/testing/Simulation.ts"
import { Application, Flow, Work } from "./application.ts"
import { compare, type Stored } from "./compare.ts"
import { readJournal, Run } from "./journal.ts"
import { findLeftovers } from "./leftovers.ts"
import { LATE_COMMIT_MILLIS, makeOperator, repairAll, runIncidents } from "./operator.ts"
import { type Definition, generate, has, lastMessageId, type Server } from "./plan.ts"
import { deploy, find, inTenant, makeSender, makeSubscriber, RESTART, send } from "./processes.ts"

export { TENANT } from "./processes.ts"

/** The store also goes back in time, at the restores of the plan. */
export const FAULTS: Faults = { ...allFaults, latencyMillis: 2 }

const checkConsistency = (run: Run, phase: string) =>
  Stream.runForEach(
    Admin.tenants.check(),
    ({ kind, problem, subject }) => Effect.sync(() => run.problems.push(`${phase}: ${subject}, ${kind}: ${problem}`))
  )

/** Phase 1. Returns the processes that still run. */
const runWorkload = Effect.fnUntraced(function*(world: World, run: Run) {
  const { hosts, senders } = run.plan
  const deployment = yield* Effect.forkChild(
    Effect.forEach(hosts, (host, index) => deploy(world, run, host, index), { concurrency: "unbounded" })
  )
  const subscriber = yield* world.spawn("subscriber", makeSubscriber(run), RESTART)
  const finite = yield* Effect.all([
    world.spawn("operator", inTenant(makeOperator(run)), RESTART),
    world.spawn("incidents", runIncidents(world, run)),
    ...senders.map((sender, index) =>
      world.spawn(`sender ${index}, ${sender.role}, version ${sender.version}`, makeSender(run, sender), RESTART)
    )
  ])
  yield* Effect.delay(inTenant(checkConsistency(run, "under load")), (yield* Random.next) * 15_000)
  const awaitSuccess = ({ exit, name }: Process) =>
    Effect.map(exit, (ended) => Exit.isSuccess(ended) || run.problems.push(`the process "${name}" failed: ${ended}`))
  // A freeze can last a minute, and the other processes would only poll until it ends.
  yield* Effect.timeoutOption(Effect.forEach(finite, ({ exit }) => exit), "20 seconds")
  yield* world.stopFaults
  yield* Effect.forEach(finite, awaitSuccess)
  return [subscriber, ...yield* Fiber.join(deployment)]
})

const unless = (condition: boolean, name: string) => condition ? undefined : name

const isIdle = ({ dead, pending, running }: Record<"dead" | "pending" | "running", number>) =>
  dead + pending + running === 0

/** Names something whose work has not ended, in one snapshot. An object that does not exist has no work. */
const findUnfinished = ({ plan }: Run) => {
  const ofServer = ({ definition: { name }, id }: Server) =>
    Effect.map(
      Admin.servers.get(name, [id]),
      (detail) =>
        detail.queueLength + detail.deadLetters + detail.timers === 0 && detail.lock === undefined
          ? undefined
          : `server ${JSON.stringify({ ...detail, manifest: undefined })}`
    )
  const ofDefinition = ({ features, name }: Definition) => {
    const actions = Effect.map(
      Admin.durableActions.counts(name),
      (counts) => unless(isIdle(counts), `${name}'s actions`)
    )
    const projection = Effect.map(
      Admin.projections.get(name, "journal"),
      ({ pending }) => unless(pending.count === 0, `${name}'s projection`)
    )
    const index = Effect.map(
      Admin.indexes.list(name),
      (all) => unless(all.every(({ status }) => status === "ready" || status === "problems"), `${name}'s index`)
    )
    const byFeature = [["durable actions", actions], ["events", projection], ["indexes", index]] as const
    return byFeature.flatMap(([feature, probe]) => features.has(feature) ? [probe] : [])
  }
  const probes: ReadonlyArray<Effect.Effect<string | undefined, unknown, Transaction.Transaction>> = [
    Effect.map(Work.counts, (counts) => unless(isIdle(counts), "the jobs")),
    Effect.map(
      Admin.workflows.list({ workflow: Flow._tag }),
      ({ items }) => unless(items.every(({ status }) => status === "succeeded"), "the workflows")
    ),
    ...plan.definitions.flatMap(ofDefinition),
    ...plan.servers.map(ofServer)
  ]
  return Tenant.transact(Effect.gen(function*() {
    for (const probe of probes) {
      const name = yield* Effect.orElseSucceed(probe, () => undefined)
      if (name !== undefined) return name
    }
  }))
}

const DRAIN_TIMEOUT_MILLIS = 10 * 60_000

/** Repairs and waits until no work is left. Returns whether that has happened. */
const drain = Effect.fnUntraced(function*(run: Run) {
  for (let waited = 0;;) {
    const unfinished = yield* findUnfinished(run)
    if (unfinished === undefined) return true
    if (waited >= DRAIN_TIMEOUT_MILLIS) {
      run.problems.push(`work does not end in ${unfinished}`)
      return false
    }
    const millis = 4_000 + waited / 4
    yield* Effect.andThen(repairAll(run), Effect.sleep(millis))
    waited += millis
  }
})

const readForm = ({ definition: { name }, id }: Server) =>
  Effect.map(
    Tenant.transact(
      withAttempt((tx) => Headers.of(new ServerKeys(tx.prefix, [id], { name, hosted: true })).get(tx, []))
    ),
    (header) => header?.packedState === undefined ? "split state" : "packed state"
  )

const readStored = Effect.fnUntraced(function*(application: Application, server: Server) {
  const { events, state } = yield* application.client(server)
  const history = yield* Tenant.transact(Admin.servers.history(server.definition.name, [server.id]))
  return {
    state: yield* state,
    events: has(server, "events")
      ? (yield* Stream.runCollect(events({ follow: false }))).map(({ event }) => event)
      : [],
    history: history.items.toReversed()
  } satisfies Stored
})

/** The longest time for which a lost notification delays a subscriber. */
const SUBSCRIBER_TIMEOUT_MILLIS = 90_000

/** Phase 2. The last message of each server shows the model whether a purge has deleted its state. */
const settle = Effect.fnUntraced(function*(application: Application) {
  const { run } = application
  const { definitions, messages, servers } = run.plan
  if (!(yield* Effect.delay(drain(run), LATE_COMMIT_MILLIS))) return
  for (const server of servers) {
    yield* send(application, { way: "cast", message: messages.get(lastMessageId(server))!, copies: 0 })
  }
  if (!(yield* Effect.delay(drain(run), 100))) return
  yield* Effect.forEach(definitions, (definition) => find(application, definition))
  const stored = yield* Effect.forEach(servers, (server) => readStored(application, server))
  if (stored.some(({ history }) => history.length > 0)) run.reached.add("history")
  for (const server of servers) run.reached.add(yield* readForm(server))
  const hasCaughtUp = ({ id }: Server) =>
    run.states[id]!.at(-1)?.ids.join() === stored[id]!.state?.ids.join() &&
    stored[id]!.events.every((event) => run.followed[id]!.includes(event))
  const subscribed = servers.filter((server) => has(server, "subscriptions"))
  for (let waited = 0; waited < SUBSCRIBER_TIMEOUT_MILLIS && !subscribed.every(hasCaughtUp); waited += 1_000) {
    yield* Effect.sleep(1_000)
  }
  run.problems.push(...compare(run, yield* Tenant.transact(readJournal), stored))
  yield* checkConsistency(run, "when idle")
})

/** Phase 3. No process runs while the retentions pass, because simulating its polls would take most of a run's time. */
const expire = Effect.fnUntraced(function*(world: World, application: Application, running: ReadonlyArray<Process>) {
  const { run } = application
  const closeAll = Effect.forEach(
    run.plan.servers,
    (server) => Effect.flatMap(application.client(server), (client) => client.cast("Close"))
  )
  yield* inTenant(Effect.andThen(closeAll, Effect.delay(drain(run), 100)))
  for (const process of running) yield* process.kill
  // A reply to a process that had already ended is found by one sweep, and deleted by a sweep a day later.
  for (let day = 1; day <= 2; day++) {
    yield* Effect.sleep("26 hours")
    const cleanUp = Effect.provide(Effect.sleep("3 minutes"), application.layerHost())
    yield* (yield* world.spawn(`host of day ${day}`, inTenant(cleanUp))).exit
    const leftovers = yield* inTenant(findLeftovers(run.plan))
    if (leftovers.length === 0 || day === 2) return void run.problems.push(...leftovers)
  }
})

/** Runs the plan of the world's seed. The history gets the plan's features and the journal. */
export const program = Effect.fnUntraced(function*(world: World) {
  const run = new Run(generate(world.seed))
  for (const { features, ...options } of run.plan.definitions) {
    yield* world.record(`${JSON.stringify(options)} has ${[...features].join(", ")}`)
  }
  const application = new Application(run, run.plan.version)
  // This program's backend does not detect a restore, so its tenant layer is built after the last one.
  const running = yield* Effect.tap(runWorkload(world, run), inTenant(settle(application)))
  const journal = yield* inTenant(Tenant.transact(readJournal))
  for (const entry of journal) yield* world.record(JSON.stringify(entry))
  if (run.problems.length === 0) yield* expire(world, application, running)
  return { run, journal }
})
