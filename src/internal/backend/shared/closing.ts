/**
 * Maximum time in milliseconds for which a closing backend layer waits for its commits in flight and for its
 * connections to end. It then fails those commits and releases everything that would keep the process alive.
 */
export const CLOSE_TIMEOUT_MILLIS = 1_000
