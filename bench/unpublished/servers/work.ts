/** Measures the CPU cost of calls, casts and jobs on the memory backend, which has no disk waits. */
import { Effect, Fiber, Layer, Schema } from "effect"
import { Jobs, MemoryBackend, Tenant, Transaction } from "effect-dgen"
import {
  awaitNotes,
  behaviour,
  concurrently,
  Counter,
  measure,
  type Measured,
  options,
  printHeader,
  printRow,
  times
} from "./support.ts"

const RUNS = 4_096
const CALLERS = 64
const WORKERS = 16

/** Number of rounds. The fastest is reported, because early rounds include JIT compilation. */
const ROUNDS = 7

const Work = Jobs.make("work", { data: Schema.Struct({ n: Schema.Number, text: Schema.String }) })
const text = "x".repeat(200)

let added = 0
const addJob = Effect.suspend(() => Tenant.transact(Work.add(++added, { n: added, text })))

const splitAcross = <A, E, R>(fibers: number, effect: Effect.Effect<A, E, R>) =>
  concurrently(Array.from({ length: fibers }, () => times(RUNS / fibers, effect)))

const startCounter = (consumeK: number) => Counter.start(behaviour, { tuid: ["work"], consumeK })

/** Scenarios. Each performs its setup and returns a round of `RUNS` operations. */
const parts = {
  transaction: Effect.succeed(
    times(RUNS, Tenant.transact(Effect.andThen(Transaction.get(["key"]), Transaction.set(["key"], Uint8Array.of(1)))))
  ),
  "inline call": Effect.map(
    startCounter(1),
    (server) => times(RUNS, Effect.suspend(() => server.call("Add", { by: 1 })))
  ),
  "queued call": Effect.map(
    startCounter(2),
    (server) => times(RUNS, Effect.suspend(() => server.call("Add", { by: 1 })))
  ),
  "batched call": Effect.map(
    startCounter(100),
    (server) => splitAcross(CALLERS, Effect.suspend(() => server.call("Add", { by: 1 })))
  ),
  "cast, sent and handled": Effect.map(startCounter(100), (server) =>
    Effect.flatMap(
      Effect.forkChild(awaitNotes(RUNS), { startImmediately: true }),
      (allHandled) =>
        Effect.andThen(
          splitAcross(CALLERS, Effect.suspend(() => server.cast("Note", { by: 1 }))),
          Fiber.join(allHandled)
        )
    )),
  "job, added": Effect.succeed(times(RUNS, addJob)),
  "job, end to end": Effect.as(
    Layer.build(Work.layerWorker(() => Effect.void, { concurrency: WORKERS })),
    Effect.andThen(
      splitAcross(WORKERS, addJob),
      Effect.repeat(Effect.delay(Tenant.transact(Work.counts), 1), {
        until: ({ pending, running }) => pending + running === 0
      })
    )
  )
}

const best = <E, R>(round: Effect.Effect<unknown, E, R>) =>
  Effect.map(
    Effect.replicateEffect(measure(RUNS, round), ROUNDS),
    (rounds) => rounds.reduce((a, b) => a.millis < b.millis ? a : b)
  )

export const work = Effect.gen(function*() {
  printHeader("CPU cost, relative to the first row")
  let first: Measured | undefined
  for (const [name, part] of Object.entries(parts)) {
    if (!name.includes(options.part ?? "")) continue
    const measured = yield* Effect.flatMap(part as typeof parts["job, end to end"], best).pipe(
      Effect.scoped,
      Effect.provide(Layer.provide(Tenant.layer(["work"]), MemoryBackend.layer))
    )
    first ??= measured
    printRow(name, measured, `${(measured.millis / first.millis).toFixed(1)} x`)
  }
})
