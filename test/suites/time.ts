import { inject } from "vitest"
import { withVirtualTime } from "../support/virtualTime.ts"

/** A real FoundationDB cluster delivers even a process's own watches over the network, unseen by the idle barrier. */
export const hasRemoteWatches = (): boolean => inject("store") === "foundationdb"

/** The clock of the suites: virtual, except where it would run ahead of a watch that is still on its way. */
export const withSuiteTime: typeof withVirtualTime = (test) => hasRemoteWatches() ? test : withVirtualTime(test)
