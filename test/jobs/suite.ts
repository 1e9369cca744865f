import { describe } from "vitest"
import { storeSuite } from "../support/storeSuite.ts"
import { type Harness, harness } from "./support.ts"

/** Declares a job suite that runs on the store of the current Vitest project. */
export const jobsSuite = (area: string, define: (tests: Harness) => void): void =>
  storeSuite((name, backend) => {
    describe(`jobs on ${name}: ${area}`, () => define(harness(backend)))
  })
