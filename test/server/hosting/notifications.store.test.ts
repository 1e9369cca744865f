/** Tests how messages and replies travel between processes, and how work moves from one host to another. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Exit, Fiber, Layer, Schema, Scope } from "effect"
import { type Backend, DgenServer, Tuple } from "effect-dgen"
import { NotificationLog } from "../../../src/internal/queue/notificationLog.ts"
import { ReadyMarkers } from "../../../src/internal/queue/readyIndex.ts"
import { Membership } from "../../../src/internal/server/hosting/membership.ts"
import { Replies } from "../../../src/internal/store/keys/processTables.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { untilTrue } from "../../support/until.ts"
import {
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  rowsUnder,
  scan,
  serverKeys,
  touches,
  until
} from "../support.ts"

class Meter extends DgenServer.Service<Meter>()("Meter", {
  hosted: true,
  state: Schema.Int,
  messages: {
    Add: DgenServer.call({ success: Schema.Int }),
    Pad: DgenServer.call({ payload: Schema.Int, success: Schema.String }),
    Work: DgenServer.cast(),
    /** Sends itself again, so that the server's queue is never empty. */
    Repeat: DgenServer.cast()
  },
  actions: { Report: Schema.Null }
}) {}

const report = [Meter.action("Report", null)]

const behaviour = Meter.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (_, count) => DgenServer.reply(count + 1, count + 1),
    Pad: (length, count) => DgenServer.reply("x".repeat(length), count),
    Work: (_, count) => DgenServer.noReply(count + 1, report),
    Repeat: (_, count) => Effect.as(Meter.castSelfTx("Repeat"), DgenServer.noReply(count + 1, report))
  }
})

/** Runs a host, and returns the effect that stops it. */
const host = Effect.fnUntraced(function*(onReport: (server: unknown) => Effect.Effect<void> = () => Effect.void) {
  const scope = yield* Scope.fork(yield* Effect.scope)
  const actions = Meter.layerActions({ Report: (_, { tuid }) => onReport(tuid[1]) })
  const layer = Meter.layerHost(behaviour, { shutdownGrace: 0 }).pipe(Layer.provide(actions))
  yield* Layer.buildWithScope(Layer.fresh(layer), scope)
  return Scope.close(scope, Exit.void)
})

const meter = (n: number) => Meter.client({ tuid: ["Meter", n] })

const range = (length: number) => Array.from({ length }, (_, n) => n)

const replyLog = Effect.map(
  CurrentTenant,
  ({ instance, prefix }) => Replies.in(prefix, [instance]).prefix
)

