/** Checks that the cost of a message does not grow with data size, by comparing the largest size with the smallest. */
import { Effect, Fiber, HashMap, Layer, Schema, type Scope } from "effect"
import { DgenServer, Jobs, SqliteBackend, StateCodec, Tenant } from "effect-dgen"
import * as path from "node:path"
import * as Ranges from "../../../src/internal/base/encoding/tuple/ranges.ts"
import { CurrentAttempt } from "../../../src/internal/store/transaction/service.ts"
import { Simulation } from "../../../src/testing/index.ts"
import { makeActivationRound } from "./hosting.ts"
import { awaitNotes, behaviour, concurrently, Counter, folder, measure, options, times } from "./support.ts"

const ROUNDS = 3
const MESSAGES = 1_000
const BATCH_SIZE = 1_000
const CALLS = 10_000

const tuid = ["growing"]

/** A scenario. `make` sets up the given size and returns a round of `count` messages. */
interface GrowthCase {
  readonly sizes: readonly [smallest: number, largest: number]
  readonly count: number
  readonly make: (
    size: number
  ) => Effect.Effect<Effect.Effect<unknown, unknown, Tenant.Tenant>, unknown, Tenant.Tenant | Scope.Scope>
}

const withBacklog: GrowthCase["make"] = Effect.fnUntraced(function*(size) {
  const idle = yield* Counter.start(behaviour, { tuid, consume: false })
  const push = idle.castAll(Array.from({ length: BATCH_SIZE }, () => ["Note", { by: 1 }] as const))
  yield* times(size / BATCH_SIZE, push)
  return Effect.scoped(Effect.gen(function*() {
    yield* push
    const allHandled = yield* Effect.forkChild(awaitNotes(MESSAGES), { startImmediately: true })
    yield* Counter.start(behaviour, { tuid })
    yield* Fiber.join(allHandled)
  }))
})

const Item = Schema.Struct({ id: Schema.String, count: Schema.Int })
type Item = typeof Item.Type

class Inventory extends DgenServer.Service<Inventory>()("Inventory", {
  state: Schema.Struct({
    count: Schema.Int,
    list: Schema.Array(Item),
    map: StateCodec.components(Schema.HashMap(Schema.String, Item))
  }),
  messages: {
    FillList: DgenServer.call({ payload: Schema.Array(Item) }),
    FillMap: DgenServer.call({ payload: Schema.Array(Item) }),
    TouchList: DgenServer.call(),
    CopyList: DgenServer.call(),
    TouchMap: DgenServer.call(),
    Count: DgenServer.call()
  }
}) {}

const incrementItem = ({ count, id }: Item): Item => ({ id, count: count + 1 })

const incrementFirst = (list: ReadonlyArray<Item>) => list.with(0, incrementItem(list[0]!))

const inventory = Inventory.behaviour({
  init: Effect.succeed({ count: 0, list: [], map: HashMap.empty() }),
  handlers: {
    FillList: (more, state) => DgenServer.reply(undefined, { ...state, list: state.list.concat(more) }),
    FillMap: (more, state) =>
      DgenServer.reply(undefined, { ...state, map: HashMap.setMany(state.map, more.map((item) => [item.id, item])) }),
    TouchList: (_, state) => DgenServer.reply(undefined, { ...state, list: incrementFirst(state.list) }),
    // Isolates the handler's own cost in `TouchList`: it makes the same copy, but does not store it.
    CopyList: (_, state) =>
      DgenServer.reply(undefined, { ...state, count: state.count + incrementFirst(state.list)[0]!.count }),
    TouchMap: (_, state) =>
      DgenServer.reply(undefined, { ...state, map: HashMap.modify(state.map, "0", incrementItem) }),
    Count: (_, state) => DgenServer.reply(undefined, { ...state, count: state.count + 1 })
  }
})

const items = (fill: "FillList" | "FillMap", change: "TouchList" | "CopyList" | "TouchMap" | "Count"): GrowthCase => ({
  sizes: [10, 100_000],
  count: MESSAGES,
  make: Effect.fnUntraced(function*(size) {
    const server = yield* Inventory.start(inventory, { tuid })
    const length = Math.min(size, BATCH_SIZE)
    for (let from = 0; from < size; from += length) {
      yield* server.call(fill, Array.from({ length }, (_, i) => ({ id: `${from + i}`, count: 0 })))
    }
    return times(MESSAGES, server.call(change))
  })
})

/** Builds a case with `size` concurrent callers. `consumeK` is the maximum number of messages per batch. */
const withConcurrentCalls = (consumeK: number): GrowthCase["make"] => (size) =>
  Effect.map(
    Counter.start(behaviour, { tuid, consumeK }),
    (server) =>
      concurrently(
        Array.from({ length: size }, () => times(CALLS / size, server.call("Add", { by: 1 }, { timeout: "1 minute" })))
      )
  )

