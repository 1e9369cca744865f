/**
 * The service that transaction effects require. At run time it is the current attempt. The public `Transaction` module
 * re-exports it; it is declared here so that internal modules can import it without a cycle.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Scheduler from "effect/Scheduler"
import { CountingScheduler } from "../../../base/scheduling/countingScheduler.ts"
import { unwrapScheduler } from "../../../base/scheduling/handlerScheduler.ts"
import type { Attempt } from "./attempt.ts"

/**
 * The only service that a transaction effect may require. `Tenant.transact` provides it, and a server provides it to
 * its handlers. Use it only as a requirement: its fields are internal. `Hint` appears in the compiler error when a
 * transaction effect is run outside a transaction.
 *
 * @since 0.1.0
 * @category services
 */
export interface Transaction<out Hint extends string = "run it with Tenant.transact, or in a handler"> {
  readonly "a transaction body may require only Transaction: it can run many times": { readonly hint: Hint }
}

export const Transaction: Context.Service<Transaction, { readonly "~effect-dgen/Transaction": never }> = Context
  .Service(
    "effect-dgen/Transaction"
  )

/** The key of the `Transaction` service for use inside the library. It resolves to the running attempt. */
export const CurrentAttempt: Context.Service<Transaction, Attempt> = Context.Service(Transaction.key)

/** Calls `use` with the current attempt and the fiber's context. */
export const withAttempt = <A, E, R>(
  use: (tx: Attempt, context: Context.Context<never>) => Effect.Effect<A, E, R>
): Effect.Effect<A, E, R | Transaction> =>
  Effect.withFiber(({ context }) => use(Context.getUnsafe(context, CurrentAttempt), context))

/**
 * Runs a body in an attempt. The body's fibers get a scheduler of their own. It reveals a body that waits for anything
 * but the store, and lets a `callTx` pause the body's other fibers, so that they write nothing meanwhile.
 */
export const provideAttempt = <A, E>(body: Effect.Effect<A, E, Transaction>, tx: Attempt): Effect.Effect<A, E> =>
  Effect.withFiber((fiber) => {
    const scheduler = new CountingScheduler(unwrapScheduler(fiber.getRef(Scheduler.Scheduler)), tx.timeSlices)
    scheduler.root = fiber
    tx.scheduler = scheduler
    // Reads run in the context outside the body, so that they go on while the body's fibers are paused.
    tx.reads.context ??= fiber.context
    return Effect.setContext(
      body,
      Context.add(Context.add(fiber.context, CurrentAttempt, tx), Scheduler.Scheduler, scheduler)
    )
  })
