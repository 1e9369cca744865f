/**
 * Tests how `DgenWorkflow.compensable` meets interrupts, forks and deploys. `requests.test.ts` tests its answers and its
 * time limits, and `sagaSweep.slow.test.ts` adds deploys and crashes at every commit.
 */
import { assert } from "@effect/vitest"
import { Effect, Exit, Fiber, Latch, Schedule, Schema, Semaphore } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { captureLogs } from "../server/support.ts"
import { idle } from "../support/idle.ts"
import { until, untilTrue } from "../support/until.ts"
import { awaitGate, awaitSignal, concurrently, detailOf, Flow, inOrder, signal, start, startFlow } from "./observe.ts"
import { Child, finish, note, request, untilStatus, untilWaiting, withAndWithoutCache } from "./observe.ts"
import { type Body, defectOf, startProcess, step, UNCACHED, workflowSuite } from "./support.ts"

const undoable = (
  log: Array<string>,
  name: string,
  send?: Effect.Effect<unknown, string>,
  retry?: Schedule.Schedule<unknown>
) => request(log, name, { send, retry })

const result = Effect.exit(Flow.execute({ n: 1 }))

const interrupt = (unsafe: boolean) =>
  Effect.flatMap(Flow.executionId({ n: 1 }), (id) => Tenant.transact(DgenWorkflow.interruptTx(Flow, id, { unsafe })))

/** Work that lasts until `release` runs, and logs its end. */
const makeHeld = (log: Array<string>) => {
  const latch = Latch.makeUnsafe()
  return {
    work: Effect.map(latch.await, () => log.push("answered")),
    release: Effect.delay(latch.open, 200)
  }
}

