/**
 * Finishes a worker's only job in one round trip, if the job has started eagerly (`eagerStart.ts`). The claim loop would
 * need two, because it reads the job's rows and the queue first. Here the transaction assumes that the rows are as the
 * start has written them, and the commit checks that (`store/transaction/reads/speculation.ts`). It claims nothing, so
 * the loop goes on waiting for a job undisturbed.
 *
 * Owner: the worker, in whose scope `writeNext` repeats.
 *
 * 1. The transaction is that of any completion, and writes nothing unless the job still has its lease.
 * 2. It makes one attempt. After a wrong prediction or any failure, the claim loop writes the completion instead. If the
 *    attempt has committed after all, the loop finds no lease, and writes nothing.
 */
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Latch from "effect/Latch"
import { whenRequested } from "../../base/background/backgroundLoop.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { speculate } from "../../store/transaction/reads/speculation.ts"
import { runTransaction } from "../../store/transaction/retries/retryLoop.ts"
import type { JobTypeModel } from "../definition/model.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import { completeJobs, type Completion } from "./completer.ts"

export class PredictedEnds {
  readonly #runtime: JobTypeRuntime
  readonly #model: JobTypeModel
  readonly #onAttempted: (completion: Completion, isWritten: boolean) => void
  readonly #hasWaiting = Latch.makeUnsafe(false)
  #waiting: Completion | undefined

  constructor(
    runtime: JobTypeRuntime,
    model: JobTypeModel,
    onAttempted: (completion: Completion, isWritten: boolean) => void
  ) {
    this.#runtime = runtime
    this.#model = model
    this.#onAttempted = onAttempted
  }

  /** Takes the completion of the worker's only job, unless its reads cannot be predicted. Returns whether it has. */
  offer(completion: Completion): boolean {
    const { leased, outcome } = completion
    // A renewal has changed the stored lease.
    const isRenewed = leased.heartbeatAtMillis > leased.claimedAtMillis
    if (leased.endReads === undefined || isRenewed || outcome._tag !== "Finish") return false
    this.#waiting = completion
    this.#hasWaiting.openUnsafe()
    return true
  }

  /** Waits for a completion, and tries to write it. */
  get writeNext(): Effect.Effect<void> {
    return whenRequested(
      this.#hasWaiting,
      Effect.suspend(() => {
        const completion = this.#waiting!
        this.#waiting = undefined
        return Effect.map(
          Effect.exit(runTransaction(this.#runtime.tenant, (tx) => this.#write(tx, completion), { maxAttempts: 1 })),
          (exit) => this.#onAttempted(completion, Exit.isSuccess(exit) && exit.value)
        )
      })
    )
  }

  #write(tx: Attempt, completion: Completion): Effect.Effect<boolean> {
    for (const { range, value } of completion.leased.endReads!) speculate(tx, range, value)
    // The retry loop repeats an attempt whose prediction was wrong, and lets it make no other.
    if (!tx.hasSpeculated) return Effect.succeed(false)
    return Effect.as(completeJobs({ model: this.#model, tx, keys: this.#runtime.keys }, [completion]), true)
  }
}
