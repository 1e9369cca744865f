/** Runs a generated program on the engine with one fault, and records what the outside world sees. */
import { Clock, Effect, Exit, Fiber, Latch, Layer, Logger, Option, Schedule, Schema, Stream } from "effect"
import { Admin, Backend, DgenPersistence, DgenWorkflow, MemoryBackend, Tenant, Transaction } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Activity, DurableClock, DurableDeferred, DurableQueue, Workflow, WorkflowEngine } from "effect/workflow"
import { withVirtualTime } from "../../support/virtualTime.ts"
import { aroundCommits, refuse } from "../observe.ts"
import { checkWorkflows, startProcess } from "../support.ts"
import { childOf, type Leaf, leaf, leavesOf, type Node, type Program, type Race, TICK_MILLIS } from "./program.ts"

export interface Fault {
  /** An `outage` cuts the process off while another takes over. That one stops later, and the first continues. */
  readonly kind: "crash before" | "crash after" | "shutdown after" | "outage before"
  /** The number of the first process's commit, from 1. */
  readonly commit: number
  /** The time until the next process starts. */
  readonly downMillis: number
}

export interface Scenario {
  readonly program: Program
  /** The version that the next process runs. */
  readonly deployed?: Program | undefined
  readonly evicts: boolean
  readonly fault?: Fault | undefined
}

/** `run` is a run of the function. `commit` is the effect of an `activityTx`, and is listed once for each time it took effect. */
export interface Entry {
  readonly is: "run" | "begin" | "end" | "commit"
  readonly name: string
  readonly process: number
}

/** What is known just before the next process starts. */
export interface Handover {
  /** The findings of a check of that process's version. */
  readonly findings: ReadonlyArray<string>
  /** The names of the root's recorded activities. */
  readonly recorded: ReadonlyArray<string>
}

export interface Observation {
  readonly handover: Handover | undefined
  readonly journal: ReadonlyArray<Entry>
  /** The results of the executions that exist, in the terms of `Outcome`. The program's own has the name "root". */
  readonly results: ReadonlyMap<string, string>
  readonly commits: number
  /** Whether the deployed version has stopped the execution, so that the first version has returned as process 3. */
  readonly isRolledBack: boolean
  readonly inconsistencies: ReadonlyArray<unknown>
}

const schemas = { success: Schema.String, error: Schema.String }
const named = { ...schemas, payload: { name: Schema.String }, idempotencyKey: ({ name }: { name: string }) => name }
const Root = Workflow.make("Root", named)
const Child = Workflow.make("Child", named)
const Tasks = DurableQueue.make({ ...named, name: "tasks" })
const Queues = Layer.provide(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)
const signalOf = (name: string) => DurableDeferred.make(name, schemas)

const OPTIONS = { leaseTimeout: 3 * TICK_MILLIS, shutdownGrace: TICK_MILLIS / 2 }

/** Longer than any program with its fault. */
const MAX_MILLIS = 40_000

/** Appends an entry to the journal, and returns its index. */
type Note = (is: Entry["is"], name: string) => Effect.Effect<number>

type Body = Effect.Effect<
  string,
  string,
  WorkflowEngine.WorkflowEngine | WorkflowEngine.WorkflowInstance | PersistedQueue.PersistedQueueFactory
>

const exitOf = (fails: boolean, value = "") => fails ? Exit.fail("failed") : Exit.succeed(value)

const work = (note: Note, { fails, millis, name }: Leaf) =>
  Effect.andThen(
    Effect.all([note("begin", name), millis > 0 ? Effect.sleep(millis) : Effect.void, note("end", name)]),
    exitOf(fails)
  )

const interpretLeaf = (note: Note, node: Leaf): Body => {
  const { fails, kind, millis, name } = node
  switch (kind) {
    case "activity":
      return Activity.make({ ...schemas, name, execute: work(note, node) })
    case "activityTx": {
      const write = Effect.flatMap(note("commit", name), (index) => Transaction.set([index], Uint8Array.of(1)))
      return DgenWorkflow.activityTx({ ...schemas, name, execute: Effect.andThen(write, exitOf(fails)) })
    }
    case "retry": {
      const attempt = (n: number) => work(note, leaf("activity", `${name}#${n}`, 0, n === 1 || fails))
      const activity = Activity.make({ ...schemas, name, execute: Effect.flatMap(Activity.CurrentAttempt, attempt) })
      // For the model, the second attempt is the handler of a `catch`.
      return Effect.as(Activity.retry(activity, { schedule: Schedule.spaced(millis), times: 1 }), "caught ")
    }
    case "queue":
      return DurableQueue.process(Tasks, { name })
    case "child":
      return Effect.as(Child.execute({ name }), `${name} `)
    case "sleep":
      return Effect.as(Effect.sleep(millis), "")
    case "namedSleep":
      return Effect.as(DurableClock.sleep({ name, duration: millis }), "")
    case "signal":
      return DurableDeferred.await(signalOf(name))
    case "fail":
      return Effect.fail("failed")
  }
}

