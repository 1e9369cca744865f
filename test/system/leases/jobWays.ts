/** The ways to start long jobs, durable actions and elements of a persisted queue. */
import { Array, Effect, Layer, Option, Schedule, Schema } from "effect"
import { Admin, DgenServer, Jobs, Tenant } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { inOtherProcess } from "../../jobs/support.ts"
import { firstTimes, forAll, LEASE_MILLIS, NUMBERS, openPromises, type Piece, settle, type Way } from "./ways.ts"

const { transact } = Tenant

const OPTIONS = { leaseTimeout: LEASE_MILLIS, retry: Schedule.spaced(10) }
const Work = Jobs.make("work", { data: Schema.Int, ...OPTIONS })

const add = (options?: Jobs.AddOptions<number>) => transact(forAll((n) => Work.add(n, n, options)))

const withWorker = (start: Way["start"], concurrency = 4): Way => ({
  workers: (piece) => Work.layerWorker(({ data }) => piece(data), { concurrency }),
  start
})

/** The first attempt of each job runs `first` instead of its piece. */
const afterFirstAttempt = (
  first: (job: Jobs.Job<number>) => Effect.Effect<unknown, unknown, Tenant.Tenant>,
  then: Way["start"] = Effect.void
): Way => {
  const isFirst = firstTimes()
  return {
    workers: (piece) =>
      Work.layerWorker((job) => isFirst(job.data) ? Effect.asVoid(first(job)) : piece(job.data), { concurrency: 4 }),
    start: Effect.all([add(), settle, then])
  }
}

const refuse = () => Effect.fail(new Jobs.PermanentFailure({ cause: "refused" }))

/** Every test begins at 12:00:30 UTC. */
const withSchedules = (cron: string, start: Way["start"]): Way => ({
  workers: (piece) =>
    Layer.mergeAll(
      withWorker(start).workers(piece),
      ...NUMBERS.map((n) => Work.layerCron(`schedule ${n}`, { cron, data: n }))
    ),
  start
})

const inPromises = (piece: Piece) =>
  Layer.effectDiscard(Effect.gen(function*() {
    const context = yield* Effect.context<Tenant.Tenant>()
    const dgen = yield* openPromises
    yield* Effect.promise(() => dgen.jobs(Work).work(({ data }) => Effect.runPromiseWith(context)(piece(data))))
  }))

/** The caller of `accept` renews the lease itself. */
const acceptForever = (piece: Piece) =>
  Effect.forever(Effect.gen(function*() {
    const job = Option.getOrThrow(yield* Work.accept())
    yield* Effect.raceFirst(piece(job.data), Effect.forever(Effect.delay(transact(Work.update(job)), LEASE_MILLIS / 4)))
    yield* transact(Work.finish(job))
  }))

class Desk extends DgenServer.Service<Desk>()("Desk", {
  hosted: true,
  state: Schema.Null,
  messages: {
    Request: DgenServer.call({ payload: Schema.Array(Schema.Int), transactional: true }),
    RequestLater: DgenServer.cast({ payload: Schema.Int }),
    AddJobs: DgenServer.call()
  },
  actions: { Run: DgenServer.durable({ payload: Schema.Int, ...OPTIONS }) }
}) {}

const desk = Desk.behaviour({
  init: Effect.succeed(null),
  handlers: {
    Request: (numbers) => DgenServer.reply(undefined, null, numbers.map((n) => Desk.action("Run", n))),
    RequestLater: (n) => DgenServer.noReply(null, [Desk.action("Run", n)]),
    AddJobs: () => Effect.as(Effect.orDie(forAll((n) => Work.add(n, n))), DgenServer.reply(undefined, null))
  }
})

const clientOf = (n: number) => Desk.client({ tuid: [n] })
const requestEach = forAll((n) => Effect.flatMap(clientOf(n), (client) => client.call("Request", [n])))

/** With `first`, the first attempt of each action runs that instead of its piece. */
const withHost = (start: Way["start"], first?: () => Effect.Effect<never, unknown>): Way => {
  const isFirst = firstTimes()
  return {
    workers: (piece) =>
      Layer.merge(
        withWorker(start).workers(piece),
        Layer.provide(Desk.layerHost(desk), Desk.layerActions({ Run: (n) => first && isFirst(n) ? first() : piece(n) }))
      ),
    start
  }
}

const openQueue = PersistedQueue.make({ name: "work", schema: Schema.Int, retrySchedule: Schedule.spaced(10) })

/** Gives the jobs of a persisted queue the short lease. */
export const shortenLeases = (queue: string) =>
  transact(Jobs.make(["PersistedQueue", queue], { data: Schema.Null }).setLeaseTimeout(LEASE_MILLIS))

const withTakers = (fails: (n: number) => boolean): Way => ({
  workers: (piece) =>
    Layer.effectDiscard(Effect.flatMap(Effect.andThen(shortenLeases("work"), openQueue), (queue) => {
      const take = Effect.ignore(queue.take((n) => fails(n) ? Effect.fail("refused") : piece(n)))
      return forAll(() => Effect.forkScoped(Effect.forever(take)))
    })),
  start: Effect.flatMap(openQueue, (queue) => forAll((n) => queue.offer(n)))
})

