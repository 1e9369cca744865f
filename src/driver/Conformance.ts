/**
 * The tests that every backend must pass. The backends of this library pass the same tests. They need no particular test
 * framework, and no empty store: each test creates a tenant whose name begins with `conformance-`, and leaves it there.
 *
 * The tests do not check durability, or the behaviour during an outage or after a restore.
 *
 * @stability unstable
 * @since 0.1.0
 */
import { conflicts, versionstamps, watches } from "../internal/tools/conformance/concurrency.ts"
import { driverCommits, driverReads, sharedStore } from "../internal/tools/conformance/driverContract.ts"
import type { Test } from "../internal/tools/conformance/harness.ts"
import { atomicity, readsAndWrites } from "../internal/tools/conformance/readsAndWrites.ts"
import { limits, tenants } from "../internal/tools/conformance/tenants.ts"

export type { Test } from "../internal/tools/conformance/harness.ts"

/**
 * The tests of one backend layer: reads and writes, atomicity, conflicts, versionstamps, watches, limits and tenants.
 *
 * **Example** (Running the tests of one group)
 *
 * ```ts import.meta.vitest
 * import { Effect } from "effect"
 * import { MemoryBackend } from "effect-dgen"
 * import { Conformance } from "effect-dgen/driver"
 *
 * const tests = Conformance.tests.filter((test) => test.group === "versionstamps")
 * const results = await Effect.runPromise(Effect.forEach(tests, (test) => Effect.isSuccess(test.run(MemoryBackend.layer))))
 * results.includes(false) // => false
 * ```
 *
 * @stability unstable
 * @since 0.1.0
 * @category tests
 */
export const tests: ReadonlyArray<Test> = [
  driverReads,
  driverCommits,
  readsAndWrites,
  atomicity,
  conflicts,
  versionstamps,
  watches,
  limits,
  tenants
].flat()

/**
 * The tests for a store that several processes can share. Each test builds the layer twice, and both backends must
 * connect to the same store.
 *
 * @stability unstable
 * @since 0.1.0
 * @category tests
 */
export const sharedStoreTests: ReadonlyArray<Test> = sharedStore