/** Succeeds with the winner's value, followed by the race's name and the winner's side. */
const interpretRace = ({ kind, name, parts }: Race, first: Body, second: Body): Body => {
  const label = (body: Body, side: number) => Effect.map(body, (value) => `${value}${name}:${side} `)
  const effects = [label(first, 0), label(second, 1)] as const
  if (kind === "namedRace") return DurableDeferred.raceAll({ ...schemas, name, effects })
  if (kind === "race") return Effect.race(...effects)
  if (kind === "raceFirst") return Effect.raceFirst(...effects)
  const orElse = () => label(Effect.succeed(""), 1)
  return Effect.timeoutOrElse(effects[0], { duration: (parts[1] as Leaf).millis, orElse })
}

const interpret = (note: Note, node: Node): Body => {
  if (!("parts" in node)) {
    if (node.undo === undefined) return interpretLeaf(note, node)
    const undo = interpretLeaf(note, leaf(node.undo, `undo ${node.name}`, TICK_MILLIS))
    return Effect.scoped(Workflow.withCompensation(interpretLeaf(note, node), () => Effect.asVoid(Effect.orDie(undo))))
  }
  const [first, second, ...continuations] = node.parts.map((part) => interpret(note, part)) as [
    Body,
    Body,
    ...Array<Body>
  ]
  const append = (body: Body) => (prefix: string) => Effect.map(body, (value) => prefix + value)
  switch (node.kind) {
    case "sequence":
      return Effect.flatMap(first, append(second))
    case "catch":
      return Effect.catch(first, () => append(second)("caught "))
    case "all":
      return Effect.map(Effect.all([first, second], { concurrency: 2 }), (values) => values.join(""))
    case "fork":
    case "forkJoin": {
      const join = (fiber: Fiber.Fiber<string, string>) => (value: string) =>
        node.kind === "fork" ? Effect.succeed(value) : Effect.map(Fiber.join(fiber), (forked) => forked + value)
      return Effect.acquireUseRelease(
        Effect.forkChild(first),
        (fiber) => Effect.flatMap(second, join(fiber)),
        Fiber.interrupt
      )
    }
    default:
      return Effect.flatMap(
        interpretRace(node, first, second),
        (value) => append(continuations[value.endsWith(":0 ") ? 0 : 1]!)(value)
      )
  }
}

const findLeaf = ({ root }: Program, name: string) => leavesOf(root).find((each) => each.name === name)!

const workersOf = (note: Note, program: Program) =>
  Layer.merge(
    Root.toLayer(() => Effect.andThen(note("run", "root"), interpret(note, program.root))),
    Child.toLayer(({ name }) => interpret(note, childOf(findLeaf(program, name))))
  ).pipe(Layer.provide(Queues))

const readHandover = Effect.fnUntraced(function*(next: Program) {
  const { steps } = yield* Tenant.transact(Admin.workflows.get("Root", yield* Root.executionId({ name: "root" })))
  return {
    findings: yield* checkWorkflows(workersOf(() => Effect.succeed(-1), next)),
    recorded: steps.items.flatMap(({ isCutOff, kind, name }) => kind === "activity" && !isCutOff ? [name] : [])
  }
})

/** Runs the workers, with the fault. `first.commits` counts the commits of the first one once `first.isCounting` is set. */
const startWorkers = Effect.fnUntraced(
  function*({ deployed, evicts, fault, program }: Scenario, journal: Array<Entry>) {
    const options = { ...OPTIONS, ...evicts ? { maxCachedRuns: 0 } : {} }
    const first = { commits: 0, isCounting: false, isDead: false, handover: undefined as Handover | undefined }
    const noteIn = (process: number): Note => (is, name) =>
      // The fibers of a crashed process still run, but nothing that they do reaches the outside.
      Effect.sync(() => process === 1 && first.isDead ? -1 : journal.push({ is, name, process }) - 1)
    const struck = Latch.makeUnsafe()
    const strike = (when: "before" | "after", commit: number) => {
      if (commit !== fault?.commit || !fault.kind.endsWith(when)) return
      first.isDead = fault.kind.startsWith("crash")
      worker.store.isDown = fault.kind !== "shutdown after"
      struck.openUnsafe()
    }
    const backend = yield* aroundCommits((commit) => {
      if (!first.isCounting) return commit
      const number = ++first.commits
      strike("before", number)
      return worker.store.isDown ? refuse : Effect.tap(commit, () => Effect.sync(() => strike("after", number)))
    })
    const worker: Effect.Success<ReturnType<typeof startProcess>> = yield* Effect.provideService(
      startProcess(workersOf(noteIn(1), program), options),
      Backend.Backend,
      backend
    )
    let stopNext: Effect.Effect<void> = Effect.void
    const replace = Effect.gen(function*() {
      yield* struck.await
      if (fault!.kind !== "outage before") yield* Effect.forkScoped(worker.stop)
      yield* Effect.sleep(fault!.downMillis)
      first.handover = yield* readHandover(deployed ?? program)
      const next = yield* startProcess(workersOf(noteIn(2), deployed ?? program), options)
      stopNext = next.stop
      if (fault!.kind !== "outage before") return
      yield* Effect.sleep(7 * TICK_MILLIS)
      worker.store.isDown = false
      yield* next.stop
    })
    const replacing = yield* Effect.forkScoped(replace)
    return Object.assign(first, {
      awaitFault: Effect.suspend(() => struck.isOpen() ? Fiber.join(replacing) : Effect.void),
      rollBack: Effect.andThen(Effect.suspend(() => stopNext), startProcess(workersOf(noteIn(3), program), options))
    })
  }
)

