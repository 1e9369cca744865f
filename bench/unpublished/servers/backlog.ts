/** Checks that the cost of a message does not grow with the length of the queue. */
import { Effect, Fiber } from "effect"
import {
  awaitNotes,
  bareCommit,
  behaviour,
  Counter,
  formatTimeRatio,
  measure,
  options,
  printHeader,
  printRow,
  times
} from "./support.ts"

const MESSAGES = 300
const CASTS_PER_BATCH = 1_000

/** Measures priority calls, casts and consumer turns for several queue lengths. */
export const backlog = Effect.gen(function*() {
  printHeader("Cost by queue length (must not grow)")
  const bare = bareCommit()
  const sizes = [0, 1_000, 100_000, ...(options.backlog === undefined ? [] : [Number(options.backlog)])]
  for (const size of sizes) {
    const tuid = ["backlog", size]
    const idle = yield* Counter.start(behaviour, { tuid, consume: false })
    for (let pushed = 0; pushed < size; pushed += CASTS_PER_BATCH) {
      yield* idle.castAll(Array.from({ length: CASTS_PER_BATCH }, () => ["Note", { by: 1 }] as const))
    }
    const called = yield* measure(MESSAGES, times(MESSAGES, idle.priorityCall("Add", { by: 1 })))
    printRow(`${size} queued: priority call`, called, formatTimeRatio(bare, called))
    const cast = yield* measure(MESSAGES, times(MESSAGES, idle.cast("Note", { by: 1 })))
    printRow(`${size} queued: cast`, cast, formatTimeRatio(bare, cast))
    const consumed = yield* measure(
      MESSAGES,
      Effect.scoped(Effect.gen(function*() {
        const allHandled = yield* Effect.forkChild(awaitNotes(MESSAGES), { startImmediately: true })
        const server = yield* Counter.start(behaviour, { tuid })
        yield* Fiber.join(allHandled)
        yield* server.stop()
      }))
    )
    printRow(`${size} queued: consume a message`, consumed, formatTimeRatio(bare, consumed))
  }
})
