/** Tests the judge of the generated workflows, on observations that a correct engine never produces. */
import { assert, it } from "@effect/vitest"
import { findProblems } from "./check.ts"
import { leaf, type Node, TICK_MILLIS } from "./program.ts"

const child = leaf("child", "child", 2 * TICK_MILLIS)
const sleep = (ticks: number) => leaf("sleep", `sleep ${ticks}`, ticks * TICK_MILLIS)

const withTimeout = (ticks: number): Node => ({
  kind: "timeout",
  name: "limit",
  parts: [child, sleep(ticks), sleep(0), sleep(0)]
})

/** Judges a run in which the child has ended as interrupted before its first step. */
const judge = (root: Node, result: string) =>
  findProblems(
    { program: { root }, evicts: false },
    {
      handover: undefined,
      journal: [],
      results: new Map([["root", result], ["child", "interrupted"]]),
      commits: 0,
      isRolledBack: false,
      inconsistencies: []
    }
  )

it("a child may end as interrupted if a timeout or a failed sibling has cancelled its branch", () => {
  assert.isEmpty(judge(withTimeout(1), "succeeded limit:1 "))
  assert.isEmpty(judge({ kind: "all", parts: [child, leaf("fail", "sibling", 0, true)] }, "failed"))
})

it("a child must not end as interrupted in a branch that nothing has cancelled", () => {
  const problem = "no run of the child child ends like this"
  assert.include(judge(withTimeout(3), "succeeded child limit:0 "), problem)
  assert.include(judge({ kind: "all", parts: [child, sleep(1)] }, "succeeded child "), problem)
  assert.include(judge({ kind: "sequence", parts: [child, leaf("fail", "later", 0, true)] }, "failed"), problem)
})
