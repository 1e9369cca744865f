/**
 * Counts the jobs in a state without reading them, for `counts` and for the limits of a claim. Each change of state
 * adds to a counter with the key `[group, from, to]`, so the count is what has entered the state minus what has left
 * it. The group `"run"` has the changes into and out of `running`, so that a claim need not read the others.
 * The reads are snapshot reads, because every worker changes these counters.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { allReads } from "../../base/runtime/eager.ts"
import type * as Table from "../../store/table/table.ts"
import { KeyedRunningCount, type State, Transitions } from "../definition/layout.ts"
import type { JobScope } from "../definition/model.ts"

/** Returns the number of jobs that have entered a state, and the number that have left it. */
export const sumTransitions = (rows: ReadonlyArray<Table.Row<Tuple.Tuple, number>>, state: State) => {
  const sums = { entered: 0, left: 0 }
  for (const { key, value = 0 } of rows) {
    if (key?.[1] === state) sums.left += value
    if (key?.[2] === state) sums.entered += value
  }
  return sums
}

export const countRunning = ({ keys, tx }: Pick<JobScope, "keys" | "tx">): Effect.Effect<number> =>
  Effect.map(Transitions.of(keys).range(tx, { within: ["run"], snapshot: true }), (rows) => {
    const { entered, left } = sumTransitions(rows, "running")
    return entered - left
  })

/** Returns the number of running jobs that have no concurrency key. */
export const countRunningUnkeyed = ({ keys, tx }: Pick<JobScope, "keys" | "tx">): Effect.Effect<number> =>
  Effect.map(
    allReads([countRunning({ keys, tx }), KeyedRunningCount.of(keys).get(tx, [], "snapshot")]),
    ([all, keyed = 0]) => all - keyed
  )
