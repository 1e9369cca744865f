/** Measures call latency and throughput for one and many callers, and for several batch sizes. */
import { Effect, Fiber } from "effect"
import {
  awaitNotes,
  bareCommit,
  behaviour,
  concurrently,
  Counter,
  formatRateRatio,
  formatTimeRatio,
  measure,
  printHeader,
  printRow,
  runCount,
  times
} from "./support.ts"

const CALLERS = 64
const CASTS_PER_BATCH = 1_000

const measureCallers = (count: number, call: (caller: number) => Effect.Effect<unknown, unknown>) =>
  measure(
    CALLERS * Math.ceil(count / CALLERS),
    concurrently(Array.from({ length: CALLERS }, (_, i) => times(Math.ceil(count / CALLERS), call(i))))
  )

/** Measures the latency of sequential calls and the gain from concurrent callers on one server. */
export const calls = Effect.gen(function*() {
  printHeader("Calls")
  const bare = bareCommit()
  const count = runCount(bare.millis)
  const server = yield* Counter.start(behaviour, { tuid: ["calls"] })
  const add = server.call("Add", { by: 1 })
  yield* times(200, add)
  const sequential = yield* measure(count, times(count, add))
  printRow("durable call, sequential (target: 1.3)", sequential, formatTimeRatio(bare, sequential))
  const read = yield* measure(count, times(count, server.call("Value")))
  printRow("read-only call", read, formatTimeRatio(bare, read))
  const concurrent = yield* measureCallers(4 * count, () => add)
  printRow(
    `durable call, ${CALLERS} callers (target: 8)`,
    concurrent,
    `${(sequential.millis / concurrent.millis).toFixed(2)} x seq.`
  )
})

/** Measures messages per second. */
export const throughput = Effect.gen(function*() {
  printHeader("Throughput, relative to sequential bare commits")
  const bare = bareCommit()
  const count = 2 * runCount(bare.millis)
  for (const consumeK of [1, 10, 100, 1_000]) {
    const server = yield* Counter.start(behaviour, { tuid: ["throughput", consumeK], consumeK })
    const called = yield* measureCallers(count, () => server.call("Add", { by: 1 }))
    const target = consumeK === 100 ? " (target: 4)" : ""
    printRow(`consumeK ${consumeK}: ${CALLERS} callers on one server${target}`, called, formatRateRatio(bare, called))
  }
  for (const consumeK of [1, 10, 100, 1_000]) {
    const tuid = ["drained", consumeK]
    const casts = Math.max(CASTS_PER_BATCH, Math.min(20_000, count * Math.min(10, consumeK)))
    const idle = yield* Counter.start(behaviour, { tuid, consume: false })
    for (let pushed = 0; pushed < casts; pushed += CASTS_PER_BATCH) {
      yield* idle.castAll(Array.from({ length: CASTS_PER_BATCH }, () => ["Note", { by: 1 }] as const))
    }
    const total = Math.ceil(casts / CASTS_PER_BATCH) * CASTS_PER_BATCH
    const drained = yield* measure(
      total,
      Effect.scoped(Effect.gen(function*() {
        const allHandled = yield* Effect.forkChild(awaitNotes(total), { startImmediately: true })
        const server = yield* Counter.start(behaviour, { tuid, consumeK })
        yield* Fiber.join(allHandled)
        yield* server.stop()
      }))
    )
    const target = consumeK === 1_000 ? " (target: 10)" : ""
    printRow(`consumeK ${consumeK}: casts drained${target}`, drained, formatRateRatio(bare, drained))
  }
  const servers = yield* Effect.forEach(
    Array.from({ length: CALLERS }, (_, i) => i),
    (i) => Counter.start(behaviour, { tuid: ["wide", i] })
  )
  const wide = yield* measureCallers(count, (i) => servers[i]!.call("Add", { by: 1 }))
  printRow(`${CALLERS} callers on ${CALLERS} servers (target: 5)`, wide, formatRateRatio(bare, wide))
})
