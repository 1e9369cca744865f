/** Tests the event loop of workflows alone, without a store (rules W9 to W11). */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Exit, Fiber, Latch, Scheduler, Supervisor } from "effect"
import { EventLoop, MAX_OPS, type Source } from "../../src/internal/workflows/replay/eventLoop.ts"
import { type Mark, Marks } from "../../src/internal/workflows/replay/marks.ts"
import { NIGHTLY } from "../support/tier.ts"

/** Runs a function in a loop that begins with `marks`. The test is its driver. */
const start = <A>(
  body: (wait: (key: string, kind?: Source["kind"]) => Effect.Effect<string>) => Effect.Effect<A>,
  marks: ReadonlyArray<Mark> = []
) => {
  const afterDrop: Array<() => void> = []
  const loop = new EventLoop(marks, () => {}, { scheduleTask: (task) => void afterDrop.push(task), flush: () => {} })
  const [delivered, cancelled]: [Array<string>, Array<string>] = [[], []]
  const wait = (key: string, kind: Source["kind"] = "signal") =>
    Effect.map(
      loop.wait(key, { kind, isOrdered: true, onCancel: () => void cancelled.push(key) }),
      () => (delivered.push(key), key)
    )
  const fiber = Effect.runFork(
    Effect.provideService(Effect.forkDetach(body(wait)), Supervisor.Supervisor, loop.fibers).pipe(
      Effect.flatMap(Fiber.join),
      Effect.provideService(Scheduler.Scheduler, loop.scheduler)
    )
  )
  /** Delivers the recorded events, and then records and delivers those that have happened by `now`. */
  const settle = (now = 0) => {
    for (;;) {
      while (loop.run() === "yielded");
      if (loop.deliver()) continue
      if (loop.marks.next !== undefined) return
      loop.catchUp()
      const next = loop.nextEnded ?? loop.nextArrival(now)
      if (next === undefined) return
      loop.record([next], now)
    }
  }
  const end = (key: string, now: number) => {
    const task = loop.waits.get(key)!
    loop.unstarted.delete(task)
    loop.complete(task, now)
    settle(now)
  }
  const unstarted = () => [...loop.unstarted].map(({ key }) => key)
  const drop = (interrupt = () => {}) => {
    loop.drop(interrupt)
    for (const task of afterDrop) task()
  }
  settle()
  return { loop, delivered, cancelled, settle, end, unstarted, drop, exit: () => fiber.pollUnsafe() }
}

const both = <A>(...effects: ReadonlyArray<Effect.Effect<A>>) => Effect.all(effects, { concurrency: "unbounded" })

