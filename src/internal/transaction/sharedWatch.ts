/**
 * Waiting for a key that many fibers of a process wait for: one watch of the store for all of them (rule R8).
 *
 * Owner: one a key and tenant layer, kept by the hub; its fiber lives in the tenant's scope and looks only while
 * somebody listens.
 *
 * 1. Who listens says what it has seen of the key. It is woken when the key holds something else, by a commit of this
 *    process at once, by the store's watch otherwise: a change between its look and its listening is not missed.
 * 2. Who has seen something else than the look that armed the watch has seen it earlier or later: the fiber looks again.
 *    To wake them at once would let them look without a pause for as long as a lost watch is waited for.
 * 3. A wake-up is a hint. When the store fails all are woken: each meets the failure itself.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import type * as Fiber from "effect/Fiber"
import * as Latch from "effect/Latch"
import type * as Scope from "effect/Scope"
import type { BackendError } from "../../BackendError.ts"
import * as Bytes from "../encoding/bytes.ts"
import { reportInternalError } from "../telemetry/defects.ts"
import { type TransactionTarget, transact } from "./retryLoop.ts"
import { CurrentAttempt } from "./service.ts"
import { awaitWatch, watchKey } from "./watch.ts"

/** After a failure of the store the fiber pauses for so long. */
const RETRY_DELAY_MILLIS = 500

interface Listener {
  readonly observed: ObservedValue
  readonly wake: () => void
}

/** What a look saw of a bell. */
export interface ObservedValue {
  readonly value: string
  /** How often all were woken before. */
  readonly epoch: number
}

const valueToString = (value: Uint8Array | undefined): string => value === undefined ? "" : Bytes.toText(value)

export class SharedWatch {
  readonly #target: TransactionTarget
  readonly #scope: Scope.Scope
  readonly #key: Uint8Array
  readonly #listeners = new Set<Listener>()
  readonly #hasListeners = Latch.makeUnsafe(false)
  /** What the key held when the watch was armed that the fiber waits for now. */
  #armed: { readonly value: string; readonly poll: () => void } | undefined
  #stopSignals: (() => void) | undefined
  #fiber: Fiber.Fiber<never> | undefined
  #epoch = 0

  constructor(target: TransactionTarget, scope: Scope.Scope, key: Uint8Array) {
    this.#target = target
    this.#scope = scope
    this.#key = key
  }

  /** Begins a look; what it gives takes the key's value in the look's snapshot. */
  beginRead(): (value: Uint8Array | undefined) => ObservedValue {
    const epoch = this.#epoch
    return (value) => ({ value: valueToString(value), epoch })
  }

  /** Ends when there may be something else than what was seen. */
  awaitChange(observed: ObservedValue): Effect.Effect<void> {
    return Effect.andThen(
      this.#start,
      Effect.callback<void>((resume) => {
        // whoever looked before others were woken has missed that (1)
        if (this.#epoch !== observed.epoch) return resume(Effect.void)
        const listener: Listener = { observed, wake: () => resume(Effect.void) }
        this.#listeners.add(listener)
        this.#stopSignals ??= this.#target.backend.notifier.listen(Bytes.toText(this.#key), () => this.wakeAll())
        this.#hasListeners.openUnsafe()
        if (this.#armed !== undefined && this.#armed.value !== observed.value) this.#armed.poll()
        return Effect.sync(() => this.#removeListener(listener))
      })
    )
  }

  /** Wakes all who listen: something that no key shows has changed. */
  wakeAll(): void {
    this.#epoch++
    for (const listener of Array.from(this.#listeners)) this.#wake(listener)
  }

  /** Nobody listens any more, for as long as anybody knows: the fiber ends, and a later listener starts another one. */
  stop(): void {
    this.#fiber?.interruptUnsafe()
    this.#fiber = undefined
  }

  // --- internal ---

  #wake(listener: Listener): void {
    this.#removeListener(listener)
    listener.wake()
  }

  #removeListener(listener: Listener): void {
    this.#listeners.delete(listener)
    if (this.#listeners.size > 0) return
    this.#hasListeners.closeUnsafe()
    this.#stopSignals?.()
    this.#stopSignals = undefined
  }

  get #start(): Effect.Effect<void> {
    return Effect.suspend(() => {
      if (this.#fiber !== undefined) return Effect.void
      return Effect.map(Effect.forkIn(Effect.interruptible(this.#run), this.#scope), (fiber) => {
        this.#fiber = fiber
      })
    })
  }

  get #run(): Effect.Effect<never> {
    const step = Effect.flatMap(this.#hasListeners.await, () => this.#poll)
    return Effect.forever(
      Effect.catchCause(step, (cause) =>
        Effect.andThen(
          Cause.hasDies(cause) ? reportInternalError("jobs", "a watch for jobs failed, looking again", cause) : Effect.void,
          Effect.andThen(Effect.sync(() => this.wakeAll()), Effect.sleep(RETRY_DELAY_MILLIS))
        ))
    )
  }

  get #poll(): Effect.Effect<void, BackendError> {
    const read = Effect.flatMap(
      CurrentAttempt,
      (tx) => Effect.map(tx.get(this.#key, true), (value) => ({ value, watch: watchKey(tx, this.#key) }))
    )
    return Effect.flatMap(transact(this.#target, read), ({ value, watch }) => {
      const current = valueToString(value)
      for (const listener of Array.from(this.#listeners)) {
        if (listener.observed.value !== current) this.#wake(listener)
      }
      if (this.#listeners.size === 0) {
        watch.cancel()
        return Effect.void
      }
      this.#armed = { value: current, poll: watch.wake }
      return Effect.ensuring(
        awaitWatch(this.#target, watch),
        Effect.sync(() => {
          this.#armed = undefined
        })
      )
    })
  }
}