storeSuite((name, backend) => {
  const test = makeTests(backend, "notifications")

  describe(`${name}: notifications between processes`, () => {
    test(
      "calls from another process leave no ready marker, queue counter or reply once the server is quiet",
      Effect.gen(function*() {
        yield* inTenant(yield* otherTenantLayer)(host())
        const client = yield* meter(1)
        for (const n of range(10)) assert.strictEqual(yield* client.call("Add"), n + 1)
        const ready = ReadyMarkers.in((yield* CurrentTenant).prefix, ["Meter"]).prefix
        yield* until(rowsUnder(ready), (rows) => rows.length === 0)
        yield* until(rowsUnder(yield* replyLog), (rows) => rows.length === 0)
        assert.sameMembers([...new Set((yield* scan(["Meter", 1])).map(([part]) => part))], ["header"])
      })
    )

    for (const hostCount of [1, 4, 12]) {
      test.slow(
        `${hostCount} hosts together read at most two rows of the notification logs for a call`,
        Effect.gen(function*() {
          const logs = NotificationLog.in((yield* CurrentTenant).prefix, ["Meter"]).prefix
          let rowCount = 0
          const rows = (rows: ReadonlyArray<Backend.KeyValue>) => {
            rowCount += rows.filter(({ key }) => Tuple.equalsBytes(key.subarray(0, logs.length), logs)).length
          }
          const layers = yield* Effect.forEach(range(hostCount), () => interceptedTenant({ rows }))
          for (const layer of layers) yield* inTenant(layer)(host())
          for (const layer of layers) {
            const membership = Membership.of(yield* inTenant(layer)(CurrentTenant))
            yield* untilTrue(() => membership.liveHosts("Meter").hostIds.length === hostCount)
          }
          const callCount = 40
          for (const n of range(callCount)) assert.strictEqual(yield* (yield* meter(n)).call("Add"), 1)
          assert.isAbove(rowCount, 0)
          assert.isAtMost(rowCount, 2 * callCount)
        })
      )
    }

    test(
      "the replies of one batch to one process share a row",
      Effect.gen(function*() {
        const client = yield* meter(1)
        const calls = yield* Effect.forkChild(Effect.all(range(50).map(() => client.call("Add")), { concurrency: 50 }))
        yield* until(client.queueLength, (length) => length === 50)
        const isReply = touches(yield* replyLog)
        const written: Array<Backend.Mutation> = []
        const after = ({ mutations }: Backend.CommitRequest) =>
          Effect.sync(() => void written.push(...mutations.filter(isReply)))
        yield* inTenant(yield* interceptedTenant({ after }))(
          Layer.build(
            Meter.layerHost(behaviour, { consumeK: 50 }).pipe(
              Layer.provide(Meter.layerActions({ Report: () => Effect.void }))
            )
          )
        )
        assert.sameMembers(yield* Fiber.join(calls), range(50).map((n) => n + 1))
        yield* until(Effect.succeed(written), ({ length }) => length > 0)
        assert.lengthOf(written, 1)
      })
    )

    test(
      "senders that resume together share one commit once sends are concurrent",
      Effect.gen(function*() {
        const batchSizes: Array<number> = []
        const isItem = touches((yield* serverKeys(["Meter", 1])).items)
        const before = ({ mutations }: Backend.CommitRequest) =>
          Effect.andThen(Effect.sync(() => batchSizes.push(mutations.filter(isItem).length)), Effect.sleep(1))
        const client = yield* inTenant(yield* interceptedTenant({ before }))(meter(1))
        const burst = Effect.all(range(20).map(() => client.cast("Work")), { concurrency: "unbounded" })
        yield* Effect.andThen(burst, Effect.andThen(Effect.sleep(1), burst))
        assert.deepStrictEqual(batchSizes.filter((size) => size > 0), [1, 19, 20])
      })
    )

    test.slow(
      "concurrent calls from another process each get their own reply, whatever its size",
      Effect.gen(function*() {
        yield* inTenant(yield* otherTenantLayer)(host())
        const lengths = range(120).map((n) => n + [0, 900, 5_000, 200_000][n % 4]!)
        const pad = (length: number) =>
          Effect.flatMap(meter(length % 3), (client) => client.call("Pad", length, { timeout: "1 minute" }))
        const replies = yield* Effect.forEach(lengths, pad, { concurrency: "unbounded" })
        assert.deepStrictEqual(replies.map(({ length }) => length), lengths)
      })
    )

    test.slow(
      "a busy server moves to a host that joins, and its former host stops running it",
      Effect.gen(function*() {
        const servers = range(24)
        /** For each server, the hosts that ran its turns. */
        const turns = new Map<unknown, Array<string>>(servers.map((n) => [n, []]))
        const recordAs = (id: string) => (server: unknown) =>
          Effect.delay(Effect.sync(() => void turns.get(server)!.push(id)), "50 millis")
        const lastTurns = Effect.sync(() => servers.map((n) => turns.get(n)!.slice(-8).join("")))
        yield* host(recordAs("a"))
        yield* Effect.forEach(servers, (n) => Effect.flatMap(meter(n), (client) => client.cast("Repeat")))
        yield* until(lastTurns, (all) => all.every((ids) => ids === "aaaaaaaa"))
        yield* inTenant(yield* otherTenantLayer)(host(recordAs("b")))
        yield* until(lastTurns, (all) => all.includes("bbbbbbbb") && all.every((ids) => /^(a{8}|b{8})$/.test(ids)))
      })
    )

    test.slow(
      "a host that stops passes on the work that only it was notified of",
      Effect.gen(function*() {
        const isBlocked = yield* Deferred.make<void>()
        yield* inTenant(yield* otherTenantLayer)(host())
        const stop = yield* host(() => Effect.andThen(Deferred.succeed(isBlocked, undefined), Effect.never))
        const clients = yield* Effect.forEach(range(40), meter)
        yield* Effect.forEach(clients, (client) => client.castAll([["Work"], ["Work"], ["Work"]]))
        yield* Deferred.await(isBlocked)
        yield* stop
        const states = Effect.forEach(clients, (client) => client.state)
        // Hosts also scan the ready index once a minute, which must not be needed here.
        yield* Effect.timeout(until(states, (counts) => counts.every((count) => count === 3)), "20 seconds")
      })
    )
  })
})
