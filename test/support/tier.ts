/** Helpers that adapt a test to the tier that runs it. `test/README.md` describes the tiers. */
import { inject } from "vitest"

declare module "vitest" {
  interface ProvidedContext {
    /** Whether this is `npm run test:all`. */
    fullTier: boolean
  }
}

/** Test options that restrict a test to the full tier. */
export const NIGHTLY = { tags: ["nightly"] }

/** Chooses the size of a test, such as its number of seeds or messages, by the tier. The gate uses `quick`. */
export const byTier = <Quick, Full>(sizes: { readonly quick: Quick; readonly full: Full }): Quick | Full =>
  inject("fullTier") ? sizes.full : sizes.quick

/**
 * Chooses the size of a store suite's test of scale. It has its `full` size on memory, where it is cheapest, and on a real
 * FoundationDB cluster, whose limits the other stores copy.
 */
export const byStore = (sizes: { readonly full: number; readonly reduced: number }): number =>
  ["memory", "foundationdb"].includes(inject("store")) ? sizes.full : sizes.reduced
