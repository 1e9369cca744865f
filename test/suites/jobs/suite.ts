import { describe, inject } from "vitest"
import { syncAtOnce } from "../../support/near.ts"
import { storeSuite } from "../store.ts"
import { type Harness, harness } from "./support.ts"

/**
 * Declares a suite of jobs on the project's store.
 *
 * `isNear` is true for a store that replies within the process. Only there does nothing happen while a test clock is
 * stopped; on a remote store, advancing the clock until a job is done would also expire its lease.
 */
export const jobsSuite = (area: string, define: (tests: Harness, isNear: boolean) => void): void =>
  storeSuite((name, backend) => {
    const isNear = ["memory", "sqlite"].includes(inject("store"))
    if (inject("store") === "sqlite") syncAtOnce()
    describe(`jobs on ${name}: ${area}`, () => define(harness(backend, isNear), isNear))
  })
