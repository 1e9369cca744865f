/**
 * Workload for workflows under simulated faults. Each order reserves with an `activityTx`, waits for an approval that
 * arrives at about the time at which it suspends, and ships in a child. A refused order compensates its reservation.
 * The workers also execute short workflows themselves, which start eagerly.
 */
import { Effect, Exit, Layer, Option, Schema } from "effect"
import { DgenWorkflow, Tenant, Transaction } from "effect-dgen"
import { Activity, DurableClock, DurableDeferred, Workflow } from "effect/workflow"
import type { World } from "../../../src/testing/Simulation.ts"
import { retryOnBackendError } from "./retry.ts"

const ORDERS_PER_SENDER = 10
const QUOTES_PER_WORKER = 16

/** Longer than any run, in steps of ten seconds. */
const MAX_SETTLE_STEPS = 120

const options = { payload: { n: Schema.Int }, idempotencyKey: ({ n }: { readonly n: number }) => String(n) }
const Order = Workflow.make("Order", { ...options, error: Schema.Literal("refused") })
const Ship = Workflow.make("Ship", options)
const Quote = Workflow.make("Quote", { ...options, success: Schema.Int })
const Approval = DurableDeferred.make("approval", { error: Schema.Literal("refused") })

const isApproved = (n: number) => n % 3 !== 0
const readCount = (name: string, n: number) => Effect.map(Transaction.get([name, n]), (bytes) => bytes?.[0] ?? 0)

const count = (name: string, n: number) =>
  DgenWorkflow.activityTx({
    name,
    execute: Effect.flatMap(readCount(name, n), (times) => Transaction.set([name, n], Uint8Array.of(times + 1)))
  })

const Workers = Layer.mergeAll(
  Quote.toLayer(({ n }) =>
    Effect.as(Effect.andThen(Activity.make({ name: "price", execute: Effect.void }), count("quote", n)), n)
  ),
  Order.toLayer(Effect.fnUntraced(function*({ n }) {
    yield* Order.withCompensation(count("reserve", n), () => count("release", n))
    yield* DurableDeferred.await(Approval)
    yield* Ship.execute({ n })
  })),
  Ship.toLayer(({ n }) =>
    Effect.andThen(
      DurableClock.sleep({ name: "pack", duration: 1 + n * 150, inMemoryThreshold: "1 second" }),
      count("ship", n)
    )
  )
)

const engine = Layer.provideMerge(DgenWorkflow.layer({ leaseTimeout: "3 seconds" }), Tenant.layer(["orders"]))

const quotesOf = (worker: number) => Array.from({ length: QUOTES_PER_WORKER }, (_, n) => worker * QUOTES_PER_WORKER + n)

export const work = (worker: number) =>
  Effect.forEach(quotesOf(worker), (n) => Quote.execute({ n })).pipe(
    Effect.andThen(Effect.never),
    Effect.provide(Layer.provideMerge(Workers, engine)),
    Effect.retry(retryOnBackendError)
  )

export const send = (sender: number) =>
  Effect.gen(function*() {
    for (let n = sender * ORDERS_PER_SENDER; n < (sender + 1) * ORDERS_PER_SENDER; n++) {
      const executionId = yield* Order.execute({ n }, { discard: true })
      yield* Effect.sleep(n % ORDERS_PER_SENDER * 3)
      const token = DurableDeferred.tokenFromExecutionId(Approval, { workflow: Order, executionId })
      yield* DurableDeferred.done(Approval, { token, exit: isApproved(n) ? Exit.void : Exit.fail("refused" as const) })
    }
  }).pipe(Effect.provide(engine), Effect.retry(retryOnBackendError))

/** Stops the faults, waits until every order has finished, and returns the violated invariants. */
export const settle = (world: World, hasRewinds: boolean) =>
  Effect.gen(function*() {
    // A rewind of the store can lose acknowledged starts and approvals. Sending them again changes nothing else.
    if (hasRewinds) yield* Effect.forEach([0, 1], send)
    const problems: Array<string> = []
    for (let n = 0, steps = 0; n < 2 * ORDERS_PER_SENDER; n++) {
      const poll = Effect.map(Order.poll(yield* Order.executionId({ n })), Option.getOrUndefined)
      while ((yield* poll)?._tag !== "Complete" && steps++ < MAX_SETTLE_STEPS) yield* Effect.sleep("10 seconds")
      const result = yield* poll
      const counts = yield* Tenant.transact(
        Effect.forEach(["reserve", "release", "ship"], (name) => readCount(name, n))
      )
      const found = `${result?._tag === "Complete" ? result.exit._tag : "unfinished"} ${counts}`
      const expected = isApproved(n) ? "Success 1,0,1" : "Failure 1,1,0"
      if (found !== expected) problems.push(`order ${n} shows ${found}, but should show ${expected}`)
    }
    for (const n of [1, 2].flatMap(quotesOf)) {
      const result = yield* Effect.timeoutOption(Quote.execute({ n }), "2 minutes")
      const found = `${Option.getOrElse(result, () => "unfinished")} ${yield* Tenant.transact(readCount("quote", n))}`
      if (found !== `${n} 1`) problems.push(`quote ${n} shows ${found}, but should show ${n} 1`)
    }
    return problems
  }).pipe(Effect.provide(engine), (check) => Effect.andThen(world.stopFaults, check))
