/**
 * Holds back admitted calls while answered callers are late.
 *
 * An answered caller gives up its ticket, and then waits for a time slice in which to continue
 * (`base/scheduling/resumption.ts`). If each caller computes after its call, as to render a page, the excess of an overload
 * collects there. The calls themselves stay fast, so no limit of admission falls, and nothing is rejected.
 *
 * A call therefore takes its turn behind those callers before it is sent, while it can still be rejected. It keeps its ticket
 * meanwhile, so the limits of admission bound the number of such calls.
 *
 * Owner: the definition's `Admission`.
 */
import * as Effect from "effect/Effect"
import type { WorkScheduler } from "../../../base/scheduling/scheduler.ts"

/** Callers are late if the first has waited for longer than this. An ordinary burst stays below it, and pays nothing. */
const LATE_MILLIS = 100

export class LateCallers {
  /** Absent under a manual clock, where no caller waits for a time slice. */
  readonly #scheduler: WorkScheduler | undefined
  #heldCount = 0

  constructor(scheduler: WorkScheduler | undefined) {
    this.#scheduler = scheduler
  }

  /** Whether a call must wait. It also waits behind the calls that do, because the calls to a server keep their order. */
  get mustWait(): boolean {
    return this.#heldCount > 0 || (this.#scheduler?.delayMillis("interactive") ?? 0) > LATE_MILLIS
  }

  /**
   * Calls `onTurn` after the callers that wait now have continued. Use it only if `mustWait`. Call the returned function
   * once when the wait has ended, for whatever reason.
   */
  waitBehind(onTurn: () => void): () => void {
    this.#heldCount++
    const fiber = Effect.runFork(this.#scheduler!.next("interactive"))
    const removeObserver = fiber.addObserver(onTurn)
    return () => {
      this.#heldCount--
      removeObserver()
      fiber.interruptUnsafe()
    }
  }
}
