/** Tests Effect's own concurrency tools in a workflow's function, around durable waits (rules W9 and W11). */
import { assert } from "@effect/vitest"
import { Cache, Effect, Fiber, FiberSet, Latch, PubSub, Queue, Semaphore, Stream, SubscriptionRef, TxRef } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { until } from "../support/until.ts"
import { within } from "../support/within.ts"
import {
  awaitGate,
  awaitSignal,
  concurrently,
  detailOf,
  finish,
  Flow,
  inOrder,
  replayAtGate,
  signal,
  start,
  startFlow,
  terminate,
  undoable,
  untilStatus,
  untilWaiting,
  withAndWithoutCache
} from "./observe.ts"
import { type Body, increment, openGate, readCounter, step, workflowSuite } from "./support.ts"

/** Each of these passes the value of `wait` from one fiber to another. */
const CHANNELS: Record<string, (wait: Body) => Body> = {
  "a forked fiber": (wait) => Effect.flatMap(Effect.forkScoped(wait), Fiber.join),
  "a Latch": (wait) =>
    Effect.flatMap(
      Latch.make(),
      (latch) => Effect.zipWith(latch.await, Effect.tap(wait, latch.open), (_, value) => value, { concurrent: true })
    ),
  "a Queue": (wait) =>
    Effect.gen(function*() {
      const queue = yield* Queue.bounded<string>(1)
      yield* Effect.forkChild(Effect.flatMap(wait, (value) => Queue.offer(queue, value)))
      return yield* Queue.take(queue)
    }),
  "a PubSub": (wait) =>
    Effect.gen(function*() {
      const topic = yield* PubSub.unbounded<string>()
      const subscription = yield* PubSub.subscribe(topic)
      yield* Effect.forkChild(Effect.flatMap(wait, (value) => PubSub.publish(topic, value)))
      return yield* PubSub.take(subscription)
    }),
  "a SubscriptionRef": (wait) =>
    Effect.gen(function*() {
      const ref = yield* SubscriptionRef.make("")
      yield* Effect.forkChild(Effect.flatMap(wait, (value) => SubscriptionRef.set(ref, value)))
      return (yield* Stream.runCollect(Stream.take(SubscriptionRef.changes(ref), 2))).at(-1)!
    }),
  "a TxRef": (wait) =>
    Effect.gen(function*() {
      const ref = yield* TxRef.make("")
      yield* Effect.forkChild(Effect.flatMap(wait, (value) => Effect.tx(TxRef.set(ref, value))))
      return yield* Effect.tx(Effect.flatMap(TxRef.get(ref), (value) => value ? Effect.succeed(value) : Effect.txRetry))
    }),
  "a FiberSet": (wait) =>
    Effect.gen(function*() {
      const fibers = yield* FiberSet.make<string, string>()
      const fiber = yield* FiberSet.run(fibers, wait)
      return yield* Effect.andThen(FiberSet.awaitEmpty(fibers), Fiber.join(fiber))
    }),
  "Effect.cached": (wait) =>
    Effect.flatMap(Effect.cached(wait), (once) => Effect.zipWith(once, once, (value) => value, { concurrent: true })),
  "a Cache": (wait) =>
    Effect.flatMap(
      Cache.make({ capacity: 1, lookup: (): Body => wait }),
      (cache) => Effect.zipWith(Cache.get(cache, 1), Cache.get(cache, 1), (value) => value, { concurrent: true })
    ),
  "a concurrent Stream": (wait) =>
    Stream.make(wait, Effect.succeed(""), Effect.succeed("")).pipe(
      Stream.mapEffect((effect) => effect, { concurrency: 2 }),
      Stream.mkString
    ),
  "merged Streams": (wait) => Stream.mkString(Stream.merge(Stream.fromEffect(wait), Stream.make("")))
}

