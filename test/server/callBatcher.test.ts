/**
 * Inline calls that share a transaction, on a store at the end of a connection: each is answered as if it had run by itself,
 * whatever becomes of the others.
 */
import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Exit, Fiber, Latch, Layer, Random, Schema } from "effect"
import { Backend, BackendError, DgenServer, MemoryBackend, Tenant } from "effect-dgen"

/** What becomes of a commit that writes. */
type CommitOutcome = "answered" | "unanswered" | "conflict"

interface RemoteStore {
  commits: number
  /** Commits wait for it. */
  readonly gate: Latch.Latch
  outcomes: Array<CommitOutcome>
}

const failing = (reason: BackendError.Reason) => Effect.fail(new BackendError.BackendError({ reason }))

/** The memory's store as if it were far away: a commit is read by others when it is answered, and not before. */
const remoteBackend = (memory: Backend.Backend["Service"], remote: RemoteStore): Backend.Backend["Service"] => ({
  ...memory,
  commitCanBeUnknown: true,
  begin: Effect.map(memory.begin, (driver): Backend.DriverTransaction => ({
    readVersion: driver.readVersion,
    get: (key) => driver.get(key),
    getRange: (begin, end, options) => driver.getRange(begin, end, options),
    commit: (request) => {
      if (request.mutations.length === 0) return driver.commit(request, () => {})
      const commit = Effect.suspend(() => {
        const outcome = remote.outcomes.shift() ?? "answered"
        if (outcome === "conflict") return failing(new BackendError.Conflict({ message: "another commit came before" }))
        remote.commits++
        const applied = driver.commit(request, () => {})
        return outcome === "answered"
          ? applied
          : Effect.andThen(applied, failing(new BackendError.CommitUnknown({ message: "the answer was lost" })))
      })
      return Effect.andThen(remote.gate.await, commit)
    },
    close: () => driver.close()
  }))
})

class Counter extends DgenServer.Service<Counter>()("TogetherTally", {
  state: Schema.Struct({ count: Schema.Int }),
  messages: {
    Add: DgenServer.call({ payload: Schema.Int, success: Schema.Int, error: Schema.String }),
    Id: DgenServer.call({ success: Schema.String }),
    Draw: DgenServer.call({ success: Schema.Number }),
    Crash: DgenServer.call({ success: Schema.Int }),
    Stop: DgenServer.call({ success: Schema.Int })
  }
}) {}

const counting = Counter.behaviour({
  init: Effect.succeed({ count: 0 }),
  handlers: {
    Add: (by, { count }) =>
      by === 0 ? Effect.fail("nothing to add") : DgenServer.reply(count + by, { count: count + by }),
    Id: (_, state, { id }) => DgenServer.reply(id, state),
    Draw: (_, state) => Effect.map(Random.next, (drawn) => DgenServer.reply(drawn, state)),
    Crash: () => Effect.die(new Error("crashed on purpose")),
    Stop: (_, state) => DgenServer.stop("asked to", state)
  }
})

/** Starts a server, whose calls wait for the gate once it is closed. */
const scenario = <A, E, R>(
  use: (
    counter: Effect.Success<ReturnType<typeof Counter.start>>,
    /** Begins calls that stand in line behind one whose commit waits, and lets all go on. */
    runBatched: <B, E2, R2>(calls: ReadonlyArray<Effect.Effect<B, E2, R2>>) => Effect.Effect<
      ReadonlyArray<Exit.Exit<B, E2>>,
      unknown,
      R2
    >,
    remote: RemoteStore
  ) => Effect.Effect<A, E, R>
) => {
  const remote: RemoteStore = { commits: 0, gate: Latch.makeUnsafe(true), outcomes: [] }
  return Effect.gen(function*() {
    const counter = yield* Counter.start(counting, { tuid: ["together"], deadLetterThreshold: 1 })
    yield* counter.call("Add", 1)
    const runBatched = <B, E2, R2>(calls: ReadonlyArray<Effect.Effect<B, E2, R2>>) =>
      Effect.gen(function*() {
        remote.gate.closeUnsafe()
        const first = yield* Effect.forkChild(counter.call("Add", 1), { startImmediately: true })
        const fibers = yield* Effect.forEach(calls, (call) => Effect.forkChild(call, { startImmediately: true }))
        yield* Effect.sync(() => {
          remote.commits = 0
          remote.gate.openUnsafe()
        })
        yield* Fiber.join(first)
        return yield* Effect.forEach(fibers, Fiber.await)
      })
    // what a second transaction beside the first one needs is there from now on
    yield* runBatched([counter.call("Add", -1)])
    return yield* use(counter, runBatched, remote)
  }).pipe(
    Effect.scoped,
    Effect.provide(
      Tenant.layer(["together"]).pipe(Layer.provide(Layer.effect(
        Backend.Backend,
        Effect.map(
          Layer.build(Layer.fresh(MemoryBackend.layer)),
          (context) => remoteBackend(Context.get(context, Backend.Backend), remote)
        )
      )))
    )
  )
}

