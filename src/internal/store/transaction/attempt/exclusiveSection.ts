/**
 * Runs a part of a transaction that can be undone on its own, even if other fibers use the same transaction.
 *
 * It prevents this sequence: a `callTx` creates a savepoint and waits for a read, another fiber of the transaction
 * writes a key, the call fails, and its rollback also undoes the other fiber's write. The fibers of a body or a
 * handler share one scheduler, which can pause (_park_) them all. The section runs meanwhile, in its own fiber.
 *
 * Owner: the calling fiber, which waits for the section's fiber.
 *
 * 1. The caller and all other fibers of its scheduler are parked until the section ends. Everything that the attempt
 *    writes in the meantime therefore belongs to the section, and sections are either nested or disjoint.
 * 2. By default, a section that fails or is interrupted is rolled back before any other fiber continues. Its read
 *    conflicts remain.
 * 3. The caller continues first, so a timeout around a section that has succeeded does not fire.
 * 4. A forked fiber cannot start a section after its body or handler (`scheduler.root`) has returned. The code that
 *    runs next does not use that scheduler, so it would not be parked.
 * 5. A handler may not use a plain `Effect.callback`, which could start a request (`base/runtime/asyncGuard.ts`). The
 *    wait for the section therefore sets `blockedOn`, which marks it as harmless.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Scheduler from "effect/Scheduler"
import type { CountingScheduler } from "../../../base/scheduling/countingScheduler.ts"
import type { Attempt } from "./attempt.ts"

/** Runs `section` while the fibers of `scheduler` are parked. With `"keep"`, the writes of a failed section stay. */
export const exclusiveSection = <A, E, R>(
  tx: Attempt,
  scheduler: CountingScheduler,
  context: Context.Context<R>,
  section: Effect.Effect<A, E, R>,
  onFailure: "rollBack" | "keep" = "rollBack"
): Effect.Effect<A, E> =>
  Effect.callback<A, E>((resume) => {
    if (scheduler.root?.pollUnsafe() !== undefined) {
      return resume(
        Effect.die(
          new TypeError(
            "a forked fiber used the transaction after its handler had ended. Join the fiber before the handler returns"
          )
        )
      )
    }
    const rollback = onFailure === "rollBack" ? tx.savepoint() : undefined
    // The reads of parked fibers stay pending, and must not hide that the section waits for something else.
    const { pendingReads } = tx
    tx.pendingReads = 0
    scheduler.park()
    const fiber = Effect.runForkWith(Context.add(context, Scheduler.Scheduler, scheduler.inner))(section)
    fiber.addObserver((exit) => {
      if (Exit.isFailure(exit)) rollback?.()
      tx.pendingReads = pendingReads
      scheduler.unpark()
      resume(exit)
    })
    return Effect.sync(() => fiber.interruptUnsafe())
  }, { blockedOn: tx })
