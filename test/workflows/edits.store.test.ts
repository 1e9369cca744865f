/** Tests edits of a workflow that has unfinished executions: the check, the stop and the rollback (rule W13). */
import { assert } from "@effect/vitest"
import { Effect, Latch, Schema, Semaphore, Stream } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, DurableDeferred, Workflow } from "effect/workflow"
import { captureLogs } from "../server/support.ts"
import { untilTrue } from "../support/until.ts"
import {
  awaitGate,
  awaitSignal,
  checkFlow,
  concurrently,
  finish,
  Flow,
  inOrder,
  note,
  replayAtGate,
  start,
  startFlow,
  storedSleep,
  terminate,
  undoable,
  untilStatus,
  untilWaiting
} from "./observe.ts"
import { type Body, openGate, startProcess, step, workflowSuite } from "./support.ts"

const NOTHING = Effect.succeed("")
const THROWS = Effect.die(new Error("no such field"))
const sleep = (millis: number) => Effect.as(Effect.sleep(millis), "")
const limited = (body: Body, millis = 1e9): Body =>
  Effect.timeoutOrElse(body, { duration: millis, orElse: () => NOTHING })

/** Its compensation is not an activity, so nothing but the end of the function holds it back. */
const reserve = (log: Array<string>) =>
  Flow.withCompensation(step(log, "reserve"), () => Effect.asVoid(note(log, "release")))

const onFailure = (undo: Body) => Flow.withCompensation(NOTHING, () => Effect.asVoid(Effect.orDie(undo)))

/** The problem, and both versions of a function. The old version has got as far as `rest` at the deploy. */
type Edit = readonly [problem: RegExp, version: (isNew: boolean, log: Array<string>, rest: Body) => Body]

const EDITS_OF_STEPS: Record<string, Edit> = {
  "a line between two steps throws": [
    /"charge".*fails.*no such field/,
    (isNew, log, rest) => inOrder(reserve(log), isNew ? THROWS : NOTHING, undoable(log, "charge"), rest)
  ],
  "the function returns early": [
    /"charge".*returns/,
    (isNew, log, rest) => isNew ? NOTHING : inOrder(step(log, "charge"), rest)
  ],
  "an activity gets more retries after its fallback": [/"invoice".*calls the activity "card"/, (isNew, log, rest) => {
    const card = Activity.retry(step(log, "card", Effect.fail("declined")), { times: isNew ? 5 : 1 })
    return inOrder(Effect.catch(card, () => step(log, "invoice")), rest)
  }],
  "an activityTx is renamed": [
    /"debit".*"withdraw"/,
    (isNew, log, rest) =>
      Effect.andThen(
        DgenWorkflow.activityTx({ name: isNew ? "withdraw" : "debit", execute: Effect.asVoid(note(log, "debit")) }),
        rest
      )
  ],
  "a step is added": [
    /"b".*"a"/,
    (isNew, log, rest) => inOrder(isNew ? step(log, "a") : NOTHING, step(log, "b"), rest)
  ],
  "a step is removed": [/"a"/, (isNew, log, rest) => inOrder(isNew ? NOTHING : step(log, "a"), rest)],
  "two steps are swapped": [
    /"a".*"b"/,
    (isNew, log, rest) => inOrder(...(isNew ? ["b", "a"] : ["a", "b"]).map((name) => step(log, name)), rest)
  ],
  "the sleep of a loop changes": [
    /"30 ms".*"28 ms"/,
    (isNew, log, rest) => inOrder(...[1, 2].flatMap((n) => [step(log, `bill ${n}`), sleep(isNew ? 28 : 30)]), rest)
  ],
  "an earlier timeout takes the identity of a timer": [
    /timer "\d+ \w+/,
    (isNew, log, rest) => inOrder(isNew ? limited(step(log, "a")) : step(log, "a"), limited(inOrder(sleep(10), rest)))
  ],
  "a function that is compensating no longer fails": [
    /has failed.*"ship"/,
    (isNew, log, rest) => inOrder(onFailure(rest), isNew ? step(log, "ship") : Effect.fail("open"))
  ],
  "a compensation is renamed": [
    /"refund".*"repay"/,
    (isNew, log, rest) => inOrder(onFailure(inOrder(step(log, isNew ? "repay" : "refund"), rest)), Effect.fail("open"))
  ]
}

