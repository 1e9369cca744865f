/** The loads of the scale benchmark. Every process gets the same load, however many there are. */
import { Effect, Layer, Random, Schema, type Scope } from "effect"
import { DgenServer, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"

/** What a load knows of the process that it runs in. */
export interface Process {
  /** The number of the process, from 0. */
  readonly index: number
  /** The time at which the measurement starts. */
  readonly startMillis: number
  /** Counts an operation. One with an id counts once, even if its transaction runs again. */
  readonly finish: (id?: number) => void
}

type Step<R = Tenant.Tenant | Scope.Scope> = (process: Process) => Effect.Effect<unknown, unknown, R>

export interface Load {
  readonly title: string
  /** The number of operations of each process. */
  readonly operations: number
  /** The operations of each process that precede those, and are not measured. */
  readonly warmUp?: number
  /** How the store differs from that of `measure.ts`. Its capacity is limited from the start of the measurement. */
  readonly store?: { readonly keysPerSecond?: number; readonly roundTripMillis?: number; readonly isSharded?: boolean }
  /** Whether the operations are removals of finished jobs, which only the store sees. */
  readonly countsRemovals?: boolean
  /** What each process runs from its start. */
  readonly layer?: (process: Process) => Layer.Layer<never, unknown, Tenant.Tenant>
  /** Whether `prepare` and `run` have further processes, which lack the layer. */
  readonly hasFrontends?: boolean
  /** Runs before the measurement. */
  readonly prepare?: Step
  readonly run?: Step
}

const range = (count: number) => Array.from({ length: count }, (_, index) => index)

export const concurrently = <E, R>(count: number, run: (index: number) => Effect.Effect<unknown, E, R>) =>
  Effect.forEach(range(count), run, { concurrency: "unbounded", discard: true })

export const finished = ({ finish }: Process) => Effect.sync(() => finish())

// --- Servers ---

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call({ payload: Schema.Int }), Ring: DgenServer.cast({ payload: Schema.Int }) }
}) {}

const host = ({ finish }: Process) =>
  Counter.layerHost(Counter.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Add: (amount, count) => DgenServer.reply(undefined, count + amount),
      Ring: (id, count) => {
        finish(id)
        return DgenServer.noReply(count + 1)
      }
    }
  }))

/** Sixteen callers, which each call four servers in turn. */
const callServers = (process: Process) =>
  concurrently(
    16,
    (caller) =>
      Effect.forEach(range(4), (turn) =>
        Counter.client({ tuid: [64 * process.index + 4 * caller + turn] }).pipe(
          Effect.flatMap((counter) => counter.call("Add", 1)),
          Effect.andThen(finished(process))
        ))
  )

const calls = { operations: 64, layer: host, run: callServers }

/** Sets 50 timers, which are due in the first half second of the measurement. */
const setTimers = ({ index, startMillis }: Process) =>
  concurrently(50, (timer) =>
    Effect.flatMap(Random.nextIntBetween(0, 500), (millis) => {
      const id = 50 * index + timer
      return Tenant.transact(Counter.castLaterTx("Ring", id, { at: new Date(startMillis + millis), tuid: [id] }))
    }))

/** Sets 50 timers at once that are a minute late, as they are after an outage. */
const setLateTimers = ({ index, startMillis }: Process) =>
  Tenant.transact(concurrently(50, (timer) => {
    const id = 50 * index + timer
    return Counter.castLaterTx("Ring", id, { at: new Date(startMillis - 60_000), tuid: [id] })
  }))

// --- Jobs ---

const Mail = Jobs.make("mail", { data: Schema.Int })

const addJobs = (type: typeof Mail, index: number, count: number, keys?: number) =>
  Tenant.transact(concurrently(count, (job) => {
    const id = count * index + job
    return type.add(id, 0, keys === undefined ? undefined : { concurrencyKey: id % keys })
  }))

interface Backlog {
  readonly operations: number
  /** The slots of each worker. */
  readonly concurrency: number
  /** The duration of a job. */
  readonly millis: number
  /** The number of concurrency keys over which the jobs are spread. */
  readonly keys?: number
  readonly typeOf?: (index: number) => typeof Mail
}

