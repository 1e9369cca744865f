import { inject, it } from "vitest"
import { withVirtualTime } from "./virtualTime.ts"

/**
 * Returns whether watches arrive over the network, where the idle barrier cannot see them. A real FoundationDB cluster
 * delivers even a process's own watches that way.
 */
export const hasRemoteWatches = (): boolean => inject("store") === "foundationdb"

/** Runs a test in virtual time, unless the virtual clock could run ahead of a watch notification in transit. */
export const withSuiteTime: typeof withVirtualTime = (test) => hasRemoteWatches() ? test : withVirtualTime(test)

/** Makes a function that declares tests skip them where virtual time is not available. */
export const virtualOnly = <Rest extends Array<unknown>>(test: (title: string, ...rest: Rest) => void): typeof test =>
  hasRemoteWatches() ? (...[title]) => it.skip(`${title} (skipped: it needs virtual time)`, () => {}) : test

/**
 * Returns a timeout, in milliseconds, that must not expire while the store works. Virtual time waits for the store, but on
 * the live clock the timeout must outlast a stall.
 */
export const outlastingStore = (virtualMillis: number): number => hasRemoteWatches() ? 3_000 : virtualMillis