describe("the event loop of a workflow", () => {
  it("delivers signals and overdue timers by their times, and ties by their ordinals", () => {
    const run = start((wait) => both(wait("a"), wait("b"), wait("c"), wait("due", "timer"), wait("later", "timer")))
    run.loop.arrive("a", { at: 30, ordinal: 0 })
    run.loop.arrive("b", { at: 10, ordinal: 2 })
    run.loop.arrive("c", { at: 10, ordinal: 1 })
    run.loop.setDeadline("due", 20)
    run.loop.setDeadline("later", 200)
    run.settle(100)
    assert.deepStrictEqual([run.delivered, run.loop.nextDeadline], [["c", "b", "due", "a"], 200])
  })

  it("replays the order and the times of its marks, and records nothing new", () => {
    const body: Parameters<typeof start>[0] = (wait) => both(wait("a", "task"), wait("b", "task"), wait("c", "task"))
    const first = start(body)
    first.end("c", 50)
    // The clock goes back.
    first.end("a", 40)
    first.end("b", 70)
    const marks = first.loop.takeMarks()
    assert.deepStrictEqual(marks.map(([, fact]) => fact), ["awaited", "awaited", "awaited", 50, 50, 70])
    const replay = start(body, marks)
    assert.deepStrictEqual([replay.delivered, replay.loop.timeMillis], [["c", "a", "b"], 70])
    assert.deepStrictEqual([replay.unstarted(), replay.loop.takeMarks()], [[], []])
  })

  it("lets the fibers run until they wait before it delivers the next event", () => {
    const run = start((wait) =>
      Effect.race(Effect.tap(wait("slow"), Effect.replicateEffect(Effect.yieldNow, 100)), wait("fast"))
    )
    run.loop.arrive("slow", { at: 1 })
    run.loop.arrive("fast", { at: 2 })
    run.settle(5)
    assert.deepStrictEqual(run.exit(), Exit.succeed("slow"))
  })

  it("never fires a cancelled timer or starts a cancelled task, and reports a function that awaits only those", () => {
    const first = start((wait) => Effect.raceAll([wait("signal"), wait("timer", "timer"), wait("task", "task")]))
    first.loop.arrive("signal", { at: 1 })
    first.settle(1)
    assert.sameMembers(first.cancelled, ["timer", "task"])
    const changed = start((wait) => both(wait("timer", "timer"), wait("task", "task")), first.loop.takeMarks())
    changed.loop.setDeadline("timer", 0)
    changed.settle(100)
    assert.deepStrictEqual([changed.delivered, changed.unstarted(), changed.loop.counts.cancelled], [[], [], 2])
  })

  it("treats a task after a cancelled one of the same name as new", () => {
    const body: Parameters<typeof start>[0] = (wait) =>
      Effect.andThen(Effect.race(wait("pay", "task"), wait("signal")), wait("pay", "task"))
    const first = start(body)
    first.loop.arrive("signal", { at: 1 })
    first.settle(1)
    const marks = first.loop.takeMarks()
    assert.deepStrictEqual(start(body, marks).unstarted(), ["pay"])
    first.end("pay", 2)
    assert.deepStrictEqual(start(body, [...marks, ...first.loop.takeMarks()]).exit(), Exit.succeed("pay"))
  })

  it("delivers no event that follows a recorded one which nothing awaits", () => {
    const run = start((wait) => both(wait("first", "task"), wait("last", "task")), [
      ["first0", 1],
      ["removed0", 2],
      ["last0", 3]
    ])
    assert.deepStrictEqual([run.delivered, run.loop.marks.next?.id], [["first"], "removed0"])
  })

  it("shares one event among its waiters, and cancels it only with the last", () => {
    const run = start((wait) => both(Effect.race(wait("task", "task"), wait("signal")), wait("task", "task")))
    run.loop.arrive("signal", { at: 1 })
    run.settle(1)
    assert.deepStrictEqual([run.cancelled, run.unstarted()], [[], ["task"]])
    run.end("task", 2)
    assert.deepStrictEqual(run.exit(), Exit.succeed(["signal", "task"]))
  })

  it("tells waits for events from promises and latches", () => {
    const { loop } = start((wait) =>
      both<unknown>(wait("a"), Effect.promise(() => new Promise(() => {})), Latch.makeUnsafe().await)
    )
    assert.deepInclude(loop.fibers.counts, { event: 1, async: 1, shared: 1, running: 0 })
  })

  it("ends every wait of a dropped function, even an uninterruptible one, and adds no mark", () => {
    const run = start((wait) =>
      Effect.uninterruptible(Effect.andThen(Effect.exit(wait("timer", "timer")), wait("next", "task")))
    )
    run.drop()
    assert.isTrue(Exit.hasInterrupts(run.exit()!))
    assert.deepStrictEqual([run.delivered, run.unstarted(), run.loop.takeMarks()], [[], [], []])
  })

  it("yields to its driver, and gives up on a function that reads one event forever", () => {
    const { loop } = start((wait) => Effect.forever(wait("file")))
    loop.arrive("file", { at: 1 })
    loop.record([loop.nextArrival(1)!], 1)
    loop.deliver()
    const progress = [loop.run()]
    while (progress.at(-1) === "yielded") progress.push(loop.run())
    assert.deepStrictEqual([progress[0], progress.at(-1)], ["yielded", "spinning"])
  })
})

