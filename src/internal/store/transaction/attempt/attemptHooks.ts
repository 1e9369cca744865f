/**
 * What other modules attach to a transaction attempt: hooks, local values, and buffers that take part in its
 * savepoints. A body can run several times, so it leaves effects on the process, such as the delivery of a reply, to a
 * hook. `attemptOutcome.ts` runs the hooks of a commit.
 */
import { getOrCreate } from "../../../base/collections/getOrCreate.ts"

/**
 * A module that buffers writes itself, instead of passing them to the attempt at once. Calling it captures the buffer
 * and returns a function that restores the buffer.
 */
type SavepointParticipant = () => () => void

export abstract class AttemptHooks {
  /**
   * Hooks that run after the body succeeds. Used to defer versionstamped writes, which the body could not read back.
   */
  readonly beforeCommit: Array<() => void> = []
  /** Hooks that run when the writes become visible to this process. Used to wake waiters. The commit can still fail. */
  readonly onPreCommitted: Array<() => void> = []
  /** Hooks that run when the commit is known to be durable. Used to deliver replies. */
  readonly onCommit: Array<() => void> = []
  /**
   * Hooks that run if a transaction with a commit marker ends with an unknown result. A transaction that they start sees the
   * writes if those are ever applied. They must not throw, and a rollback to a savepoint does not remove them.
   */
  readonly onUnknownResult: Array<() => void> = []
  /**
   * Hooks that run when the attempt ends, regardless of the outcome. A rollback to a savepoint does not remove them.
   */
  readonly onEnd: Array<() => void> = []
  /**
   * Hooks that run if this attempt is the transaction's last, whether its body succeeded or failed. A rollback to a
   * savepoint does not remove them.
   */
  readonly onResult: Array<() => void> = []
  #locals: Map<symbol, unknown> | undefined
  readonly #participants: Array<SavepointParticipant> = []
  /** Functions that restore each participant to the state in which it was registered. */
  readonly #participantResets: Array<() => void> = []

  /**
   * Returns an attempt-local value of another module. This is cheaper to garbage-collect than a `WeakMap` keyed by
   * attempt.
   */
  getLocal<A>(name: symbol): A | undefined {
    return this.#locals?.get(name) as A | undefined
  }

  /** Like `getLocal`, and creates the value on its first use. */
  getOrCreateLocal<A extends object>(name: symbol, make: () => A): A {
    this.#locals ??= new Map()
    return getOrCreate(this.#locals as Map<symbol, A>, name, make)
  }

  setLocal(name: symbol, value: unknown): void {
    this.#locals ??= new Map()
    this.#locals.set(name, value)
  }

  /** Registers a module that buffers writes until the commit, so that a rollback also restores its buffer. */
  addSavepointParticipant(participant: SavepointParticipant): void {
    this.#participants.push(participant)
    this.#participantResets.push(participant())
  }

  /** Returns a function that restores the participants, and removes the commit hooks added since. */
  protected saveHooks(): () => void {
    const preCommittedHookCount = this.onPreCommitted.length
    const commitHookCount = this.onCommit.length
    const rollbacks = this.#participants.map((participant) => participant())
    return () => {
      // A participant that was registered after the savepoint returns to its initial state.
      this.#participantResets.forEach((reset, index) => (rollbacks[index] ?? reset)())
      this.onPreCommitted.length = preCommittedHookCount
      this.onCommit.length = commitHookCount
    }
  }
}
