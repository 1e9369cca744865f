/** Helpers that adapt a test to the tier that runs it. `test/README.md` describes the tiers. */
import { inject } from "vitest"

declare module "vitest" {
  interface ProvidedContext {
    /** Whether this is `npm run test:all`. */
    fullTier: boolean
  }
}

/** Test options that restrict a test to the full tier. */
export const SLOW = { tags: ["slow"] }

/** Chooses the size of a test, such as its number of seeds or messages, by the tier. */
export const byTier = <Quick, Full>(sizes: { readonly quick: Quick; readonly full: Full }): Quick | Full =>
  inject("fullTier") ? sizes.full : sizes.quick