/** Each process adds jobs. Their workers then start together, and work off the backlog. */
const backlog = ({ concurrency, keys, millis, operations, typeOf = () => Mail }: Backlog): Omit<Load, "title"> => ({
  operations,
  prepare: ({ index }) => addJobs(typeOf(index), index, operations, keys),
  run: (process) =>
    Layer.build(typeOf(process.index).layerWorker(() => Effect.delay(finished(process), millis), { concurrency }))
})

const NARROW = { operations: 200, concurrency: 10, millis: 10 }
const WIDE = { operations: 600, concurrency: 200, millis: 20 }

/** Finished jobs whose retention has ended while no worker ran. */
const jobRemoval: Omit<Load, "title"> = {
  operations: 200,
  countsRemovals: true,
  prepare: Effect.fnUntraced(function*({ index }) {
    yield* addJobs(Mail, index, 200)
    if (index > 0) return
    yield* Effect.provide(Effect.sleep(2_000), Mail.layerWorker(() => Effect.void, { concurrency: 200 }))
  }),
  run: () => Layer.build(Jobs.make("mail", { data: Schema.Int, retention: 1 }).layerWorker(() => Effect.void))
}

// --- Workflows ---

const Order = Workflow.make("Order", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })

/** An engine with ten slots. An execution has one step, which runs `step` after 10 ms. */
const engine = (workflow: typeof Order, step: Effect.Effect<void>) =>
  Layer.provideMerge(
    workflow.toLayer(() => Activity.make({ name: "step", execute: Effect.delay(step, 10) })),
    DgenWorkflow.layer({ concurrency: 10 })
  )

/** Five callers, which each await eight executions in turn. */
const awaitOrders = (process: Process) =>
  concurrently(
    5,
    (caller) =>
      Effect.forEach(
        range(8),
        (turn) => Effect.andThen(Order.execute({ id: `${process.index} ${caller} ${turn}` }), finished(process))
      )
  )

const awaitedOrders = {
  operations: 40,
  layer: () => engine(Order, Effect.void),
  // The layer provides the engine.
  run: awaitOrders as Step<unknown> as Step
}

const QUEUED_ORDERS = 60

/** Each process starts executions. Their engines then start together, and work off the backlog. */
const queuedOrders = (workflow: typeof Order): Omit<Load, "title"> => ({
  operations: QUEUED_ORDERS,
  prepare: ({ index }) =>
    Effect.provide(
      concurrently(QUEUED_ORDERS, (order) => workflow.execute({ id: `${index} ${order}` }, { discard: true })),
      DgenWorkflow.layer()
    ),
  run: (process) => Layer.build(engine(workflow, finished(process)))
})

const KeyedOrder = Order.annotate(DgenWorkflow.Limits, {
  concurrencyKey: ({ id }: { readonly id: string }) => {
    const [index, order] = id.split(" ").map(Number)
    return (QUEUED_ORDERS * index! + order!) % 1_000
  }
})

export const LOADS = {
  "calls": { title: "Calls", ...calls, prepare: callServers },
  "first-calls": { title: "First calls", ...calls },
  "queued-calls": { title: "Calls from other processes", ...calls, prepare: callServers, hasFrontends: true },
  "timers": { title: "Timers", operations: 50, layer: host, prepare: setTimers },
  "late-timers": { title: "Late timers, with their setting", operations: 50, layer: host, run: setLateTimers },
  "jobs": { title: "Jobs, 10 slots", ...backlog(NARROW) },
  "jobs-keys": { title: "Jobs, 10 slots, 1,000 keys", ...backlog({ ...NARROW, keys: 1_000 }) },
  "jobs-wide": { title: "Jobs, 200 slots", ...backlog(WIDE) },
  "jobs-wide-keys": { title: "Jobs, 200 slots, 256 keys", ...backlog({ ...WIDE, keys: 256 }) },
  "jobs-own-type": {
    title: "Jobs, 10 slots, a type for each process",
    ...backlog({ ...NARROW, typeOf: (index) => Jobs.make(`mail${index}`, { data: Schema.Int }) })
  },
  "job-removal": { title: "Removal of finished jobs", ...jobRemoval },
  "workflows": { title: "Workflows", ...awaitedOrders },
  "queued-workflows": { title: "Queued workflows", ...queuedOrders(Order) },
  "queued-workflows-keys": { title: "Queued workflows, 1,000 keys", ...queuedOrders(KeyedOrder) }
} satisfies Record<string, Load>

export type LoadId = keyof typeof LOADS
