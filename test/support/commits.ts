/** Holds, fails or loses chosen commits, so that a test can put a race or a crash exactly where it wants one. */
import { Effect, Exit, Fiber, Latch, Layer, Scope } from "effect"
import { Backend, BackendError, Tenant } from "effect-dgen"
import { CommitMarkers } from "../../src/internal/store/keys/processTables.ts"
import { type CommitHook, interceptCommits } from "./interceptCommits.ts"
import { inTable, mustMatch } from "./matchers.ts"

export { type Commit, type CommitHook, interceptCommits } from "./interceptCommits.ts"

const isCommitMarker = inTable(CommitMarkers)

/**
 * Returns whether a commit only creates a commit marker. On PostgreSQL and FoundationDB, a tenant layer makes such a
 * commit whenever more of its transactions overlap than ever before. That depends on the store's real latency, so a
 * store suite must neither count these commits nor take one for "the next commit".
 */
export const createsCommitMarker = ({ mutations: [first] }: Backend.CommitRequest): boolean =>
  first?.op === "set" && first.value.length === 0 && isCommitMarker(first.key)

type Reason = "Conflict" | "Unavailable" | "CommitUnknown" | "DiskFull" | "InvalidArgument"

const REASONS: Pick<typeof BackendError, Reason> = BackendError

/** Fails as a driver does. The library retries after the first three reasons, and reports the others. */
export const failWith = (reason: Reason): Effect.Effect<never, BackendError.BackendError> =>
  Effect.fail(new BackendError.BackendError({ reason: new REASONS[reason]({ message: "injected by a test" }) }))

/** Chooses a commit by one of its writes. A string or bytes must occur in the key or in the value of that write. */
export type Choice = string | Uint8Array | ((write: Backend.Mutation) => boolean)

/** Chooses a row of the table of leases. The bare word also occurs in the name of the table of releases. */
export const LEASE = "\x02lease\0"

const matches = (choice: Choice, write: Backend.Mutation): boolean =>
  typeof choice === "function"
    ? choice(write)
    : Object.values(write).some((part) => part instanceof Uint8Array && Buffer.from(part).includes(Buffer.from(choice)))

const toText = (choice: Choice): string =>
  typeof choice === "function" ? String(choice) : JSON.stringify(Buffer.from(choice).toString("latin1"))

const narrowing = (verb: string, isKind: (write: Backend.Mutation) => boolean) => (choice: Choice = ""): Choice =>
  Object.assign((write: Backend.Mutation) => isKind(write) && matches(choice, write), {
    toString: () => `${verb}(${toText(choice)})`
  })

/** Chooses a commit that deletes what `choice` chooses. */
export const clearing = narrowing("clearing", ({ op }) => op.startsWith("clear"))

/** Chooses a commit that sets what `choice` chooses. */
export const setting = narrowing("setting", ({ op }) => op === "set")

/** Returns the key of a write, or the beginning of its range. */
export const keyOfWrite = (write: Backend.Mutation): Uint8Array => write.op === "clearRange" ? write.begin : write.key

/**
 * Recognizes the commits that `choice` chooses. The test fails if there is none. A hook checks its other conditions
 * first, so that a match means that its fault has fired.
 */
export const commitWith = (choice: Choice): (request: Backend.CommitRequest) => boolean =>
  mustMatch(`a commit with ${toText(choice)}`, ({ mutations }) => mutations.some((write) => matches(choice, write)))

const awaitChosen = (reached: Latch.Latch) =>
  Effect.timeoutOrElse(reached.await, {
    duration: "90 seconds",
    orElse: () => Effect.die("no commit matched the choice")
  })

/**
 * Wraps the current backend. A function with a `choice` acts on the next commit that matches it, by default the
 * next one with writes. It returns `reached`, which waits for that commit. The test fails if no commit matches.
 */
