/** Compares the Mermaid pictures of the documents with the code. */
import { assert, it } from "vitest"
import { STATES } from "../../src/internal/jobs/definition/layout.ts"
import { STATUSES } from "../../src/internal/workflows/storage/layout.ts"
import { markdownBlocks } from "./documents.ts"

const picturesOf = (page: string) => markdownBlocks(page).filter(({ language }) => language === "mermaid")

/** Returns the sorted names of the states in the page's state diagram. Fails if a change of state has no cause. */
const statesOf = (page: string): ReadonlyArray<string> => {
  const diagrams = picturesOf(page).filter(({ code }) => code.startsWith("stateDiagram"))
  assert.lengthOf(diagrams, 1, `${page} must have one state diagram`)
  const changes = [...diagrams[0]!.code.matchAll(/^ *(\S+) --> ([^\s:]+)(?: *: *(.+))?$/gm)]
  assert.deepStrictEqual(changes.filter(([, , to, cause]) => to !== "[*]" && !cause).map(([line]) => line), [])
  return [...new Set(changes.flatMap(([, from, to]) => [from!, to!]))].filter((name) => name !== "[*]").sort()
}

it("the picture of a job's states has the states of the code", () => {
  assert.deepStrictEqual(statesOf("docs/guides/jobs.md"), STATES.toSorted())
})

it("the picture of an execution's statuses has the statuses of the code", () => {
  assert.deepStrictEqual(statesOf("docs/guides/operating-workflows.md"), STATUSES.toSorted())
})
