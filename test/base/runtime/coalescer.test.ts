/** Tests how a coalescer forms batches. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Exit, Logger, Scope } from "effect"
import { TestClock } from "effect/testing"
import { Coalescer, KeyedTasks } from "../../../src/internal/base/background/coalescer.ts"

/** Adds requests at once, and returns the batches that ran within a minute. */
const batchesOf = Effect.fnUntraced(function*(
  add: (coalescer: Coalescer<string>) => void,
  run: (batch: ReadonlyArray<string>, coalescer: Coalescer<string>) => Effect.Effect<void, Error> = () => Effect.void
) {
  const batches: Array<string> = []
  const coalescer: Coalescer<string> = new Coalescer({
    component: "jobs",
    name: "the batch",
    context: yield* Effect.context<never>(),
    batchSize: 4,
    isDelayed: true,
    run: (batch) => (batches.push(batch.join("")), run(batch, coalescer))
  })
  add(coalescer)
  yield* TestClock.adjust("1 minute")
  yield* coalescer.idle
  return batches
}, Effect.provide(Logger.layer([])))

const addAll = (requests: string) => (coalescer: Coalescer<string>) =>
  requests.split("").forEach((r) => coalescer.add(r))

describe("a coalescer", () => {
  it.effect("runs each waiting request once, in order of priority and arrival", () =>
    Effect.gen(function*() {
      const batches = yield* batchesOf((coalescer) => {
        coalescer.add("z", "low")
        addAll("abacdef")(coalescer)
        coalescer.delete("c")
      })
      assert.deepStrictEqual(batches, ["abde", "fz"])
    }))

  it.effect("continues with the next batch after a failure", () =>
    Effect.gen(function*() {
      assert.deepStrictEqual(yield* batchesOf(addAll("abcde"), () => Effect.fail(new Error("unavailable"))), [
        "abcd",
        "e"
      ])
    }))

  it.effect("splits a batch until the request that spoils it is alone", () =>
    Effect.gen(function*() {
      const batches = yield* batchesOf(
        addAll("Xbcd"),
        (batch, coalescer) =>
          Effect.sync(() => batch.length > 1 && batch.includes("X") ? coalescer.split(batch) : undefined)
      )
      assert.deepStrictEqual(batches, ["Xbcd", "Xb", "X", "bc", "d"])
    }))
})

describe("keyed tasks", () => {
  const setUp = Effect.map(Scope.make(), (scope) => {
    const ended: Array<string> = []
    const task = (name: string) => Effect.delay(Effect.sync(() => ended.push(name)), "1 second")
    return { scope, ended, task, tasks: new KeyedTasks(scope) }
  })

  it.effect("a task that is requested while it runs is run once more, and delays no other key", () =>
    Effect.gen(function*() {
      const { ended, task, tasks } = yield* setUp
      for (const key of "aaab") yield* tasks.request(key, task(key))
      yield* TestClock.adjust("1 minute")
      assert.deepStrictEqual(ended, ["a", "b", "a"])
    }))

  it.effect("a task that dies is reported, and does not block its key", () =>
    Effect.gen(function*() {
      const { ended, task, tasks } = yield* setUp
      const levels: Array<string> = []
      const logger = Logger.layer([Logger.make(({ logLevel }) => levels.push(logLevel))])
      yield* Effect.provide(tasks.request("a", Effect.die("broken")), logger)
      yield* tasks.request("a", task("a"))
      yield* TestClock.adjust("1 minute")
      assert.deepStrictEqual([levels, ended], [["Error"], ["a"]])
    }))

  it.effect("running, waiting and later tasks end with their scope", () =>
    Effect.gen(function*() {
      const { ended, scope, task, tasks } = yield* setUp
      for (const key of "aa") yield* tasks.request(key, task(key))
      yield* Scope.close(scope, Exit.void)
      yield* tasks.request("b", task("b"))
      yield* TestClock.adjust("1 minute")
      assert.deepStrictEqual(ended, [])
    }))
})
