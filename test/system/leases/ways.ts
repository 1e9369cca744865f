/** What the ways of starting long work have in common. */
import { Effect, Layer, type Scope } from "effect"
import type { Backend, Tenant } from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import type { PersistedQueue } from "effect/persistence"
import type { WorkflowEngine } from "effect/workflow"

/** The lease timeout of all work. */
export const LEASE_MILLIS = 1_000

/** Every way starts three pieces of work, which have these numbers. */
export const NUMBERS = [1, 2, 3]

/** Runs a piece of work, which takes several lease timeouts. A piece with a negative number ends at once. */
export type Piece = (n: number) => Effect.Effect<void>

export type Services = Tenant.Tenant | WorkflowEngine.WorkflowEngine | PersistedQueue.PersistedQueueFactory

export interface Way {
  /** Runs in both processes. */
  readonly workers: (piece: Piece) => Layer.Layer<never, unknown, Services>
  /** Runs in one of them. */
  readonly start: Effect.Effect<unknown, unknown, Services | Backend.Backend | Scope.Scope>
}

/** Runs an effect for all numbers at once. */
export const forAll = <A, E, R>(start: (n: number) => Effect.Effect<A, E, R>) =>
  Effect.forEach(NUMBERS, start, { concurrency: "unbounded" })

/** Returns the promise API of the process. Its runtime has the test's clock. */
export const openPromises = Effect.acquireRelease(
  Effect.flatMap(
    Effect.context<Services>(),
    (context) => Effect.promise(() => DgenPromise.make(Layer.succeedContext(context)))
  ),
  ({ dispose }) => Effect.promise(dispose)
)

/** Waits until the workers have done whatever takes no time. */
export const settle = Effect.sleep(100)

/** Returns a function that is true only in its first call with each number, in whichever process. */
export const firstTimes = () => {
  const seen = new Set<number>()
  return (n: number) => seen.size < seen.add(n).size
}
