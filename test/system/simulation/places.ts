/**
 * Workload for `maxInProgressPerConcurrencyKey` under simulated faults. Operators start, signal, interrupt, retry and remove
 * executions at random, and close and open their keys.
 *
 * Each execution has one `activityTx` that enters its key, and one that leaves it. The entry counts the others that have
 * entered, not left and not ended, in its own transaction. So a frozen process that has lost its lease cannot falsify the count.
 */
import { Array, Effect, Exit, Layer, Option, Random, Schema } from "effect"
import { Admin, DgenWorkflow, Tenant, Transaction } from "effect-dgen"
import { Activity, DurableClock, DurableDeferred, Workflow } from "effect/workflow"
import { Places } from "../../../src/internal/jobs/storage/places.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { isUnfinished, readState } from "../../../src/internal/workflows/storage/layout.ts"
import { jobTypeOf } from "../../../src/internal/workflows/storage/stateMachine.ts"
import type { World } from "../../../src/testing/Simulation.ts"
import { retryOnBackendError } from "./retry.ts"

const LIMIT = 2
const KEYS = 2
const NUMBERS = Array.range(0, 13)
const OPERATIONS = 45

/** Longer than any run, in steps of ten seconds. */
const MAX_SETTLE_STEPS = 120

const Flash = Workflow.make("Flash", {
  payload: { n: Schema.Int },
  error: Schema.String,
  idempotencyKey: ({ n }) => String(n)
}).annotate(DgenWorkflow.Limits, {
  concurrencyKey: ({ n }: { readonly n: number }) => n % KEYS,
  priority: ({ n }: { readonly n: number }) => n % 3,
  maxInProgressPerConcurrencyKey: LIMIT
})

const Done = DurableDeferred.make("done")

export interface Observations {
  /** The ids of the executions, by their numbers. */
  readonly ids: Map<number, string>
  /** The executions that have failed once, and so succeed when they are retried. */
  readonly failed: Set<number>
}

export const makeObservations = (): Observations => ({ ids: new Map(), failed: new Set() })

const PEAK = ["peak"]

const stateOf = (id: string) => withAttempt((tx) => readState(tx, { workflow: "Flash", id }))

/** The mark has the execution's start time, so that of a removed execution does not count for a later one with its id. */
const isInside = Effect.fnUntraced(function*(n: number, id: string) {
  const [mark, state] = yield* Effect.all([Transaction.get(["inside", n]), stateOf(id)])
  return isUnfinished(state) && !state.isResumed && String(state.startedAt) === new TextDecoder().decode(mark)
})

const enter = Effect.fnUntraced(function*({ ids }: Observations, n: number) {
  const others = [...ids].filter(([other]) => other !== n && other % KEYS === n % KEYS)
  const inside = 1 + (yield* Effect.filter(others, ([other, id]) => isInside(other, id))).length
  if (inside > ((yield* Transaction.get(PEAK))?.[0] ?? 0)) yield* Transaction.set(PEAK, Uint8Array.of(inside))
  yield* Transaction.set(["inside", n], new TextEncoder().encode(String((yield* stateOf(ids.get(n)!))!.startedAt)))
})

const engine = Layer.provideMerge(DgenWorkflow.layer({ leaseTimeout: "3 seconds" }), Tenant.layer(["devices"]))

export const work = (observed: Observations) =>
  Flash.toLayer(Effect.fnUntraced(function*({ n }, id) {
    observed.ids.set(n, id)
    yield* DgenWorkflow.activityTx({ name: "enter", execute: enter(observed, n) })
    yield* n % 4 < 2
      ? DurableDeferred.await(Done)
      : DurableClock.sleep({ name: "flash", duration: 700, inMemoryThreshold: 0 })
    const verify = Effect.suspend(() => {
      if (n % 5 !== 0 || observed.failed.has(n)) return Effect.void
      observed.failed.add(n)
      return Effect.fail("bricked")
    })
    yield* Activity.make({ name: "verify", error: Schema.String, execute: verify })
    yield* DgenWorkflow.activityTx({ name: "leave", execute: Transaction.clear(["inside", n]) })
  })).pipe(Layer.provide(engine), Layer.launch, Effect.retry(retryOnBackendError))

const start = (n: number) => DgenWorkflow.startTx(Flash, { n })
const signal = (n: number) => DgenWorkflow.completeTx(Done, { workflow: Flash, key: String(n), exit: Exit.void })
const setLimit = (n: number, maxInProgress: number | null) =>
  DgenWorkflow.setLimits(Flash, { concurrencyKey: n % KEYS, maxInProgress })

const COMMANDS: ReadonlyArray<(n: number) => Effect.Effect<unknown, unknown, Transaction.Transaction>> = [
  ...Array.replicate(start, 6),
  ...Array.replicate(signal, 3),
  ...Array.replicate((n: number) => Admin.workflows.retry("Flash", String(n - n % 5)), 2),
  (n) => Admin.workflows.interrupt("Flash", String(n)),
  (n) => Admin.workflows.interrupt("Flash", String(n), { unsafe: true }),
  (n) => Admin.workflows.remove("Flash", String(n), { force: true }),
  (n) => setLimit(n, n % 3 === 0 ? null : n % 3 - 1),
  (n) => setLimit(n, null)
]

/** A command may be refused, or fail in the store. Either is part of the workload. */
export const operate = Effect.gen(function*() {
  for (let count = 0; count < OPERATIONS; count++) {
    const command = COMMANDS[yield* Random.nextIntBetween(0, COMMANDS.length - 1)]!
    yield* Effect.ignore(Tenant.transact(command(yield* Random.nextIntBetween(0, NUMBERS.length - 1))))
    yield* Effect.sleep(yield* Random.nextIntBetween(0, 300))
  }
}).pipe(Effect.provide(engine), Effect.retry(retryOnBackendError))

/** Stops the faults, lets every execution end, and returns the violated invariants. */
export const settle = (world: World) =>
  Effect.gen(function*() {
    yield* Tenant.transact(Effect.forEach(NUMBERS, (n) => Effect.all([start(n), signal(n), setLimit(n, null)])))
    const findUnfinished = Effect.filter(
      NUMBERS,
      (n) =>
        Effect.flatMap(Flash.executionId({ n }), (id) => Flash.poll(id)).pipe(
          Effect.map((result) => Option.getOrUndefined(result)?._tag !== "Complete")
        )
    )
    for (let steps = 0; steps < MAX_SETTLE_STEPS && (yield* findUnfinished).length > 0; steps++) {
      yield* Effect.sleep("10 seconds")
    }
    const peak = (yield* Tenant.transact(Transaction.get(PEAK)))?.[0] ?? 0
    const places = yield* Tenant.transact(withAttempt((tx) => Places.in(tx.prefix, [jobTypeOf("Flash")]).range(tx, {})))
    return [
      ...(yield* findUnfinished).map((n) => `execution ${n} has not ended`),
      ...peak < 1 || peak > LIMIT ? [`${peak} executions of a key were in progress at once`] : [],
      ...places.map(({ key }) => `the place ${key} was left behind`)
    ]
  }).pipe(Effect.provide(engine), (check) => Effect.andThen(world.stopFaults, check))
