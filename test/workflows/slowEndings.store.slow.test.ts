/** Tests that an execution which waits long for interrupted work is shown, listed and logged, and that the remedy ends the wait. */
import { assert } from "@effect/vitest"
import { Effect, Latch } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { captureLogs } from "../server/support.ts"
import { until } from "../support/until.ts"
import { interrupt } from "./controlled.ts"
import {
  awaitGate,
  Child,
  concurrently,
  detailOf,
  Flow,
  inOrder,
  start,
  undoable,
  withAndWithoutCache
} from "./observe.ts"
import { after, child, failUpon, type Log, startFamily, timeOut, untilEnded } from "./ownership.ts"
import { type Body, step, workflowSuite } from "./support.ts"

const slowEndings = Effect.map(
  Admin.tenants.problems(),
  ({ items }) => items.filter(({ subject }) => subject._tag === "Execution" && subject.workflow === "Flow")
)

const interruptOf = (workflow: string, unsafe: boolean) =>
  Tenant.transact(Admin.workflows.interrupt(workflow, "1", { unsafe }))

interface Case {
  readonly parent: (log: Log, released: Latch.Latch) => Body
  /** What the test does once the work has begun. */
  readonly cancel?: typeof interrupt
  /** Whether the execution is unsettled after its end. */
  readonly isListed?: true
  readonly kind: string
  readonly named: RegExp
  readonly remedy: ReturnType<typeof interruptOf>
}

const CASES: Record<string, Case> = {
  "a child that has timed out": {
    parent: () => timeOut(child()),
    isListed: true,
    kind: "child",
    named: /interrupted child.*"Child".*`workflows interrupt --unsafe` on the child.*DgenWorkflow\.InterruptGrace/,
    remedy: interruptOf("Child", true)
  },
  "the child of a failed function": {
    parent: (log) => inOrder(Child.execute({ n: 1 }, { discard: true }), failUpon(log, "work")),
    kind: "child",
    named: /interrupted child.*"Child".*`workflows interrupt --unsafe` on the child/,
    remedy: interruptOf("Child", true)
  },
  "a protected child": {
    parent: (log) => Effect.uninterruptible(concurrently(Child.execute({ n: 2 }), step(log, "work"))),
    cancel: interrupt,
    kind: "protectedChild",
    named: /protects.*"Child".*`workflows interrupt` on the child/,
    remedy: Tenant.transact(Admin.workflows.interrupt("Child", "2"))
  },
  "a cancelled activity": {
    parent: (log, released) => timeOut(step(log, "work", Effect.onInterrupt(Effect.never, () => released.await))),
    kind: "activity",
    named: /cancelled activity "work".*`workflows interrupt --unsafe` on this execution/,
    remedy: interruptOf("Flow", true)
  }
}

workflowSuite("a long wait for interrupted work", (test) => {
  for (const [work, { cancel, isListed, kind, named, parent, remedy }] of Object.entries(CASES)) {
    withAndWithoutCache(
      test,
      `the wait for ${work} is a problem after a minute, with one log line`,
      (options) =>
        Effect.gen(function*() {
          const [log, logs, released] = [[] as Log, captureLogs(), Latch.makeUnsafe()]
          const ofChild = (n: number) => n === 1 ? step(log, "work", Effect.never) : awaitGate
          const body = inOrder(undoable(log, "pay"), parent(log, released))
          yield* Effect.provide(startFamily(body, ofChild, { ...options, shutdownGrace: 0 }), logs.layer)
          yield* Effect.addFinalizer(() => released.open)
          yield* Effect.all([start(), after(log, "work"), cancel ?? Effect.void])
          const { ending } = yield* until(detailOf(), ({ ending }) => ending !== undefined)
          assert.deepStrictEqual([ending!.kind, yield* slowEndings], [kind, []])

          yield* Effect.sleep("65 seconds")
          // A further replay must not log the wait again.
          yield* Effect.andThen(Tenant.transact(Admin.workflows.resume("Flow", "1")), Effect.sleep("2 seconds"))
          const problems = yield* slowEndings
          assert.deepStrictEqual([problems.map(({ _tag }) => _tag), log], [["slowEnding"], ["pay", "work"]])
          assert.match(`${problems[0]!.description} ${problems[0]!.remedy}`, named)
          assert.lengthOf(logs.lines.filter((line) => line.includes("over a minute") && named.test(line)), 1)

          yield* Effect.andThen(remedy, untilEnded())
          const left = (yield* slowEndings).map(({ _tag }) => _tag)
          assert.deepStrictEqual(
            [(yield* detailOf()).ending, left],
            [undefined, isListed ? ["unsettledExecution"] : []]
          )
        })
    )
  }

  test(
    "a deploy that gives the child an InterruptGrace ends its endless activity, and the parent refunds",
    Effect.gen(function*() {
      const log: Log = []
      const timeout = Effect.mapError(Effect.timeout(child(), "1 second"), String)
      const [body, heartbeat] = [inOrder(undoable(log, "pay"), timeout), step(log, "beat", Effect.never)]
      const old = yield* startFamily(body, heartbeat, { shutdownGrace: 0 })
      yield* Effect.all([start(), until(detailOf(), ({ ending }) => ending !== undefined), old.stop])
      yield* startFamily(body, heartbeat, undefined, [Flow, Child.annotate(DgenWorkflow.InterruptGrace, "1 second")])
      assert.deepStrictEqual([yield* untilEnded(), log.at(-1)], ["failed", "undo pay"])
    })
  )

  test(
    "a refund that a finalizer awaits after an interrupt is no problem, so nothing advises to interrupt it",
    Effect.gen(function*() {
      const log: Log = []
      const body = Effect.onError(step(log, "wait", awaitGate), () => Effect.orDie(child()))
      yield* startFamily(body, inOrder(step(log, "refund"), awaitGate))
      yield* Effect.all([start(), after(log, "wait"), interrupt, after(log, "refund"), Effect.sleep("65 seconds")])
      assert.deepStrictEqual([(yield* detailOf()).ending, yield* slowEndings], [undefined, []])
    })
  )
})
