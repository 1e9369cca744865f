/** Tests that a child which is started during the clean-up of a failure or an interrupt ends before the compensations. */
import { assert } from "@effect/vitest"
import { Effect, Fiber } from "effect"
import { Tenant } from "effect-dgen"
import * as Ranges from "../../src/internal/base/encoding/tuple/ranges.ts"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import * as Chunks from "../../src/internal/store/transaction/operations/chunks.ts"
import type { Mark } from "../../src/internal/workflows/replay/marks.ts"
import { decodeEntry, keyOf } from "../../src/internal/workflows/storage/layout.ts"
import { until } from "../support/until.ts"
import { interrupt, result } from "./controlled.ts"
import {
  awaitGate,
  awaitSignal,
  Child,
  detailOf,
  Flow,
  inOrder,
  signal,
  start,
  startFlow,
  undoable,
  untilStatus,
  untilWaiting,
  withAndWithoutCache
} from "./observe.ts"
import {
  after,
  child,
  discarded,
  leftToSettle,
  type Log,
  SLOW,
  slow,
  startFamily,
  storeWithRules,
  untilEnded,
  upon
} from "./ownership.ts"
import { type Body, openGate, step, UNCACHED, workflowSuite } from "./support.ts"

const fail = step([], "check", Effect.fail("no"))

/** A child that is slow to pack, and would then ship. */
const shipment = (log: Log): Body => inOrder(slow(log, "pack"), step(log, "ship"))

/** Holds a lock, and runs `work` in a fork once the release has begun. The release ends when the child has begun to pack. */
const duringRelease = (log: Log, work: Body): Body =>
  Effect.as(
    Effect.acquireRelease(
      Effect.forkScoped(Effect.interruptible(inOrder(Effect.as(Effect.sleep(SLOW), ""), work))),
      () => Effect.orDie(inOrder(awaitSignal("release"), upon(log, "pack")))
    ),
    ""
  )

const readMarks = Effect.flatMap(Flow.executionId({ n: 1 }), (id) =>
  Tenant.transact(withAttempt((tx) => {
    const prefix = keyOf(tx, { workflow: "Flow", id }, "history", ["turn"])
    return Effect.map(
      tx.getRange(prefix, Ranges.endOf(prefix)),
      (rows) => Chunks.assemble(rows).flatMap((row) => decodeEntry(row)!.value as ReadonlyArray<Mark>)
    )
  })))