const EDITS_OF_WAITS: Record<string, Edit> = {
  "a line before the wait throws": [
    /"gate".*fails/,
    (isNew, log, rest) => inOrder(reserve(log), isNew ? THROWS : rest)
  ],
  "a step is added before the wait": [
    /"gate".*"a"/,
    (isNew, log, rest) => inOrder(isNew ? step(log, "a") : NOTHING, rest)
  ],
  "the deferred is renamed": [/"gate".*"other"/, (isNew, _, rest) => isNew ? awaitSignal("other") : rest],
  "a named sleep is renamed": [
    /old".*new"/,
    (isNew, _, rest) => Effect.race(rest, storedSleep(isNew ? "new" : "old", "1 day"))
  ],
  "a timeout that was cancelled now covers more": [
    /cancelled the timer/,
    (isNew, log, rest) => isNew ? limited(inOrder(step(log, "a"), rest)) : inOrder(limited(step(log, "a")), rest)
  ],
  "the open timeout changes": [
    /2 hours 30 minutes.*2 hours 13 minutes 20 seconds/,
    (isNew, _, rest) => limited(rest, isNew ? 8e6 : 9e6)
  ],
  "a signal that has arrived no longer decodes": [
    /"gate" cannot be decoded/,
    (isNew, _, rest) =>
      isNew ? Effect.as(DurableDeferred.await(DurableDeferred.make("gate", { success: Schema.Int })), "") : rest
  ]
}

/** The engine waits ten seconds in each try, because the primitive might belong to others. */
const EDITS_BEHIND_PRIMITIVES: Record<string, Edit> = {
  "a step under the function's own semaphore is renamed": [
    /"a".*"c"/,
    (isNew, log, rest) =>
      Effect.flatMap(Semaphore.make(1), (lock) =>
        inOrder(
          concurrently(...[isNew ? "c" : "a", "b"].map((name) => lock.withPermit(step(log, name)))),
          rest
        ))
  ],
  "a deferred in a stream is renamed": [
    /"gate".*"other"/,
    (isNew, _, rest) =>
      Stream.mkString(Stream.merge(Stream.fromEffect(isNew ? awaitSignal("other") : rest), Stream.make("")))
  ]
}

const verify = Effect.fnUntraced(function*([problem, version]: Edit, { crashes }: { readonly crashes: boolean }) {
  const log: Array<string> = []
  const crash = Effect.andThen(Effect.sync(() => first.store.isDown = true), Effect.never)
  const rest = (work?: Effect.Effect<never>) => crashes ? step([], "open", work) : awaitGate
  const first: Effect.Success<ReturnType<typeof startFlow>> = yield* startFlow(version(false, log, rest(crash)), {
    leaseTimeout: "1 second",
    shutdownGrace: 0
  })
  yield* start()
  yield* crashes ? untilTrue(() => first.store.isDown) : untilWaiting("gate")
  yield* Effect.andThen(first.stop, openGate(Flow, 1))
  const [old, edited, before] = [version(false, log, rest()), version(true, log, rest()), [...log]]
  assert.deepStrictEqual(yield* checkFlow(old), [])
  assert.match(String(yield* checkFlow(edited)), problem)
  const deployed = yield* startFlow(edited)
  assert.match((yield* untilStatus("stopped")).problem!.message, problem)
  yield* Effect.andThen(deployed.stop, startFlow(old))
  assert.deepStrictEqual([yield* Effect.catch(Flow.execute({ n: 1 }), Effect.succeed), log], ["open", before])
})

