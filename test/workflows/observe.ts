/** Helpers that observe a workflow's process from the outside, and move an execution to another process. */
import { type Duration, Effect, Latch, Schedule, Schema, Struct } from "effect"
import { Admin, Backend, BackendError, DgenWorkflow, Tenant } from "effect-dgen"
import { DurableClock, DurableDeferred } from "effect/workflow"
import { CurrentAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import type { ExecutionStatus } from "../../src/internal/tools/admin/workflows/list.ts"
import { keyOf, readEntry, writeEntry } from "../../src/internal/workflows/storage/layout.ts"
import { type Commit, createsCommitMarker, interceptCommits } from "../support/commits.ts"
import { until } from "../support/until.ts"
import { type Body, checkWorkflows, define, Gate, openGate, startProcess, step, UNCACHED } from "./support.ts"

export const refuse: Commit = Effect.fail(
  new BackendError.BackendError({ reason: new BackendError.Unavailable({ message: "the store is down" }) })
)

/**
 * Returns the current backend with `hook` around each commit that writes, unless it creates a commit marker. `onRead`
 * receives the rows of each read.
 */
export const aroundCommits = (hook: (commit: Commit, writes: number) => Commit, onRead = (_rows: number) => {}) =>
  Effect.map(Backend.Backend, (backend) => {
    const { begin } = interceptCommits(
      backend,
      (request, commit) => createsCommitMarker(request) ? commit : hook(commit, request.mutations.length)
    )
    return Backend.Backend.of({
      ...backend,
      begin: Effect.map(begin, (driver) => ({
        ...driver,
        get: (key) => (onRead(1), driver.get(key)),
        getRange: (...args) => Effect.mapEager(driver.getRange(...args), (rows) => (onRead(rows.length), rows))
      }))
    })
  })

export const Flow = define("Flow")
export const Child = define("Child")

/** Starts a process whose workflow `Flow` is `body`, and counts its runs, its commits and the rows that it reads or writes. */
export const startFlow = Effect.fnUntraced(function*(
  body: Body | ((n: number) => Body),
  options?: DgenWorkflow.LayerOptions
) {
  const counts = { runs: 0, commits: 0, rows: 0 }
  const backend = yield* aroundCommits(
    (commit, writes) => (counts.commits++, counts.rows += writes, commit),
    (rows) => counts.rows += rows
  )
  const worker = Flow.toLayer(({ n }) => (counts.runs++, Effect.isEffect(body) ? body as Body : body(n)))
  return { ...yield* Effect.provideService(startProcess(worker, options), Backend.Backend, backend), counts }
})

export const checkFlow = (body: Body) => checkWorkflows(Flow.toLayer(() => body))

export const start = (n = 1) => Flow.execute({ n }, { discard: true })

export const detailOf = (n = 1, workflow = Flow) =>
  Effect.flatMap(workflow.executionId({ n }), (id) => Tenant.transact(Admin.workflows.get(workflow._tag, id)))

export const untilStatus = (status: ExecutionStatus, n = 1, workflow = Flow) =>
  until(detailOf(n, workflow), (detail) => detail.status === status)

const signalOf = (name: string) => DurableDeferred.make(name, { success: Schema.String })

export const awaitSignal = (name: string) => DurableDeferred.await(signalOf(name))

export const awaitGate = DurableDeferred.await(Gate)

/** Completes the deferred `name` of an execution of `Flow`, with that name as its value. */
export const signal = (name: string, n = 1) =>
  Effect.flatMap(
    DurableDeferred.tokenFromPayload(signalOf(name), { workflow: Flow, payload: { n } }),
    (token) => DurableDeferred.succeed(signalOf(name), { token, value: name })
  )

export const storedSleep = (name: string, duration: Duration.Input) =>
  Effect.as(DurableClock.sleep({ name, duration, inMemoryThreshold: 0 }), name)

export const concurrently = (...branches: Array<Body>): Body =>
  Effect.map(Effect.all(branches, { concurrency: "unbounded" }), (values) => values.join())

/** Runs the parts one after another, and succeeds with the value of the last. */
export const inOrder = (...parts: Array<Body>): Body => Effect.map(Effect.all(parts), (values) => values.at(-1)!)

export const note = (log: Array<string>, line: string) => Effect.sync(() => (log.push(line), line))

/** A step whose compensation is the step "undo NAME". */
export const undoable = (log: Array<string>, name: string, work?: Effect.Effect<unknown, string>): Body =>
  Flow.withCompensation(step(log, name, work), () => Effect.asVoid(Effect.orDie(step(log, `undo ${name}`))))

type Work = Effect.Effect<unknown, string>

/**
 * A `compensable` request that logs its name and then does `send`. Its only refusal is "refused". Its lookup logs
 * "find NAME" and finds nothing, and its compensation logs "undo NAME" and then does `undo`.
 */
export const request = (
  log: Array<string>,
  name: string,
  { retry = Schedule.recurs(0), send = Effect.void, undo = Effect.void }: {
    readonly send?: Work | undefined
    readonly undo?: Work | undefined
    readonly retry?: Schedule.Schedule<unknown> | undefined
  } = {}
) =>
  DgenWorkflow.compensable({
    name,
    success: Schema.String,
    refusal: Schema.Literal("refused"),
    send: () => Effect.tap(note(log, name), send),
    find: () => Effect.andThen(note(log, `find ${name}`), Effect.succeedNone),
    compensate: (value) => Effect.andThen(note(log, `undo ${value}`), undo),
    retry,
    settleTime: 10
  }).pipe(Effect.mapError((error): string => error === "refused" ? error : error.lastFailure))

/** Waits until the execution is suspended and waits for `name`. */
export const untilWaiting = (name: string, n = 1) =>
  until(detailOf(n), ({ status, waits }) => status === "suspended" && waits.some((wait) => wait.name === name))

/** Starts an execution of `body` and runs `before`. Once it waits for the gate, a new process runs `next`. */
export const replayAtGate = Effect.fnUntraced(function*<E = never, R = never>(
  body: Body,
  before: Effect.Effect<unknown, E, R> = Effect.void,
  next = body
) {
  const old = yield* startFlow(body)
  yield* Effect.all([start(), before, untilWaiting(Gate.name), old.stop])
  return yield* startFlow(next)
})

/** Stores the payload of an execution of `Flow` again, as an older release writes it. */
export const storeAsOlderRelease = Effect.fnUntraced(function*(n = 1) {
  const address = { workflow: "Flow", id: yield* Flow.executionId({ n }) }
  yield* Tenant.transact(Effect.gen(function*() {
    const tx = yield* CurrentAttempt
    const entry = Struct.omit((yield* readEntry(tx, address, "history", ["payload"]))!, ["guarded", "rules"])
    writeEntry(tx, keyOf(tx, address, "history", ["payload"]), entry)
  }))
})

export const giveUp = Tenant.transact(Admin.workflows.giveUp("Flow", "1"))

export const terminate = Tenant.transact(Admin.workflows.terminate("Flow", "1"))

export const settle = (options?: { readonly force: boolean }) =>
  Tenant.transact(Admin.workflows.settle("Flow", "1", options))

export const listUnsettled = Effect.map(Tenant.transact(Admin.workflows.unsettled()), ({ items }) => items)

/** Waits until the tools say that an operator can begin to settle the execution. */
export const untilReady = (n = 1) =>
  Effect.map(until(detailOf(n), ({ unsettled }) => unsettled?.isReady === true), ({ unsettled }) => unsettled!)

/** Lets a version that fits no history stop the execution, and ends that process. No other process may run `Flow`. */
export const stopByDeploy = Effect.gen(function*() {
  const misfit = yield* startFlow(awaitSignal("unrelated"))
  yield* Effect.all([Tenant.transact(Admin.workflows.resume("Flow", "1")), untilStatus("stopped"), misfit.stop])
})

/** Opens the gate, and returns the result of the execution. */
export const finish = (n = 1) => Effect.andThen(openGate(Flow, n), Flow.execute({ n }))

/** Runs a test once with the default cache, and once with a replay after every suspension. */
export const withAndWithoutCache = <A>(
  test: (title: string, body: A) => void,
  title: string,
  body: (options: DgenWorkflow.LayerOptions) => A
): void => {
  test(title, body({}))
  test(`${title}, without a cache`, body(UNCACHED))
}

/**
 * Measures how many calls of `work` overlap. The first calls wait until `minPeak` of them run, because a slow store can
 * take longer to start the next call than one call lasts.
 */
export const makeGauge = (minPeak = 1) => {
  const reached = Latch.makeUnsafe()
  const gauge = {
    running: 0,
    peak: 0,
    work: Effect.suspend((): Effect.Effect<void> => {
      gauge.peak = Math.max(gauge.peak, ++gauge.running)
      if (gauge.peak >= minPeak) reached.openUnsafe()
      return Effect.ensuring(reached.whenOpen(Effect.sleep(50)), Effect.sync(() => gauge.running--))
    })
  }
  return gauge
}
