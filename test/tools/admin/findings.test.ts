import { assert, it } from "@effect/vitest"
import { Findings } from "../../../src/internal/tools/admin/check/finding.ts"

it("many findings of one kind do not hide another kind, and the omitted ones are counted", () => {
  const findings = new Findings("server", "Cart [1]")
  for (let n = 0; n < 130; n++) findings.add("orphan", `row ${n}`)
  findings.add("unreadable", "the header")
  assert.deepStrictEqual(findings.all.slice(99).map(({ kind, problem }) => `${kind}: ${problem}`), [
    "orphan: row 99",
    "unreadable: the header",
    "skipped: further findings of the kind orphan were omitted: 30"
  ])
})