type Body = Parameters<typeof start>[0]

/** Delivers signals in the given order, a millisecond apart. */
const signal = (run: ReturnType<typeof start>, ...keys: ReadonlyArray<string>) => {
  for (const key of keys) {
    const at = run.loop.timeMillis + 1
    run.loop.arrive(key, { at })
    run.settle(at)
  }
}

/** Opens a wait inside the activity "order". */
const waitInside = ({ loop }: ReturnType<typeof start>, key: string) =>
  Effect.runFork(loop.wait(key, { kind: "signal", isOrdered: false, within: "order" }))

describe("the marks of a workflow's event loop", () => {
  it("say which waits are open at a suspension", () => {
    const { loop } = start((wait) => wait("approval"))
    loop.seal()
    loop.seal()
    assert.deepStrictEqual(loop.takeMarks(), [["approval0", "awaited"], ["", "sealed", 0]])
  })

  it("leave a single task that has not started unmarked at a suspension, but not one of several", () => {
    const [single, several] = [start((wait) => wait("a", "task")), start((wait) => both(wait("a", "task"), wait("b")))]
    for (const { loop } of [single, several]) loop.seal()
    assert.deepStrictEqual([single, several].map(({ loop }) => [...loop.marks.awaited]), [[], ["a0", "b0"]])
  })

  it("say which waits are open at a commit, except a single task", () => {
    const bodies: Array<Body> = [
      (wait) => wait("a", "task"),
      (wait) => wait("a", "timer"),
      (wait) => both(wait("a", "task"), wait("b", "task"), wait("interrupt", "manual"))
    ]
    const ids = bodies.map((body) => start(body).loop.takeMarks().map(([id]) => id))
    assert.deepStrictEqual(ids, [[], ["a0"], ["a0", "b0"]])
  })

  it("do not say that a wait is open after it was cancelled, or again in a replay", () => {
    const body: Body = (wait) => Effect.andThen(Effect.race(wait("a"), Effect.yieldNow), wait("b"))
    const first = start(body)
    first.loop.seal()
    const marks = first.loop.takeMarks()
    const replay = start(body, marks)
    replay.loop.seal()
    assert.deepStrictEqual([[...first.loop.marks.awaited], replay.loop.takeMarks()], [["b0"], []])
  })

  it("must be committed before the next task after an event, and only then", () => {
    const run = start((wait) => Effect.andThen(wait("approval"), wait("pay", "task")))
    signal(run, "approval")
    assert.isTrue(run.loop.hasNewEvents)
    run.loop.takeMarks()
    assert.isFalse(run.loop.hasNewEvents)
  })

  it("must be committed before a task that every later run has to reach, and only once", () => {
    const { loop } = start((wait) => wait("charge", "task"))
    const beforeStart = () => {
      loop.prepareStart([...loop.unstarted])
      return [loop.hasNewEvents, loop.takeMarks()]
    }
    loop.markedFirst.add("charge")
    assert.deepStrictEqual([beforeStart(), beforeStart()], [[true, [["charge0", "awaited"]]], [false, []]])
  })

  it("give an event one place, also if it is recorded twice or its mark is already stored", () => {
    const { loop } = start((wait) => both(wait("a", "task"), wait("b", "task")))
    const [a, b] = ["a", "b"].map((key) => ({ wait: loop.waits.get(key)!, at: 1 }))
    loop.takeMarks()
    loop.record([a!], 1, loop.markOf(a!.wait, 1))
    assert.deepStrictEqual([loop.hasNewEvents, [...loop.marks.pending.keys()]], [false, ["a0"]])
    loop.record([a!, b!, b!], 2)
    assert.deepStrictEqual(loop.takeMarks(), [["b0", 2, true]])
  })

  it("say that an event is queued if an earlier one may still cancel its wait", () => {
    const { loop } = start((wait) => Effect.andThen(Effect.race(wait("a"), wait("b")), wait("c")))
    const [a, b] = ["a", "b"].map((key) => loop.waits.get(key)!)
    assert.deepStrictEqual([loop.markOf(b!, 1), loop.markOf(b!, 1, 1)], [["b0", 1], ["b0", 1, true]])
    loop.record([{ wait: a!, at: 1 }], 1)
    assert.deepStrictEqual(loop.markOf(b!, 1), ["b0", 1, true])
  })

  it("say that an event is queued if the function is still busy with an earlier one", () => {
    const { loop } = start((wait) => Effect.race(Effect.tap(wait("a"), Effect.yieldNow), wait("b")))
    loop.record([{ wait: loop.waits.get("a")!, at: 1 }], 1)
    loop.deliver()
    assert.deepStrictEqual(loop.markOf(loop.waits.get("b")!, 1), ["b0", 1, true])
  })

  it("note an event inside an activity once, even if the function has received it", () => {
    const run = start((wait) => Effect.andThen(wait("approval"), wait("order", "task")))
    signal(run, "approval")
    run.loop.takeMarks()
    for (let count = 0; count < 2; count++) {
      const inner = waitInside(run, "approval")
      run.settle()
      assert.deepStrictEqual(inner.pollUnsafe(), Exit.void)
    }
    assert.isFalse(run.loop.hasNewEvents)
    assert.deepStrictEqual(run.loop.takeMarks(), [["order0", "awaited"], ["approval", "noted", "order"]])
  })

  it("do not cancel a wait inside an activity, so that the next attempt can await the same event", () => {
    const run = start((wait) => wait("order", "task"))
    waitInside(run, "approval").interruptUnsafe()
    const inner = waitInside(run, "approval")
    signal(run, "approval")
    assert.deepStrictEqual([inner.pollUnsafe(), [...run.loop.marks.cancelled]], [Exit.void, []])
  })

  it("fit a replay, in which the activity that has cancelled a wait for the same event does not run", () => {
    const body: Body = (wait) => Effect.andThen(wait("order", "task"), wait("approval"))
    const first = start(body)
    waitInside(first, "approval").interruptUnsafe()
    first.end("order", 1)
    signal(first, "approval")
    assert.deepStrictEqual(start(body, first.loop.takeMarks()).exit(), Exit.succeed("approval"))
  })

  it("do not cancel the wait for an interrupt, which a resumed execution needs again", () => {
    const run = start((wait) => Effect.race(wait("last"), wait("interrupt", "manual")))
    signal(run, "last")
    assert.deepStrictEqual([run.cancelled, [...run.loop.marks.cancelled]], [["interrupt"], []])
  })

  it("cancel a wait of an earlier run that loses a race against a latch after the replay", () => {
    const latch = Latch.makeUnsafe()
    const body: Body = (wait) => Effect.andThen(Effect.race(wait("approval"), latch.await), wait("next"))
    const first = start(body)
    first.loop.seal()
    const replay = start(body, first.loop.takeMarks())
    latch.openUnsafe()
    replay.settle()
    assert.deepStrictEqual(replay.loop.takeMarks(), [["approval0", "cancelled"]])
  })

  it("store the end of the function once, and only if its finalizers wait", () => {
    const [ended, waiting] = [start(() => Effect.void), start((wait) => wait("refund", "task"))]
    for (const { loop } of [ended, waiting]) loop.end("failed")
    const marks = waiting.loop.takeMarks()
    assert.deepStrictEqual([ended.loop.takeMarks(), marks], [[], [["", "failed", ""]]])
    const { loop } = start((wait) => wait("refund", "task"), marks)
    loop.end("failed")
    assert.deepStrictEqual([loop.hasFunctionEnded, loop.marks.end, loop.takeMarks()], [true, undefined, []])
  })

  it("discard an open wait that a replay was allowed to leave out", () => {
    const { loop } = start((wait) => wait("kept"), [["kept0", "awaited"], ["removed0", "awaited"]])
    assert.deepStrictEqual(loop.takeMarks(), [["removed0", "discarded"]])
  })

  it("let a replay notice that changed code cancels a wait which an earlier run has kept", () => {
    const first = start((wait) => both(wait("a"), wait("b")))
    signal(first, "a", "b")
    const changed = start((wait) => Effect.race(wait("a"), wait("b")), first.loop.takeMarks())
    assert.deepStrictEqual([changed.loop.marks.next?.id, changed.loop.takeMarks()], ["b0", []])
  })

  it("get back a cancellation that a crash has lost", () => {
    const body: Body = (wait) => Effect.andThen(Effect.race(wait("a"), wait("b")), wait("c"))
    const first = start(body)
    signal(first, "a")
    const marks = first.loop.takeMarks()
    assert.deepStrictEqual(start(body, marks.slice(0, -1)).loop.takeMarks(), [["b0", "cancelled"]])
    assert.isEmpty(start(body, marks).loop.takeMarks())
  })
})

