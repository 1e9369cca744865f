/**
 * Lists the activities that a suspect draw can have harmed. A helper's `crypto.randomUUID()` does not stop the function,
 * because it looks like the id that an error reporter makes for itself. But a replay draws another value. A charge that is
 * then repeated with that value is made twice, and a compensation with it undoes nothing.
 *
 * Under an error reporter every execution has suspects. So an activity is listed only if the replay has drawn anew, and if
 * the activity derives no idempotency key, and then repeats an attempt of an earlier run or compensates.
 *
 * Owner: the run. The item is stored with the activity's result, because a later replay does not run that activity.
 */
import { LazySet } from "../../base/collections/lazyCollections.ts"
import { fitToKey } from "../../executions/fitToKey.ts"
import type { AnyFiber } from "../run/fiberTree.ts"
import { CurrentFinalizer } from "../run/finalizers.ts"
import type { Run } from "../run/runState.ts"
import type { ActivityAttempt, Site } from "../run/watchers.ts"
import type { CutOffs } from "./cutOffs.ts"

export class Redraws {
  readonly #run: Run
  readonly #cutOffs: CutOffs
  readonly #hasRedrawn: () => boolean
  /** The activities that an earlier run has started, or may have. */
  readonly #startedEarlier = new LazySet<string>()

  constructor(run: Run, cutOffs: CutOffs, hasRedrawn: () => boolean) {
    this.#run = run
    this.#cutOffs = cutOffs
    this.#hasRedrawn = hasRedrawn
  }

  /** Follows an attempt that the function has reached. Returns what to call at the end of its body, if that runs. */
  follow({ fiber, task }: Site, { isTransaction, keysOf, path }: ActivityAttempt): (() => void) | undefined {
    const { history, loop, requestNames } = this.#run
    const name = path[1]
    // A `compensable` request and its compensation are given their keys.
    if (task !== undefined || requestNames.has(name) || fiber.getRef(CurrentFinalizer)?.undoes !== undefined) return
    // A transaction of an earlier run has either stored its step, or has had no effect.
    const mayHaveRun = history.get(path) !== undefined || (!isTransaction && !this.#followsStop)
    if (!loop.isFirstVisit && mayHaveRun) this.#startedEarlier.add(name)
    if (!this.#startedEarlier.has(name) && !this.#compensates(fiber)) return
    return () => {
      if (!this.#hasRedrawn() || keysOf()!.derived.size > 0) return
      // The id keeps the item apart from one that says that the same activity was cut off.
      this.#cutOffs.store({
        kind: "activity",
        name: fitToKey(name) as string,
        id: "redrawn",
        keys: [],
        reason: "redrawn"
      })
    }
  }

  /** Whether the previous run has stopped the execution. It has then stored the results of all that it had started. */
  get #followsStop(): boolean {
    const { lease } = this.#run
    return lease?.state?.mismatch !== undefined && lease.lostRuns === 0
  }

  /** The finalizers of a success undo nothing. */
  #compensates(fiber: AnyFiber): boolean {
    const run = this.#run
    return run.forks.isInCleanUp(fiber) || (run.isUndoing(fiber) && run.functionExit?._tag !== "Success")
  }
}
