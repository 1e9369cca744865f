/** Checks that building and closing workers leaks nothing that grows with the number of workers. */
import { assert, describe } from "@effect/vitest"
import { Context, Deferred, Effect, Layer, Logger, Option, Schema } from "effect"
import { Backend, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { idle } from "../support/idle.ts"
import { itVirtual } from "../support/itVirtual.ts"
import { until } from "../support/until.ts"
import { countingBackend, countingFibers, type OpenResources, retainedBytes } from "../system/leaks/measure.ts"

const { transact } = Tenant
const Data = Schema.Struct({ n: Schema.Number })
const BUILDS = 200

/** Number of job types used for warm-up. It is enough to fill the bounded per-type caches. */
const TYPES_WARM = 300
const TYPES = 500

/**
 * Maximum number of measurements. The heap also grows for other reasons, such as compiled code, but a per-type leak
 * shows in every round.
 */
const ROUNDS = 3

/**
 * Maximum heap growth per job type, in bytes. The type's counters stay in the memory store. One leaked fiber would take
 * several times as much.
 */
const TYPE_LIMIT_BYTES = 4_000

const Work = Jobs.make("work", { data: Data })

/** Builds a worker layer, runs one job, waits for the job through a subscription, and closes the layer. */
const runWorkerOnce = Effect.fnUntraced(
  function*(makeLayer: (run: () => Effect.Effect<void>) => Layer.Layer<never, any, any>) {
    const done = yield* Deferred.make<void>()
    yield* Effect.gen(function*() {
      yield* transact(Work.add("one", { n: 1 }, { ifExists: "resubmit" }))
      yield* Deferred.await(done)
      const subscription = yield* Work.subscribe("one")
      yield* Jobs.wait(subscription, { state: "finished" })
    }).pipe(Effect.scoped, Effect.provide(makeLayer(() => Effect.asVoid(Deferred.succeed(done, undefined)))))
  }
)

const layers: { readonly [name: string]: (run: () => Effect.Effect<void>) => Layer.Layer<never, any, any> } = {
  "that share a definition": (run) => Work.layerWorker(run),
  "that each have their own definition": (run) => Jobs.make("work", { data: Data, retention: "1 day" }).layerWorker(run)
}

describe("closed workers", () => {
  for (const [name, makeLayer] of Object.entries(layers)) {
    itVirtual(`${BUILDS} closed workers ${name} leave no more fibers, watches or listeners than one worker`, () => {
      const open: OpenResources = { fibers: 0, watches: 0, listeners: 0 }
      const backend = Layer.effect(
        Backend.Backend,
        Effect.map(
          Layer.build(MemoryBackend.layer),
          (context) => countingBackend(open, Context.get(context, Backend.Backend))
        )
      )
      return Effect.gen(function*() {
        yield* runWorkerOnce(makeLayer)
        yield* idle
        const before = { ...open }
        yield* Effect.replicateEffect(runWorkerOnce(makeLayer), BUILDS, { discard: true })
        yield* idle
        assert.isAtMost(open.fibers - before.fibers, 3)
        assert.isAtMost(open.watches - before.watches, 3)
        assert.isAtMost(open.listeners - before.listeners, 3)
      }).pipe(
        Effect.provide(Tenant.layer(["leaks"]).pipe(Layer.provideMerge(backend))),
        Effect.provide(Logger.layer([])),
        countingFibers(open),
        Effect.andThen(Effect.sync(() => assert.deepStrictEqual(open, { fibers: 0, watches: 0, listeners: 0 })))
      ) as Effect.Effect<void, any>
    })
  }
})

describe("job types that are used once", () => {
  const uses: {
    readonly [name: string]: (type: Jobs.JobType<{ readonly n: number }>) => Effect.Effect<unknown, any, any>
  } = {
    "accept": (type) => Effect.flatMap(type.accept(), (job) => transact(type.finish(Option.getOrThrow(job)))),
    "a worker and a subscription": (type) =>
      Effect.scoped(Effect.gen(function*() {
        const subscription = yield* type.subscribe("one")
        yield* Layer.build(type.layerWorker(() => Effect.void))
        yield* Jobs.wait(subscription, { state: "finished" })
      })),
    "a subscription that ends before its scope": (type) => Effect.flatMap(type.subscribe("one"), Jobs.unsubscribe)
  }
  for (const [name, use] of Object.entries(uses)) {
    itVirtual(`a job type used once by ${name} leaks no fiber, watch or listener, and little memory`, () => {
      const open: OpenResources = { fibers: 0, watches: 0, listeners: 0 }
      const backend = Layer.effect(
        Backend.Backend,
        Effect.map(
          Layer.build(MemoryBackend.layer),
          (context) => countingBackend(open, Context.get(context, Backend.Backend))
        )
      )
      const useType = (n: number) =>
        Effect.gen(function*() {
          const type = Jobs.make(`type ${n}`, { data: Data })
          yield* transact(type.add("one", { n }))
          yield* use(type)
          yield* transact(type.remove("one"))
        })
      const useTypes = (from: number, to: number) =>
        Effect.forEach(Array.from({ length: to - from }, (_, i) => from + i), useType, { discard: true })
      // The maintenance loops of an unused type stop only after their next poll.
      const untilFibersAtMost = (limit: number) => until(Effect.sync(() => open.fibers), (fibers) => fibers <= limit)
      return Effect.gen(function*() {
        yield* useTypes(0, TYPES_WARM)
        yield* untilFibersAtMost(9)
        const before = { ...open }
        const bytes: Array<number> = []
        for (let round = 0; round < ROUNDS && (bytes.at(-1) ?? Infinity) >= TYPE_LIMIT_BYTES; round++) {
          const bytesBefore = yield* retainedBytes
          const from = TYPES_WARM + round * TYPES
          yield* useTypes(from, from + TYPES)
          yield* untilFibersAtMost(before.fibers + 1)
          yield* until(
            Effect.succeed(open),
            (now) => now.watches <= before.watches + 1 && now.listeners <= before.listeners + 1
          )
          assert.isAtMost(open.watches - before.watches, 1)
          assert.isAtMost(open.listeners - before.listeners, 1)
          bytes.push(((yield* retainedBytes) - bytesBefore) / TYPES)
        }
        assert.isBelow(Math.min(...bytes), TYPE_LIMIT_BYTES, `bytes per job type in each round: ${bytes}`)
      }).pipe(
        Effect.scoped,
        Effect.provide(Tenant.layer(["leaks"]).pipe(Layer.provideMerge(backend))),
        Effect.provide(Logger.layer([])),
        countingFibers(open)
      ) as Effect.Effect<void, any>
    })
  }
})