const growthCases: Readonly<Record<string, GrowthCase>> = {
  "queued messages": { sizes: [1_000, Number(options.messages)], count: MESSAGES, make: withBacklog },
  "servers": {
    // `options.existing` is the number of servers that already exist.
    sizes: [MESSAGES, Number(options.existing)],
    count: MESSAGES,
    make: (size) => makeActivationRound(size, MESSAGES)
  },
  "items in an array": items("FillList", "TouchList"),
  "items in an array, handler only": items("FillList", "CopyList"),
  "items in an unchanged array": items("FillList", "Count"),
  "items in a HashMap": items("FillMap", "TouchMap"),
  "concurrent calls, inline": { sizes: [100, CALLS], count: CALLS, make: withConcurrentCalls(1) },
  "concurrent calls, queued": { sizes: [100, CALLS], count: CALLS, make: withConcurrentCalls(100) },
  // Both sizes exceed one batch, because calls that fit in one batch are consumed before they reach the file.
  "concurrent calls, several batches": { sizes: [1_000, CALLS], count: CALLS, make: withConcurrentCalls(100) }
}

/** Returns the time per message in the fastest round. Each size uses a new database file. */
const bestMillis = (name: string, { count, make }: GrowthCase, size: number) =>
  Effect.flatMap(make(size), (round) => Effect.replicateEffect(measure(count, round), ROUNDS)).pipe(
    Effect.map((rounds) => Math.min(...rounds.map(({ millis }) => millis))),
    Effect.scoped,
    Effect.provide(
      Layer.provide(
        Tenant.layer(["growth"]),
        SqliteBackend.layer({ filename: path.join(folder, `${name} ${size}.db`) })
      )
    )
  )

const printLine = (name: string, ...columns: ReadonlyArray<string>) =>
  console.log(name.padEnd(56) + columns.map((column) => column.padStart(14)).join(""))

const printRatio = (name: string, smallest: number, largest: number) =>
  printLine(name, smallest.toPrecision(5), largest.toPrecision(5), `${(largest / smallest).toFixed(2)} x`)

// --- A simulated day ---

const HOURS = 24
const VISITS_PER_HOUR = 600

/**
 * Number of visitors. The data of each visit is deleted before the same visitor returns.
 */
const VISITORS = 2 * VISITS_PER_HOUR

/** Baseline hour. By then, data with a retention of one hour has started to expire. */
const FIRST_HOUR = 3

const Mails = Jobs.make("mails", { data: Schema.Int, retention: "1 hour" })

class Visit extends DgenServer.Service<Visit>()("Visit", {
  state: Schema.Int,
  hosted: true,
  idempotencyRetention: "1 hour",
  messages: { Arrive: DgenServer.call({ payload: Schema.Int }), Leave: DgenServer.cast() }
}) {}

const visit = Visit.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Arrive: (n) =>
      Effect.as(
        Effect.andThen(Mails.add(n, n), Visit.castLaterSelfTx("Leave", undefined, { delay: "10 minutes" })),
        DgenServer.reply(undefined, n)
      ),
    Leave: () => DgenServer.noReply(DgenServer.terminate)
  }
})

const rows = Tenant.transact(
  Effect.flatMap(CurrentAttempt, (tx) => tx.getRange(tx.prefix, Ranges.endOf(tx.prefix)))
)

/** Simulates a day. Each visit is one incarnation of a server: an idempotent call, a job, a timer and a termination. */
const day = Effect.gen(function*() {
  yield* Layer.build(Layer.merge(Visit.layerHost(visit), Mails.layerWorker(() => Effect.void)))
  let visits = 0
  const nextVisit = Effect.suspend(() =>
    Effect.flatMap(
      Visit.client({ tuid: [++visits % VISITORS] }),
      (client) => client.call("Arrive", visits, { idempotencyKey: `${visits}` })
    )
  )
  const hours: Array<Record<string, number>> = []
  while (hours.length < HOURS) {
    const { millis } = yield* measure(
      VISITS_PER_HOUR,
      times(VISITS_PER_HOUR, Effect.delay(nextVisit, 3_600_000 / VISITS_PER_HOUR))
    )
    globalThis.gc?.()
    hours.push({
      "ms per visit": millis,
      "MB of heap": process.memoryUsage().heapUsed / 1e6,
      rows: (yield* rows).length
    })
  }
  for (const [name, first] of Object.entries(hours[FIRST_HOUR - 1]!)) {
    printRatio(`a simulated day, hours ${FIRST_HOUR} and ${HOURS}: ${name}`, first, hours.at(-1)![name]!)
  }
}).pipe(Effect.scoped, Effect.provide(Tenant.layer(["day"])))

export const growth = Effect.gen(function*() {
  console.log()
  printLine("Growth, in ms per message", "smallest", "largest", "ratio")
  for (const [name, growthCase] of Object.entries(growthCases)) {
    if (!name.includes(options.part ?? "")) continue
    const [smallest, largest] = growthCase.sizes
    // Run the largest size first, so that JIT warm-up does not inflate the cost of the smallest.
    const largestMillis = yield* bestMillis(name, growthCase, largest)
    printRatio(`${name}, ${smallest} and ${largest}`, yield* bestMillis(name, growthCase, smallest), largestMillis)
  }
  if ("day".includes(options.part ?? "")) yield* Simulation.run({ seed: 1 }, () => day)
})
