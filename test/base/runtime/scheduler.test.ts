/** Tests how the classes of work share an event loop, whose time passes only when a task computes. */
import { assert, it } from "@effect/vitest"
import { Effect } from "effect"
import { systemClock } from "../../../src/internal/base/platform/effectInternals.ts"
import { AttemptSlices, WorkScheduler } from "../../../src/internal/base/scheduling/scheduler.ts"
import { byClass, type SharedClass, SHARES } from "../../../src/internal/base/scheduling/workClass.ts"

class EventLoop {
  millis = 0
  /** The computing time of each class. */
  used = byClass(() => 0)
  #tasks: Array<() => void> = []
  #responses: Array<{ readonly sentMillis: number; readonly deliver: () => void }> = []
  readonly scheduler = new WorkScheduler({
    clock: systemClock,
    nowMillis: () => this.millis,
    computeMillis: () => this.millis,
    schedule: (task) => this.#tasks.push(task),
    scheduleAfterDelay: (task) => this.#tasks.push(task)
  })

  /** Adds tasks that each compute for `millis`. */
  add(workClass: SharedClass, count: number, millis = 1): void {
    const compute = Effect.sync(() => {
      this.millis += millis
      this.used[workClass] += millis
    })
    for (let index = 0; index < count; index++) Effect.runFork(Effect.andThen(this.scheduler.next(workClass), compute))
  }

  /** A read of a remote store. The driver sends it in the next iteration, and its response takes a moment. */
  readonly read: Effect.Effect<void> = Effect.callback((resume) => {
    this.#tasks.push(() => this.#responses.push({ sentMillis: this.millis, deliver: () => resume(Effect.void) }))
  })

  /** Runs iterations for `millis`, and returns what each class has used meanwhile. An idle iteration takes a millisecond. */
  run(millis: number): Record<SharedClass, number> {
    this.used = byClass(() => 0)
    for (const endMillis = this.millis + millis; this.millis < endMillis;) {
      const startMillis = this.millis
      while ((this.#responses[0]?.sentMillis ?? Infinity) < startMillis) this.#responses.shift()!.deliver()
      for (const task of this.#tasks.splice(0)) task()
      if (this.millis === startMillis) this.millis++
    }
    return this.used
  }
}

it("classes with a backlog get computing time by their shares, whatever the length of their tasks", () => {
  const loop = new EventLoop()
  loop.add("retry", 1_000)
  loop.add("background", 1_000, 5)
  loop.add("call", 1_000)
  const used = loop.run(100 * (SHARES.call + SHARES.background + SHARES.retry))
  for (const name of ["call", "background", "retry"] as const) assert.approximately(used[name], 100 * SHARES[name], 20)
})

it("a class that has been idle for long does not shut the others out", () => {
  const loop = new EventLoop()
  loop.add("call", 2_000)
  loop.run(1_000)
  loop.add("background", 1_000)
  const used = loop.run(200)
  assert.isAbove(used.call, used.background)
})

it("long background tasks leave half of the time to a transaction that someone waits for, and otherwise none", () => {
  const loop = new EventLoop()
  loop.add("background", 100, 50)
  loop.scheduler.countTransactions("call", 1)
  assert.approximately(loop.run(1_000).background, 500, 50)
  loop.scheduler.countTransactions("call", -1)
  assert.isAtLeast(loop.run(1_000).background, 950)
})

it("an iteration in which other work has used up a slice resumes no waiter, so that timers are served first", () => {
  const loop = new EventLoop()
  assert.isUndefined(loop.scheduler.waitToResume())
  loop.millis += 40
  loop.add("call", 2, 40)
  assert.deepStrictEqual([loop.run(1).call, loop.run(1).call, loop.run(1).call], [0, 40, 40])
})

it("code that resumes after a read waits neither for a rest nor behind a backlog", () => {
  const loop = new EventLoop()
  loop.add("background", 100, 200)
  loop.scheduler.countTransactions("call", 1)
  loop.run(1)
  const resumed = Effect.runFork(loop.scheduler.waitToResume()!)
  assert.strictEqual(loop.run(1).background, 0)
  assert.isDefined(resumed.pollUnsafe())
})

it("each read of a transaction waits for one long handler, and the handlers keep their time", () => {
  const loop = new EventLoop()
  const slices = new AttemptSlices(loop.scheduler)
  let readCount = 0
  loop.add("call", 200, 20)
  const read = Effect.andThen(loop.read, () => slices.waitToResume() ?? Effect.void)
  Effect.runFork(Effect.forever(Effect.map(read, () => readCount++), { disableYield: true }))
  const handlerCount = loop.run(2_200).call / 20
  assert.isAtLeast(handlerCount, 99)
  assert.isAtLeast(readCount, 0.9 * handlerCount)
})
