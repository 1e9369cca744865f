/** Tests how a coalescer forms batches. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Logger } from "effect"
import { TestClock } from "effect/testing"
import { Coalescer } from "../../../src/internal/base/runtime/coalescer.ts"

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
