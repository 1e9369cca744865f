/**
 * An idle barrier. The process is idle when no task is queued on the event loop, no file operation is pending and no
 * operation of a tracked backend is in flight. From then on only a timer or another process can cause more work.
 */
import { Context, Effect, Fiber, Layer, Scope } from "effect"
import { Backend, type BackendError } from "effect-dgen"
import { evaluateEager, isResolved, suspendEager } from "../../src/internal/base/runtime/eager.ts"

/** Sequence numbers of the backend operations in flight, oldest first. */
const inFlight = new Set<number>()
let started = 0

/** Fibers whose latest backend operation failed with a retryable error. */
const retrying = new WeakSet<Fiber.Fiber<unknown, unknown>>()

const barriers = new Set<() => void>()
const observers = new Set<(isIdle: boolean) => void>()
let isScheduled = false

const hasQueuedWork = () =>
  process.getActiveResourcesInfo().some((kind) => kind === "Immediate" || kind.startsWith("FSReq"))

// One check serves all waiters. Separate checks would count each other as queued work.
const scheduleCheck = (): void => {
  if (isScheduled || barriers.size + observers.size === 0) return
  isScheduled = true
  setImmediate(check)
}

const check = (): void => {
  isScheduled = false
  const isQueued = hasQueuedWork()
  const isIdle = !isQueued && inFlight.size === 0
  const [barrier] = barriers
  if (isIdle && barrier !== undefined) {
    barriers.delete(barrier)
    barrier()
  } else {
    for (const observe of observers) observe(isIdle)
  }
  // While only the backend is working, the end of its operation schedules the next check.
  if (isQueued || isIdle) scheduleCheck()
}

/** Waits until the process is idle. Never completes while another fiber busy-polls. */
export const idle: Effect.Effect<void> = Effect.callback((resume) => {
  const barrier = () => resume(Effect.void)
  barriers.add(barrier)
  scheduleCheck()
  return Effect.sync(() => barriers.delete(barrier))
})

/** Calls `observe` after each event-loop iteration that releases no barrier. Returns a function that unsubscribes. */
export const observeIterations = (observe: (isIdle: boolean) => void): () => void => {
  observers.add(observe)
  scheduleCheck()
  return () => void observers.delete(observe)
}

/** Returns a function that reports whether all backend operations that are in flight now have ended. */
export const currentOperations = (): () => boolean => {
  const newest = started
  return () => (inFlight.values().next().value ?? Infinity) > newest
}

/** Returns whether the fiber's latest backend operation failed with a retryable error. */
export const isRetrying = (fiber: Fiber.Fiber<unknown, unknown>): boolean => retrying.has(fiber)

/** `owner` is the fiber that retries the operation, if that is not the fiber that runs it. */
const whileInFlight = <A, R>(
  operation: Effect.Effect<A, BackendError.BackendError, R>,
  owner?: Fiber.Fiber<unknown, unknown>
): typeof operation =>
  Effect.withFiber((current) => {
    const fiber = owner ?? current
    const id = ++started
    inFlight.add(id)
    retrying.delete(fiber)
    return operation.pipe(
      Effect.tapError((error) => Effect.sync(() => error.isRetryable && retrying.add(fiber))),
      Effect.ensuring(Effect.sync(() => {
        inFlight.delete(id)
        scheduleCheck()
      }))
    )
  })

/**
 * Tracks an operation. A synchronous operation stays synchronous, so that the library's synchronous paths are tested.
 */
const track = <A>(
  operation: Effect.Effect<A, BackendError.BackendError>,
  owner?: Fiber.Fiber<unknown, unknown>
): typeof operation =>
  isResolved(operation) ? operation : suspendEager(() => {
    const rest = evaluateEager(operation)
    return isResolved(rest) ? rest : whileInFlight(rest, owner)
  })

const trackDriver = (driver: Backend.DriverTransaction, owner = Fiber.getCurrent()): Backend.DriverTransaction => ({
  get readVersion() {
    return track(driver.readVersion)
  },
  get: (key) => track(driver.get(key)),
  getRange: (begin, end, options) => track(driver.getRange(begin, end, options)),
  commit: (request, accepted) => track(driver.commit(request, accepted), owner),
  close: () => driver.close(),
  speculativeReads: driver.speculativeReads
})

const trackBackend = (backend: Backend.Backend["Service"]): Backend.Backend["Service"] => {
  const { advanceVersion, directory: { exists, find, list, open, remove }, inspection } = backend
  return {
    ...backend,
    begin: suspendEager(() => Effect.mapEager(evaluateEager(track(backend.begin)), (driver) => trackDriver(driver))),
    directory: {
      open: (...args) => track(open(...args)),
      find: (path) => track(find(path)),
      remove: (path) => track(remove(path)),
      exists: exists && ((path) => track(exists(path))),
      list: list && ((path) => track(list(path)))
    },
    inspection: inspection && {
      isReadOnly: inspection.isReadOnly,
      sizes: (ranges) => track(inspection.sizes(ranges)),
      problems: (olderThanMillis) => track(inspection.problems(olderThanMillis))
    },
    advanceVersion: advanceVersion && ((version) => track(advanceVersion(version)))
  }
}

/** Wraps a backend so that the idle barrier counts its operations, including opening and closing it. */
export const tracked = <R>(
  backend: Layer.Layer<Backend.Backend, BackendError.BackendError, R>
): Layer.Layer<Backend.Backend, BackendError.BackendError, R> =>
  Layer.effect(
    Backend.Backend,
    Effect.gen(function*() {
      const scope = yield* Effect.acquireRelease(
        Scope.make(),
        (scope, exit) => Effect.orDie(whileInFlight(Scope.close(scope, exit)))
      )
      const context = yield* whileInFlight(Scope.provide(Layer.build(backend), scope))
      return trackBackend(Context.get(context, Backend.Backend))
    })
  )
