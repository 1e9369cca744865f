/** The operator, who repairs broken work, purges servers and restores backups. Each repair commits with its journal entry. */
import { Effect, Random, Schedule } from "effect"
import { Admin, Tenant, type Transaction } from "effect-dgen"
import type { Value } from "../../../../src/internal/tools/admin/display/values.ts"
import type { World } from "../../../../src/testing/Simulation.ts"
import { Flow, idOfPayload, Work } from "./application.ts"
import { deathNotice, repair, type Run } from "./journal.ts"
import type { Definition, Server } from "./plan.ts"
import { inTenant, RESTART } from "./processes.ts"

/** Without this option, payloads are hidden until a host has stored the manifest. */
const SHOWN = { values: true }

type Command = Effect.Effect<unknown, unknown, Transaction.Transaction>

const idOf = ({ payload }: { readonly payload: Value }): string =>
  idOfPayload(payload._tag === "Shown" ? payload.value : undefined)

/** Repairs a failing message, or interferes with a healthy one that a host may be handling. */
const treatQueue = Effect.fnUntraced(function*(run: Run, { definition: { name }, id: server }: Server, choice: number) {
  const { items } = yield* Admin.servers.queue(name, [server], SHOWN)
  const interferes = choice < 0.2
  // `get` makes many reads, which would take a large part of a run's time.
  if (!interferes && items.every(({ lastError }) => lastError === undefined)) return
  const { failingMessage, lockedMessage } = yield* Admin.servers.get(name, [server], SHOWN)
  const row = failingMessage ?? (interferes ? lockedMessage ?? items[0] : undefined)
  if (row === undefined) return
  const id = idOf(row)
  if (choice < 0.07 || choice > 0.9) {
    yield* Admin.messages.remove(name, [server], row.id)
    return yield* run.record({ kind: "remove message", id })
  }
  if (choice < 0.3) {
    yield* Admin.messages.deadLetter(name, [server], row.id)
    return yield* run.record({ kind: "dead-letter message", id })
  }
  yield* repair("message", id)
  if (yield* Admin.messages.retry(name, [server], row.id)) yield* run.record({ kind: "retry message", id })
})

const requeueDeadLetters = Effect.fnUntraced(function*(run: Run, { definition: { name }, id: server }: Server) {
  for (const row of (yield* Admin.deadLetters.list(name, [server], SHOWN)).items) {
    yield* Admin.deadLetters.requeue(name, [server], row.id)
    yield* Effect.andThen(repair("message", idOf(row)), run.record({ kind: "requeue message", id: idOf(row) }))
  }
})

const requeueActions = Effect.fnUntraced(function*(run: Run, { name }: Definition) {
  for (const row of (yield* Admin.durableActions.list(name, { ...SHOWN, state: "dead" })).items) {
    run.provider.requeued.add(idOf(row))
    yield* Admin.durableActions.requeue(name, row.id)
    yield* repair("work", idOf(row))
    yield* run.record({ kind: "requeue action", id: idOf(row), notice: deathNotice(row.id) })
  }
})

/** `getState` adds the read conflict that `list` lacks, so only a dead job is requeued. */
const requeueJobs = Effect.fnUntraced(function*(run: Run) {
  for (const job of (yield* Work.list({ state: "dead" })).items) {
    const id = job.id as string
    if ((yield* Work.getState(id)) !== "dead") continue
    run.provider.requeued.add(id)
    yield* Admin.jobs.requeue("work", id)
    yield* Effect.andThen(repair("work", id), run.record({ kind: "requeue job", id, notice: deathNotice(id) }))
  }
})

const retryWorkflows = Effect.fnUntraced(function*(run: Run) {
  for (const { id, idempotencyKey } of (yield* Admin.workflows.list({ workflow: Flow._tag, status: "failed" })).items) {
    yield* Admin.workflows.retry(Flow._tag, id)
    yield* Effect.andThen(repair("work", idempotencyKey!), run.record({ kind: "retry workflow", id: idempotencyKey! }))
  }
})

const skipEvent = Effect.fnUntraced(function*(run: Run, { name }: Definition) {
  const { lastError } = yield* Admin.projections.get(name, "journal")
  if (lastError?.event === undefined || !lastError.message.includes("is broken")) return
  yield* Admin.projections.skip(name, "journal", lastError.event.cursor)
  yield* run.record({ kind: "skip event", definition: name })
})

/** Returns the commands that apply to a plan. `choice` is a random number that selects what happens to a message. */
const listCommands = (run: Run, choice: number): ReadonlyArray<Command> => [
  ...run.plan.servers.flatMap((server) => [treatQueue(run, server, choice), requeueDeadLetters(run, server)]),
  ...run.plan.definitions.flatMap((definition) => [
    ...definition.features.has("durable actions") ? [requeueActions(run, definition)] : [],
    ...definition.features.has("events") ? [skipEvent(run, definition)] : [],
    ...definition.features.has("jobs") ? [requeueJobs(run)] : [],
    ...definition.features.has("workflows") ? [retryWorkflows(run)] : []
  ])
]

/** A command fails if its object does not exist yet, or no longer. */
const attempt = (command: Command) => Effect.ignore(Tenant.transact(command))

const COMMAND_COUNT = 40

/** Returns a process that runs random commands, and continues after a crash. */
export const makeOperator = (run: Run) => {
  let count = 0
  const runOne = Effect.gen(function*() {
    const commands = listCommands(run, yield* Random.next)
    yield* attempt(commands[Math.floor((yield* Random.next) * commands.length)]!)
  })
  return Effect.repeat(Effect.delay(runOne, 400), { while: () => ++count < COMMAND_COUNT })
}

/** Runs every command once, and only repairs. */
export const repairAll = (run: Run) => Effect.forEach(listCommands(run, 0.5), attempt, { discard: true })

/** Longer than the delay of a commit whose result is unknown. */
export const LATE_COMMIT_MILLIS = 3_100

/** A purge runs its own transactions, so the journal has only an entry before it and one after it. */
const makePurge = (run: Run, { definition, id: server }: Server, afterMillis: number) => {
  let progress: { readonly epoch: number; isPurged: boolean } | undefined
  return Effect.gen(function*() {
    yield* Effect.sleep(progress === undefined ? afterMillis : LATE_COMMIT_MILLIS)
    const { epoch, isPurged } = progress ??= { epoch: ++run.epochs[server]!, isPurged: false }
    if (!isPurged) {
      yield* Tenant.transact(run.record({ kind: "purge", server, epoch }))
      yield* Admin.servers.purge(definition.name, { prefix: [server] })
      progress.isPurged = true
    }
    yield* Tenant.transact(run.record({ kind: "purge", server, epoch: epoch + 1 }))
    run.epochs[server] = epoch + 1
  }).pipe(Effect.retry(Schedule.spaced("1 second")))
}

/** Runs the incidents in sequence, because a restore during a purge could remove the entry that explains its deletions. */
export const runIncidents = Effect.fnUntraced(function*(world: World, run: Run) {
  for (const incident of run.plan.incidents) {
    if (incident.kind === "purge") {
      const { afterMillis, server } = incident
      const purger = yield* world.spawn("purger", inTenant(makePurge(run, server, afterMillis)), RESTART)
      yield* Effect.flatten(purger.exit)
    } else {
      yield* Effect.sleep(incident.afterMillis)
      run.storeEpoch++
      yield* Effect.delay(yield* world.backup, incident.ageMillis)
      run.storeEpoch++
    }
  }
})
