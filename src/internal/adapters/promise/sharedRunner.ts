/**
 * The runner of `DgenPromise.shared`, which passes each operation to the runtime of the newest code.
 *
 * Owner: the process, until `dispose`.
 *
 * 1. A name has at most one open layer, so old and new handlers never compete for work.
 * 2. A failed build is not remembered.
 */
// @effect-diagnostics asyncFunction:off anyUnknownInErrorContext:off
import * as Effect from "effect/Effect"
import { constUndefined } from "effect/Function"
import { sharedValue } from "../../base/runtime/acrossCopies.ts"
import { runClean } from "../../base/runtime/asyncContext.ts"
import { WaitGroup } from "../../base/runtime/waitGroup.ts"
import { Interrupted, type Runner, signalOf } from "./runner.ts"

/** The first request to a page evaluates its copy of the module, which must not fail the requests in progress. */
const RELOAD_GRACE_MILLIS = 2_000

type Build = () => Promise<Runner>

interface Generation {
  readonly build: Build
  readonly runner: Promise<Runner>
  readonly operations: WaitGroup
}

interface Slot {
  build: Build
  current?: Generation | undefined
  disposal?: Promise<void>
}

const slots = sharedValue("promise/runtimes", () => new Map<string, Slot>())

const close = async (generation: Generation | undefined, graceMillis: number): Promise<void> => {
  if (generation === undefined) return
  const runner = await generation.runner.catch(constUndefined)
  if (graceMillis > 0) await Effect.runPromise(Effect.timeoutOption(generation.operations.idle, graceMillis))
  await runner?.dispose()
}

const currentGeneration = (slot: Slot): Generation => {
  const { build, current, disposal } = slot
  if (disposal !== undefined) throw new Interrupted({ disposed: true })
  if (current?.build === build) return current
  const runner = runClean(() => close(current, RELOAD_GRACE_MILLIS).then(build))
  runner.catch(() => {
    if (slot.current?.runner === runner) slot.current = undefined
  })
  return slot.current = { build, runner, operations: new WaitGroup() }
}

/** An abort ends only this wait, because other operations need the build. */
const awaitRunner = ({ runner }: Generation, signal: AbortSignal | undefined): Promise<Runner> =>
  signal === undefined ? runner : Effect.runPromise(Effect.promise(() => runner), { signal }).catch((error) => {
    throw signal.aborted ? signal.reason : error
  })

const withRunner = async <A>(slot: Slot, options: unknown, use: (runner: Runner) => A | Promise<A>): Promise<A> => {
  const signal = signalOf(options)
  const generation = currentGeneration(slot)
  generation.operations.enter()
  try {
    return await use(await awaitRunner(generation, signal))
  } finally {
    generation.operations.leave()
  }
}

export const makeSharedRunner = (name: string, build: Build): Runner => {
  const slot = slots.get(name) ?? { build }
  slots.set(name, slot)
  // @effect-diagnostics-next-line processEnv:off
  if (process.env.NODE_ENV !== "production") slot.build = build
  return {
    run: (effect, options) => withRunner(slot, options, ({ run }) => run(effect, options)),
    // An async generator would delay `return` until a pending `next` has ended.
    iterate: (stream, options) => ({
      [Symbol.asyncIterator]() {
        const opened = withRunner(slot, options, ({ iterate }) => iterate(stream, options)[Symbol.asyncIterator]())
        const ifOpened = opened.catch(constUndefined)
        return {
          next: async () => (await opened).next(),
          return: async () => (await ifOpened)?.return?.() ?? { done: true, value: undefined }
        }
      }
    }),
    dispose: () => slot.disposal ??= close(slot.current, 0).finally(() => slots.delete(name))
  }
}
