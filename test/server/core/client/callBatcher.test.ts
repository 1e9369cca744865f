/**
 * Tests inline calls that share a transaction on a remote store. Each call must get the same reply as if it had run
 * unbatched, regardless of what happens to the other calls.
 */
import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Exit, Fiber, Latch, Layer, Random, Schema } from "effect"
import { Backend, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { failWith, interceptCommits } from "../../../support/commits.ts"

/** The outcome to inject into a commit with mutations. */
type CommitOutcome = "committed" | "responseLost" | "conflict"

interface RemoteStore {
  commits: number
  /** Commits block while this latch is closed. */
  readonly gate: Latch.Latch
  outcomes: Array<CommitOutcome>
}

/**
 * Makes the memory backend behave like a remote store: it reports no pre-commits, and a commit's result can be unknown.
 */
const remoteBackend = (memory: Backend.Backend["Service"], remote: RemoteStore): Backend.Backend["Service"] =>
  interceptCommits({ ...memory, isRemote: true }, (_, commit) =>
    Effect.andThen(remote.gate.await, () => {
      const outcome = remote.outcomes.shift() ?? "committed"
      if (outcome === "conflict") return failWith("Conflict")
      remote.commits++
      return outcome === "committed" ? commit : Effect.andThen(commit, failWith("CommitUnknown"))
    }), { canLoseReplies: true })

class Counter extends DgenServer.Service<Counter>()("BatchedCounter", {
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
    Stop: (_, state) => DgenServer.stop("stop requested", state)
  }
})

/** Starts a server on the remote store and runs `use` with it. */
const scenario = <A, E, R>(
  use: (
    counter: Effect.Success<ReturnType<typeof Counter.start>>,
    /** Starts the calls behind a call whose commit is blocked, unblocks that commit, and returns their exits. */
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
    const counter = yield* Counter.start(counting, { tuid: ["batched"], deadLetterThreshold: 1 })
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
    // Warm up, so that the resources for a second concurrent transaction already exist.
    yield* runBatched([counter.call("Add", -1)])
    return yield* use(counter, runBatched, remote)
  }).pipe(
    Effect.scoped,
    Effect.provide(
      Tenant.layer(["batched"]).pipe(Layer.provide(Layer.effect(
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

describe("batched inline calls", () => {
  it.effect("batched inline calls are handled in order and share one commit", () =>
    scenario((counter, runBatched, remote) =>
      Effect.gen(function*() {
        const exits = yield* runBatched(Array.from({ length: CALLS }, () => counter.call("Add", 1)))
        assert.deepStrictEqual(values(exits), numbers(3, CALLS))
        assert.strictEqual(remote.commits, 2)
        assert.deepStrictEqual(yield* counter.state, { count: CALLS + 2 })
      })
    ))

  it.effect("batched inline calls have distinct message ids", () =>
    scenario((counter, runBatched) =>
      Effect.gen(function*() {
        const ids = values(yield* runBatched(Array.from({ length: CALLS }, () => counter.call("Id"))))
        assert.strictEqual(new Set(ids).size, CALLS)
      })
    ))

  it.effect("batched inline calls draw different random numbers", () =>
    scenario((counter, runBatched) =>
      Effect.gen(function*() {
        const drawn = values(yield* runBatched(Array.from({ length: CALLS }, () => counter.call("Draw"))))
        assert.strictEqual(new Set(drawn).size, CALLS)
      })
    ))

  it.effect("a declared error of one batched inline call does not affect the others", () =>
    scenario((counter, runBatched, remote) =>
      Effect.gen(function*() {
        const exits = yield* runBatched([1, 0, 1].map((by) => counter.call("Add", by)))
        assert.deepStrictEqual(values(exits), [3, undefined, 4])
        assert.strictEqual(remote.commits, 2)
      })
    ))

  it.effect("a crash of one batched inline call does not affect the others", () =>
    scenario((counter, runBatched) =>
      Effect.gen(function*() {
        const exits = yield* runBatched([counter.call("Add", 1), counter.call("Crash"), counter.call("Add", 1)])
        assert.deepStrictEqual(values(exits), [3, undefined, 4])
        assert.deepStrictEqual(yield* counter.state, { count: 4 })
      })
    ))

  it.effect("batched inline calls behind a call that stops the server are not handled", () =>
    scenario((counter, runBatched) =>
      Effect.gen(function*() {
        const exits = yield* runBatched([counter.call("Add", 1), counter.call("Stop"), counter.call("Add", 1)])
        assert.deepStrictEqual(values(exits), [3, undefined, undefined])
        assert.deepStrictEqual(yield* counter.state, { count: 3 })
      })
    ))

  it.effect("batched inline calls are handled once when the commit response is lost", () =>
    scenario((counter, runBatched, remote) =>
      Effect.gen(function*() {
        remote.outcomes = ["committed", "responseLost"]
        const exits = yield* runBatched(Array.from({ length: CALLS }, () => counter.call("Add", 1)))
        assert.deepStrictEqual(values(exits), numbers(3, CALLS))
        assert.deepStrictEqual(yield* counter.state, { count: CALLS + 2 })
      })
    ))

  it.effect("batched inline calls are handled once when their commit conflicts", () =>
    scenario((counter, runBatched, remote) =>
      Effect.gen(function*() {
        remote.outcomes = ["committed", "conflict", "conflict"]
        const exits = yield* runBatched(Array.from({ length: CALLS }, () => counter.call("Add", 1)))
        assert.deepStrictEqual([...values(exits)].sort((a, b) => a! - b!), numbers(3, CALLS))
        assert.deepStrictEqual(yield* counter.state, { count: CALLS + 2 })
      })
    ))
})
