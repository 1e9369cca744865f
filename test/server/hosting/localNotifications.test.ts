/**
 * A commit in the process of a server's host notifies no other host. These tests check that its message never waits for the
 * periodic scan. `test/system/models/readyMarker.pml` has a variant for each cause.
 */
import { assert, describe } from "@effect/vitest"
import { Context, Effect, Exit, Fiber, Latch, Layer, Logger, Schema, Scope } from "effect"
import { Backend, BackendError, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import * as Bytes from "../../../src/internal/base/encoding/bytes.ts"
import { getIndexKeys, markReady, ServerRef } from "../../../src/internal/queue/readyIndex.ts"
import { place } from "../../../src/internal/server/hosting/placement.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { runTransaction } from "../../../src/internal/store/transaction/retries/retryLoop.ts"
import { interceptCommits } from "../../support/commits.ts"
import { itVirtual } from "../../support/itVirtual.ts"

class Meter extends DgenServer.Service<Meter>()("Meter", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.cast(), Block: DgenServer.cast() },
  actions: { Block: Schema.Null }
}) {}

const behaviour = Meter.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Add: (_, count) => DgenServer.noReply(count + 1),
    Block: (_, count) => DgenServer.noReply(count, [Meter.action("Block", null)])
  }
})

const hostLayer = Meter.layerHost(behaviour, { shutdownGrace: 0, maxActions: 1 }).pipe(
  Layer.provide(Meter.layerActions({ Block: () => Effect.never }))
)

type Commit = Effect.Effect<Uint8Array, BackendError.BackendError>

const lostReply = new BackendError.BackendError({ reason: new BackendError.CommitUnknown({ message: "no reply" }) })
const diskFull = new BackendError.BackendError({ reason: new BackendError.DiskFull({ message: "the disk is full" }) })

/** Long enough for hosts to see each other's heartbeats. All tests end long before the first periodic scan. */
const settle = Effect.sleep("2 seconds")

/** Builds a tenant layer. `faults.commit` replaces its next commit with writes, and `faults.begin` fails its next attempt. */
const startProcess = Effect.gen(function*() {
  const memory = yield* Backend.Backend
  const faults = { commit: [] as Array<(commit: Commit) => Commit>, begin: [] as Array<BackendError.BackendError> }
  const faulty = interceptCommits(memory, (_, commit) => faults.commit.shift()?.(commit) ?? commit, {
    canLoseReplies: true
  })
  const begin = Effect.suspend(() => faults.begin.length === 0 ? faulty.begin : Effect.fail(faults.begin.shift()!))
  const backend = Layer.succeed(Backend.Backend, { ...faulty, begin })
  const [scope, hostScope] = [yield* Scope.fork(yield* Effect.scope), yield* Scope.fork(yield* Effect.scope)]
  const context = yield* Layer.buildWithScope(Layer.provide(Tenant.layer(["local"]), backend), scope)
  const run = Effect.provideContext(context)
  const client = (n: number) => run(Meter.client({ tuid: [n] }))
  return {
    faults,
    client,
    tenant: Context.get(context, CurrentTenant),
    startHost: Effect.andThen(run(Layer.buildWithScope(Layer.fresh(hostLayer), hostScope)), settle),
    close: { "host": Scope.close(hostScope, Exit.void), "tenant layer": Scope.close(scope, Exit.void) },
    add: (n: number) => run(Tenant.transact(Meter.castTx("Add", undefined, { tuid: [n] }))),
    count: (n: number) => Effect.flatMap(Effect.andThen(settle, client(n)), (meter) => meter.state)
  }
})

/** Starts to send a message, and holds its commit. Returns the effect that completes it. */
const holdSend = Effect.fnUntraced(function*({ add, faults }: Effect.Success<typeof startProcess>, n: number) {
  const [held, released] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
  faults.commit.push((commit) => held.open.pipe(Effect.andThen(released.await), Effect.andThen(commit)))
  const sender = yield* Effect.forkChild(add(n))
  yield* held.await
  return Effect.andThen(released.open, Fiber.join(sender))
})

const test = <E>(title: string, body: Effect.Effect<void, E, Backend.Backend | Scope.Scope>) =>
  itVirtual(title, () => Effect.provide(Effect.scoped(body), Layer.merge(MemoryBackend.layer, Logger.layer([]))))

describe("local notifications", () => {
  for (const part of ["host", "tenant layer"] as const) {
    test(
      `another host handles a message that commits after the sender's ${part} has closed`,
      Effect.gen(function*() {
        const [first, second] = [yield* startProcess, yield* startProcess]
        yield* first.startHost
        const commit = yield* holdSend(first, 1)
        yield* first.close[part]
        yield* second.startHost
        yield* commit
        assert.strictEqual(yield* second.count(1), 1)
      })
    )
  }

  test(
    "a server's new host handles a message that did not fit in the run queue of its former host",
    Effect.gen(function*() {
      const [first, second] = [yield* startProcess, yield* startProcess]
      const ids = [first, second].map(({ tenant }) => Bytes.toLatin1(tenant.instance))
      const { isPreferred } = place(ids[0]!, ids.toSorted())
      const indexes = getIndexKeys(first.tenant.prefix, "Meter")
      const servers = Array.from({ length: 9_000 }, (_, n) => new ServerRef(indexes, "Meter", [n]))
      const moved = servers.findIndex(({ hash }) => !isPreferred(hash))
      const kept = servers.filter(({ hash }) => isPreferred(hash))
      yield* first.startHost
      // At `maxActions` the host starts no turn, so its run queue stays full.
      yield* Effect.andThen((yield* first.client(servers.indexOf(kept[0]!))).cast("Block"), settle)
      const commit = yield* holdSend(first, moved)
      yield* second.startHost
      yield* runTransaction(first.tenant, (tx) => Effect.sync(() => kept.forEach((ref) => markReady(tx, ref))))
      yield* commit
      assert.strictEqual(yield* second.count(moved), 1)
    })
  )

  test(
    "a host handles a message whose transaction has failed with an unknown result",
    Effect.gen(function*() {
      const { add, count, faults, startHost } = yield* startProcess
      yield* startHost
      const failRetry = Effect.sync(() => faults.begin.push(diskFull))
      faults.commit.push((commit) => commit.pipe(Effect.andThen(failRetry), Effect.andThen(Effect.fail(lostReply))))
      assert.strictEqual(yield* Effect.flip(add(1)), lostReply)
      assert.strictEqual(yield* count(1), 1)
    })
  )

  test(
    "a host handles a message whose sender was interrupted during a commit that gets no reply",
    Effect.gen(function*() {
      const { add, count, faults, startHost } = yield* startProcess
      yield* startHost
      faults.commit.push((commit) => Effect.andThen(Effect.delay(commit, "1 second"), Effect.fail(lostReply)))
      yield* Effect.timeoutOption(add(1), "100 millis")
      assert.strictEqual(yield* count(1), 1)
    })
  )
})
