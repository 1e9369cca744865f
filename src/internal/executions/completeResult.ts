/** A public type. Its file imports nothing, so that the stable promise clients can use it. */

/**
 * What `completeTx` has done with a signal:
 *
 * - `"stored"`: the execution has not ended, and gets the signal if it awaits the deferred. The signal can still lose a
 *   race, for example against a timeout.
 * - `"storedBeforeStart"`: the execution does not exist. It gets the signal if it starts within the engine's `retention`.
 * - `"alreadyCompleted"`: an earlier exit stays, whether or not the execution has ended.
 * - `"afterEnd"`: the execution has ended. A failed one gets the signal only if an operator retries it.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export type CompleteResult = "stored" | "storedBeforeStart" | "alreadyCompleted" | "afterEnd"