workflowSuite("a child that is started during a clean-up", (test) => {
  const STARTS: Record<string, Body> = {
    awaits: child(),
    "starts with discard": discarded(),
    "starts inside an activity": step([], "wrap", discarded() as Effect.Effect<unknown>)
  }
  const ENDS = {
    "a failure": { end: fail, cause: Effect.void },
    "an interrupt": { end: awaitGate, cause: Effect.andThen(untilWaiting("gate"), interrupt) }
  }
  for (const [how, begin] of Object.entries(STARTS)) {
    for (const [ending, { cause, end }] of Object.entries(ENDS)) {
      test(
        `after ${ending}, the child that a fork ${how} during a release is interrupted, and ends before the refund`,
        Effect.gen(function*() {
          const log: Log = []
          yield* startFamily(inOrder(undoable(log, "pay"), duringRelease(log, begin), end), shipment(log), UNCACHED)
          yield* Effect.all([start(), signal("release"), cause, untilEnded()])
          assert.deepStrictEqual([log, yield* leftToSettle], [["pay", "pack", "end pack", "undo pay"], []])
          assert.strictEqual((yield* detailOf(1, Child)).status, "interrupted")
        })
      )
    }
  }

  test(
    "the child that uninterruptible code starts with discard after an interrupt ends before the refund",
    Effect.gen(function*() {
      const log: Log = []
      const late = Effect.uninterruptible(
        inOrder(Effect.as(Effect.sleep("5 seconds"), ""), discarded(), upon(log, "pack"))
      )
      yield* startFamily(inOrder(undoable(log, "pay"), late), shipment(log))
      yield* Effect.all([start(), untilStatus("suspended"), interrupt, untilEnded()])
      assert.deepStrictEqual(log, ["pay", "pack", "end pack", "undo pay"])
    })
  )

  const FINALIZERS: Record<string, (begin: Effect.Effect<unknown, never, Effect.Services<Body>>) => Body> = {
    "a scoped finalizer": (begin) => Effect.as(Effect.addFinalizer(() => begin), ""),
    "a fork's finalizer": (begin) =>
      Effect.as(Effect.forkScoped(Effect.onInterrupt(Effect.never, () => begin), { startImmediately: true }), ""),
    "the fork of a fork's finalizer": (begin) =>
      Effect.as(
        Effect.forkScoped(Effect.onInterrupt(Effect.never, () => Effect.flatMap(Effect.forkChild(begin), Fiber.join)), {
          startImmediately: true
        }),
        ""
      )
  }
  for (const [kind, register] of Object.entries(FINALIZERS)) {
    test(
      `the child that ${kind} starts with discard is neither interrupted nor awaited`,
      Effect.gen(function*() {
        const heartbeat = Effect.as(Effect.uninterruptible(Effect.forkScoped(Effect.never)), "")
        const body = inOrder(heartbeat, register(discarded()), awaitGate)
        yield* Effect.all([startFamily(body, awaitGate), start(), untilWaiting("gate"), interrupt, untilEnded()])
        yield* openGate(Child, 1)
        assert.strictEqual(yield* untilEnded(1, Child), "succeeded")
      })
    )
  }

  withAndWithoutCache(
    test,
    "the wait for such a child does not count against a timeout of the refund",
    (options) =>
      Effect.gen(function*() {
        const log: Log = []
        const refund = Effect.timeout(step(log, "refund", Effect.sleep(100)), "1 second")
        const pay = Flow.withCompensation(step([], "pay"), () => Effect.asVoid(Effect.orDie(refund)))
        yield* startFamily(inOrder(pay, duringRelease(log, discarded()), fail), shipment(log), options)
        yield* Effect.all([start(), signal("release"), untilStatus("failed")])
        assert.deepStrictEqual(log, ["pack", "end pack", "refund"])
      })
  )

  test(
    "the wait for such a child has no mark that would keep release 0.2 from refunding",
    Effect.gen(function*() {
      const log: Log = []
      yield* startFamily(inOrder(undoable(log, "pay"), duringRelease(log, discarded()), fail), shipment(log))
      yield* Effect.all([start(), signal("release"), until(detailOf(), ({ ending }) => ending?.kind === "child")])
      const facts = (yield* readMarks).filter(([id]) => id.includes("lateChildren")).map(([, fact]) => fact)
      assert.deepStrictEqual(facts, ["noted"])
    })
  )

  test(
    "an execution of release 0.2 interrupts the child that its fork starts after the upgrade",
    Effect.gen(function*() {
      const log: Log = []
      const body = inOrder(undoable(log, "pay"), duringRelease(log, discarded()), fail)
      const old = yield* startFlow(body)
      yield* Effect.all([start(), untilWaiting("release"), old.stop, storeWithRules(2, 2)])
      yield* Effect.all([startFamily(body, shipment(log)), signal("release"), untilStatus("failed")])
      assert.deepStrictEqual(log, ["pay", "pack", "end pack", "undo pay"])
    })
  )
})

workflowSuite("the forks of uninterruptible code that is about to fail", (test) => {
  const forkAndFail = (work: Body): Body =>
    Effect.uninterruptible(Effect.andThen(Effect.forkDetach(work, { startImmediately: true }), Effect.fail("no")))

  test(
    "a fork does not count as a finalizer's because an Effect.fail follows it",
    Effect.gen(function*() {
      const log: Log = []
      yield* startFlow(inOrder(undoable(log, "pay"), forkAndFail(inOrder(slow([], "pack"), step(log, "ship")))))
      assert.deepStrictEqual([yield* Effect.flip(result), log], ["no", ["pay", "undo pay"]])
    })
  )

  test(
    "a history in which release 0.2 has spared such a fork still replays",
    Effect.gen(function*() {
      const log: Log = []
      const work = inOrder(step(log, "pack"), awaitGate, step(log, "label"))
      const pay = Flow.withCompensation(step([], "pay"), () => Effect.asVoid(awaitSignal("refunded")))
      // A real finalizer writes the history that release 0.2 has written for the other spelling.
      const spared = Effect.onError(Effect.fail("no"), () => Effect.forkDetach(work, { startImmediately: true }))
      const old = yield* startFlow(inOrder(pay, spared))
      yield* Effect.all([start(), untilWaiting("gate"), old.stop, storeWithRules(2, 2)])
      yield* Effect.all([startFlow(inOrder(pay, forkAndFail(work))), openGate(Flow, 1), after(log, "label")])
      yield* Effect.andThen(signal("refunded"), untilStatus("failed"))
    })
  )

  test(
    "a release can join a fork that uninterruptible code has started",
    Effect.gen(function*() {
      const log: Log = []
      yield* startFlow(Effect.gen(function*() {
        const upload = yield* Effect.uninterruptible(Effect.forkScoped(slow(log, "upload")))
        yield* Effect.addFinalizer(() => Effect.orDie(Effect.andThen(Fiber.join(upload), step(log, "unlock"))))
        return yield* fail
      }))
      assert.deepStrictEqual([yield* Effect.flip(result), log], ["no", ["upload", "end upload", "unlock"]])
    })
  )
})
