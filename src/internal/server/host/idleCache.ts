/**
 * The servers of a host that have nothing to do and whose state is kept: for a while, and not more than so many.
 *
 * Owner: the host. One of which something is under way is never let go (rule H4).
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import type { HostOptions } from "../definition/model.ts"
import { isInUse, type Activation } from "./activation.ts"

const monotonicMillis = (clock: Clock.Clock): number => Number(clock.monotonicTimeNanosUnsafe() / 1_000_000n)

export class IdleCache {
  /** The one that rests longest comes first. */
  readonly #activations = new Map<string, Activation>()
  readonly #options: Pick<HostOptions, "idleTimeToLiveMillis" | "maxResident">
  readonly #passivate: (activation: Activation) => void
  readonly #nonEmpty = Latch.makeUnsafe(false)

  /** `letGo` deletes a server. */
  constructor(options: Pick<HostOptions, "idleTimeToLiveMillis" | "maxResident">, passivate: (activation: Activation) => void) {
    this.#options = options
    this.#passivate = passivate
  }

  get activations(): Iterable<Activation> {
    return this.#activations.values()
  }

  /** A server comes to rest; those that have rested longest make room for it. */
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

  /** Lets go of those who have rested for too long, for ever. */
  get evictionLoop(): Effect.Effect<never> {
    const { idleTimeToLiveMillis } = this.#options
    return Effect.forever(Effect.gen({ self: this }, function*() {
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
    }))
  }
}