workflowSuite("primitives in the function", (test) => {
  for (const [name, pass] of Object.entries(CHANNELS)) {
    withAndWithoutCache(
      test,
      `a function that receives its signals through ${name} is suspended and woken at once`,
      (options) =>
        Effect.gen(function*() {
          const log: Array<string> = []
          const round = (name: string) => Effect.flatMap(pass(awaitSignal(name)), (value) => step(log, `got ${value}`))
          yield* startFlow(inOrder(round("a"), round("b")), options)
          const play = Effect.all([start(), untilWaiting("a"), signal("a"), untilWaiting("b"), signal("b")])
          yield* within(500, Effect.andThen(play, Flow.execute({ n: 1 })))
          assert.deepStrictEqual(log, ["got a", "got b"])
        })
    )
  }

  withAndWithoutCache(
    test,
    "a limit on concurrency holds while the branches wait",
    (options) =>
      Effect.gen(function*() {
        const log: Array<string> = []
        const branch = (name: string) => inOrder(step(log, `ask ${name}`), awaitSignal(name))
        yield* startFlow(Effect.map(Effect.forEach(["a", "b", "c", "d"], branch, { concurrency: 2 }), String), options)
        yield* Effect.all([start(), untilWaiting("a"), untilWaiting("b")])
        assert.deepStrictEqual(log, ["ask a", "ask b"])
        yield* Effect.andThen(signal("b"), untilWaiting("c"))
        assert.deepStrictEqual(log, ["ask a", "ask b", "ask c"])
        yield* Effect.forEach(["d", "c", "a"], (name) => signal(name))
        assert.deepStrictEqual([yield* Flow.execute({ n: 1 }), log.length], ["a,b,c,d", 4])
      })
  )

  for (const holdMillis of [500, 12_000]) {
    test(
      `a replay that waits ${holdMillis} ms for a shared semaphore lets no later signal win its race`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const semaphore = yield* Semaphore.make(1)
        const race = Effect.race(semaphore.withPermits(1)(step(log, "pay")), awaitSignal("cancel"))
        yield* replayAtGate(Effect.tap(race, awaitGate))
        yield* semaphore.withPermits(1)(Effect.andThen(signal("cancel"), Effect.sleep(holdMillis)))
        assert.deepStrictEqual([yield* finish(), log], ["pay", ["pay"]])
      })
    )

    test(
      `an interrupt compensates a step whose replay waits ${holdMillis} ms for a shared semaphore`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const semaphore = yield* Semaphore.make(1)
        yield* replayAtGate(inOrder(semaphore.withPermits(1)(undoable(log, "pay")), awaitGate))
        yield* semaphore.withPermits(1)(Effect.andThen(Flow.interrupt(yield* start()), Effect.sleep(holdMillis)))
        yield* untilStatus("interrupted")
        assert.deepStrictEqual(log, ["pay", "undo pay"])
      })
    )
  }

  test.slow(
    "a replay that never gets its permit is reported as blocked, even after an unsafe interrupt, and terminate ends it",
    Effect.gen(function*() {
      const semaphore = yield* Semaphore.make(1)
      yield* replayAtGate(concurrently(semaphore.withPermits(1)(step([], "pay")), inOrder(awaitGate, awaitSignal("a"))))
      yield* Effect.andThen(semaphore.take(1), openGate(Flow, 1))
      const untilBlocked = until(detailOf(), ({ problem }) => problem?.kind === "blocked")
      const { id } = yield* untilBlocked
      yield* Tenant.transact(Admin.workflows.interrupt("Flow", id, { unsafe: true }))
      assert.include((yield* untilBlocked).problem?.message, "`workflows terminate`")
      yield* Effect.andThen(terminate, untilStatus("interrupted"))
    })
  )

  test(
    "a tolerated transaction in a finalizer uses the real clock, and leaves no timer in the history",
    Effect.gen(function*() {
      const tenant = yield* Tenant.Tenant
      // The transactions conflict, so they sleep before their retries.
      const count = Tenant.transact(increment("count")).pipe(Effect.provideService(Tenant.Tenant, tenant), Effect.orDie)
      const countAll = Effect.replicateEffect(count, 8, { concurrency: "unbounded", discard: true })
      // The replay passes a promise, and then tolerates all work outside an activity.
      const deployed = Effect.all([Effect.promise(async () => {}), Effect.addFinalizer(() => countAll), awaitGate])
      yield* replayAtGate(awaitGate, Effect.void, Effect.as(deployed, ""))
      yield* within(2_000, finish())
      assert.strictEqual(yield* Tenant.transact(readCounter("count")), 8)
      assert.deepStrictEqual((yield* detailOf()).steps.items.map(({ name }) => name), ["gate"])
    })
  )
})
