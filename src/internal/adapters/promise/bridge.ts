/**
 * A _bridge_ runs effects as promises, and streams as async iterators, for the clients of `effect-dgen/promise`. Their
 * callers have no fibers or scopes, so an `AbortSignal` and the runtime's `dispose` replace interruption.
 *
 * Owner: the scope of the managed runtime. Every operation and every started layer is a fiber, which the disposal interrupts.
 *
 * 1. An operation starts nothing if its signal is aborted or the runtime is disposed.
 * 2. An iterator has a fiber that closes it. An abort or a disposal therefore releases the stream even if no read is pending.
 * 3. A disposal first stops the started layers and the workers of the runtime's own layer, all at once, and meanwhile accepts
 *    operations, which their handlers need. It then ends the operations, and only then closes the runtime's own layer.
 */
// This module turns effects of any type into promises.
// @effect-diagnostics asyncFunction:off anyUnknownInErrorContext:off
import * as Cause from "effect/Cause"
import * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Fiber from "effect/Fiber"
import { constVoid } from "effect/Function"
import * as Latch from "effect/Latch"
import * as Layer from "effect/Layer"
import type * as ManagedRuntime from "effect/ManagedRuntime"
import * as Predicate from "effect/Predicate"
import * as Schema from "effect/Schema"
import * as Scope from "effect/Scope"
import * as Stream from "effect/Stream"
import { AsyncLocalStorage } from "node:async_hooks"
import { formatArgument } from "../../base/diagnostics/formatValue.ts"
import { InvalidOption } from "../../base/diagnostics/invalidOption.ts"
import { sharedValue } from "../../base/platform/acrossCopies.ts"
import { runForkClean } from "../../base/platform/asyncContext.ts"
import { CurrentWork, type RunningWork } from "../../base/scheduling/workClass.ts"
import type { WorkerGroup } from "../../store/tenant/workerGroup.ts"

/**
 * An operation ended without a result, because the runtime was disposed or the awaited workflow execution was interrupted.
 * A write that had started may have been committed. `httpStatus` is 503 after a disposal, and otherwise 410.
 *
 * @since 0.1.0
 * @category errors
 */
export class Interrupted extends Schema.TaggedError<Interrupted>("effect-dgen/promise/Interrupted")("Interrupted", {
  disposed: Schema.Boolean
}) {
  override get message(): string {
    return this.disposed ? "the runtime was disposed. Make another one" : "the operation was interrupted"
  }
}

/** Returns the signal among an operation's options. Throws if it is invalid or aborted. */
export const signalOf = (options: unknown = {}): AbortSignal | undefined => {
  const invalid = (option: string, expected: string, value: unknown) =>
    new InvalidOption({ option, problem: `must be ${expected}, not ${formatArgument(value)}` })
  if (options instanceof AbortSignal) {
    throw new InvalidOption({ option: "signal", problem: "must be given as { signal }" })
  }
  if (!Predicate.isObject(options)) throw invalid("options", "an object", options)
  const signal = options.signal as AbortSignal | undefined
  // Frameworks and test environments have their own classes of signals.
  if (signal !== undefined && !Predicate.isFunction(signal?.addEventListener)) {
    throw invalid("signal", "an AbortSignal", signal)
  }
  if (signal?.aborted) throw signal.reason
  return signal
}

/**
 * Carries `CurrentWork` through a job's async handler, which has no fiber to inherit it. Without it, the handler's
 * operations would count as new requests instead of as part of a running job.
 */
export const inHandler = sharedValue("promise/inHandler", () => new AsyncLocalStorage<RunningWork | undefined>())

export type Bridge = ReturnType<typeof makeBridge>

export const makeBridge = (
  runtime: ManagedRuntime.ManagedRuntime<any, unknown>,
  context: Context.Context<any>,
  workers: WorkerGroup
) => {
  // A scope closes its children in reverse order.
  const operations = Scope.forkUnsafe(runtime.scope, "parallel")
  const startedLayers = Scope.forkUnsafe(runtime.scope, "parallel")
  Effect.runSync(Scope.addFinalizer(startedLayers, workers.stop))
  const isDisposed = () => operations.state._tag === "Closed"
  const runInOperations = Fiber.runIn(operations)
  const callerContext = () => {
    const work = inHandler.getStore()
    return work === undefined ? context : Context.add(context, CurrentWork, work)
  }

  /** Returns the signal of an operation that may proceed, and throws otherwise. */
  const checkSignal = (options: unknown): AbortSignal | undefined => {
    const signal = signalOf(options)
    if (isDisposed()) throw new Interrupted({ disposed: true })
    return signal
  }

  const run = async <A>(effect: Effect.Effect<A, any, any>, options?: unknown): Promise<A> => {
    const signal = checkSignal(options)
    const exit = await Effect.runPromiseExitWith(callerContext())(effect, { signal, onFiberStart: runInOperations })
    if (Exit.isSuccess(exit)) return exit.value
    if (!Cause.hasInterruptsOnly(exit.cause)) throw Cause.squash(exit.cause)
    throw signal?.aborted ? signal.reason : new Interrupted({ disposed: isDisposed() })
  }

  /** Builds a layer, and returns the function that closes it. An abort closes it too. */
  const start = async (layer: Layer.Layer<never, unknown, any>, options?: unknown): Promise<() => Promise<void>> => {
    const signal = checkSignal(options)
    if (startedLayers.state._tag === "Closed") throw new Interrupted({ disposed: true })
    const built = Deferred.makeUnsafe<void, unknown>()
    const live = Layer.build(layer).pipe(
      Effect.andThen(Deferred.succeed(built, undefined)),
      Effect.andThen(Effect.never),
      Effect.scoped,
      Effect.onError((cause) => Deferred.failCause(built, cause))
    )
    // Unlike a scope that is closing, a fiber that is ending makes every further caller wait too.
    const fiber = runForkClean(context)(live, { signal, onFiberStart: Fiber.runIn(startedLayers) })
    await run(Deferred.await(built), options)
    return () => Effect.runPromise(Fiber.interrupt(fiber))
  }

  const iterate = <A>(stream: Stream.Stream<A, any, any>, options?: unknown): AsyncIterable<A> => ({
    [Symbol.asyncIterator]() {
      const iterator = Stream.toAsyncIterableWith(stream, callerContext())[Symbol.asyncIterator]()
      const ended = Latch.makeUnsafe()
      // This fiber closes the iterator, so an abort releases the stream even if no read is pending.
      const closeAtEnd = Effect.ensuring(ended.await, Effect.promise(() => iterator.return!()))
      const closed = run(closeAtEnd, options).catch(constVoid)
      const end = async () => {
        ended.openUnsafe()
        await closed
        return { done: true, value: undefined } as const
      }
      return {
        return: end,
        async next() {
          if (ended.isOpen()) return end()
          try {
            checkSignal(options)
            const result = await iterator.next()
            if (!ended.isOpen()) checkSignal(options)
            return result.done ? await end() : result
          } catch (error) {
            await end()
            throw error
          }
        }
      }
    }
  })

  return { run, start, iterate, dispose: runtime.dispose }
}
