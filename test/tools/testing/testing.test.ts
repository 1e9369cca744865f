/** Tests the testing utilities: `Check`, `StrictMode` and the fault-injecting simulation. */
import { assert, describe, it } from "@effect/vitest"
import {
  Cause,
  DateTime,
  Effect,
  Exit,
  Layer,
  Logger,
  Random,
  Schedule,
  Schema,
  SchemaGetter,
  type Scope
} from "effect"
import { DgenServer, MemoryBackend, Tenant, Transaction } from "effect-dgen"
import { Check, Simulation, StrictMode } from "effect-dgen/testing"
import { until } from "../../server/support.ts"
import { seeds } from "../../support/seed.ts"

describe("Check.exactlyOnce", () => {
  const sent = { acknowledged: new Map([["a", ["a1", "a2"]], ["b", ["b1"]]]), rejected: ["a3"] }
  it("Check.exactlyOnce accepts a correct history, including messages with an unknown outcome", () => {
    assert.deepStrictEqual(Check.exactlyOnce(sent, ["b1", "a1", "x9", "a2"]), [])
  })
  it("Check.exactlyOnce reports lost, duplicated, reordered and rejected but applied messages", () => {
    assert.lengthOf(Check.exactlyOnce(sent, ["a1", "b1"]), 1)
    assert.lengthOf(Check.exactlyOnce(sent, ["a1", "a1", "a2", "b1"]), 1)
    assert.lengthOf(Check.exactlyOnce(sent, ["a2", "a1", "b1"]), 1)
    assert.lengthOf(Check.exactlyOnce(sent, ["a1", "a2", "a3", "b1"]), 1)
  })
})

describe("Check.idempotency", () => {
  it("Check.idempotency reports duplicate effects, differing replies and replies without an effect", () => {
    const found = (replies: ReadonlyArray<string>, effects: ReadonlyArray<string>) =>
      Check.idempotency({ replies: new Map([["k", replies]]), effects }).length
    assert.strictEqual(found(["1", "1"], ["k", "other"]), 0)
    assert.strictEqual(found([], []), 0)
    assert.strictEqual(found(["1", "2"], ["k"]), 1)
    assert.strictEqual(found(["1"], ["k", "k"]), 1)
    assert.strictEqual(found(["1"], []), 1)
  })
})

describe("Check.durableActions", () => {
  it("Check.durableActions allows repeats and reports reordered, lost or extra runs and changed ids", () => {
    const run = (number: number, id = `${number}`) => ({ server: "s", number, id })
    const found = (runs: ReadonlyArray<Check.DurableRun>, count: number) =>
      Check.durableActions(runs, new Map([["s", count]])).length
    // A process that was frozen runs its action again, late.
    assert.strictEqual(found([run(1), run(1), run(2), run(1), run(3)], 3), 0)
    assert.strictEqual(found([run(2), run(1)], 2), 1)
    assert.strictEqual(found([run(1)], 2), 1)
    assert.strictEqual(found([run(1), run(2)], 1), 1)
    assert.strictEqual(found([run(1), run(1, "x")], 1), 1)
  })
})

describe("Check.linearizable", () => {
  const queue: Check.Model<ReadonlyArray<number>, number | undefined, number | null> = {
    initial: [],
    apply: (state, push) =>
      push === undefined
        ? { state: state.slice(1), output: state[0] ?? null }
        : { state: [...state, push], output: null }
  }
  const put = (begin: number, end: number, value: number, known = true) => ({
    begin,
    end,
    input: value,
    output: known ? { value: null } : undefined
  })
  const take = (begin: number, end: number, value: number | null) => ({
    begin,
    end,
    input: undefined,
    output: { value }
  })
  it("Check.linearizable accepts a history that has a valid sequential order", () => {
    assert.isTrue(Check.linearizable(queue, [put(0, 1, 1), put(0, 1, 2), take(2, 3, 2), take(4, 5, 1)]))
    assert.isTrue(Check.linearizable(queue, [put(0, 1, 1, false), take(9, 10, 1)]))
    assert.isTrue(Check.linearizable(queue, [put(0, 1, 1, false), take(9, 10, null)]))
  })
  it("Check.linearizable rejects a history that has no valid sequential order", () => {
    assert.isFalse(Check.linearizable(queue, [put(0, 1, 1), put(2, 3, 2), take(4, 5, 2)]))
    assert.isFalse(Check.linearizable(queue, [put(0, 1, 1), take(2, 3, null)]))
    assert.isFalse(Check.linearizable(queue, [put(0, 1, 1), take(2, 3, 1), take(4, 5, 1)]))
    assert.isFalse(Check.linearizable(queue, [take(0, 1, 1), put(2, 3, 1, false)]))
  })
  it("Check.linearizable throws on a history of more than 24 operations", () => {
    assert.throws(() => Check.linearizable(queue, Array.from({ length: 25 }, (_, i) => put(i, i + 1, i))), /24/)
  })
})

