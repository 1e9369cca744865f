import { describe } from "vitest"
import { storeSuite } from "../store.ts"
import { type Harness, harness } from "./support.ts"

/** Declares a suite of jobs on the project's store. */
export const jobsSuite = (area: string, define: (tests: Harness) => void): void =>
  storeSuite((name, backend) => {
    describe(`jobs on ${name}: ${area}`, () => define(harness(backend)))
  })