/** Sends the program's signals and its interrupt, each at its time. */
const sendEvents = Effect.fnUntraced(function*({ interrupt, root }: Program, executionId: string, startMillis: number) {
  const at = <R>(millis: number, send: Effect.Effect<void, never, R>) =>
    Effect.flatMap(Clock.currentTimeMillis, (now) => Effect.forkScoped(Effect.delay(send, startMillis + millis - now)))
  for (const { fails, kind, millis, name } of leavesOf(root)) {
    if (kind !== "signal" || millis === Infinity) continue
    const token = DurableDeferred.tokenFromExecutionId(signalOf(name), { workflow: Root, executionId })
    yield* at(millis, DurableDeferred.done(signalOf(name), { token, exit: exitOf(fails, `${name} `) }))
  }
  const engine = yield* WorkflowEngine.WorkflowEngine
  if (interrupt) {
    yield* at(interrupt.atMillis, engine[interrupt.isUnsafe ? "interruptUnsafe" : "interrupt"](Root, executionId))
  }
})

const readResult = Effect.fnUntraced(function*(name: string) {
  const workflow = name === "root" ? Root : Child
  const id = yield* workflow.executionId({ name })
  const row = yield* Effect.option(Tenant.transact(Admin.workflows.get(workflow._tag, id)))
  if (Option.isNone(row)) return []
  const { result, status } = row.value
  const polled = Option.getOrUndefined(yield* workflow.poll(id))
  const value = polled?._tag === "Complete" && Exit.isSuccess(polled.exit) ? ` ${polled.exit.value}` : ""
  return [[name, status === "failed" && result?.defect ? `died: ${result.defect}` : status + value] as const]
})

const Services = Layer.merge(DgenWorkflow.layer(), Queues).pipe(
  Layer.provideMerge(Tenant.layer(["generated"])),
  Layer.provideMerge(MemoryBackend.layer),
  Layer.provideMerge(Logger.layer([]))
)

export const observe = (scenario: Scenario): Effect.Effect<Observation> =>
  Effect.gen(function*() {
    const { program } = scenario
    const all: Array<Entry> = []
    const note: Note = (is, name) => Effect.sync(() => all.push({ is, name, process: 0 }))
    const tasks = leavesOf(program.root).filter(({ kind }) => kind === "queue").length
    if (tasks > 0) {
      yield* Layer.build(
        DurableQueue.worker(Tasks, ({ name }) => work(note, findLeaf(program, name)), { concurrency: tasks })
      )
    }
    const first = yield* startWorkers(scenario, all)
    yield* Effect.sleep(TICK_MILLIS)
    first.isCounting = true
    const startMillis = yield* Clock.currentTimeMillis
    yield* sendEvents(program, yield* Root.execute({ name: "root" }, { discard: true }), startMillis)
    const children = leavesOf(program.root).flatMap(({ kind, name }) => kind === "child" ? [name] : [])
    const end = Effect.timeoutOption(Effect.exit(Root.execute({ name: "root" })), MAX_MILLIS)
    yield* end
    const isRolledBack = scenario.deployed !== undefined && (yield* readResult("root"))[0]?.[1] === "stopped"
    if (isRolledBack) yield* Effect.andThen(first.rollBack, end)
    // A child that has lost a race continues, and a process that was cut off may still act when it returns.
    const settle = Effect.sleep(TICK_MILLIS * (children.length + tasks > 0 ? 20 : 4))
    yield* Effect.all([settle, first.awaitFault, settle])
    const results = new Map((yield* Effect.forEach(["root", ...children], readResult)).flat())
    const written = yield* Tenant.transact(Effect.forEach(all, (_, index) => Transaction.get([index])))
    const journal = all.filter(({ is }, index) => is !== "commit" || written[index] !== undefined)
    const inconsistencies = yield* Stream.runCollect(Admin.tenants.check())
    return { journal, results, commits: first.commits, handover: first.handover, isRolledBack, inconsistencies }
  }).pipe(Effect.scoped, Effect.provide(Services), withVirtualTime, Effect.orDie)
