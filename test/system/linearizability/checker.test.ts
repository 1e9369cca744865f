/** Tests the linearizability checker on known histories, and against an exhaustive search. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Random } from "effect"
import { Check } from "effect-dgen/testing"
import { seed } from "../../support/seed.ts"
import { findViolations, type Operation, prefixOf } from "./checker.ts"

const replied = (value: number | undefined, begin: number, end: number, list: ReadonlyArray<number>): Operation => ({
  value,
  begin,
  reply: { end, list: prefixOf(list) }
})
const append = (begin: number, end: number, list: ReadonlyArray<number>) => replied(list.at(-1), begin, end, list)
const read = (begin: number, end: number, list: ReadonlyArray<number>) => replied(undefined, begin, end, list)
const indeterminate = (value: number, begin: number): Operation => ({ value, begin, reply: undefined })

type Example = readonly [title: string, history: ReadonlyArray<Operation>, final: ReadonlyArray<number>]

const LINEARIZABLE: ReadonlyArray<Example> = [
  ["sequential operations", [read(0, 1, []), append(2, 3, [1]), read(4, 5, [1])], [1]],
  ["concurrent appends in either order", [append(0, 3, [2, 1]), append(1, 2, [2])], [2, 1]],
  ["reads on both sides of a concurrent append", [append(0, 5, [1]), read(1, 2, []), read(3, 4, [1])], [1]],
  ["an indeterminate append that never takes effect", [indeterminate(1, 0), read(1, 2, [])], []],
  ["an indeterminate append that takes effect late", [indeterminate(1, 0), append(1, 2, [2])], [2, 1]],
  ["a resend that gets the first reply", [append(0, 1, [1]), append(2, 3, [1, 2]), append(0, 5, [1])], [1, 2]]
]

const NOT_LINEARIZABLE: ReadonlyArray<Example> = [
  ["a lost append", [append(0, 1, [1])], []],
  ["an overwritten append", [append(0, 2, [1]), append(1, 3, [2])], [2]],
  ["an append that is applied twice", [indeterminate(1, 0), append(0, 2, [1, 1])], [1, 1]],
  ["a value that was never sent", [], [1]],
  ["a stale read", [append(0, 1, [1]), read(2, 3, [])], [1]],
  ["a read that sees less than an earlier read", [indeterminate(1, 0), read(1, 2, [1]), read(3, 4, [])], [1]],
  ["a read of an append that was rolled back", [indeterminate(1, 0), read(1, 2, [1])], []],
  ["a read of an append that was not yet sent", [read(0, 1, [1]), indeterminate(1, 2)], [1]],
  ["sequential appends in reverse order", [append(0, 1, [2, 1]), append(2, 3, [2])], [2, 1]],
  ["the reply of another append", [append(0, 2, [1]), replied(2, 1, 3, [1])], [1, 2]]
]

/** In this model, the input "final" reads the whole list. */
const model: Check.Model<ReadonlyArray<number>, number | undefined | "final", unknown> = {
  initial: [],
  apply: (list, input) => {
    const state = typeof input === "number" ? [...list, input] : list
    return { state, output: input === "final" ? state : prefixOf(state) }
  }
}

const searchExhaustively = (history: ReadonlyArray<Operation>, final: ReadonlyArray<number>) =>
  Check.linearizable(model, [
    ...history.map(({ begin, reply, value }) => ({
      begin,
      end: reply?.end ?? Infinity,
      input: value,
      output: reply && { value: reply.list }
    })),
    { begin: 100, end: 101, input: "final", output: { value: final } }
  ])

/** Executes operations in order, with times that can contradict the order and with appends that can be lost. */
const randomHistory = Effect.gen(function*() {
  const history: Array<Operation> = []
  const final: Array<number> = []
  for (let step = 1; step <= 6; step++) {
    const begin = step - 4 + 5 * (yield* Random.next)
    const value = (yield* Random.nextBoolean) ? step : undefined
    if (value !== undefined) final.push(value)
    const reply = { end: begin + 4 * (yield* Random.next), list: prefixOf(final) }
    history.push({ value, begin, reply: (yield* Random.next) < 0.25 ? undefined : reply })
    if ((yield* Random.next) < 0.05) final.pop()
  }
  return { history, final }
})

describe("the linearizability checker", () => {
  for (const [title, history, final] of LINEARIZABLE) {
    it(`the checker accepts ${title}`, () => assert.deepStrictEqual(findViolations(history, final), []))
  }

  for (const [title, history, final] of NOT_LINEARIZABLE) {
    it(`the checker rejects ${title}`, () => assert.isNotEmpty(findViolations(history, final)))
  }

  it.effect(`the checker agrees with an exhaustive search on random histories (seed ${seed})`, () =>
    Effect.gen(function*() {
      let accepted = 0
      for (const { final, history } of yield* Effect.replicateEffect(randomHistory, 1_000)) {
        const expected = searchExhaustively(history, final)
        assert.strictEqual(findViolations(history, final).length === 0, expected, JSON.stringify({ history, final }))
        if (expected) accepted++
      }
      assert.isAbove(accepted, 200)
      assert.isBelow(accepted, 800)
    }).pipe(Random.withSeed(seed)))
})