workflowSuite("edits", (test) => {
  const title = "is found by the check, stops without an effect and ends after a rollback if"
  for (const [name, edit] of Object.entries({ ...EDITS_OF_STEPS, ...EDITS_OF_WAITS })) {
    test.slow(`a waiting execution ${title} ${name}`, verify(edit, { crashes: false }))
  }
  for (const [name, edit] of Object.entries(EDITS_OF_STEPS)) {
    test.nightly(`a crashed execution ${title} ${name}`, verify(edit, { crashes: true }))
  }
  for (const [name, edit] of Object.entries(EDITS_BEHIND_PRIMITIVES)) {
    test.nightly(`a waiting execution ${title} ${name}`, verify(edit, { crashes: false }))
  }

  test(
    "after a shutdown, the next step may change, but the parallel steps that have ended may not be cancelled",
    Effect.gen(function*() {
      const [log, done] = [[] as Array<string>, Latch.makeUnsafe()]
      const version = (afterFirst: Body, next: string) =>
        inOrder(
          concurrently(inOrder(step(log, "a", done.await), afterFirst), step(log, "b", done.await)),
          step(log, next)
        )
      const { stop } = yield* startFlow(version(NOTHING, "c"))
      yield* Effect.andThen(start(), untilTrue(() => log.length === 2))
      yield* Effect.all([stop, Effect.delay(done.open, 200)], { concurrency: 2 })
      assert.deepStrictEqual(yield* checkFlow(version(NOTHING, "renamed")), [])
      assert.match(String(yield* checkFlow(version(THROWS, "c"))), /"b".*fails/)
    })
  )

  const TERMINATED_IN: Record<string, (pay: Body) => Body> = {
    "its function": (pay) => pay,
    "an uninterruptible region": Effect.uninterruptible,
    "a compensation": (pay) => inOrder(onFailure(pay), Effect.fail("refused"))
  }
  for (const [name, place] of Object.entries(TERMINATED_IN)) {
    test.slow(
      `terminate ends an execution that has stopped in ${name}, repeats nothing, and warns`,
      Effect.gen(function*() {
        const [log, logs] = [[] as Array<string>, captureLogs()]
        const version = (pay: string) => inOrder(undoable(log, "car"), place(inOrder(step(log, pay), awaitGate)))
        yield* Effect.provide(replayAtGate(version("pay"), Effect.void, version("renamed")), logs.layer)
        yield* Effect.all([openGate(Flow, 1), untilStatus("stopped"), terminate])
        yield* Effect.all([
          untilStatus("interrupted"),
          untilTrue(() => logs.count("an operator has terminated it") === 1)
        ])
        assert.deepStrictEqual(log, ["car", "pay"])
      })
    )
  }

  test.slow(
    "a retry discards the waits beyond its cut, so the new code need not open them",
    Effect.gen(function*() {
      yield* replayAtGate(inOrder(step([], "a"), limited(awaitGate)), Effect.void, step([], "b"))
      const { id } = yield* Effect.andThen(openGate(Flow, 1), untilStatus("stopped"))
      yield* Tenant.transact(Admin.workflows.retry("Flow", id, { from: "a" }))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "b")
    })
  )
})

workflowSuite("unchanged code", (test) => {
  test.nightly(
    "a replay that waits 40 seconds for a shared latch before a recorded step is not stopped",
    Effect.gen(function*() {
      const ready = Latch.makeUnsafe(true)
      yield* replayAtGate(ready.whenOpen(inOrder(step([], "a"), awaitGate)))
      yield* Effect.all([
        ready.close,
        openGate(Flow, 1),
        Effect.sleep("40 seconds"),
        ready.open,
        untilStatus("succeeded")
      ])
    })
  )

  /** Suspends two executions. Each replay holds one of two permits while it needs another for its first event. */
  const suspendRivals = Effect.gen(function*() {
    const [permits, ready] = [Semaphore.makeUnsafe(2), Latch.makeUnsafe(true)]
    const slow = permits.withPermit(step([], "slow", Effect.sleep(200)))
    const body = inOrder(concurrently(slow, ready.whenOpen(permits.withPermit(step([], "fast")))), awaitGate)
    const { stop } = yield* startFlow(body)
    for (const n of [1, 2]) yield* Effect.andThen(start(n), untilWaiting("gate", n))
    yield* Effect.all([stop, ready.close, Effect.forkScoped(Effect.delay(ready.open, "2 seconds"))])
    return body
  })

  test.nightly(
    "replays that each hold part of a shared semaphore do not block each other for good",
    Effect.gen(function*() {
      yield* startFlow(yield* suspendRivals)
      yield* Effect.timeout(Effect.forEach([1, 2], (n) => finish(n), { concurrency: 2 }), "1 minute")
    })
  )

  test(
    "a shared latch that has opened during a suspension wins its race in every later replay",
    Effect.gen(function*() {
      const ready = Latch.makeUnsafe()
      const body = Effect.andThen(Effect.race(ready.await, awaitSignal("skip")), awaitGate)
      const first = yield* startFlow(body)
      const [id] = yield* Effect.all([start(), untilWaiting("skip"), first.stop, ready.open])
      yield* replayAtGate(body, Flow.resume(id))
      assert.strictEqual(yield* finish(), "open")
    })
  )

  test(
    "an execution is not resumed after a defect if a scoped finalizer has undone one of its steps",
    Effect.gen(function*() {
      const log: Array<string> = []
      const pay = step(log, "pay", Effect.suspend(() => log.includes("undo car") ? Effect.void : THROWS))
      const Fragile = Flow.annotate(Workflow.CaptureDefects, false)
      const car = Effect.acquireRelease(step(log, "car"), () => Effect.orDie(step(log, "undo car")))
      yield* startProcess(Fragile.toLayer(() => inOrder(limited(car), limited(pay))))
      const id = yield* start()
      yield* Effect.andThen(untilStatus("failed"), Flow.resume(id))
      assert.strictEqual((yield* Tenant.transact(Admin.workflows.get("Flow", id))).status, "failed")
      assert.deepStrictEqual(log, ["car", "pay", "undo car"])
    })
  )
})
