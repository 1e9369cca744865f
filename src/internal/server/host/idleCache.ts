/**
 * An LRU cache of a host's idle activations, limited by `idleTimeToLive` and `maxResident`.
 *
 * Owner: the host. An activation with work in progress is never passivated (rule H4).
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import { monotonicMillis } from "../../runtime/clock.ts"
import type { HostOptions } from "../definition/model.ts"
import { type Activation, isInUse } from "./activation.ts"

export class IdleCache {
  /** Ordered from least to most recently used. */
  readonly #activations = new Map<string, Activation>()
  readonly #options: Pick<HostOptions, "idleTimeToLiveMillis" | "maxResident">
  readonly #passivate: (activation: Activation) => void
  readonly #nonEmpty = Latch.makeUnsafe(false)

  /** `passivate` must remove the activation from this cache. */
  constructor(
    options: Pick<HostOptions, "idleTimeToLiveMillis" | "maxResident">,
    passivate: (activation: Activation) => void
  ) {
    this.#options = options
    this.#passivate = passivate
  }

  get activations(): Iterable<Activation> {
    return this.#activations.values()
  }

  /** Adds an idle activation, and passivates the least recently used ones if the cache exceeds `maxResident`. */
  add(activation: Activation, clock: Clock.Clock): void {
    activation.resident!.lastUsedMillis = monotonicMillis(clock)
    this.#activations.delete(activation.id)
    this.#activations.set(activation.id, activation)
    this.#nonEmpty.openUnsafe()
    for (const oldest of this.#activations.values()) {
      if (this.#activations.size <= this.#options.maxResident) break
      if (!isInUse(oldest)) this.#passivate(oldest)
    }
  }

  delete(activation: Activation): void {
    this.#activations.delete(activation.id)
  }

  /** Passivates activations that have been idle for `idleTimeToLive`, and waits until the next one expires. */
  get evictExpired(): Effect.Effect<void> {
    const { idleTimeToLiveMillis } = this.#options
    return Effect.gen({ self: this }, function*() {
      yield* this.#nonEmpty.await
      const now = monotonicMillis(yield* Clock.Clock)
      let waitMillis = idleTimeToLiveMillis
      for (const activation of this.#activations.values()) {
        if (isInUse(activation)) {
          activation.resident!.lastUsedMillis = now
          continue
        }
        const remainingMillis = activation.resident!.lastUsedMillis + idleTimeToLiveMillis - now
        if (remainingMillis > 0) {
          waitMillis = remainingMillis
          break
        }
        this.#passivate(activation)
      }
      if (this.#activations.size === 0) this.#nonEmpty.closeUnsafe()
      yield* Effect.sleep(Math.max(1, waitMillis))
    })
  }
}
