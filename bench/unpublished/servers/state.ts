/**
 * Measures the cost of a call by state size. A state stored as one term is compared with bare commits of the same size.
 * A list is measured at several lengths, with one item changed per call.
 */
import { Effect, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import { bareCommits, formatTimeRatio, measure, printHeader, printRow, runCount, times } from "./support.ts"

class Blob extends DgenServer.Service<Blob>()("Blob", {
  state: Schema.Tuple([Schema.Int, Schema.String]),
  messages: { Touch: DgenServer.call({ success: Schema.Int }) }
}) {}

const blobBehaviour = (bytes: number) =>
  Blob.behaviour({
    init: Effect.succeed([0, "x".repeat(bytes)] as const),
    handlers: { Touch: (_, [count, text]) => DgenServer.reply(count, [count + 1, text]) }
  })

const Item = Schema.Struct({ id: Schema.String, count: Schema.Int })

class Inventory extends DgenServer.Service<Inventory>()("Inventory", {
  state: Schema.Struct({ items: Schema.Array(Item) }),
  messages: { Touch: DgenServer.call({ success: Schema.Int }) }
}) {}

const inventoryBehaviour = (length: number) =>
  Inventory.behaviour({
    init: Effect.succeed({ items: Array.from({ length }, (_, i) => ({ id: `item ${i}`, count: 0 })) }),
    handlers: {
      Touch: (_, { items }) => {
        const first = items[0]!
        return DgenServer.reply(first.count, { items: items.with(0, { ...first, count: first.count + 1 }) })
      }
    }
  })

/** Measures calls that change one item of a list. */
const lists = Effect.gen(function*() {
  printHeader("List state, one item changed per call")
  const bare = bareCommits(runCount(bareCommits(200).millis))
  printRow("bare SQLite commit", bare, "")
  for (const length of [10, 100, 1_000, 10_000]) {
    const server = yield* Inventory.start(inventoryBehaviour(length), { tuid: ["inventory", length] })
    const touch = server.call("Touch")
    yield* times(100, touch)
    const count = runCount(bare.millis)
    const touched = yield* measure(count, times(count, touch))
    printRow(`${length} items: durable call`, touched, formatTimeRatio(bare, touched))
  }
})

/** Measures calls that rewrite a whole state, and then runs the list benchmark. */
export const states = Effect.gen(function*() {
  printHeader("State stored as one term")
  for (const bytes of [1_000, 10_000, 100_000]) {
    const count = runCount(bareCommits(200, bytes).millis)
    const bare = bareCommits(count, bytes)
    printRow(`${bytes / 1_000} kB: bare SQLite commit`, bare, "")
    const server = yield* Blob.start(blobBehaviour(bytes), { tuid: ["blob", bytes] })
    const touch = server.call("Touch")
    yield* times(100, touch)
    const touched = yield* measure(count, times(count, touch))
    printRow(`${bytes / 1_000} kB: durable call`, touched, formatTimeRatio(bare, touched))
  }
  yield* lists
})
