/** Tests what happens between the commits and the iterations of a run: crashes, yields and interrupts (rules W9 and W11). */
import { assert } from "@effect/vitest"
import { Array, Clock, Effect, Fiber, Latch } from "effect"
import { Activity } from "effect/workflow"
import { until, untilTrue } from "../support/until.ts"
import {
  awaitGate,
  Child,
  concurrently,
  detailOf,
  finish,
  Flow,
  inOrder,
  replayAtGate,
  start,
  startFlow,
  untilStatus
} from "./observe.ts"
import { type Body, openGate, startProcess, step, workflowSuite } from "./support.ts"

/** Runs `body` in a process that crashes after it has linked a child, and then in another one. */
const crashAfterLink = Effect.fnUntraced(function*(body: Body) {
  const [{ delayReply, stop, store }, crashed] = [yield* startFlow(body, { leaseTimeout: 1_000 }), Latch.makeUnsafe()]
  delayReply("parent", Effect.andThen(Effect.sync(() => store.isDown = true), crashed.open))
  yield* Effect.all([start(), untilStatus("suspended"), openGate(Flow, 1), crashed.await, stop])
  yield* startFlow(body)
})

workflowSuite("between commits", (test) => {
  test(
    "a parent that crashes after it has executed a finished child gets that child's result",
    Effect.gen(function*() {
      yield* startProcess(Child.toLayer(() => Effect.succeed("done")))
      yield* Child.execute({ n: 1 })
      yield* crashAfterLink(inOrder(awaitGate, Child.execute({ n: 1 })))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "done")
    })
  )

  test(
    "a fan-out that takes several commits starts the same children after a crash",
    Effect.gen(function*() {
      const times = new Set<number>()
      const fanOut = Effect.flatMap(Clock.currentTimeMillis, (now) => {
        times.add(now)
        const starts = Array.makeBy(80, (n) => Child.execute({ n: now * 100 + n }, { discard: true }))
        return Effect.as(Effect.all(starts, { concurrency: "unbounded" }), "")
      })
      yield* crashAfterLink(inOrder(awaitGate, fanOut))
      yield* Flow.execute({ n: 1 })
      assert.strictEqual(times.size, 1)
    })
  )

  test.slow(
    "a forked fiber and a hash continue in the same order in every round of a long replay",
    Effect.gen(function*() {
      const orders = new Set<string>()
      const round = Effect.fnUntraced(function*(n: number) {
        const order: Array<string> = []
        yield* step([], `${n}`)
        const fiber = yield* Effect.forkChild(Effect.sync(() => order.push("fork")))
        yield* Effect.map(Activity.idempotencyKey("key"), () => order.push("hash"))
        yield* Fiber.join(fiber)
        orders.add(order.join())
      })
      yield* replayAtGate(Effect.andThen(Effect.forEach(Array.range(1, 300), round), awaitGate))
      yield* finish()
      assert.strictEqual(orders.size, 1)
    })
  )

  test(
    "an interrupt lets an activity in progress run its remaining inner activities, and compensates it",
    Effect.gen(function*() {
      const [log, proceed] = [[] as Array<string>, Latch.makeUnsafe()]
      const execute = Effect.orDie(Effect.andThen(step(log, "debit", proceed.await), step(log, "credit")))
      const transfer = Activity.make({ name: "transfer", execute: Effect.asVoid(execute) })
      yield* startFlow(Effect.andThen(
        Flow.withCompensation(transfer, () => Effect.asVoid(Effect.orDie(step(log, "undo")))),
        awaitGate
      ))
      const id = yield* start()
      yield* Effect.all([untilTrue(() => log.length > 0), Flow.interrupt(id), proceed.open, untilStatus("interrupted")])
      assert.deepStrictEqual(log, ["debit", "credit", "undo"])
    })
  )

  test.slow(
    "concurrent polls of large results do not exceed the size of a transaction",
    Effect.gen(function*() {
      yield* startProcess(Child.toLayer(() => Effect.succeed("x".repeat(3_500_000))))
      const id = yield* Effect.andThen(Child.execute({ n: 1 }), Child.executionId({ n: 1 }))
      const { counts } = yield* startFlow(
        concurrently(...Array.replicate(Effect.map(Child.poll(id), (_) => _._tag), 3))
      )
      yield* Effect.andThen(start(), until(detailOf(), ({ status }) => status === "succeeded" || counts.runs > 1))
      assert.strictEqual(counts.runs, 1)
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "Some,Some,Some")
    })
  )
})
