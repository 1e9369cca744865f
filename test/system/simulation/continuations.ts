/**
 * Workload for continuations under simulated faults. A server reserves part of its budget for each job or durable action
 * that it starts, and only the continuation settles the reservation. Workers that do not know the server finish, fail
 * and abandon the jobs, and an operator removes some of them.
 */
import { Effect, Layer, Schedule, Schema } from "effect"
import { Admin, DgenServer, Jobs, Tenant } from "effect-dgen"
import type { World } from "../../../src/testing/Simulation.ts"
import { retryOnBackendError } from "./retry.ts"

const BUDGET = 1_000
const RESERVATION = 10

/** Time in milliseconds after which an open reservation is considered leaked. It is longer than any run. */
const SETTLE_TIMEOUT_MILLIS = 10 * 60_000

const ATTEMPTS = { leaseTimeout: "2 seconds", maxAttempts: 2, retry: Schedule.spaced("500 millis") } as const

const Usage = Schema.Struct({ step: Schema.Int, cost: Schema.Int })
const Generate = Jobs.make("generate", { data: Usage, ...ATTEMPTS })

class Budget extends DgenServer.Service<Budget>()("Budget", {
  hosted: true,
  // Each continuation is logged, so that a duplicate is visible.
  state: Schema.Struct({ available: Schema.Int, started: Schema.Int, ended: Schema.Array(Schema.String) }),
  maxQueueLength: 3,
  messages: {
    Start: DgenServer.cast({ payload: { id: Schema.String, step: Schema.Int } }),
    Generated: DgenServer.cast({ payload: Jobs.Ended(Usage) }),
    ToolEnded: DgenServer.cast({ payload: DgenServer.ActionEnded(Schema.Int) })
  },
  actions: { Tool: DgenServer.durable({ payload: Schema.Int, success: Schema.Int, onEnd: "ToolEnded", ...ATTEMPTS }) }
}) {}

type State = DgenServer.State<typeof Budget>

const release = (state: State, id: unknown, cost: number) =>
  DgenServer.noReply({ ...state, available: state.available + RESERVATION - cost, ended: [...state.ended, String(id)] })

const behaviour = Budget.behaviour({
  init: Effect.succeed({ available: BUDGET, started: 0, ended: [] }),
  handlers: {
    Start: Effect.fnUntraced(function*({ id, step }, state, { tuid }) {
      const reserved = { ...state, available: state.available - RESERVATION, started: state.started + 1 }
      if (step % 3 === 0) return DgenServer.noReply(reserved, [Budget.action("Tool", step)])
      yield* Generate.add(id, { step, cost: 0 }, { onEnd: Budget.continuation("Generated", { tuid }) })
      return DgenServer.noReply(reserved)
    }),
    Generated: ({ id, outcome }, state) => release(state, id, outcome._tag === "Finished" ? outcome.data.cost : 0),
    ToolEnded: ({ id, outcome }, state) => release(state, id, outcome._tag === "Succeeded" ? outcome.value : 0)
  }
})

const COST = 3
const TUIDS = [["ada"], ["bob"]]
const tenant = Tenant.layer(["budget"])

const perform = (step: number) =>
  Effect.andThen(Effect.sleep(step * 389 % 4_000), step % 4 === 1 ? Effect.fail("refused") : Effect.succeed(COST))

const launch = <E>(layer: Layer.Layer<never, E, Tenant.Tenant>) =>
  Layer.launch(layer).pipe(Effect.retry(retryOnBackendError), Effect.provide(tenant))

export const host = launch(Layer.provide(Budget.layerHost(behaviour), Budget.layerActions({ Tool: perform })))

export const work = launch(
  Generate.layerWorker(({ data }) => Effect.map(perform(data.step), (cost) => Jobs.finalData({ ...data, cost })), {
    concurrency: 3
  })
)

const persistently = Effect.retry({ times: 200, schedule: Schedule.spaced("1 second") })

/** Starts `count` reservations, and removes some of the jobs at arbitrary points of their lives. */
export const send = (name: string, count: number) =>
  Effect.gen(function*() {
    for (let step = 0; step < count; step++) {
      const id = `${name}-${step}`
      const budget = yield* Budget.client({ tuid: TUIDS[step % TUIDS.length]! })
      yield* persistently(budget.cast("Start", { id, step }, { idempotencyKey: id }))
      yield* Effect.sleep("400 millis")
      // A finished job is kept, because the check counts it.
      const remove = Effect.flatMap(
        Generate.getState(id),
        (state) => state === "finished" ? Effect.void : Admin.jobs.remove("generate", id)
      )
      if (step % 5 === 2) {
        yield* Effect.ignore(Tenant.transact(remove))
      }
    }
  }).pipe(Effect.provide(tenant))

/** Stops the faults, waits until no work is left, and returns the violated invariants. */
export const settle = (world: World, expectedStarts: number) =>
  Effect.gen(function*() {
    const budgets = yield* Effect.forEach(TUIDS, (tuid) => Budget.client({ tuid }))
    const readStates = Effect.forEach(budgets, ({ state }) => state)
    const sum = (states: ReadonlyArray<State | undefined>, value: (state: State) => number) =>
      states.reduce((total, state) => total + (state === undefined ? 0 : value(state)), 0)
    const isSettled = Effect.map(readStates, (states) => sum(states, ({ ended }) => ended.length) >= expectedStarts)
    for (let waited = 0; waited < SETTLE_TIMEOUT_MILLIS && !(yield* isSettled); waited += 10_000) {
      yield* Effect.sleep("10 seconds")
    }
    // A duplicate would arrive within this time.
    yield* Effect.sleep("1 minute")
    const states = yield* readStates
    const counts = yield* Tenant.transact(Effect.all([Generate.counts, Admin.durableActions.counts(Budget)]))
    const ended = states.flatMap((state) => state?.ended ?? [])
    // A finished action is deleted after an hour, which a run can outlast, but a dead one stays. Only a job's id has a dash.
    const finishedActions = new Set(ended.filter((id) => !id.includes("-"))).size - counts[1].dead
    const expected = {
      started: expectedStarts,
      ended: expectedStarts,
      distinct: expectedStarts,
      spent: COST * (counts[0].finished + finishedActions)
    }
    const found = {
      started: sum(states, ({ started }) => started),
      ended: ended.length,
      distinct: new Set(ended).size,
      spent: sum(states, ({ available }) => BUDGET - available)
    }
    const [expectedText, foundText] = [expected, found].map((value) => JSON.stringify(value))
    return foundText === expectedText ? [] : [`the budgets show ${foundText}, but should show ${expectedText}`]
  }).pipe(Effect.provide(tenant), (check) => Effect.andThen(world.stopFaults, check))
