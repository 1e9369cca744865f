/**
 * Test utilities for applications that use this library: a test layer, waiting for background work, deterministic
 * simulation of several processes, checks for histories, a strict mode that detects impure transaction bodies, and samples
 * of earlier state versions.
 *
 * @since 0.1.0
 */
export * as Check from "./Check.ts"
export * as DgenTest from "./DgenTest.ts"
export * as Simulation from "./Simulation.ts"
export * as StateSamples from "./StateSamples.ts"
export * as StrictMode from "./StrictMode.ts"
