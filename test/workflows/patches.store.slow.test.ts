/** Tests `patched` and `deprecatePatch` through deploys, rollbacks, crashes and retries (rule W14). */
import { assert } from "@effect/vitest"
import { Array, Effect, Latch, Semaphore } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { repeatable } from "../../src/internal/workflows/replay/fiberStates.ts"
import { untilTrue } from "../support/until.ts"
import { atOnce } from "../support/within.ts"
import {
  awaitGate,
  awaitSignal,
  concurrently,
  detailOf,
  finish,
  Flow,
  inOrder,
  note,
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
import { type Body, defectOf, openGate, startProcess, step, workflowSuite } from "./support.ts"

const either = (patched: Body, old: Body, name = "mail"): Body =>
  Effect.flatMap(DgenWorkflow.patched(name), (isPatched) => isPatched ? patched : old)

/** The four versions of a step: before the patch, with it, with its deprecation, and after it. */
const versionsOf = (log: Array<string>, work?: Effect.Effect<unknown>) => {
  const [fax, mail] = [step(log, "fax", work), step(log, "mail", work)]
  return [fax, either(mail, fax), Effect.andThen(DgenWorkflow.deprecatePatch("mail"), mail), mail] as const
}

const patchMarkersOf = (n = 1) =>
  Effect.map(detailOf(n), ({ steps }) => steps.items.flatMap(({ kind, name }) => kind === "patch" ? [name] : []))

const assertStopped = Effect.map(untilStatus("stopped"), ({ problem }) => assert.include(problem?.message, `"mail"`))

const CRASHES = { leaseTimeout: "1 second", shutdownGrace: 0 } as const

workflowSuite("patches", (test) => {
  withAndWithoutCache(
    test,
    "only executions that have not reached a patch take its new code",
    (options) =>
      Effect.gen(function*() {
        const logs = Array.makeBy(6, (): Array<string> => [])
        const version = (index: 0 | 1) => (n: number) =>
          Effect.gen(function*() {
            yield* awaitSignal("before")
            const sent = yield* versionsOf(logs[n]!, n === 2 && index === 0 ? Effect.never : Effect.void)[index]
            return yield* Effect.as(inOrder(awaitSignal("after"), awaitGate), sent)
          })
        // 0 has not started, 1 is before the patch, 2 is in the old step, and 3 and 4 are past it.
        const old = yield* startFlow(version(0), options)
        yield* Effect.forEach([1, 2, 3, 4], (n) => Effect.andThen(start(n), untilWaiting("before", n)))
        yield* Effect.all([...[2, 3, 4].map((n) => signal("before", n)), signal("after", 4)])
        yield* Effect.all([untilTrue(() => logs[2]!.length > 0), untilWaiting("after", 3), untilWaiting("gate", 4)])
        yield* Effect.all([old.stop, start(0)])
        const next = yield* startFlow(version(1), options)
        // 5 is started eagerly.
        yield* next.run(start(5))
        for (const [n, sent] of ["mail", "mail", "fax", "fax", "fax", "mail"].entries()) {
          yield* Effect.all([signal("before", n), untilStatus("suspended", n), signal("after", n)])
          assert.strictEqual(yield* finish(n), sent)
          assert.deepStrictEqual(
            [logs[n], yield* patchMarkersOf(n)],
            [n === 2 ? [sent, sent] : [sent], sent === "mail" ? [sent] : []]
          )
        }
      })
  )

  withAndWithoutCache(
    test,
    "old and new processes side by side run one of the two steps, once",
    (options) =>
      Effect.gen(function*() {
        const logs = Array.makeBy(12, (): Array<string> => [])
        const version = (index: 0 | 1) => (n: number) =>
          Effect.tap(inOrder(awaitSignal("a"), versionsOf(logs[n]!)[index]), inOrder(awaitSignal("b"), awaitGate))
        const processes = [yield* startFlow(version(0), options), yield* startFlow(version(1), options)]
        for (const name of ["start", "a", "b"]) {
          for (const n of logs.keys()) {
            yield* processes[n % 2]!.run(name === "start" ? Effect.asVoid(start(n)) : signal(name, n))
            yield* untilStatus("suspended", n)
          }
        }
        for (const n of logs.keys()) assert.deepStrictEqual([yield* finish(n)], logs[n])
      })
  )

  for (const isEager of [true, false]) {
    test(
      `a patch at the start of a function is true ${isEager ? "in an eager start" : "in a queued execution"}`,
      Effect.gen(function*() {
        const worker = yield* startFlow(versionsOf([])[1])
        const result = Flow.execute({ n: 1 })
        assert.strictEqual(yield* isEager ? worker.run(result) : result, "mail")
      })
    )
  }

  withAndWithoutCache(
    test,
    "a name has one answer in all branches and rounds of an execution",
    (options) =>
      Effect.gen(function*() {
        const ask = (name: string) => Effect.map(DgenWorkflow.patched(name), String)
        const round = (n: number) =>
          Effect.tap(concurrently(ask("all"), ask(`round ${n}`)), n === 1 ? awaitGate : awaitSignal(`${n}`))
        const rounds = Effect.map(Effect.forEach([1, 2, 3], round), (answers) => answers.join(" "))
        const old = yield* startFlow(awaitGate)
        yield* Effect.all([start(1), untilWaiting("gate"), old.stop])
        yield* startFlow(concurrently(inOrder(awaitSignal("3"), ask("all")), rounds), options)
        for (const n of [1, 2]) {
          yield* Effect.all([start(n), openGate(Flow, n), untilWaiting("2", n), signal("2", n), signal("3", n)])
        }
        assert.strictEqual(yield* Flow.execute({ n: 1 }), "false,false,false false,true false,true")
        assert.strictEqual(yield* Flow.execute({ n: 2 }), "true,true,true true,true true,true")
      })
  )

  const PRECEDING: Record<string, Body> = {
    "the start": Effect.succeed(""),
    "an activity": step([], "first"),
    "an activityTx": Effect.as(DgenWorkflow.activityTx({ name: "first", execute: Effect.void }), ""),
    "a timer": Effect.as(Effect.sleep(10), ""),
    "a promise": repeatable(Effect.promise(() => Promise.resolve("")))
  }
  for (const [name, first] of Object.entries(PRECEDING)) {
    test(
      `the marker of a patch after ${name} survives a crash in the next activity`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const crash = Effect.andThen(Effect.sync(() => worker.store.isDown = true), Effect.never)
        const worker: Effect.Success<ReturnType<typeof startFlow>> = yield* startFlow(
          inOrder(first, versionsOf(log, crash)[1]),
          CRASHES
        )
        yield* Effect.all([worker.run(start()), untilTrue(() => worker.store.isDown), worker.stop])
        yield* startFlow(inOrder(first, versionsOf(log)[1]))
        assert.deepStrictEqual([yield* Flow.execute({ n: 1 }), log], ["mail", ["mail", "mail"]])
      })
    )
  }

  test(
    "patches cost no commit next to a wait, and share one between two activities",
    Effect.gen(function*() {
      const commitsOf = Effect.fnUntraced(function*(n: number, ...parts: Array<Body>) {
        const { counts, stop } = yield* startFlow(inOrder(...parts))
        yield* Effect.all([start(n), untilWaiting("gate", n)])
        const before = counts.commits
        yield* finish(n)
        return yield* Effect.as(stop, counts.commits - before)
      })
      const [a, b] = [step([], "a"), step([], "b")]
      const ask = (...names: Array<string>) => Effect.map(Effect.forEach(names, DgenWorkflow.patched), String)
      const plain = yield* commitsOf(1, awaitGate, a, b)
      assert.strictEqual(yield* commitsOf(2, ask("x"), awaitGate, ask("y"), a, ask("x", "y"), b, ask("z")), plain)
      assert.strictEqual(yield* commitsOf(3, awaitGate, a, ask("x", "y", "z"), b), plain + 1)
    })
  )

  test(
    "a bad name, and a call in an activity or outside a workflow, are defects that say so",
    Effect.gen(function*() {
      for (const call of [DgenWorkflow.patched, DgenWorkflow.deprecatePatch]) {
        const bodies: ReadonlyArray<Effect.Effect<unknown, string, Effect.Services<Body>>> = [
          call(""),
          call(undefined as never),
          step([], "a", call("mail"))
        ]
        const { stop } = yield* startFlow((n) => Effect.as(bodies[n]!, ""))
        const messages = [
          /\(""\).*non-empty string/,
          /\(undefined\).*non-empty string/,
          /"mail".*not inside an activity/
        ]
        for (const [n, message] of messages.entries()) {
          assert.match(yield* defectOf(Flow.execute({ n })), message)
          assert.deepStrictEqual(yield* patchMarkersOf(n), [])
          yield* Tenant.transact(Admin.workflows.remove("Flow", yield* Flow.executionId({ n })))
        }
        assert.match(yield* defectOf(call("mail") as Effect.Effect<unknown>), /"mail".*in the function of a workflow/)
        yield* stop
      }
    })
  )

  test(
    "a name that no key can hold has a marker too",
    Effect.gen(function*() {
      const body = either(Effect.as(awaitGate, "new"), awaitGate, "\ud800".repeat(20_000))
      yield* replayAtGate(body)
      assert.strictEqual(yield* finish(), "new")
    })
  )

  test(
    "a replay that waits for a shared semaphore before its patch is not stopped",
    Effect.gen(function*() {
      const semaphore = yield* Semaphore.make(1)
      yield* replayAtGate(semaphore.withPermit(either(Effect.as(awaitGate, "new"), awaitGate)))
      yield* semaphore.withPermit(Effect.andThen(openGate(Flow, 1), Effect.sleep(5_000)))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "new")
    })
  )

  test(
    "a retry keeps the markers before its step, and discards those after it",
    Effect.gen(function*() {
      const log: Array<string> = []
      const version = (sent: Body) =>
        inOrder(step(log, "first"), sent, Effect.as(DgenWorkflow.patched("late"), ""), Effect.fail("refused"))
      const retry = Effect.fnUntraced(function*(from: string, body: Body) {
        yield* Tenant.transact(Admin.workflows.retry("Flow", yield* start(), { from }))
        const markers = yield* patchMarkersOf()
        const { stop } = yield* startFlow(body)
        return yield* Effect.as(Effect.andThen(untilStatus("failed"), stop), markers)
      })
      const [old, next] = versionsOf(log)
      const { stop } = yield* startFlow(version(next))
      yield* Effect.all([start(), untilStatus("failed"), stop])
      assert.deepStrictEqual(yield* retry("mail", version(next)), ["mail"])
      assert.deepStrictEqual(yield* retry("first", version(old)), [])
      assert.deepStrictEqual(yield* retry("fax", version(next)), [])
      yield* retry("first", version(next))
      assert.deepStrictEqual(log, ["first", "mail", "mail", "first", "fax", "fax", "first", "mail"])
    })
  )

  test(
    "an execution that is resumed after a defect need not reach the patches of its finalizers",
    Effect.gen(function*() {
      const [Fragile, isFixed] = [Flow.annotate(Workflow.CaptureDefects, false), Latch.makeUnsafe()]
      const reserve = Effect.acquireRelease(step([], "reserve"), () => Effect.asVoid(DgenWorkflow.patched("undo")))
      const pay = step([], "pay", Effect.suspend(() => isFixed.isOpen() ? Effect.void : Effect.die("bug")))
      yield* startProcess(Fragile.toLayer(() => inOrder(reserve, pay)))
      const id = yield* start()
      yield* Effect.all([untilStatus("failed"), isFixed.open, Flow.resume(id), untilStatus("succeeded")])
    })
  )
})

