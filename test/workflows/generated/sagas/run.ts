/** Runs the orders of a generated saga with its faults and its operator, and checks the ledger whenever all have ended. */
import { Effect, Exit, Layer, Logger, Option, Semaphore, Stream } from "effect"
import { Admin, Backend, DgenWorkflow, MemoryBackend, Tenant } from "effect-dgen"
import { withVirtualTime } from "../../../support/virtualTime.ts"
import { aroundCommits, refuse } from "../../observe.ts"
import { startProcess } from "../../support.ts"
import { type End, findViolations, hasEnded } from "./check.ts"
import { makeOperator } from "./operator.ts"
import type { Saga } from "./program.ts"
import { ARRIVAL_MILLIS, makeProvider } from "./provider.ts"
import { Order, workersOf, workflowOf, type World } from "./workflows.ts"

/** The operator looks at the problems this often. */
const PATROL_MILLIS = 3_000

/** Longer than any saga with its faults, and with the backoff that follows them. */
const MAX_PATROLS = 60

/** How often the operator retries the orders that have failed. */
const ROUNDS = 2

const makeAnswers = ({ orders }: Saga): World["nextAnswer"] => {
  const tries = new Map<string, number>()
  return (execution, name) => {
    const earlier = tries.get(`${execution} ${name}`) ?? 0
    tries.set(`${execution} ${name}`, earlier + 1)
    return orders.find((order) => execution.startsWith(order.name))!.answers[name]?.[earlier] ?? "ok"
  }
}

const cancelFirst = ({ cancel }: Saga) =>
  Effect.orDie(Tenant.transact(Admin.workflows.interrupt(Order._tag, "a", { unsafe: cancel?.isUnsafe })))

/** Runs one worker process at a time, and causes the saga's events. Returns the count of the workers' commits. */
const startWorkers = Effect.fnUntraced(function*(saga: Saga, outside: Pick<World, "provider" | "nextAnswer">) {
  const { cancel, crash, evicts, fault } = saga
  const options = { leaseTimeout: 1_000, shutdownGrace: 0, ...evicts ? { maxCachedRuns: 0 } : {} }
  const [scope, oneAtATime] = [yield* Effect.scope, yield* Semaphore.make(1)]
  const context = yield* Effect.context<Effect.Services<ReturnType<typeof startProcess>>>()
  const inBackground = <R>(effect: Effect.Effect<unknown, never, R>) =>
    Effect.sync(() => Effect.runForkWith(context)(Effect.forkIn(effect as Effect.Effect<unknown>, scope)))
  const counts = { commits: 0 }
  let isFaulty = fault?.fromMillis === 0
  let stop: Effect.Effect<void> = Effect.void
  const replace: Effect.Effect<void> = oneAtATime.withPermit(Effect.gen(function*() {
    yield* stop
    let isDead = false
    // The commits with which a process starts are not counted.
    let worker: Effect.Success<ReturnType<typeof startProcess>> | undefined = undefined
    const isBadVersion = isFaulty
    const isBroken = (name: string) => name === fault?.name && (fault.isDeploy ? isBadVersion : isFaulty)
    const strike = Effect.suspend(() => {
      isDead = worker!.store.isDown = crash!.kind !== "shutdown"
      return inBackground(replace)
    })
    const backend = yield* aroundCommits((commit) => {
      if (isDead) return refuse
      if (worker === undefined) return commit
      const number = ++counts.commits
      const applied = number === cancel?.commit ? Effect.tap(commit, inBackground(cancelFirst(saga))) : commit
      if (number !== crash?.commit) return applied
      return crash.kind === "before" ? Effect.andThen(strike, refuse) : Effect.tap(applied, strike)
    })
    const workers = workersOf({ ...outside, isBroken, isDead: () => isDead }, saga)
    worker = yield* Effect.provideService(startProcess(workers, options), Backend.Backend, backend)
    stop = worker.stop
  })).pipe(Effect.provideContext(context), Effect.orDie)
  yield* replace
  const setFault = (value: boolean) =>
    Effect.suspend(() => {
      const isChanged = isFaulty !== value
      isFaulty = value
      return isChanged && fault!.isDeploy ? replace : Effect.void
    })
  if (fault !== undefined) {
    const phases = [Effect.delay(setFault(true), fault.fromMillis), Effect.delay(setFault(false), fault.millis)]
    yield* Effect.forkScoped(Effect.all(phases))
  }
  return counts
})

const readEnds = Stream.runCollect(Admin.workflows.listAll()).pipe(
  Effect.flatMap(Effect.forEach(Effect.fnUntraced(function*({ id, idempotencyKey, status }) {
    const polled = status === "succeeded"
      ? Option.getOrUndefined(yield* workflowOf(idempotencyKey!).poll(id))
      : undefined
    const receipts = polled?._tag === "Complete" && Exit.isSuccess(polled.exit) ? polled.exit.value : []
    return { execution: idempotencyKey!, id, status, receipts } satisfies End
  })))
)

const runRounds = Effect.fnUntraced(function*(saga: Saga, logs: ReadonlyArray<string>) {
  const nextAnswer = makeAnswers(saga)
  const provider = yield* makeProvider(nextAnswer)
  const operator = makeOperator(saga, provider)
  for (const { delayMillis: delay, name } of saga.orders) {
    yield* Tenant.transact(DgenWorkflow.startTx(Order, { name }, { delay }))
  }
  if (saga.cancel?.commit === 0) yield* cancelFirst(saga)
  const counts = yield* startWorkers(saga, { provider, nextAnswer })
  const awaitEnds = Effect.gen(function*() {
    for (let patrols = 0; patrols < MAX_PATROLS && !(yield* readEnds).every(hasEnded); patrols++) {
      yield* Effect.delay(operator.handleProblems, PATROL_MILLIS)
    }
  })
  let commits: number | undefined
  for (let round = 0;; round++) {
    yield* Effect.andThen(awaitEnds, Effect.sleep(ARRIVAL_MILLIS))
    commits ??= counts.commits
    const ends = yield* readEnds
    const problems = (yield* Admin.tenants.problems()).items.map(({ description, error }) => `${description} ${error}`)
    const violations = [
      ...findViolations(saga, { provider, ends, logs, problems }),
      ...(yield* Stream.runCollect(Admin.tenants.check())).map((finding) => JSON.stringify(finding))
    ]
    const failed = ends.flatMap(({ execution, status }) =>
      status === "failed" && workflowOf(execution) === Order ? [execution] : []
    )
    if (violations.length > 0 || failed.length === 0 || round === ROUNDS) {
      return { violations, commits, round, ends, logs, ledger: provider.ledger }
    }
    yield* operator.retryOrders(failed.sort())
  }
})

/** `commits` counts those before the first retry of a failed order. */
export const runSaga = (saga: Saga) =>
  Effect.suspend(() => {
    const logs: Array<string> = []
    const Services = DgenWorkflow.layer().pipe(
      Layer.provideMerge(Tenant.layer(["sagas"])),
      Layer.provideMerge(MemoryBackend.layer),
      Layer.provideMerge(Logger.layer([Logger.make(({ message }) => void logs.push(String(message)))]))
    )
    return withVirtualTime(Effect.provide(Effect.scoped(runRounds(saga, logs)), Services), "60 minutes")
  }).pipe(Effect.orDie)
