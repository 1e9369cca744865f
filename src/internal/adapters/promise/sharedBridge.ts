/**
 * Implements `DgenPromise.shared`, which keeps one runtime for each name in a process. A development server evaluates a
 * module again at each reload. Each evaluation would otherwise build another runtime, and leave the old one running old
 * handlers.
 *
 * A `Bridge` runs effects as promises on one built layer (`bridge.ts`). The bridge of this file passes each operation
 * on to that of the newest code. The first operation after a reload closes the old layer and builds the new one.
 *
 * Owner: the process, until `dispose`.
 *
 * 1. A reload closes the old layer before it builds the new one, but waits only briefly for that. Waiting longer could
 *    deadlock: the old layer waits for its job handlers, and an operation that they call waits for the new layer.
 * 2. A failed build is not remembered.
 * 3. A build that never ends, such as one that retries a wrong address, blocks neither a reload nor a disposal.
 */
// @effect-diagnostics asyncFunction:off anyUnknownInErrorContext:off
import * as Effect from "effect/Effect"
import { constUndefined } from "effect/Function"
import * as Latch from "effect/Latch"
import { sharedValue } from "../../base/platform/acrossCopies.ts"
import { runClean } from "../../base/platform/asyncContext.ts"
import { WaitGroup } from "../../base/runtime/waitGroup.ts"
import { completesWithin } from "../../base/time/clock.ts"
import { type Bridge, Interrupted, signalOf } from "./bridge.ts"

/**
 * Time for which a reload waits for the operations in progress. A development server evaluates the module again at the first
 * request to each page, and that must not fail other requests.
 */
const RELOAD_GRACE_MILLIS = 2_000

/** Time for which a reload waits for the old layer to close. It is shorter than every default `shutdownGrace`. */
const CLOSE_WAIT_MILLIS = 500

/** Rejects if `abandoned` completes before the layer is built. */
type Build = (abandoned: Effect.Effect<void>) => Promise<Bridge>

/** One build of the layer, with the operations that are using it. */
interface Generation {
  readonly build: Build
  readonly bridge: Promise<Bridge>
  readonly operations: WaitGroup
  /** Opens when a reload or a disposal no longer waits for this build (3). */
  readonly abandoned: Latch.Latch
}

/** What the process keeps for one name. `build` is that of the newest code. */
interface Slot {
  build: Build
  current?: Generation | undefined
  disposal?: Promise<void>
  /** Resolves when the layers that reloads have replaced are closed. */
  replacedLayers?: Promise<void>
  /** The disposal of the previous slot with this name, which a reload hook need not await. */
  readonly previousDisposal: Promise<void> | undefined
}

const slots = sharedValue("promise/runtimes", () => new Map<string, Slot>())

const awaitAtMost = async (effect: Effect.Effect<unknown>, millis: number): Promise<boolean> =>
  millis > 0 && Effect.runPromise(completesWithin(effect, millis))

/** Gives the current build and its operations time to end, and returns the bridge to dispose of. */
const retire = async ({ current, previousDisposal }: Slot, graceMillis: number): Promise<Bridge | undefined> => {
  if (current === undefined) return previousDisposal?.then(constUndefined)
  const built = current.bridge.catch(constUndefined)
  await awaitAtMost(Effect.promise(() => built), graceMillis)
  current.abandoned.openUnsafe()
  const bridge = await built
  await awaitAtMost(current.operations.idle, graceMillis)
  return bridge
}

const replaceBridge = async (slot: Slot, build: () => Promise<Bridge>): Promise<Bridge> => {
  const old = await retire(slot, RELOAD_GRACE_MILLIS)
  if (old === undefined) return build()
  const closed = old.dispose()
  slot.replacedLayers = Promise.allSettled([slot.replacedLayers, closed]).then(constUndefined)
  if (await awaitAtMost(Effect.promise(() => closed), CLOSE_WAIT_MILLIS)) return build()
  // The new layer may need something that the old one still holds, such as a port.
  return build().catch(() => closed.then(build))
}

const close = async (slot: Slot): Promise<void> => {
  const bridge = await retire(slot, 0)
  try {
    await bridge?.dispose()
  } finally {
    await slot.replacedLayers
  }
}

const currentGeneration = (slot: Slot): Generation => {
  const { build, current, disposal } = slot
  // A bridge that is being disposed of still serves the handlers of its workers, and then rejects by itself.
  if (current !== undefined && (current.build === build || disposal !== undefined)) return current
  if (disposal !== undefined) throw new Interrupted({ disposed: true })
  const abandoned = Latch.makeUnsafe()
  const bridge = runClean(() => replaceBridge(slot, () => build(abandoned.await)))
  bridge.catch(() => {
    if (slot.current?.bridge === bridge) slot.current = undefined
  })
  slot.current = { build, bridge, operations: new WaitGroup(), abandoned }
  return slot.current
}

/** An abort ends only this wait, because other operations need the build. */
const awaitBridge = ({ bridge }: Generation, signal: AbortSignal | undefined): Promise<Bridge> => {
  if (signal === undefined) return bridge
  return Effect.runPromise(Effect.promise(() => bridge), { signal }).catch((error) => {
    throw signal.aborted ? signal.reason : error
  })
}

const withBridge = async <A>(slot: Slot, options: unknown, use: (bridge: Bridge) => A | Promise<A>): Promise<A> => {
  const signal = signalOf(options)
  const generation = currentGeneration(slot)
  generation.operations.enter()
  try {
    const bridge = await awaitBridge(generation, signal).catch((error) => {
      if (!generation.abandoned.isOpen()) throw error
    })
    if (bridge !== undefined) return await use(bridge)
  } finally {
    generation.operations.leave()
  }
  // The operation has not begun, so the next generation can run it.
  return withBridge(slot, options, use)
}

export const makeSharedBridge = (name: string, build: Build): Bridge => {
  const existing = slots.get(name)
  const slot: Slot = existing !== undefined && existing.disposal === undefined
    ? existing
    : { build, previousDisposal: existing?.disposal?.catch(constUndefined) }
  slots.set(name, slot)
  // In production, a second call with the same name is not a reload, and shares the first one's layer.
  // @effect-diagnostics-next-line processEnv:off
  if (process.env.NODE_ENV !== "production") slot.build = build
  return {
    run: (effect, options) => withBridge(slot, options, ({ run }) => run(effect, options)),
    start: (layer, options) => withBridge(slot, options, ({ start }) => start(layer, options)),
    // An async generator would delay `return` until a pending `next` has ended.
    iterate: (stream, options) => ({
      [Symbol.asyncIterator]() {
        const opened = withBridge(slot, options, ({ iterate }) => iterate(stream, options)[Symbol.asyncIterator]())
        const ifOpened = opened.catch(constUndefined)
        return {
          next: async () => (await opened).next(),
          return: async () => (await ifOpened)?.return?.() ?? { done: true, value: undefined }
        }
      }
    }),
    dispose: () => {
      slot.disposal ??= close(slot).finally(() => {
        if (slots.get(name) === slot) slots.delete(name)
      })
      return slot.disposal
    }
  }
}
