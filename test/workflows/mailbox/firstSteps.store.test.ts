/** Tests that a value whose first step is prevented or cancelled is listed, and that harmless programs list nothing. */
import { assert } from "@effect/vitest"
import { Effect, Fiber, Latch, Option, Schedule, Stream } from "effect"
import { DurableMailbox } from "effect-dgen"
import { Activity } from "effect/workflow"
import { until, untilTrue } from "../../support/until.ts"
import { interrupt } from "../controlled.ts"
import {
  awaitGate,
  awaitSignal,
  Child,
  detailOf,
  Flow,
  request,
  signal,
  start,
  startFlow,
  untilWaiting
} from "../observe.ts"
import { type Body, Gate, openGate, step, UNCACHED, workflowSuite } from "../support.ts"
import { close, Control, Inbox, listedAtEnd, send, take, untilEnded, untilTaken } from "./support.ts"

type Code<A = unknown> = Effect.Effect<A, string, Effect.Services<Body>>

/** An activity that waits for a signal, so that the execution is suspended, and replays when it is woken. */
const slow = (value: string): Code => step([], value, awaitSignal(`end ${value}`))

const quick = (value: string): Code => step([], value)

const later = (value: string): Code => Effect.delay(quick(value), "1 day")

const loop = (handle: (value: string) => Code): Code<never> => Effect.forever(Effect.flatMap(take, handle))

const takeInTime = Effect.timeoutOption(take, "1 day")

const masked = (handle: (value: string) => Code): Code<never> =>
  Effect.forever(Effect.uninterruptibleMask((restore) => Effect.flatMap(restore(take), handle)))

/** Starts `code` in a process that replays at every wake-up, and waits until it is suspended with the values. */
const startWith = Effect.fnUntraced(function*(code: Code, values: string, taken = values.split(" ").length) {
  yield* startFlow(Effect.as(code, ""), UNCACHED)
  yield* Effect.all([
    send(values),
    start(),
    untilTaken(taken),
    until(detailOf(), ({ status }) => status === "suspended")
  ])
})

