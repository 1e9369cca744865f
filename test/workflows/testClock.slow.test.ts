/** Runs workflows under `TestClock`. Generated workflows also run on Effect's in-memory engine, for comparison. */
import { assert, describe, it } from "@effect/vitest"
import { Cause, Effect, Exit, Fiber, Layer, Option, Schema, type Scope } from "effect"
import { DgenWorkflow, MemoryBackend, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { Activity, DurableClock, DurableDeferred, Workflow, WorkflowEngine } from "effect/workflow"
import { SeededRandom } from "../../src/internal/backend/memory/simulation/random.ts"
import { idle } from "../support/idle.ts"
import { seeds } from "../support/seed.ts"
import { byTier } from "../support/tier.ts"
import { withLocalDigest } from "../support/virtualTime.ts"
import { countRows, define, type Gate, openGate, startProcess, untilResult } from "./support.ts"

const Flow = define("Flow")
const SEEDS = seeds(byTier({ quick: 25, full: 100 }))
const schemas = { success: Schema.String, error: Schema.String }

type Program = Effect.Effect<
  string,
  string,
  WorkflowEngine.WorkflowEngine | WorkflowEngine.WorkflowInstance | Scope.Scope
>

/** Generates the programs of execution 0 and its descendants. Activities append to `log`, and races to `gates`. */
const generate = (seed: number, log: Array<string>, gates: Array<typeof Gate>): ReadonlyArray<Program> => {
  const random = new SeededRandom(seed)
  const programs: Array<Program> = [Effect.succeed("")]
  let names = 0
  const activity = (name: string, failures: number) =>
    Activity.make({
      ...schemas,
      name,
      execute: Effect.flatMap(Activity.CurrentAttempt, (attempt) => {
        log.push(`${name}/${attempt}`)
        return attempt <= failures ? Effect.fail(`${name} failed`) : Effect.succeed(name)
      })
    })
  const sleep = (name: string, hours: number) =>
    Effect.as(DurableClock.sleep({ name, duration: `${hours} hours` }), name)
  const program = (depth: number): Program => {
    const name = `n${names++}`
    switch (depth === 0 ? random.between(0, 3) : random.between(0, 11)) {
      case 0:
        return activity(name, random.chance(0.2) ? 1 : 0)
      case 1:
        return Activity.retry(activity(name, random.between(0, 3)), { times: 2 })
      case 2:
        return sleep(name, random.between(1, 2))
      case 3:
        return Workflow.withCompensation(
          activity(name, 0),
          () => Effect.asVoid(Effect.orDie(activity(`undo ${name}`, 0)))
        )
      case 4: {
        // A function must not await a deferred again after a step.
        const gate = DurableDeferred.make(`${name} gate`, { success: Schema.String })
        gates.push(gate)
        const effects = [
          DurableDeferred.await(gate),
          sleep(`${name} a`, 3),
          sleep(`${name} b`, random.between(1, 2))
        ] as const
        return DurableDeferred.raceAll({ ...schemas, error: Schema.Never, name, effects })
      }
      case 5:
      case 6: {
        const n = programs.push(Effect.succeed("")) - 1
        programs[n] = program(depth - 1)
        return Effect.map(Flow.execute({ n }), (value) => `child(${value})`)
      }
      case 7:
        return Effect.catch(program(depth - 1), (error) => Effect.succeed(`caught(${error})`))
      default:
        return Effect.map(Effect.all([program(depth - 1), program(depth - 1)]), (values) => values.join(" "))
    }
  }
  programs[0] = Effect.map(Effect.all([program(3), program(3)]), (values) => values.join(" "))
  return programs
}

const describeResult = (result: Option.Option<Workflow.Result<string, string>>): string => {
  if (Option.isNone(result) || result.value._tag === "Suspended") return "unfinished"
  const { exit } = result.value
  return Exit.isSuccess(exit)
    ? exit.value
    : Cause.hasInterruptsOnly(exit.cause)
    ? "interrupted"
    : `${Cause.squash(exit.cause)}`
}

/** Runs a seed's workflow. Deadlines are on full hours, and the signal and the interrupt arrive between them. */
const run = <E>(seed: number, engine: Layer.Layer<WorkflowEngine.WorkflowEngine, E>) => {
  const log: Array<string> = []
  const gates: Array<typeof Gate> = []
  const programs = generate(seed, log, gates)
  const openGates = Effect.forEach(
    gates,
    (gate) =>
      DurableDeferred.tokenFromPayload(gate, { workflow: Flow, payload: { n: 0 } }).pipe(
        Effect.flatMap((token) => DurableDeferred.succeed(gate, { token, value: "open" })),
        Effect.andThen(idle)
      )
  )
  const [signalAt, interruptAt] = [seed % 4, seed % 3 === 0 ? seed % 5 : -1]
  const pass = Effect.andThen(TestClock.adjust("30 minutes"), idle)
  return Effect.gen(function*() {
    const id = yield* Flow.execute({ n: 0 }, { discard: true })
    yield* idle
    for (let hour = 0; hour < 34; hour++) {
      yield* pass
      if (hour === interruptAt) yield* Effect.andThen(Flow.interrupt(id), idle)
      // A signal moves later deadlines to half hours, where they would race with the interrupt.
      else if (hour === signalAt && interruptAt < signalAt) yield* openGates
      yield* pass
    }
    const results = yield* Effect.forEach(
      programs,
      (_, n) => Effect.flatMap(Flow.executionId({ n }), (id) => Flow.poll(id))
    )
    return { results: results.map(describeResult), log: log.toSorted() }
  }).pipe(
    Effect.provide(Layer.provideMerge(Flow.toLayer(({ n }) => programs[n]!), engine)),
    Effect.provide(TestClock.layer()),
    withLocalDigest
  )
}

it.effect("a caller that waits for a year under TestClock does not poll", () =>
  Effect.gen(function*() {
    const caller = yield* Effect.forkChild(Flow.execute({ n: 1 }))
    yield* untilResult(Flow, 1, "Suspended")
    yield* TestClock.adjust("365 days")
    assert.strictEqual(yield* Fiber.join(caller), "awake")
  }).pipe(Effect.provide(
    Flow.toLayer(() => Effect.as(DurableClock.sleep({ name: "year", duration: "365 days" }), "awake")).pipe(
      Layer.provideMerge(DgenWorkflow.layer()),
      Layer.provide(DgenTest.layer())
    )
  )))

it.effect("idle engines with different retentions do not poll for a year under TestClock", () =>
  Effect.gen(function*() {
    const worker = Flow.toLayer(() => Effect.succeed("done"))
    const processes = [
      yield* startProcess(worker, { retention: "1 hour" }),
      yield* startProcess(worker, { retention: "2 hours" }),
      yield* startProcess(Layer.empty, { retention: "1 second" })
    ]
    yield* processes[2]!.run(Effect.andThen(Flow.execute({ n: 1 }), openGate(define("Unregistered"), 1)))
    yield* TestClock.adjust("365 days")
    assert.strictEqual(yield* countRows, 0)
    for (const { store } of processes) assert.isBelow(store.transactions, 500)
  }).pipe(Effect.provide(Layer.provideMerge(Tenant.layer(["idle"]), MemoryBackend.layer))))

it.effect("execute says that its layer is closed", () =>
  Effect.gen(function*() {
    const closed = yield* Effect.scoped(Layer.build(Layer.provide(DgenWorkflow.layer(), DgenTest.layer())))
    for (const discard of [false, true]) {
      const error: unknown = yield* Effect.flip(Effect.provideContext(Flow.execute({ n: 1 }, { discard }), closed))
      assert.nestedPropertyVal(error, "reason._tag", "Closed")
      assert.match(String(error), /"Flow" was not executed, because DgenWorkflow.layer or its tenant layer is closed/)
    }
  }))

describe("generated workflows", () => {
  for (const seed of SEEDS) {
    it.live(`a generated workflow gives the same results as on Effect's in-memory engine (seed ${seed})`, () =>
      Effect.gen(function*() {
        const expected = yield* run(seed, WorkflowEngine.layerMemory)
        assert.notStrictEqual(expected.results[0], "unfinished")
        assert.deepStrictEqual(yield* run(seed, Layer.provide(DgenWorkflow.layer(), DgenTest.layer())), expected)
      }))
  }
})