const store = Tenant.layer(["testing"]).pipe(Layer.provide(MemoryBackend.layer))

class Point {
  x: number
  constructor(x: number) {
    this.x = x
  }
}

const PointFromNumber = Schema.Int.pipe(Schema.decodeTo(Schema.instanceOf(Point), {
  decode: SchemaGetter.transform((x: number) => new Point(x)),
  encode: SchemaGetter.transform(({ x }: Point) => x)
}))

class Inventory extends DgenServer.Service<Inventory>()("Inventory", {
  state: Schema.Struct({
    n: Schema.Int,
    list: Schema.Array(Schema.Struct({ id: Schema.String })),
    point: PointFromNumber,
    bytes: Schema.Uint8Array,
    at: Schema.DateTimeUtc
  }),
  messages: {
    Do: DgenServer.call({ payload: Schema.String }),
    DoCast: DgenServer.cast({ payload: Schema.String }),
    Work: DgenServer.call({ payload: Schema.String, locks: true }),
    Update: DgenServer.call({ payload: Schema.String, locks: true }),
    Act: DgenServer.cast({ payload: Schema.String })
  },
  actions: { Act: Schema.String }
}) {}

/** In-place mutations of the parts of a state that cannot be frozen. */
const mutations: { readonly [mutation: string]: (state: any) => unknown } = {
  "changing a byte": (state) => state.bytes[0]++,
  "changing a field of an instance": (state) => state.point.x++
}

const inventory = Inventory.behaviour({
  init: Effect.sync(() => ({
    n: 0,
    list: [{ id: "a" }],
    point: new Point(1),
    bytes: Uint8Array.of(1),
    at: DateTime.makeUnsafe(0)
  })),
  handlers: {
    Do: (mutation, state) => {
      // Filling a lazy cache inside a value does not count as a mutation.
      DateTime.toPartsUtc(state.at)
      mutations[mutation]?.(state)
      return DgenServer.reply(undefined, { ...state, n: state.n + 1 })
    },
    DoCast: (mutation, state) => {
      mutations[mutation]?.(state)
      return DgenServer.noReply(state)
    },
    Work: (_, state) => DgenServer.lock(state),
    Update: (_, state) => DgenServer.lock(state),
    Act: (mutation, state) => DgenServer.noReply(state, [Inventory.action("Act", mutation)])
  }
})

const startInventory = Inventory.start(inventory, {
  tuid: ["inventory"],
  deadLetterThreshold: 1,
  lockTimeout: "1 minute"
}).pipe(
  Effect.provide(Layer.merge(
    Inventory.layerActions({ Act: (mutation, { state }) => Effect.sync(() => void mutations[mutation]?.(state)) }),
    Inventory.layerLocked({
      Work: (mutation, state) => {
        mutations[mutation]?.(state)
        return DgenServer.reply(undefined, state)
      },
      Update: (mutation) =>
        DgenServer.update((fresh) => {
          mutations[mutation]?.(fresh)
          return DgenServer.reply(undefined, fresh)
        })
    })
  ))
)