const values = <A, E>(exits: ReadonlyArray<Exit.Exit<A, E>>): ReadonlyArray<A | undefined> =>
  exits.map((exit) => Exit.isSuccess(exit) ? exit.value : undefined)

const CALLS = 20

const numbers = (from: number, count: number) => Array.from({ length: count }, (_, index) => from + index)

describe("inline calls that wait for one another", () => {
  it.effect("are handled in their order and committed once", () =>
    scenario((counter, runBatched, remote) =>
      Effect.gen(function*() {
        const exits = yield* runBatched(Array.from({ length: CALLS }, () => counter.call("Add", 1)))
        assert.deepStrictEqual(values(exits), numbers(3, CALLS))
        assert.strictEqual(remote.commits, 2)
        assert.deepStrictEqual(yield* counter.state, { count: CALLS + 2 })
      })
    ))

  it.effect("have ids of their own", () =>
    scenario((counter, runBatched) =>
      Effect.gen(function*() {
        const ids = values(yield* runBatched(Array.from({ length: CALLS }, () => counter.call("Id"))))
        assert.strictEqual(new Set(ids).size, CALLS)
      })
    ))

  it.effect("draw random numbers of their own", () =>
    scenario((counter, runBatched) =>
      Effect.gen(function*() {
        const drawn = values(yield* runBatched(Array.from({ length: CALLS }, () => counter.call("Draw"))))
        assert.strictEqual(new Set(drawn).size, CALLS)
      })
    ))

  it.effect("are answered with an error of their own, beside the others", () =>
    scenario((counter, runBatched, remote) =>
      Effect.gen(function*() {
        const exits = yield* runBatched([1, 0, 1].map((by) => counter.call("Add", by)))
        assert.deepStrictEqual(values(exits), [3, undefined, 4])
        assert.strictEqual(remote.commits, 2)
      })
    ))

  it.effect("do not share the crash of one", () =>
    scenario((counter, runBatched) =>
      Effect.gen(function*() {
        const exits = yield* runBatched([counter.call("Add", 1), counter.call("Crash"), counter.call("Add", 1)])
        assert.deepStrictEqual(values(exits), [3, undefined, 4])
        assert.deepStrictEqual(yield* counter.state, { count: 4 })
      })
    ))

  it.effect("are not handled behind one that stops the server", () =>
    scenario((counter, runBatched) =>
      Effect.gen(function*() {
        const exits = yield* runBatched([counter.call("Add", 1), counter.call("Stop"), counter.call("Add", 1)])
        assert.deepStrictEqual(values(exits), [3, undefined, undefined])
        assert.deepStrictEqual(yield* counter.state, { count: 3 })
      })
    ))

  it.effect("are handled once when the answer of their commit was lost", () =>
    scenario((counter, runBatched, remote) =>
      Effect.gen(function*() {
        remote.outcomes = ["answered", "unanswered"]
        const exits = yield* runBatched(Array.from({ length: CALLS }, () => counter.call("Add", 1)))
        assert.deepStrictEqual(values(exits), numbers(3, CALLS))
        assert.deepStrictEqual(yield* counter.state, { count: CALLS + 2 })
      })
    ))

  it.effect("are handled once when others wrote meanwhile", () =>
    scenario((counter, runBatched, remote) =>
      Effect.gen(function*() {
        remote.outcomes = ["answered", "conflict", "conflict"]
        const exits = yield* runBatched(Array.from({ length: CALLS }, () => counter.call("Add", 1)))
        assert.deepStrictEqual([...values(exits)].sort((a, b) => a! - b!), numbers(3, CALLS))
        assert.deepStrictEqual(yield* counter.state, { count: CALLS + 2 })
      })
    ))
})
