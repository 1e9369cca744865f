/** Measures the retained heap and the open resources of a process: fibers, store watches and notifier listeners. */
import { Effect, Metric } from "effect"
import type { Backend } from "effect-dgen"
import { getHeapSpaceStatistics, setFlagsFromString } from "node:v8"
import { runInNewContext } from "node:vm"
import type { WatchRequest } from "../../../src/Backend.ts"
import { LocalNotifier } from "../../../src/internal/backend/shared/localNotifier.ts"

/** Current number of open resources, by kind. */
export interface OpenResources {
  fibers: number
  watches: number
  listeners: number
}

class CountingNotifier extends LocalNotifier {
  readonly #open: OpenResources

  constructor(open: OpenResources) {
    super()
    this.#open = open
  }

  override listen(key: string, listener: () => void): () => void {
    const stop = super.listen(key, listener)
    let isOpen = true
    this.#open.listeners++
    return () => {
      if (isOpen) this.#open.listeners--
      isOpen = false
      stop()
    }
  }
}

/** Wraps a watch so that it counts as open until it fires, fails or is cancelled. */
const countWatch = (open: OpenResources, watch: WatchRequest): WatchRequest => {
  let isOpen = true
  open.watches++
  const close = () => {
    if (isOpen) open.watches--
    isOpen = false
  }
  const inner: WatchRequest = {
    key: watch.key,
    fire: () => {
      close()
      watch.fire()
    },
    fail: (error) => {
      close()
      watch.fail(error)
    },
    onCancel: undefined
  }
  watch.onCancel = () => {
    close()
    inner.onCancel?.()
  }
  return inner
}

/** Counts the watches and listeners of a backend. */
export const countingBackend = (
  open: OpenResources,
  backend: Backend.Backend["Service"]
): Backend.Backend["Service"] => ({
  ...backend,
  notifier: new CountingNotifier(open),
  begin: Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
    readVersion: driver.readVersion,
    get: (key) => driver.get(key),
    getRange: (begin, end, options) => driver.getRange(begin, end, options),
    commit: (request, accepted) =>
      driver.commit(
        request.watches.length === 0
          ? request
          : { ...request, watches: request.watches.map((watch) => countWatch(open, watch)) },
        accepted
      ),
    close: () => driver.close()
  }))
})

/** Counts the running fibers that are started within an effect. */
export const countingFibers = (open: OpenResources) =>
  Effect.provideService(Metric.FiberRuntimeMetrics, {
    recordFiberStart: () => void open.fibers++,
    recordFiberEnd: () => void open.fibers--
  })

setFlagsFromString("--expose-gc")
const collect = runInNewContext("gc") as () => void

/**
 * Heap bytes retained after a full garbage collection. Compiled code is excluded, because its size depends on the
 * progress of the background compiler. Bytes are counted instead of objects, because a leak of strings or numbers adds
 * no object.
 */
export const retainedBytes: Effect.Effect<number> = Effect.promise(async () => {
  for (let i = 0; i < 3; i++) {
    // The collection comes last, so that the garbage of background work is not counted.
    await new Promise((resolve) => setImmediate(resolve))
    collect()
  }
  return getHeapSpaceStatistics()
    .filter(({ space_name }) => !/code|trusted/.test(space_name))
    .reduce((bytes, { space_used_size }) => bytes + space_used_size, 0)
})