export const JOB_WAYS: Record<string, () => Way> = {
  "jobs that are added one by one": () => withWorker(Effect.forEach(NUMBERS, (n) => transact(Work.add(n, n)))),
  "jobs that are added in one transaction": () => withWorker(add()),
  "jobs of addAll": () => withWorker(transact(Work.addAll(NUMBERS.map((n) => ({ id: n, data: n }))))),
  "jobs that a process without a worker adds": () => withWorker(inOtherProcess(add())),
  "jobs that a server's handler adds": () => withHost(Effect.flatMap(clientOf(1), (client) => client.call("AddJobs"))),
  "jobs with long ids": () => withWorker(transact(forAll((n) => Work.add(`${"x".repeat(900)}${n}`, n)))),
  "delayed jobs": () => withWorker(add({ delay: 500 })),
  "jobs of one concurrency key": () => withWorker(add({ concurrencyKey: "key" })),
  "jobs that wait for a limit": () => withWorker(Effect.andThen(transact(Work.setLimits({ maxRunning: 1 })), add())),
  "jobs of a resumed type": () => withWorker(Effect.all([transact(Work.pause), add(), settle, transact(Work.resume)])),
  "jobs that are prefetched after many short ones": () =>
    withWorker(transact(Work.addAll([...Array.range(-40, -1), ...NUMBERS].map((n) => ({ id: n, data: n })))), 1),
  "dependents of one job": () =>
    withWorker(transact(Effect.andThen(
      Work.add(-1, -1),
      forAll((n) => Work.add(n, n, { dependsOn: { job: Work, id: -1 } }))
    ))),
  "jobs of a batch": () => ({
    workers: (piece) =>
      Work.layerBatchWorker((jobs) => Effect.forEach(jobs, ({ data }) => piece(data), { discard: true })),
    start: add()
  }),
  "jobs that wait longer than their lease for a batch to fill": () => ({
    workers: (piece) =>
      Work.layerBatchWorker((jobs) => Effect.forEach(jobs, ({ data }) => piece(data), { discard: true }), {
        maxWait: 3 * LEASE_MILLIS
      }),
    start: add()
  }),
  "jobs that have reported progress": () => ({
    workers: (piece) => Work.layerWorker((job) => Effect.andThen(transact(Work.update(job, 0)), piece(job.data))),
    start: add()
  }),
  "accepted jobs": () => ({
    workers: (piece) => Layer.effectDiscard(Effect.forkScoped(acceptForever(piece))),
    start: add()
  }),
  "jobs of async handlers": () => ({ workers: inPromises, start: add() }),
  "retried jobs": () => afterFirstAttempt(() => Effect.fail("refused")),
  "released jobs": () => afterFirstAttempt((job) => transact(Work.release(job))),
  "jobs that resubmit themselves": () => afterFirstAttempt((job) => transact(Work.resubmitJob(job))),
  "finished jobs that are resubmitted": () =>
    afterFirstAttempt(() => Effect.void, transact(forAll((n) => Work.resubmit(n)))),
  "jobs that replace finished ones": () => afterFirstAttempt(() => Effect.void, add({ ifExists: "replaceIfEnded" })),
  "running jobs that are removed and added again": () =>
    afterFirstAttempt(
      () => Effect.never,
      transact(forAll((n) => Effect.andThen(Work.remove(n), Work.add(n, n))))
    ),
  "dead jobs that are requeued": () => afterFirstAttempt(refuse, transact(forAll((id) => Work.requeue(id)))),
  "dead jobs of requeueAll": () => afterFirstAttempt(refuse, Work.requeueAll()),
  "jobs whose first owner has crashed": () =>
    withWorker(inOtherProcess(Effect.andThen(
      add({ delay: 500 }),
      Effect.flatMap(
        Effect.clockWith((clock) => clock.currentTimeMillis),
        (now) => forAll(() => Work.accept({ maxScheduledTime: now + 500 }))
      )
    ))),
  "occurrences of schedules": () => withSchedules("35 0 12 * * *", Effect.void),
  "occurrences that an operator runs": () =>
    withSchedules(
      "0 0 1 1 *",
      Effect.andThen(settle, transact(forAll((n) => Admin.schedules.run("work", `schedule ${n}`))))
    ),

  "durable actions of several servers": () => withHost(requestEach),
  "durable actions of one message": () =>
    withHost(Effect.flatMap(clientOf(1), (client) => client.call("Request", NUMBERS))),
  "durable actions of several callTx in one transaction": () =>
    withHost(transact(forAll((n) => desk.callTx("Request", [n], { tuid: [n] })))),
  "durable actions of timers": () =>
    withHost(
      forAll((n) => Effect.flatMap(clientOf(n), (client) => client.castLater("RequestLater", n, { delay: 500 })))
    ),
  "retried durable actions": () => withHost(requestEach, () => Effect.fail("refused")),
  "dead durable actions that are requeued": () =>
    withHost(Effect.all([requestEach, settle, Admin.durableActions.requeueAll(Desk)]), refuse),

  "elements of a persisted queue": () => withTakers(() => false),
  "retried elements of a persisted queue": () => withTakers(firstTimes())
}