describe("StrictMode state checks", () => {
  const runInStrictMode = <A, E>(
    body: (lines: ReadonlyArray<string>) => Effect.Effect<A, E, Tenant.Tenant | Scope.Scope>
  ) => {
    const lines: Array<string> = []
    const logger = Logger.make<unknown, void>(({ cause, message }) =>
      void lines.push(`${[message].flat().join(" ")} ${Cause.pretty(cause)}`)
    )
    return body(lines).pipe(
      Effect.scoped,
      Effect.provide(store),
      Effect.provide(StrictMode.layer),
      Effect.provide(Logger.layer([logger]))
    )
  }

  for (const [mutation, _] of Object.entries(mutations)) {
    it.live(`StrictMode reports code that mutates the shared state by ${mutation}`, () =>
      runInStrictMode((lines) =>
        Effect.gen(function*() {
          const server = yield* startInventory
          const assertMutationError = (error: { readonly message: string }, recipient: string) =>
            assert.match(
              error.message,
              new RegExp(`Inventory \\["inventory"\\]: the state passed to .*${recipient} was mutated in place`)
            )
          assertMutationError(yield* Effect.flip(server.call("Do", mutation)), "the handler of \"Do\"")
          assertMutationError(yield* Effect.flip(server.priorityCall("Do", mutation)), "the handler of \"Do\"")
          assertMutationError(yield* Effect.flip(server.priorityCast("DoCast", mutation)), "the handler of \"DoCast\"")
          assertMutationError(yield* Effect.flip(server.call("Update", mutation)), "the handler of \"Update\"")
          // An action and a locked handler get a copy of the bytes, but share an instance of an unknown class.
          if (mutation === "changing a byte") return
          assertMutationError(yield* Effect.flip(server.call("Work", mutation)), "handler of \"Work\"")
          yield* server.priorityCast("Act", mutation)
          const isLogged = () =>
            lines.some((line) => line.includes("passed to the action \"Act\" was mutated in place"))
          yield* until(Effect.sync(isLogged), Boolean)
        })
      ))
  }

  it.live("StrictMode reports nothing when the state is not mutated", () =>
    runInStrictMode((lines) =>
      Effect.gen(function*() {
        const server = yield* startInventory
        yield* server.call("Do", "nothing")
        yield* server.call("Work", "nothing")
        yield* server.call("Update", "nothing")
        yield* server.priorityCast("Act", "nothing")
        yield* server.call("Do", "nothing")
        assert.strictEqual((yield* server.state)!.n, 2)
        assert.deepStrictEqual(lines, [])
      })
    ))
})

describe("StrictMode", () => {
  const run = <A, E>(effect: Effect.Effect<A, E, Tenant.Tenant>) =>
    Effect.exit(effect).pipe(Effect.provide(store), Effect.provide(StrictMode.layer))

  it.live("StrictMode accepts pure transaction bodies", () =>
    Effect.gen(function*() {
      const pure = Effect.gen(function*() {
        const value = (yield* Transaction.get(["n"]))?.[0] ?? 0
        yield* Transaction.set(["n"], Uint8Array.of(value + 1))
        yield* Transaction.add(["count"], 1)
        return value + 1
      })
      const both = Effect.andThen(Tenant.transact(pure), Tenant.transact(pure))
      assert.deepStrictEqual(yield* run(both), Exit.succeed(2))
    }))

  it.live("StrictMode aborts a body whose second run writes a different value, and names the key", () =>
    Effect.gen(function*() {
      let runs = 0
      const impure = Effect.suspend(() => Transaction.set(["runs"], Uint8Array.of(++runs)))
      const exit = yield* run(
        Effect.flatMap(
          Effect.exit(Tenant.transact(impure)),
          (failed) => Effect.map(Tenant.transact(Transaction.get(["runs"])), (left) => ({ failed, left }))
        )
      )
      assert.isTrue(Exit.isSuccess(exit))
      const { failed, left } = (exit as any).value
      assert.isUndefined(left)
      const defect: any = Cause.squash(failed.cause)
      assert.strictEqual(defect._tag, "ImpureTransaction")
      assert.include(defect.message, "runs")
    }))

  class Dice extends DgenServer.Service<Dice>()("Dice", {
    state: Schema.Number,
    messages: { Fair: DgenServer.call({ success: Schema.Number }), Loaded: DgenServer.call() }
  }) {}
  const dice = Dice.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Fair: () => Effect.map(Random.next, (n) => DgenServer.reply(n, n)),
      // oxlint-disable-next-line no-restricted-properties -- the handler is impure on purpose
      Loaded: () => DgenServer.reply(undefined, Math.random())
    }
  })

  it.live("StrictMode accepts Effect's Random in a handler and detects Math.random", () =>
    Effect.gen(function*() {
      const server = yield* Dice.start(dice, { tuid: ["dice"], deadLetterThreshold: 1, restart: Schedule.forever })
      assert.strictEqual(yield* server.call("Fair"), yield* server.state)
      const exit = yield* Effect.exit(server.call("Loaded"))
      assert.isTrue(Exit.isFailure(exit))
      assert.strictEqual((Cause.squash((exit as Exit.Failure<void, unknown>).cause) as any)._tag, "ImpureTransaction")
    }).pipe(
      Effect.scoped,
      Effect.provide(store),
      Effect.provide(StrictMode.layer),
      Effect.provide(Logger.layer([]))
    ))
})

