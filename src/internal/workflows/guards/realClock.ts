/**
 * A read of the real clock or of `Math.random` by a workflow's function. A replay would get another value, and could take
 * another path or send another key. Only strict mode notices such reads, because watching for them is slow (decision 83).
 */
import type { Draw } from "../../base/runtime/draws.ts"
import type { Mistake } from "./policy.ts"

export const toClockMistake = ({ source }: Draw): { readonly mistake: Mistake; readonly problem: string } => ({
  mistake: "realClock",
  problem: `the function calls ${source} outside an activity, so each replay would get another value. Use Effect's ` +
    "DateTime.now or Random, which a replay repeats, or read the value in an activity"
})
