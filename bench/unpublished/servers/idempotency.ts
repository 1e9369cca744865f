/**
 * Measures the overhead of idempotency keys and durable actions, and event loop delay when many keys expire together.
 */
import { Effect, Schema } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import { monitorLoop, printLoopStats } from "./idle.ts"
import {
  bareCommit,
  behaviour,
  Counter,
  formatTimeRatio,
  measure,
  printHeader,
  printRow,
  runCount,
  times
} from "./support.ts"

const KEYS = 100_000
const CASTS_PER_BATCH = 1_000

/** Retention of the keys. It exceeds the time to handle all messages, so the keys expire while the process is idle. */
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
    const casts = Array.from(
      { length: CASTS_PER_BATCH },
      (_, i) => ["Note", undefined, { idempotencyKey: `${pushed + i}` }] as const
    )
    yield* server.castAll(casts)
  }
  yield* Effect.repeat(Effect.delay(server.state, 100), { until: (count) => count === KEYS })
  const isExpired = Effect.map(server.result(`${KEYS - 1}`), ({ _tag }) => _tag === "Unknown")
  const expiry = yield* monitorLoop(Effect.repeat(Effect.delay(isExpired, 1_000), { until: (expired) => expired }))
  printLoopStats(`${KEYS} keys expire (target: at most 50 ms)`, expiry)
})

export const keys = Effect.gen(function*() {
  printHeader("Idempotency keys and durable actions")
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
  printRow("call with a key (target: 1.3)", withKey, `${(withKey.millis / without.millis).toFixed(2)} x plain`)
  const done = { count: 0 }
  yield* Effect.scoped(Effect.gen(function*() {
    const outboxServer = yield* WithOutbox.start(outboxBehaviour, { tuid: ["outbox"] }).pipe(
      Effect.provide(WithOutbox.layerActions({ Record: () => Effect.sync(() => void done.count++) }))
    )
    yield* times(100, outboxServer.call("Add"))
    const withAction = yield* measure(count, times(count, outboxServer.call("Add")))
    printRow(
      "call that requests a durable action",
      withAction,
      `${(withAction.millis / without.millis).toFixed(2)} x plain`
    )
    const remaining = Effect.map(
      Tenant.transact(Admin.durableActions.counts(WithOutbox)),
      ({ pending, running }) => pending + running
    )
    const before = done.count
    const drained = yield* measure(1, Effect.repeat(Effect.delay(remaining, 50), { until: (count) => count === 0 }))
    const millisPerAction = drained.millis / Math.max(1, done.count - before)
    const perAction = { millis: millisPerAction, cpuMillis: NaN, flushMillis: NaN, perFlush: NaN }
    printRow("draining one server's outbox, per action", perAction, formatTimeRatio(bare, perAction))
  }))
  yield* expire
})