describe("MemoryBackend.layerSimulation", () => {
  it.effect("layerSimulation refuses an unknown fault and an invalid rate", () =>
    Effect.gen(function*() {
      const build = (faults: object) => Layer.build(MemoryBackend.layerSimulation({ seed: 1, faults }))
      for (const faults of [{ conflicts: 0.1 }, { conflict: 10 }, { tooOld: NaN }, { latencyMillis: -1 }]) {
        const defect = yield* Effect.catchDefect(build(faults), Effect.succeed)
        assert.deepInclude(defect, { _tag: "InvalidOption", option: Object.keys(faults)[0] })
      }
      yield* build({ conflict: 1, tooOld: 0, slowRead: undefined, latencyMillis: 20 })
    }))

  const increment = Effect.gen(function*() {
    const value = (yield* Transaction.get(["n"]))?.[0] ?? 0
    yield* Transaction.set(["n"], Uint8Array.of(value + 1))
  })
  for (const seed of seeds(5)) {
    it.live(`transact applies each transaction once despite injected faults (seed ${seed})`, () =>
      Effect.gen(function*() {
        yield* Effect.repeat(Tenant.transact(increment), { times: 49 })
        assert.strictEqual((yield* Tenant.transact(Transaction.get(["n"])))?.[0], 50)
      }).pipe(Effect.provide(
        Tenant.layer(["testing"]).pipe(
          Layer.provide(
            MemoryBackend.layerSimulation({ seed, faults: { conflict: 0.2, commitUnknown: 0.2, tooOld: 0.1 } })
          )
        )
      )))
  }
})

describe("Simulation", () => {
  it.live("a process that is killed between a crash and its restart stays dead", () =>
    Effect.gen(function*() {
      const { history } = yield* Simulation.run(
        { seed: 1, faults: { death: 1 } },
        Effect.fnUntraced(function*(world) {
          const program = Effect.provide(Tenant.ping, Tenant.layer(["app"]))
          const process = yield* world.spawn("p", program, { restart: true })
          yield* Effect.delay(process.kill, "10 seconds")
          yield* Effect.sleep("10 seconds")
        })
      )
      assert.include(history.at(-2), "p crashes")
      assert.include(history.at(-1), "p is killed")
    }))

  it.live("a simulation that waits forever fails with SimulationStuck", () =>
    Effect.gen(function*() {
      const stuck = yield* Effect.flip(Simulation.run({ seed: 1 }, () => Effect.never))
      assert.strictEqual(stuck._tag, "SimulationStuck")
      assert.include(stuck.message, "seed 1")
    }))

  it.live("a simulation advances virtual time and skews the clock of each process", () =>
    Effect.gen(function*() {
      const { simulatedMillis, value } = yield* Simulation.run(
        { seed: 3, faults: { clockSkewMillis: 60_000 } },
        (world) =>
          Effect.gen(function*() {
            const clocks: Array<number> = []
            const recordClock = Effect.andThen(
              Effect.sleep("1 hour"),
              Effect.clockWith((clock) => Effect.sync(() => void clocks.push(clock.currentTimeMillisUnsafe())))
            )
            const processes = yield* Effect.forEach(["a", "b"], (name) => world.spawn(name, recordClock))
            yield* Effect.forEach(processes, (process) => process.exit)
            return clocks
          })
      )
      assert.strictEqual(simulatedMillis, 3_600_000)
      assert.lengthOf(value, 2)
      assert.notStrictEqual(value[0], value[1])
    }))

  it.live("killing a simulated process runs no finalizers and keeps its committed writes", () =>
    Effect.gen(function*() {
      const { history, value } = yield* Simulation.run({ seed: 5 }, (world) =>
        Effect.gen(function*() {
          let finalized = false
          const body = Effect.gen(function*() {
            yield* Effect.addFinalizer(() => Effect.sync(() => void (finalized = true)))
            yield* Tenant.transact(Transaction.set(["committed"], Uint8Array.of(1)))
            yield* Effect.never
          }).pipe(Effect.provide(Tenant.layer(["dying"])))
          const process = yield* world.spawn("one", body)
          const readStored = Tenant.transact(Transaction.get(["committed"])).pipe(
            Effect.provide(Tenant.layer(["dying"]))
          )
          yield* Effect.repeat(Effect.andThen(Effect.sleep(10), readStored), { until: (value) => value !== undefined })
          yield* process.kill
          yield* Effect.sleep("1 minute")
          return { finalized, exit: (yield* process.exit)._tag }
        }))
      assert.deepStrictEqual(value, { finalized: false, exit: "Failure" })
      assert.isTrue(history.some((line) => line.includes("one is killed")))
    }))
})