const controlCommits = Effect.gen(function*() {
  const faults: Array<{ readonly isChosen: (request: Backend.CommitRequest) => boolean; readonly hook: CommitHook }> =
    []
  const [awake, durable] = [Latch.makeUnsafe(true), Latch.makeUnsafe(true)]
  const backend = interceptCommits(yield* Backend.Backend, (request, commit, onPreCommit) => {
    const index = createsCommitMarker(request) ? -1 : faults.findIndex(({ isChosen }) => isChosen(request))
    if (index >= 0) return faults.splice(index, 1)[0]!.hook(request, commit, onPreCommit)
    return durable.isOpen() ? commit : Effect.tap(commit, durable.await)
  }, { includesReadOnly: true })

  const onNext = (choice: Choice, hook: CommitHook) =>
    Effect.map(Latch.make(), (reached) => {
      faults.push({
        isChosen: commitWith(choice),
        hook: (...args) => Effect.andThen(reached.open, () => hook(...args))
      })
      return { reached: awaitChosen(reached) }
    })

  /** The end of the test releases the commit too, because a layer cannot close while its commit is held. */
  const holdNext = Effect.fnUntraced(function*(choice: Choice, hook: (hold: Effect.Effect<void>) => CommitHook) {
    const [reached, ended] = [Latch.makeUnsafe(), Latch.makeUnsafe()]
    const released = yield* Effect.acquireRelease(Latch.make(), (latch) => latch.open)
    const holding = hook(Effect.andThen(reached.open, released.await))
    faults.push({ isChosen: commitWith(choice), hook: (...args) => Effect.ensuring(holding(...args), ended.open) })
    return { reached: awaitChosen(reached), release: Effect.andThen(released.open, ended.await) }
  })

  return {
    backend: { ...backend, begin: awake.whenOpen(backend.begin) },
    /** Runs an effect during which this backend begins no transaction, so that its process sees only the end result. */
    whileAsleep: <A, E, R>(effect: Effect.Effect<A, E, R>) =>
      Effect.ensuring(Effect.andThen(awake.close, effect), awake.open),
    /** Keeps a commit from the store until `release`. */
    hold: (choice: Choice = "") => holdNext(choice, (hold) => (_, commit) => Effect.andThen(hold, commit)),
    /** Applies a commit. Until `release`, neither it nor a later commit of this backend is reported as durable. */
    holdDurability: (choice: Choice = "") =>
      holdNext(choice, (hold) => (_, commit, onPreCommit) =>
        durable.close.pipe(
          Effect.andThen(commit),
          Effect.tap(Effect.andThen(Effect.sync(onPreCommit), hold)),
          Effect.ensuring(durable.open)
        )),
    /** Rejects a commit. */
    fail: (reason: Reason, choice: Choice = "") => onNext(choice, () => failWith(reason)),
    /** Reports a commit as visible and then rejects it, as SQLite does if another process has written first. */
    lose: (choice: Choice = "") =>
      onNext(choice, (_, __, onPreCommit) => Effect.andThen(Effect.sync(onPreCommit), failWith("Conflict")))
  }
})

/** Opens the test's tenant again, as another process would, and controls the commits of the effects given to `run`. */
export const controlledProcess = Effect.gen(function*() {
  const commits = yield* controlCommits
  const scope = yield* Scope.fork(yield* Effect.scope)
  const tenant = Layer.fresh(Tenant.layer((yield* Tenant.Tenant).path))
  const layer = Layer.provideMerge(tenant, Layer.succeed(Backend.Backend, commits.backend))
  const run = Effect.provideContext(yield* Layer.buildWithScope(layer, scope))
  // A layer's first transaction can wait for the creation of a commit marker, which would reorder a test's race.
  yield* run(Tenant.transact(Effect.void))
  return { ...commits, run, stop: Scope.close(scope, Exit.void) }
})

/** Runs `slow` in another process, and `rival` between the reads and the chosen commit of `slow`. Returns both results. */
export const overtake = Effect.fnUntraced(function*<A, E, R, B, E2, R2>(
  slow: Effect.Effect<A, E, R>,
  rival: Effect.Effect<B, E2, R2>,
  choice?: Choice
) {
  const other = yield* controlledProcess
  const held = yield* other.hold(choice)
  const fiber = yield* Effect.forkChild(other.run(slow))
  yield* Effect.raceFirst(held.reached, Effect.andThen(Fiber.join(fiber), Effect.never))
  const result = yield* Effect.ensuring(rival, held.release)
  return [yield* Fiber.join(fiber), result] as const
})
