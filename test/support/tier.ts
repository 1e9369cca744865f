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

/**
 * Chooses the size of a test, such as its number of seeds or messages. Only the full tier uses `full`. A store suite has
 * that size on memory, where it is cheapest, and on a real FoundationDB cluster, whose limits the other stores copy.
 */
export const byTier = <Quick, Full>(sizes: { readonly quick: Quick; readonly full: Full }): Quick | Full =>
  inject("fullTier") && ["memory", "foundationdb"].includes(inject("store")) ? sizes.full : sizes.quick