describe("a wait in a workflow's event loop", () => {
  it("keeps the first deadline of its timer", () => {
    const { loop } = start((wait) => wait("timer", "timer"))
    for (const at of [200, 100]) loop.setDeadline("timer", at)
    assert.strictEqual(loop.nextDeadline, 200)
  })

  it("gets a signal or a deadline that was there before it opened", () => {
    const run = start((wait) => Effect.all([wait("first"), wait("early"), wait("timer", "timer")]))
    run.loop.arrive("early", { at: 0 })
    run.loop.setDeadline("timer", 1)
    signal(run, "first")
    assert.deepStrictEqual(run.delivered, ["first", "early", "timer"])
  })

  it("neither starts its task nor keeps its deadline once it is cancelled", () => {
    const run = start((wait) => Effect.raceAll([wait("signal"), wait("timer", "timer"), wait("pay", "task")]))
    run.loop.setDeadline("timer", 100)
    signal(run, "signal")
    assert.deepStrictEqual([run.unstarted(), run.loop.nextDeadline], [[], Infinity])
  })

  it("lets the function compute for longer than the limit of operations, if events come in between", () => {
    const keys = ["a", "b", "c"]
    const run = start((wait) => Effect.forEach(keys, (key) => Effect.replicateEffect(wait(key), MAX_OPS / 250)))
    for (const key of keys) {
      run.loop.arrive(key, { at: 1 })
      run.loop.record([run.loop.nextArrival(1)!], 1)
      run.loop.deliver()
      while (run.loop.run() === "yielded");
    }
    assert.isDefined(run.exit())
  })

  it("counts as the function's latest event only if the function has awaited it", () => {
    const run = start((wait) => Effect.andThen(wait("approval"), wait("order", "task")))
    signal(run, "approval")
    // An operation that an activity stages names no activity.
    Effect.runFork(run.loop.wait("staged", { kind: "signal", isOrdered: false }))
    signal(run, "staged")
    assert.strictEqual(run.loop.latestKey, "approval")
  })

  it("is cancelled by a drop, after which nothing is noted", () => {
    const run = start((wait) => Effect.uninterruptible(wait("charge", "task")))
    run.drop()
    run.loop.note("compensations")
    assert.deepStrictEqual([run.cancelled, run.loop.takeMarks()], [["charge"], []])
  })

  it("ends with interruption if it opens in a task that was queued at the drop", () => {
    const run = start((wait) => Effect.all([wait("first"), Effect.yieldNow, wait("pay", "task")]))
    run.loop.arrive("first", { at: 1 })
    run.loop.record([run.loop.nextArrival(1)!], 1)
    run.loop.deliver()
    run.drop()
    assert.deepStrictEqual([Exit.hasInterrupts(run.exit()!), run.unstarted()], [true, []])
  })

  it("blocks for good if a dropped function keeps catching its interruption", () => {
    let waits = 0
    const run = start((wait) =>
      Effect.uninterruptible(Effect.repeat(Effect.exit(wait("poll")), { until: () => ++waits === 1_000 }))
    )
    run.drop()
    assert.isTrue(waits > 1 && waits < 100, `${waits} waits`)
  })
})

