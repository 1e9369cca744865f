/**
 * Runs one worker process at a time, and causes a saga's events: its cancellation, its crash with the downtime, and its fault.
 * The helpers of the other workflow tests load only in Vitest, and the planted bugs run this module outside it.
 */
import { Clock, Effect, Exit, Layer, Scope, Semaphore } from "effect"
import { Backend, BackendError, DgenWorkflow, Tenant } from "effect-dgen"
import { type Commit, createsCommitMarker, interceptCommits } from "../../../support/commits.ts"
import { jumpTo } from "../../../support/virtualTime.ts"
import type { Desk } from "./decisions.ts"
import { cancelFirst } from "./operator.ts"
import type { Moment, Saga } from "./program.ts"
import { workersOf, World } from "./workflows.ts"

export const SagaTenant = Tenant.layer(["sagas"])

const refuse = Effect.fail(
  new BackendError.BackendError({ reason: new BackendError.Unavailable({ message: "the store is down" }) })
)

export const skip = (millis: number) => Effect.flatMap(Clock.currentTimeMillis, (now) => jumpTo(now + millis))

const makeScript = ({ orders }: Saga) => {
  const tries = new Map<string, number>()
  return (execution: string, label: string) => {
    const earlier = tries.get(`${execution} ${label}`) ?? 0
    tries.set(`${execution} ${label}`, earlier + 1)
    return orders.find((order) => execution.startsWith(order.name))!.answers[label]?.[earlier] ?? "ok"
  }
}

/** Starts a process with `hook` around each of its commits. Returns the effect that stops it. */
const startProcess = Effect.fnUntraced(
  function*(saga: Saga, world: World["Service"], hook: (commit: Commit) => Commit) {
    const backend = yield* Backend.Backend
    const hooked = interceptCommits(backend, (request, commit) => createsCommitMarker(request) ? commit : hook(commit))
    const begin = Effect.suspend(() => world.isDead() ? refuse : hooked.begin)
    const layer = workersOf(saga).pipe(
      Layer.provide(
        DgenWorkflow.layer({ leaseTimeout: 1_000, shutdownGrace: 0, ...saga.evicts && { maxCachedRuns: 0 } })
      ),
      Layer.provide(SagaTenant),
      Layer.provide([Layer.succeed(Backend.Backend, { ...backend, begin }), Layer.succeed(World, world)])
    )
    const scope = yield* Scope.fork(yield* Effect.scope)
    yield* Layer.buildWithScope(Layer.fresh(layer), scope)
    return Scope.close(scope, Exit.void)
  }
)

export const startWorkers = Effect.fnUntraced(function*(desk: Desk) {
  const { journal, provider, saga, workers } = desk
  const { cancel, crash, fault } = saga
  const [scope, oneAtATime, clock] = [yield* Effect.scope, yield* Semaphore.make(1), yield* Clock.Clock]
  const context = yield* Effect.context<Backend.Backend | Tenant.Tenant | Scope.Scope>()
  const inBackground = (effect: Effect.Effect<unknown, never, Tenant.Tenant | Scope.Scope>) =>
    Effect.sync(() => void Effect.runForkWith(context)(Effect.forkIn(effect, scope)))
  const state = { commit: 0, call: 0, process: 0 }
  const isAt = (moment: Moment | undefined, after: Moment["after"]) =>
    moment?.after === after && moment.number === state[after]
  const script = makeScript(saga)
  let stop: Effect.Effect<void> = Effect.void
  const replace = (downMillis: number): Effect.Effect<void> =>
    oneAtATime.withPermit(Effect.gen(function*() {
      yield* stop
      if (downMillis > 0) yield* skip(downMillis)
      let isDead = false
      // The commits with which a process starts are not counted.
      let hasStarted = false
      const isBadVersion = workers.hasFault
      const isFaulty = (label: string) =>
        fault !== undefined && (fault.isDeploy ? isBadVersion : workers.hasFault) &&
        new RegExp(`^${fault.labels}$`).test(label)
      const strike = Effect.suspend(() => {
        isDead = crash!.kind !== "shutdown"
        workers.crashedAt = clock.currentTimeMillisUnsafe()
        return inBackground(replace(crash!.downMillis))
      })
      const onCommit = (commit: Commit): Commit => {
        if (isDead) return refuse
        if (!hasStarted) return commit
        state.commit++
        const applied = isAt(cancel, "commit") ? Effect.ensuring(commit, inBackground(cancelFirst(desk))) : commit
        if (!isAt(crash, "commit")) return applied
        return crash!.kind === "before" ? Effect.andThen(strike, refuse) : Effect.tap(applied, strike)
      }
      const onCall = Effect.gen(function*() {
        if (!hasStarted) return
        state.call++
        if (isAt(cancel, "call")) yield* inBackground(cancelFirst(desk))
        if (isAt(crash, "call")) yield* strike
      })
      const nextAnswer = (execution: string, label: string) => {
        // The script also advances during a fault. Otherwise its failures would make that outage longer.
        const scripted = script(execution, label)
        return isFaulty(label) ? fault!.answer : scripted
      }
      stop = yield* startProcess(
        saga,
        { process: ++state.process, provider, journal, nextAnswer, isFaulty, isDead: () => isDead, onCall },
        onCommit
      )
      hasStarted = true
    })).pipe(Effect.provideContext(context), Effect.orDie)
  yield* replace(0)
  const setFault = (value: boolean) =>
    Effect.suspend(() => {
      const isChanged = workers.hasFault !== value
      workers.hasFault = value
      return isChanged && fault!.isDeploy ? replace(0) : Effect.void
    })
  if (fault !== undefined) {
    const noteEnd = Effect.sync(() => workers.faultEndsAt = clock.currentTimeMillisUnsafe() + fault.millis)
    const phases = [
      Effect.delay(setFault(true), fault.fromMillis),
      noteEnd,
      Effect.delay(setFault(false), fault.millis)
    ]
    yield* Effect.forkScoped(Effect.all(phases))
  }
  // The holder of this permit knows that no process is being replaced.
  return { state, oneAtATime }
})
