/** Runs the conformance tests of `effect-dgen/driver` on every backend. */
import { describe, it } from "@effect/vitest"
import { Conformance } from "effect-dgen/driver"
import { inject } from "vitest"
import { storeSuite } from "../support/storeSuite.ts"

storeSuite((name, backend) => {
  // Each memory layer is a store of its own.
  const tests = [...Conformance.tests, ...inject("store") === "memory" ? [] : Conformance.sharedStoreTests]
  for (const [group, members] of Map.groupBy(tests, ({ group }) => group)) {
    describe(`${name}: ${group}`, () => {
      for (const { run, title } of members) it.live(title, () => run(backend))
    })
  }
})
