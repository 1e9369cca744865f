/** Signals store no row on PostgreSQL, so their waiters compare read versions (rule G5). */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Layer, Scope } from "effect"
import { PostgresBackend, Tenant } from "effect-dgen"
import { PLUS_ONE } from "../../../src/internal/base/encoding/counters.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { transact } from "../../../src/internal/store/transaction/retries/retryLoop.ts"
import { SharedWatch } from "../../../src/internal/store/watches/sharedWatch.ts"
import { sendSignal } from "../../../src/internal/store/watches/watch.ts"
import { client, tenantLayer } from "../../store/userTransaction/userClient.ts"
import { bytes } from "../../support/driver.ts"
import { freshSchema, run } from "./support.ts"

/** A waiter, and a sender whose signals reach it only through the store, as those of another process do. */
const setUp = Effect.gen(function*() {
  const schema = freshSchema()
  const start = Effect.flatMap(
    Layer.build(Layer.fresh(tenantLayer(schema))),
    (all) => Effect.provide(CurrentTenant, all)
  )
  const [waiter, other] = [yield* start, yield* start]
  const notifier = { ...other.backend.notifier, notify: () => {} }
  const sender = { ...other, backend: { ...other.backend, notifier } }
  const keyOf = (name: string) => Uint8Array.of(...waiter.prefix, ...bytes(name))
  const watch = new SharedWatch(waiter, yield* Scope.Scope, keyOf("signal"), [keyOf("counter")])
  return {
    schema,
    watch,
    observe: Effect.suspend(() => transact(waiter, withAttempt(watch.beginRead()))),
    send: (name: string) => transact(sender, withAttempt((tx) => Effect.sync(() => sendSignal(tx, keyOf(name))))),
    count: withAttempt((tx) => Effect.sync(() => tx.add(keyOf("counter"), PLUS_ONE))),
    forgetCommits: run(`UPDATE ${schema}.conflict_log SET committed_at = committed_at - interval '1 minute'`)
  }
})

describe("signals on PostgreSQL", () => {
  it.live("a signal wakes a waiter of another process, and stores no row", () =>
    Effect.gen(function*() {
      const { observe, schema, send, watch } = yield* setUp
      const waiting = yield* Effect.forkChild(watch.awaitChange(yield* observe), { startImmediately: true })
      yield* send("signal")
      yield* Fiber.join(waiting)
      assert.isEmpty(yield* run(`SELECT FROM ${schema}.data WHERE position('signal'::bytea IN key) > 0`))
    }))

  it.live.each(["its own", "a caller-managed"])(
    "a process wakes another by adding to a counter in %s transaction",
    (kind) =>
      Effect.gen(function*() {
        const { count, observe, schema, watch } = yield* setUp
        const sender = yield* Layer.build(Layer.fresh(tenantLayer(schema)))
        const { pg, run } = yield* client
        const managed = Effect.all([run("BEGIN"), PostgresBackend.transactWith(pg, count), run("COMMIT")], {
          discard: true
        })
        const observed = yield* observe
        const waiting = yield* Effect.forkChild(watch.awaitChange(observed), { startImmediately: true })
        yield* Effect.provide(kind === "its own" ? Tenant.transact(count) : managed, sender)
        yield* Fiber.join(waiting)
        assert.isFalse(yield* watch.isUnchanged(observed))
      })
  )

  it.live.each([0, 300])(
    "a signal between a read and its wait is not lost after %d further commits",
    (count) =>
      Effect.gen(function*() {
        const { forgetCommits, observe, send, watch } = yield* setUp
        // The first round has to poll the conflict log. The second finds the commits that notifications have reported.
        for (let round = 0; round < 2; round++) {
          const observed = yield* observe
          yield* send("signal")
          yield* Effect.replicateEffect(send("other"), count)
          if (count > 0) yield* Effect.andThen(forgetCommits, send("other"))
          assert.isFalse(yield* watch.isUnchanged(observed))
          yield* watch.awaitChange(observed)
        }
      })
  )

  it.live("other commits leave a signal unchanged, and a waiter whose read is too old to tell is woken", () =>
    Effect.gen(function*() {
      const { forgetCommits, observe, send, watch } = yield* setUp
      yield* send("signal")
      const observed = yield* observe
      const waiting = yield* Effect.forkChild(watch.awaitChange(observed), { startImmediately: true })
      yield* send("other")
      assert.isTrue(yield* watch.isUnchanged(observed))
      yield* Effect.andThen(forgetCommits, send("other"))
      assert.isFalse(yield* watch.isUnchanged(observed))
      yield* Fiber.join(waiting)
    }))
})
