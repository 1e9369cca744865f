/** What a key costs a call, what a durable action costs it, and how a process bears that very many keys end at one moment. */
import { Effect, Schema } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import { printLoopStats, monitorLoop } from "./idle.ts"
import { bareCommit, behaviour, Counter, runCount, printHeader, measure, printRow, times, formatTimeRatio } from "./support.ts"

const KEYS = 100_000
const CASTS_PER_BATCH = 1_000

/** Longer than it takes to handle them all, so that they end while nothing else happens. */
const RETENTION_MILLIS = 60_000

class Keyed extends DgenServer.Service<Keyed>()("Keyed", {
  state: Schema.Int,
  messages: { Note: DgenServer.cast() },
  idempotencyRetention: RETENTION_MILLIS,
  maxIdempotencyKeys: KEYS
}) {}

class WithOutbox extends DgenServer.Service<WithOutbox>()("WithOutbox", {
  state: Schema.Int,
  messages: { Add: DgenServer.call({ success: Schema.Int }) },
  actions: { Record: DgenServer.durable({ payload: { count: Schema.Int } }) }
}) {}

const keyedBehaviour = Keyed.behaviour({
  init: Effect.succeed(0),
  handlers: { Note: (_, count) => DgenServer.noReply(count + 1) }
})

const outboxBehaviour = WithOutbox.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (_, count) => DgenServer.reply(count + 1, count + 1, [WithOutbox.action("Record", { count })])
  }
})

const expire = Effect.gen(function*() {
  const server = yield* Keyed.start(keyedBehaviour, { tuid: ["keys"], consumeK: CASTS_PER_BATCH })
  for (let pushed = 0; pushed < KEYS; pushed += CASTS_PER_BATCH) {
    const casts = Array.from({ length: CASTS_PER_BATCH }, (_, i) => ["Note", undefined, { idempotencyKey: `${pushed + i}` }] as const)
    yield* server.castAll(casts)
  }
  yield* Effect.repeat(Effect.delay(server.state, 100), { until: (count) => count === KEYS })
  const isExpired = Effect.map(server.result(`${KEYS - 1}`), ({ _tag }) => _tag === "Unknown")
  const expiry = yield* monitorLoop(Effect.repeat(Effect.delay(isExpired, 1_000), { until: (expired) => expired }))
  printLoopStats(`${KEYS} keys end (aim: 50 ms at the most)`, expiry)
})

export const keys = Effect.gen(function*() {
  printHeader("Keys and durable actions")
  const bare = bareCommit()
  const count = runCount(bare.millis)
  const server = yield* Counter.start(behaviour, { tuid: ["with keys"] })
  const add = server.call("Add", { by: 1 })
  yield* times(200, add)
  let key = 0
  const keyed = Effect.suspend(() => server.call("Add", { by: 1 }, { idempotencyKey: `${key++}` }))
  yield* times(200, keyed)
  const without = yield* measure(count, times(count, add))
  printRow("call without a key", without, formatTimeRatio(bare, without))
  const withKey = yield* measure(count, times(count, keyed))
  printRow("call with a key (aim: 1.3 of the one without)", withKey, `${(withKey.millis / without.millis).toFixed(2)} x one`)
  const done = { count: 0 }
  yield* Effect.scoped(Effect.gen(function*() {
    const outboxServer = yield* WithOutbox.start(outboxBehaviour, { tuid: ["outbox"] }).pipe(
      Effect.provide(WithOutbox.layerActions({ Record: () => Effect.sync(() => void done.count++) }))
    )
    yield* times(100, outboxServer.call("Add"))
    const withAction = yield* measure(count, times(count, outboxServer.call("Add")))
    printRow("call that asks for a durable action", withAction, `${(withAction.millis / without.millis).toFixed(2)} x one`)
    const remaining = Effect.map(Tenant.transact(Admin.durableActions.counts(WithOutbox)), ({ pending, running }) => pending + running)
    const before = done.count
    const drained = yield* measure(1, Effect.repeat(Effect.delay(remaining, 50), { until: (count) => count === 0 }))
    const millisPerAction = drained.millis / Math.max(1, done.count - before)
    const perAction = { millis: millisPerAction, cpuMillis: NaN, flushMillis: NaN, perFlush: NaN }
    printRow("each of those of one server that wait, when nobody calls", perAction, formatTimeRatio(bare, perAction))
  }))
  yield* expire
})