describe("a function that a workflow's event loop has dropped", () => {
  const bodies: Record<string, Body> = { blocks: () => Effect.never, spins: (wait) => Effect.forever(wait("file")) }
  for (const [name, body] of Object.entries(bodies)) {
    it(`runs its finalizers if it ${name}`, () => {
      let [interrupt, isReleased] = [() => {}, false]
      const run = start((wait) =>
        Effect.withFiber((fiber) => {
          interrupt = () => fiber.interruptUnsafe()
          return Effect.ensuring(Effect.andThen(wait("file"), body(wait)), Effect.sync(() => isReleased = true))
        })
      )
      signal(run, "file")
      assert.isFalse(isReleased)
      run.drop(interrupt)
      assert.isTrue(isReleased)
    })
  }

  it("stops if a finalizer computes without end", NIGHTLY, () => {
    let rounds = 0
    const compute = Effect.whileLoop({ while: () => rounds < MAX_OPS, body: () => Effect.void, step: () => rounds++ })
    start((wait) => Effect.ensuring(wait("approval"), compute)).drop()
    assert.isTrue(rounds > 0 && rounds < MAX_OPS, `${rounds} rounds`)
  })
})

describe("after a defect, a rewind of a workflow's event loop", () => {
  /** Delivers `keys` to the function and then `finalizers` to its finalizers, rewinds, and returns a replay. */
  const rewind = (body: Body, keys: ReadonlyArray<string>, finalizers: ReadonlyArray<string> = []) => {
    const first = start(body)
    signal(first, ...keys)
    first.loop.end("failed")
    signal(first, ...finalizers)
    first.loop.rewind((key) => key === "died", (key) => key === "ended")
    return start(body, first.loop.takeMarks())
  }

  it("discards the events from the one that has died", () => {
    const keys = ["kept", "died", "later"]
    assert.deepStrictEqual(rewind((wait) => Effect.forEach(keys, (key) => wait(key)), keys).delivered, ["kept"])
  })

  it("discards the events of the finalizers, even those that have decided a race", () => {
    const body: Body = (wait) => Effect.andThen(wait("kept"), Effect.race(wait("refund"), wait("timeout")))
    const replay = rewind(body, ["kept"], ["refund"])
    assert.deepStrictEqual([replay.delivered, replay.loop.counts.cancelled], [["kept"], 0])
  })

  it("discards the event that has died although the end of what it has cancelled has cancelled more", () => {
    const inner = (wait: Parameters<Body>[0]) => Effect.andThen(Effect.race(wait("died"), wait("loser")), wait("ended"))
    const body: Body = (wait) => Effect.andThen(Effect.race(inner(wait), wait("outer")), wait("last"))
    assert.deepStrictEqual(rewind(body, ["died", "ended", "last"]).delivered, [])
  })

  it("keeps the winner of a race, and all events before it", () => {
    const body: Body = (wait) => Effect.all([wait("died"), Effect.race(wait("winner"), wait("loser")), wait("last")])
    assert.deepStrictEqual(rewind(body, ["died", "winner", "last"]).delivered, ["died", "winner", "last"])
  })

  it("frees the replay from the waits that were open", () => {
    const first = start((wait) => both(wait("died"), wait("open")))
    signal(first, "died")
    first.loop.rewind((key) => key === "died", (key) => key === "ended")
    assert.isEmpty(new Marks(first.loop.takeMarks()).missing)
  })

  it("opens a race again that the defect has ended", () => {
    const body: Body = (wait) => Effect.all([Effect.race(wait("died"), wait("other")), wait("last")])
    const replay = rewind(body, ["died", "last"])
    signal(replay, "other")
    assert.deepStrictEqual(replay.delivered, ["other"])
  })
})
