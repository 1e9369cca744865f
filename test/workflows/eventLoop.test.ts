/** Tests the event loop of workflows alone, without a store (rules W9 to W11). */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Exit, Fiber, Latch, Scheduler, Supervisor } from "effect"
import { EventLoop, type Source } from "../../src/internal/workflows/replay/eventLoop.ts"
import type { Mark } from "../../src/internal/workflows/replay/marks.ts"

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
    const call = loop.waits.get(key)!
    loop.unstarted.delete(call)
    loop.complete(call, now)
    settle(now)
  }
  const unstarted = () => [...loop.unstarted].map(({ key }) => key)
  const drop = () => {
    loop.drop(() => {})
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
    const body: Parameters<typeof start>[0] = (wait) => both(wait("a", "call"), wait("b", "call"), wait("c", "call"))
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

  it("never fires a cancelled timer or starts a cancelled call, and reports a function that awaits only those", () => {
    const first = start((wait) => Effect.raceAll([wait("signal"), wait("timer", "timer"), wait("call", "call")]))
    first.loop.arrive("signal", { at: 1 })
    first.settle(1)
    assert.sameMembers(first.cancelled, ["timer", "call"])
    const changed = start((wait) => both(wait("timer", "timer"), wait("call", "call")), first.loop.takeMarks())
    changed.loop.setDeadline("timer", 0)
    changed.settle(100)
    assert.deepStrictEqual([changed.delivered, changed.unstarted(), changed.loop.counts.cancelled], [[], [], 2])
  })

  it("treats a call after a cancelled one of the same name as new", () => {
    const body: Parameters<typeof start>[0] = (wait) =>
      Effect.andThen(Effect.race(wait("pay", "call"), wait("signal")), wait("pay", "call"))
    const first = start(body)
    first.loop.arrive("signal", { at: 1 })
    first.settle(1)
    const marks = first.loop.takeMarks()
    assert.deepStrictEqual(start(body, marks).unstarted(), ["pay"])
    first.end("pay", 2)
    assert.deepStrictEqual(start(body, [...marks, ...first.loop.takeMarks()]).exit(), Exit.succeed("pay"))
  })

  it("delivers no event that follows a recorded one which nothing awaits", () => {
    const run = start((wait) => both(wait("first", "call"), wait("last", "call")), [["first0", 1], ["removed0", 2], [
      "last0",
      3
    ]])
    assert.deepStrictEqual([run.delivered, run.loop.marks.next?.id], [["first"], "removed0"])
  })

  it("shares one event among its waiters, and cancels it only with the last", () => {
    const run = start((wait) => both(Effect.race(wait("call", "call"), wait("signal")), wait("call", "call")))
    run.loop.arrive("signal", { at: 1 })
    run.settle(1)
    assert.deepStrictEqual([run.cancelled, run.unstarted()], [[], ["call"]])
    run.end("call", 2)
    assert.deepStrictEqual(run.exit(), Exit.succeed(["signal", "call"]))
  })

  it("tells waits for events from promises and latches", () => {
    const { loop } = start((wait) =>
      both<unknown>(wait("a"), Effect.promise(() => new Promise(() => {})), Latch.makeUnsafe().await)
    )
    assert.deepInclude(loop.fibers.counts, { event: 1, async: 1, shared: 1, running: 0 })
  })

  it("ends every wait of a dropped function, even an uninterruptible one, and adds no mark", () => {
    const run = start((wait) =>
      Effect.uninterruptible(Effect.andThen(Effect.exit(wait("timer", "timer")), wait("next", "call")))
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