workflowSuite("the first step of a mailbox's value", (test) => {
  const WORK: Record<string, (value: string) => Code> = {
    "an activity": slow,
    "an activity with a timeout": (value) => Effect.timeoutOption(slow(value), "1 day"),
    "a child": () => Child.execute({ n: 1 }),
    "an activity that follows a sleep": later,
    "an activity that waits for its retry": (value) =>
      Activity.retry(step([], value, Effect.fail("down")), { schedule: Schedule.spaced("1 day") })
  }
  /** Each ends the loop when the gate opens. */
  const ENDS: Record<string, (loop: Code) => Code> = {
    "the function's return": (loop) => Effect.andThen(Effect.forkChild(loop), awaitGate),
    "a return beside a detached fork": (loop) => Effect.andThen(Effect.forkDetach(loop), awaitGate),
    "the function's failure": (loop) => Effect.andThen(Effect.forkChild(loop), Effect.flatMap(awaitGate, Effect.fail)),
    "a race around the loop": (loop) => Effect.andThen(Effect.raceFirst(loop, awaitGate), quick("after")),
    "an interrupt of the fiber": (loop) =>
      Effect.flatMap(Effect.forkChild(loop), (fiber) => Effect.andThen(awaitGate, Fiber.interrupt(fiber)))
  }
  for (const [work, handle] of Object.entries(WORK)) {
    test(
      `a value is listed if the execution's interrupt ends ${work}`,
      Effect.gen(function*() {
        yield* startWith(Effect.ensuring(loop(handle), Effect.orDie(quick("report"))), "x")
        yield* interrupt
        assert.deepStrictEqual(yield* listedAtEnd(), ["inbox 1"])
      })
    )
    for (const [end, around] of Object.entries(ENDS)) {
      // A child goes on after the success of a function whose detached fork awaits it.
      const expected = work === "a child" && end.includes("detached") ? [] : ["inbox 1"]
      ;(work === "an activity" ? test : test.slow)(
        `a value is ${expected.length > 0 ? "listed" : "not listed"} if ${end} comes during ${work}`,
        Effect.gen(function*() {
          yield* startWith(around(loop(handle)), "x")
          yield* openGate(Flow, 1)
          assert.deepStrictEqual(yield* listedAtEnd(), expected)
        })
      )
    }
  }

  /** Each has taken x and y when it is interrupted. */
  const INTERRUPTED: Record<string, readonly [listed: ReadonlyArray<string>, code: Code]> = {
    "one step for a batch lists the whole batch": [
      ["inbox 1 to 2"],
      Effect.andThen(Effect.all([take, take]), slow("both"))
    ],
    "a batch that is still being collected is listed": [["inbox 1 to 2"], Effect.forever(takeInTime)],
    "a value from a take with a timeout is followed in the fiber that gets it": [
      ["inbox 2"],
      Effect.forever(Effect.flatMap(takeInTime, (next) => Option.contains(next, "x") ? quick("x") : slow("y")))
    ],
    "a child that was only started, and that the interrupt cancels, lists its value": [
      ["inbox 2"],
      loop((value) => value === "x" ? quick(value) : Child.execute({ n: 1 }, { discard: true }))
    ],
    "a value is listed if its own fork has not reached its step, although a later one has": [
      ["inbox 1"],
      loop((value) => Effect.forkChild(value === "x" ? later(value) : Effect.andThen(quick(value), quick("again"))))
    ],
    "a value from a take with a timeout is followed into its own fork": [
      ["inbox 1"],
      Effect.forever(
        Effect.flatMap(takeInTime, (next) => Effect.forkChild(Option.contains(next, "x") ? later("x") : quick("y")))
      )
    ],
    "a value is not listed for a timer that runs beside the fork with its step": [
      [],
      loop((value) => Effect.andThen(Effect.forkChild(quick(value)), Effect.forkChild(Effect.sleep("1 day"))))
    ],
    "values are not listed for a timer that runs beside the taker's own step": [
      [],
      Effect.all([take, Effect.forkChild(Effect.sleep("1 day")), take, quick("both"), awaitGate])
    ],
    "a fork that a newer value has replaced before its step lists nothing": [
      [],
      Effect.gen(function*() {
        const first = yield* Effect.flatMap(take, (value) => Effect.forkChild(later(value)))
        yield* Effect.all([take, Fiber.interrupt(first), Effect.forever(take)])
      })
    ],
    "values that need no step list nothing": [[], Effect.forever(take)],
    "a second step is not watched": [[], Effect.all([take, take, quick("first"), slow("second")])],
    "a first step that has failed, and whose failure was handled, lists nothing": [
      [],
      Effect.forever(Effect.flatMap(takeInTime, (next) => Effect.ignore(step([], `${next}`, Effect.fail("no")))))
    ],
    "a compensable request that was sent lists nothing": [
      [],
      Effect.forever(Effect.flatMap(takeInTime, (next) => request([], `${next}`)))
    ],
    "a send is a first step": [
      [],
      Effect.forever(
        Effect.flatMap(takeInTime, (next) => Effect.orDie(send(`${next}`, Inbox, Child)) as Effect.Effect<unknown>)
      )
    ],
    "a stream whose consumer has handled its values in another fiber lists nothing": [
      [],
      Stream.fromEffectRepeat(take).pipe(
        Stream.timeout("1 day"),
        Stream.buffer({ capacity: 8 }),
        Stream.runForEach(quick)
      )
    ]
  }
  for (const [title, [listed, code]] of Object.entries(INTERRUPTED)) {
    test(
      `at an interrupt, ${title}`,
      Effect.gen(function*() {
        yield* Effect.andThen(startWith(code, "x y"), interrupt)
        assert.deepStrictEqual(yield* listedAtEnd(), listed)
      })
    )
  }

  const throwsForY = (value: string): Code => value === "y" ? JSON.parse(value) : quick(value)
  const DEFECTS: Record<string, Code> = {
    "the function": loop(throwsForY),
    "a function with a clean-up": Effect.ensuring(loop(throwsForY), Effect.orDie(quick("report"))),
    "a forked loop": Effect.all([Effect.flatMap(Effect.forkChild(loop(throwsForY)), Fiber.await), quick("after")]),
    "the value's own fork": Effect.flatMap(take, (value) => Effect.forkChild(Effect.suspend(() => throwsForY(value))))
      .pipe(Effect.flatMap(Fiber.await), Effect.repeat({ times: 1 }))
  }
  for (const [place, code] of Object.entries(DEFECTS)) {
    test(
      `a value is listed if a defect in ${place} prevents its step`,
      Effect.gen(function*() {
        yield* Effect.all([startFlow(Effect.as(code, ""), UNCACHED), send("x y"), start()])
        assert.deepStrictEqual(yield* listedAtEnd(), ["inbox 2"])
      })
    )
  }

  test(
    "a value is not listed if the function catches its defect, and reports it in a step",
    Effect.gen(function*() {
      const code = Effect.catchDefect(loop(throwsForY), () => quick("report"))
      yield* Effect.all([startFlow(Effect.as(code, ""), UNCACHED), send("x y"), start()])
      assert.deepStrictEqual(yield* listedAtEnd(), [])
    })
  )

  test(
    "a value is listed if the function returns before the value's fork has reached its step",
    Effect.gen(function*() {
      yield* startWith(Effect.all([Effect.flatMap(take, (value) => Effect.forkChild(later(value))), awaitGate]), "x")
      yield* openGate(Flow, 1)
      assert.deepStrictEqual(yield* listedAtEnd(), ["inbox 1"])
    })
  )

  test(
    "a detached fork that has taken a value has its later work listed, if the function fails",
    Effect.gen(function*() {
      const fork = Effect.forkDetach(Effect.andThen(Effect.flatMap(take, quick), step([], "mail", Effect.never)))
      yield* startFlow(Effect.andThen(fork, Effect.flatMap(awaitGate, Effect.fail)))
      yield* Effect.all([send("x"), start()])
      yield* until(detailOf(), ({ steps }) => steps.items.some(({ exit, name }) => name === "x" && exit !== undefined))
      yield* openGate(Flow, 1)
      assert.match((yield* untilEnded()).unsettled?.cutOff[0]?.text ?? "", /activity "mail"/)
    })
  )

  const steer = Effect.gen(function*() {
    for (let value: string | undefined = yield* take; value !== undefined;) {
      value = yield* Effect.raceFirst(take, Effect.as(slow(value), undefined))
    }
  })
  const REPLACEMENTS: Record<string, Code> = {
    "a race with its step": steer,
    "a race with its take and its step": Effect.flatMap(Effect.raceFirst(loop(slow), take), slow),
    switchMap: Stream.fromEffectRepeat(take).pipe(
      Stream.switchMap((value) => Stream.fromEffect(slow(value))),
      Stream.runHead
    )
  }
  for (const [how, code] of Object.entries(REPLACEMENTS)) {
    test(
      `a newer value that cancels the work for a value by ${how} lists nothing`,
      Effect.gen(function*() {
        yield* startWith(code, "x")
        yield* Effect.all([send("y"), untilWaiting("end y"), signal("end y")])
        assert.deepStrictEqual(yield* listedAtEnd(), [])
      })
    )
  }

  test(
    "a newer value that ends the function lists the value whose work that end cancels",
    Effect.gen(function*() {
      yield* startWith(Effect.all([Effect.flatMap(take, (value) => Effect.forkChild(slow(value))), take]), "x")
      yield* send("end")
      assert.deepStrictEqual(yield* listedAtEnd(), ["inbox 1"])
    })
  )

  test(
    "a value of another mailbox that ends the loop lists the value in progress",
    Effect.gen(function*() {
      yield* startWith(Effect.raceFirst(loop(slow), DurableMailbox.take(Control)), "x")
      yield* send("stop", Control)
      assert.deepStrictEqual(yield* listedAtEnd(), ["inbox 1"])
    })
  )

  test(
    "a step that loses a race of the fiber that has taken its value lists nothing",
    Effect.gen(function*() {
      yield* startWith(Effect.flatMap(take, (value) => Effect.raceFirst(slow(value), awaitGate)), "x")
      yield* openGate(Flow, 1)
      assert.deepStrictEqual(yield* listedAtEnd(), [])
    })
  )

  test(
    "a value is listed if another fiber takes a newer one while its cancelled activity ends",
    Effect.gen(function*() {
      const log: Array<string> = []
      const ended = Latch.makeUnsafe()
      const lingering = (value: string) => step(log, value, Effect.ensuring(Effect.never, ended.await))
      const other = Effect.andThen(awaitGate, Effect.flatMap(take, (value) => step(log, value, ended.open)))
      yield* startFlow(
        Effect.as(Effect.all([Effect.raceFirst(loop(lingering), awaitGate), other], { concurrency: 2 }), "")
      )
      yield* Effect.all([send("x"), start(), untilTrue(() => log.length > 0), openGate(Flow, 1), send("y")])
      assert.deepStrictEqual(yield* listedAtEnd(), ["inbox 1"])
    })
  )

  for (const end of ["an interrupt", "a race"]) {
    test(
      `if only the take is interruptible, each value is handled or returned by close after ${end}`,
      Effect.gen(function*() {
        const log: Array<string> = []
        const handle = (value: string) => Effect.andThen(awaitSignal(`begin ${value}`), step(log, value))
        const rest = Effect.flatMap(close, (values) => Effect.orDie(step(log, `rest ${values}`)))
        yield* startWith(Effect.ensuring(Effect.raceFirst(masked(handle), awaitGate), rest), "x y z", 1)
        yield* end === "a race" ? openGate(Flow, 1) : interrupt
        yield* until(
          detailOf(),
          ({ status, waits }) => status === "suspended" && !waits.some(({ name }) => name === Gate.name)
        )
        yield* signal("begin x")
        assert.deepStrictEqual([yield* listedAtEnd(), log], [[], ["x", "rest y,z"]])
      })
    )
  }
})