workflowSuite("patches and rollbacks", (test) => {
  /** Each takes the new code of the patch and then waits for the gate. The second part is the code without the patch. */
  const CHANGES: Record<string, (log: Array<string>) => readonly [Body, Body]> = {
    "runs the replaced activity": (
      log
    ) => [inOrder(step(log, "mail"), awaitGate), inOrder(step(log, "fax"), awaitGate)],
    "only lacks an activity": (log) => [inOrder(step(log, "mail"), awaitGate), inOrder(awaitGate, step(log, "fax"))],
    "succeeds": () => [awaitGate, Effect.succeed("")],
    "fails": () => [awaitGate, Effect.fail("refused")],
    "waits for something else": () => [awaitGate, awaitSignal("other")],
    "waits for a latch": (log) => [awaitGate, concurrently(Effect.as(Latch.makeUnsafe().await, ""), step(log, "fax"))]
  }
  for (const [name, change] of Object.entries(CHANGES)) {
    test.slow(
      `old code that ${name} stops an execution with a marker, and the new code continues it`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const [patched, old] = change(log)
        const reserve = Flow.withCompensation(step(log, "reserve"), () => Effect.asVoid(note(log, "undo")))
        const next = inOrder(reserve, either(patched, old))
        const rolledBack = yield* replayAtGate(next, Effect.void, inOrder(reserve, old))
        const before = [...log]
        yield* Effect.all([openGate(Flow, 1), assertStopped, rolledBack.stop, startFlow(next)])
        assert.deepStrictEqual([yield* Flow.execute({ n: 1 }), log], ["open", before])
      })
    )
  }

  test.slow(
    "an execution that old code has stopped while the new processes were busy continues without another deploy",
    Effect.gen(function*() {
      const [log, release] = [[] as Array<string>, Latch.makeUnsafe()]
      const [old, next] = versionsOf(log)
      const first = yield* startFlow(inOrder(next, awaitGate))
      yield* Effect.all([start(), untilWaiting("gate"), first.stop])
      const leaving = yield* startFlow(inOrder(old, awaitGate))
      yield* Effect.sleep(10)
      const body = (n: number) => n === 1 ? inOrder(next, awaitGate) : step(log, "busy", release.await)
      const { run } = yield* startFlow(body, { concurrency: 1 })
      yield* Effect.all([Effect.sleep(1_000), run(start(2)), untilTrue(() => log.includes("busy"))])
      yield* Effect.all([openGate(Flow, 1), assertStopped, leaving.stop, release.open])
      assert.deepStrictEqual([yield* Flow.execute({ n: 1 }), log], ["open", ["mail", "busy"]])
    })
  )

  for (const unsafe of [false, true]) {
    test(
      `${unsafe ? "an unsafe" : "a safe"} interrupt waits for the code that knows a marker`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const version = (sent: Body) => inOrder(undoable(log, "reserve"), sent, awaitGate)
        const next = version(either(undoable(log, "mail"), step(log, "fax")))
        const rolledBack = yield* replayAtGate(next, Effect.void, version(step(log, "fax")))
        yield* Tenant.transact(Admin.workflows.interrupt("Flow", yield* start(), { unsafe }))
        yield* Effect.all([assertStopped, rolledBack.stop, startFlow(next)])
        yield* atOnce(untilStatus("interrupted"))
        assert.deepStrictEqual(log.slice(2), ["undo mail", "undo reserve"])
      })
    )
  }

  test(
    "an unsafe interrupt stops an execution whose old code returns before the patch, and terminate ends it",
    Effect.gen(function*() {
      yield* replayAtGate(either(awaitGate, awaitGate), Effect.void, Effect.succeed("old"))
      yield* Tenant.transact(Admin.workflows.interrupt("Flow", yield* start(), { unsafe: true }))
      yield* Effect.all([untilStatus("stopped"), terminate, untilStatus("interrupted")])
    })
  )

  test(
    "old code does not run the compensation that a patch has replaced",
    Effect.gen(function*() {
      const log: Array<string> = []
      const [old, next] = versionsOf(log).map((sent) =>
        inOrder(
          Flow.withCompensation(step(log, "reserve"), () => Effect.asVoid(Effect.orDie(inOrder(sent, awaitGate)))),
          Effect.fail("refused")
        )
      )
      const rolledBack = yield* replayAtGate(next!, Effect.void, old)
      yield* Effect.all([openGate(Flow, 1), assertStopped, rolledBack.stop, startFlow(next!), untilStatus("failed")])
      assert.deepStrictEqual(log, ["reserve", "mail"])
    })
  )

  /** Each version runs until the next wait. `stops` says whether the last one stops the execution. */
  const HISTORIES = [
    { versions: [1, 2, 3], stops: false },
    { versions: [1, 2, 1], stops: false },
    { versions: [2, 1, 2], stops: false },
    { versions: [2, 3, 2], stops: false },
    { versions: [3, 2, 3], stops: false },
    { versions: [1, 3], stops: true },
    { versions: [0, 1, 2], stops: true }
  ] as const
  const NAMES = ["the old code", "patched", "deprecatePatch", "the new code"]
  for (const { stops, versions } of HISTORIES) {
    test.slow(
      `an execution that meets ${versions.map((index) => NAMES[index]).join(", then ")} ${stops ? "stops" : "ends"}`,
      Effect.gen(function*() {
        const log: Array<string> = []
        yield* start()
        for (const [turn, index] of versions.entries()) {
          yield* signal(`${turn}`)
          const { stop } = yield* startFlow(inOrder(versionsOf(log)[index], awaitSignal("1"), awaitSignal("2")))
          if (turn < versions.length - 1) yield* Effect.andThen(untilWaiting(`${turn + 1}`), stop)
        }
        yield* stops ? assertStopped : untilStatus("succeeded")
        assert.deepStrictEqual(log, [versions[0] === 0 ? "fax" : "mail"])
      })
    )
  }
})
