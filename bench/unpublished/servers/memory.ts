/** Measures the memory that remains after a server stops, and the memory that a server retains after many messages. */
import { Effect, Fiber } from "effect"
import { awaitNotes, behaviour, Counter, measure, printHeader, printRow, times } from "./support.ts"

const SERVERS = 10_000
const WARM_SERVERS = 2_000

/** Number of warm-up messages. Heap use after them is the baseline. */
const WARM_MESSAGES = 10_000
const MESSAGES = 1_000_000

/** Number of messages that are sent in one transaction and consumed in another. */
const BATCH = 500

export const memory = Effect.gen(function*() {
  printHeader("Memory")
  const heapAfterGc = Effect.promise(async () => {
    for (let i = 0; i < 3; i++) {
      globalThis.gc?.()
      await new Promise((resolve) => setImmediate(resolve))
    }
    return process.memoryUsage().heapUsed
  })
  const visit = (i: number) =>
    Effect.scoped(
      Effect.flatMap(Counter.start(behaviour, { tuid: ["many", i] }), (server) => server.call("Add", { by: 1 }))
    )
  const visits = (from: number, count: number) =>
    Effect.forEach(Array.from({ length: count }, (_, i) => from + i), visit, { concurrency: 32, discard: true })
  yield* visits(-WARM_SERVERS, WARM_SERVERS)
  const before = yield* heapAfterGc
  const measured = yield* measure(SERVERS, visits(0, SERVERS))
  const after = yield* heapAfterGc
  const bytes = globalThis.gc === undefined ? "--expose-gc" : `${((after - before) / SERVERS).toFixed(0)} B each`
  printRow(`${SERVERS} servers: start, one call, stop`, measured, bytes)

  const server = yield* Counter.start(behaviour, { tuid: ["busy"], consumeK: BATCH })
  const notes = Array.from({ length: BATCH }, () => ["Note", { by: 1 }] as const)
  const batch = Effect.flatMap(
    Effect.forkChild(awaitNotes(BATCH), { startImmediately: true }),
    (allHandled) => Effect.andThen(server.castAll(notes), Fiber.join(allHandled))
  )
  yield* times(WARM_MESSAGES / BATCH, batch)
  const warm = yield* heapAfterGc
  const many = yield* measure(MESSAGES, times(MESSAGES / BATCH, batch))
  const retained = yield* heapAfterGc
  printRow(`${MESSAGES} messages on one server`, many, formatGrowth(warm, retained))
})

/** Formats the heap growth. The measurement requires `--expose-gc`. */
const formatGrowth = (before: number, after: number): string =>
  globalThis.gc === undefined ? "--expose-gc" : `${((after - before) / 1_024).toFixed(0)} kB more`