workflowSuite("compensable activities", (test) => {
  test(
    "a compensation runs once, and looks a request up only if it has no recorded value",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* startFlow(inOrder(undoable(log, "car"), undoable(log, "hotel", Effect.fail("down"), Schedule.recurs(1))))
      assert.strictEqual(yield* Effect.flip(Flow.execute({ n: 1 })), "down")
      assert.deepStrictEqual(log, ["car", "hotel", "hotel", "find hotel", "undo car"])
    })
  )

  test(
    "an execution that succeeds compensates nothing, and a request costs one commit more than an activity",
    Effect.gen(function*() {
      const log: Array<string> = []
      const commits: Array<number> = []
      for (const [n, book] of [step, undoable].entries()) {
        const { counts, run, stop } = yield* startFlow(
          inOrder(book(log, "car"), book(log, "hotel"))
        )
        // The worker commits in the background as it starts, and after the result.
        yield* idle
        const before = counts.commits
        assert.strictEqual(yield* run(Flow.execute({ n })), "hotel")
        yield* idle
        commits.push(counts.commits - before)
        yield* stop
      }
      assert.deepStrictEqual(log, ["car", "hotel", "car", "hotel"])
      assert.isAtMost(commits[1]!, commits[0]! + 2)
    })
  )

  const endings: Record<string, readonly [wrap: (hotel: Body) => Body, end?: ReturnType<typeof interrupt>]> = {
    "a failing sibling": [(hotel) => concurrently(hotel, step([], "flight", Effect.fail("sold out")))],
    "an outer timeout": [(hotel) => Effect.mapError(Effect.timeout(hotel, 100), String)],
    "an interrupt": [(hotel) => hotel, interrupt(false)]
  }
  for (const [ending, [wrap, end]] of Object.entries(endings)) {
    test(
      `${ending} waits for the attempt in progress, whose value the compensation gets`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const { release, work } = makeHeld(log)
        yield* startFlow(inOrder(wrap(undoable(log, "hotel", work)), awaitGate))
        yield* Effect.all([start(), untilTrue(() => log.includes("hotel")), end ?? Effect.void, release])
        assert.isTrue(Exit.isFailure(yield* result))
        assert.deepStrictEqual(log, ["hotel", "answered", "undo hotel"])
      })
    )
  }

  const forks: Record<string, (branch: Body) => Body> = {
    "a detached fiber": (branch) => Effect.as(Effect.forkDetach(branch), ""),
    "a fiber of the workflow's scope": (branch) => Effect.as(Workflow.provideScope(Effect.forkScoped(branch)), "")
  }
  for (const [fiber, fork] of Object.entries(forks)) {
    const soldOut = step([], "flight", Effect.delay(Effect.fail("sold out"), 50))

    test(
      `a compensation waits for the attempt of ${fiber}, also after a deploy`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const { release, work } = makeHeld(log)
        const trip = inOrder(fork(undoable(log, "hotel", work)), soldOut)
        const old = yield* startFlow(trip, { shutdownGrace: 0 })
        yield* Effect.all([start(), untilTrue(() => log.includes("hotel")), Effect.delay(old.stop, 200)])
        yield* Effect.all([startFlow(trip), untilTrue(() => log.length > 1), release, result])
        assert.deepStrictEqual(log, ["hotel", "hotel", "answered", "undo hotel"])
      })
    )

    test(
      `${fiber} makes no attempt after the compensation has begun`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const hotel = DgenWorkflow.compensable({
          name: "hotel",
          success: Schema.String,
          send: () => Effect.andThen(note(log, "hotel"), Effect.fail("timed out")),
          find: () => Effect.succeedSome("hotel"),
          compensate: () => Effect.andThen(note(log, "undo hotel"), Effect.sleep(1_500)),
          retry: Schedule.spaced("1 second"),
          settleTime: 0
        }).pipe(Effect.mapError(String))
        yield* Effect.andThen(startFlow(inOrder(fork(hotel), soldOut)), result)
        assert.deepStrictEqual(log.slice(log.indexOf("undo hotel")), ["undo hotel"])
      })
    )
  }

  test(
    "an unsafe interrupt abandons the attempt in progress, runs it again and compensates it",
    Effect.gen(function*() {
      const log: Array<string> = []
      const { release, work } = makeHeld(log)
      const untilAttempts = (count: number) => untilTrue(() => log.length === count)
      yield* startFlow(undoable(log, "hotel", work))
      yield* Effect.all([start(), untilAttempts(1), interrupt(true), untilAttempts(2), release, result])
      assert.deepStrictEqual(log, ["hotel", "hotel", "answered", "undo hotel"])
    })
  )

  test(
    "an interrupt ends the wait between attempts",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* startFlow(undoable(log, "hotel", Effect.fail("timed out"), Schedule.spaced("1 day")))
      yield* Effect.all([start(), untilStatus("suspended"), interrupt(false), result])
      assert.deepStrictEqual(log, ["hotel", "find hotel"])
    })
  )

  test(
    "after an interrupt during the preceding activity, no attempt is made, and nothing is looked up",
    Effect.gen(function*() {
      const log: Array<string> = []
      const { release, work } = makeHeld(log)
      yield* startFlow(inOrder(step(log, "quote", work), undoable(log, "car"), undoable(log, "hotel")))
      yield* Effect.all([start(), untilTrue(() => log.includes("quote")), interrupt(false), release, result])
      assert.deepStrictEqual(log, ["quote", "answered"])
    })
  )

  test(
    "an execution that is interrupted before its first run sends nothing, and undoes nothing",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* Effect.all([start(), interrupt(false)])
      const detached = Effect.as(Effect.forkDetach(undoable(log, "boat")), "")
      yield* Effect.andThen(startFlow(inOrder(detached, undoable(log, "car"), undoable(log, "hotel"))), result)
      assert.isEmpty(log)
    })
  )

  test(
    "inside Effect.uninterruptible, an attempt is sent although the execution was interrupted before its first run",
    Effect.gen(function*() {
      const log: Array<string> = []
      yield* Effect.all([start(), interrupt(false), startFlow(Effect.uninterruptible(undoable(log, "car"))), result])
      assert.deepStrictEqual(log, ["car", "undo car"])
    })
  )

  const branches: Record<string, readonly [branch: (log: Array<string>) => Body, sent: ReadonlyArray<string>]> = {
    "has not reached its request": [(log) => Effect.andThen(awaitSignal("go"), undoable(log, "car")), []],
    "waits for its next attempt": [
      (log) => undoable(log, "car", Effect.fail("timed out"), Schedule.spaced("1 day")),
      ["car", "find car"]
    ]
  }
  for (const [state, [branch, sent]] of Object.entries(branches)) {
    withAndWithoutCache(
      test,
      `a fork that ${state} sends nothing after an interrupt, while a finalizer delays the function's end`,
      (options) =>
        Effect.gen(function*() {
          const log: Array<string> = []
          const order = Effect.flatMap(
            Effect.forkChild(branch(log)),
            (fork) => Effect.ensuring(awaitGate, Effect.andThen(Effect.ignore(step([], "close")), Fiber.await(fork)))
          )
          yield* Effect.all([startFlow(order, options), start(), untilWaiting("gate"), interrupt(false), signal("go")])
          yield* untilStatus("interrupted")
          assert.deepStrictEqual(log, sent)
        })
    )
  }

  test(
    "an interrupt of an execution that SuspendOnFailure has stopped sends no attempt that the failure had cancelled",
    Effect.gen(function*() {
      const log: Array<string> = []
      const order = inOrder(step(log, "quote"), concurrently(undoable(log, "car"), Effect.fail("invalid")))
      yield* startProcess(Flow.annotate(Workflow.SuspendOnFailure, true).toLayer(() => order))
      yield* Effect.all([start(), untilStatus("stopped"), interrupt(false), untilStatus("interrupted")])
      assert.deepStrictEqual(log, ["quote"])
    })
  )

  /** Leaves an execution of `order` whose attempt "car" a shutdown has abandoned. */
  const abandon = Effect.fnUntraced(function*(log: Array<string>, order: (car: Body) => Body) {
    const old = yield* startFlow(order(undoable(log, "car", Effect.never)), { shutdownGrace: 0 })
    yield* Effect.all([start(), untilTrue(() => log.includes("car")), old.stop])
  })

  test(
    "an abandoned attempt is compensated after an interrupt, although its replay must first wait for a semaphore",
    Effect.gen(function*() {
      const log: Array<string> = []
      const limit = Semaphore.makeUnsafe(1)
      const order = (car: Body) => inOrder(step(log, "quote"), limit.withPermit(car))
      yield* Effect.all([abandon(log, order), interrupt(false), limit.take(1)])
      const { counts } = yield* startFlow(order(undoable(log, "car")))
      yield* Effect.all([untilTrue(() => counts.runs > 0), Effect.delay(limit.release(1), 200), result])
      assert.deepStrictEqual(log, ["quote", "car", "car", "undo car"])
    })
  )

  test(
    "a deploy whose code does not reach an abandoned attempt stops the execution, and a rollback compensates it",
    Effect.gen(function*() {
      const log: Array<string> = []
      const order = (car: Body) => inOrder(step(log, "quote"), car, Effect.fail("sold out"))
      yield* abandon(log, order)
      const bad = yield* startFlow(order(inOrder(step(log, "screen", Effect.fail("fraud")), undoable(log, "car"))))
      assert.strictEqual((yield* until(detailOf(), ({ status }) => status !== "running")).status, "stopped")
      yield* Effect.all([bad.stop, startFlow(order(undoable(log, "car"))), result])
      assert.deepStrictEqual(log, ["quote", "car", "car", "undo car"])
    })
  )

  test(
    "the children that a failure interrupts before their first run send nothing",
    Effect.gen(function*() {
      const log: Array<string> = []
      const invoices = Effect.forEach([1, 2, 3], (n) => Child.execute({ n }, { discard: true }))
      yield* Effect.andThen(startFlow(Effect.andThen(invoices, Effect.fail("declined"))), result)
      yield* startProcess(Child.toLayer(({ n }) => undoable(log, `invoice ${n}`)))
      yield* Effect.forEach([1, 2, 3], (n) => untilStatus("interrupted", n, Child))
      assert.isEmpty(log)
    })
  )

  const lost = Effect.fail("no answer")
  const orSecond = (first: Body) => Effect.catch(first, () => undoable([], "second"))
  const successes: Record<string, readonly [Body, warnings: number]> = {
    "whose answers were lost": [orSecond(undoable([], "first", lost, Schedule.recurs(2))), 1],
    "that has lost a race": [Effect.race(undoable([], "first", Effect.sleep(300)), undoable([], "second")), 1],
    "that was refused": [orSecond(undoable([], "first", Effect.fail("refused"))), 0],
    "that was never sent": [Effect.raceFirst(undoable([], "first"), Effect.succeed("")), 0]
  }
  for (const [request, [body, warnings]] of Object.entries(successes)) {
    test(
      `each success logs ${warnings === 0 ? "no" : "one"} warning about a request ${request}, also after a replay`,
      Effect.gen(function*() {
        const logs = captureLogs()
        const orders = [1, 2, 3, 4, 5, 6, 7]
        yield* Effect.provide(startFlow(inOrder(body, awaitGate), UNCACHED), logs.layer)
        for (const n of orders) yield* Effect.all([start(n), untilWaiting("gate", n), finish(n)])
        yield* idle
        const found = logs.lines.filter((line) => line.includes("compensable activity"))
        assert.lengthOf(found, warnings * orders.length)
        for (const line of found) assert.match(line, /"first".*Ask the provider for the idempotency key "[\w-]+"/)
      })
    )
  }

  test(
    "a success logs a warning about a request that a detached fiber still awaits",
    Effect.gen(function*() {
      const logs = captureLogs()
      const sent = Latch.makeUnsafe()
      const forked = Effect.forkDetach(undoable([], "first", Effect.andThen(sent.open, Effect.never)))
      yield* Effect.provide(startFlow(Effect.andThen(forked, step([], "second", sent.await))), logs.layer)
      assert.deepStrictEqual(yield* result, Exit.succeed("second"))
      yield* untilTrue(() => logs.lines.some((line) => line.includes(`compensable activity "first"`)))
    })
  )

  const retyped = (log: Array<string>) =>
    DgenWorkflow.compensable({
      name: "hotel",
      success: Schema.Null,
      send: () => Effect.succeed(null),
      find: () => Effect.andThen(note(log, "find hotel"), Effect.succeedNone),
      compensate: () => Effect.void,
      settleTime: 10
    }).pipe(Effect.mapError(String))
  const edits: Record<string, (log: Array<string>) => Body> = {
    "was renamed": (log) => undoable(log, "inn"),
    "cannot decode its result": (log) => Effect.as(retyped(log), "")
  }
  for (const [edit, hotel] of Object.entries(edits)) {
    withAndWithoutCache(
      test,
      `an unsafe interrupt waits for a rollback if a compensable activity ${edit}, and then compensates it`,
      (options) =>
        Effect.gen(function*() {
          const log: Array<string> = []
          const confirmed = Workflow.addFinalizer(() => Effect.ignore(awaitSignal("confirmed")))
          const trip = (hotel: Body) => inOrder(undoable(log, "car"), Effect.andThen(confirmed, hotel), awaitGate)
          const old = yield* startFlow(trip(undoable(log, "hotel")))
          yield* Effect.all([start(), untilWaiting("gate"), old.stop])
          const bad = yield* startFlow(trip(hotel(log)), options)
          yield* Effect.all([interrupt(false), untilStatus("stopped"), interrupt(true), untilStatus("stopped")])
          assert.deepStrictEqual(log, ["car", "hotel"])
          yield* Effect.all([bad.stop, startFlow(trip(undoable(log, "hotel")), options), untilWaiting("confirmed")])
          yield* Effect.all([signal("confirmed"), result])
          assert.deepStrictEqual(log, ["car", "hotel", "undo hotel", "undo car"])
        })
    )
  }

  test(
    "under SuspendOnFailure, the tools advise a retry, which repeats the refused request although a sibling has ended later",
    Effect.gen(function*() {
      const log: Array<string> = []
      const flight = undoable(
        log,
        "flight",
        Effect.suspend(() => log.length <= 2 ? Effect.fail("refused") : Effect.void)
      )
      const trip = concurrently(Effect.uninterruptible(step(log, "hotel", Effect.sleep(300))), flight)
      yield* startProcess(Flow.annotate(Workflow.SuspendOnFailure, true).toLayer(() => trip))
      const { id, problem } = yield* Effect.andThen(start(), untilStatus("stopped"))
      const { from } = yield* Tenant.transact(Admin.workflows.retry("Flow", id))
      assert.strictEqual(from, "flight")
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "hotel,flight")
      assert.include(problem?.message, "retry it")
    })
  )

  test(
    "an execution that a compensable activity has stopped under SuspendOnFailure can be interrupted",
    Effect.gen(function*() {
      const log: Array<string> = []
      const hotel = undoable(log, "hotel", Effect.fail("timed out"))
      yield* startProcess(Flow.annotate(Workflow.SuspendOnFailure, true).toLayer(() => hotel))
      yield* Effect.all([start(), untilStatus("stopped"), interrupt(false), untilStatus("interrupted")])
      assert.deepStrictEqual(log, ["hotel", "find hotel"])
    })
  )

  test(
    "a call of compensable inside a compensation is that compensation's death",
    Effect.gen(function*() {
      const log: Array<string> = []
      const undone = Flow.withCompensation(Effect.succeed(""), () => Effect.ignore(undoable(log, "car")))
      yield* Effect.andThen(startFlow(inOrder(undone, Effect.interrupt)), start())
      assert.match((yield* untilStatus("stopped")).problem!.message, /has died: .*or a compensation/)
      assert.isEmpty(log)
    })
  )

  const withOptions = (log: Array<string>, options: object): Body =>
    DgenWorkflow.compensable({
      name: "car",
      success: Schema.String,
      send: () => note(log, "car"),
      find: () => Effect.succeedNone,
      compensate: () => Effect.void,
      ...options
    }).pipe(Effect.mapError(String))
  const misuses: Record<string, (log: Array<string>) => readonly [Body, RegExp, ReadonlyArray<string>]> = {
    "inside an activity": (log) => [step(log, "outer", undoable(log, "car")), /not inside an activity/, ["outer"]],
    "without a lookup": (log) => [withOptions(log, { find: undefined }), /"car".*find must be a function/, []],
    "with an effect in place of a function": (log) => [withOptions(log, { send: Effect.void }), /send must be a/, []],
    "with options in place of a schedule": (log) => [withOptions(log, { retry: { times: 1 } }), /a Schedule/, []],
    "without a time limit": (log) => [withOptions(log, { timeout: Infinity }), /timeout must be a finite/, []],
    "with an unknown option": (log) => [withOptions(log, { times: 1 }), /times/, []]
  }
  for (const [misuse, make] of Object.entries(misuses)) {
    test(
      `a call of compensable ${misuse} is a defect`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const [body, message, expected] = make(log)
        yield* startFlow(body)
        assert.match(yield* defectOf(Flow.execute({ n: 1 })), message)
        assert.deepStrictEqual(log, expected)
      })
    )
  }
})
