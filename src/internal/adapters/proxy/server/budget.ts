/**
 * Limits the bytes that subscriptions have given to their transports and that are not sent yet. Without it, clients
 * that stop reading would each hold a batch in memory, and thousands of them could exhaust it. When the budget is used
 * up, a subscription waits, and stalled ones are _evicted_: their clients are disconnected.
 *
 * Owner: the process. Each subscription has a share, which it releases when its bytes have been sent.
 *
 * 1. A share grows only while the total is below its limit, so the total exceeds a limit by at most one batch. A share of at
 *    most `FREE_BYTES` is not counted and never waits. Large batches get half of the budget, so they hold up no smaller one.
 * 2. Waiters with the same limit get their bytes in the order of their arrival.
 * 3. While a share waits, each share that has held its bytes for `STALL_MILLIS` is evicted, or is given that time again if
 *    it is making progress. Every wait therefore ends.
 */
import type * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import { monotonicMillis } from "../../../base/time/clock.ts"

const FREE_BYTES = 4_000
const LARGE_BYTES = 250_000
const STALL_MILLIS = 1_000

/** Interval at which a waiter looks for stalled shares. */
const EVICTION_POLL_MILLIS = 250

let totalBytes = 0

/** The counted shares, each with the time since which it has held its bytes. The oldest is first. */
const holders = new Map<Share, number>()

/** Each waiter takes its bytes if it can. */
const waiters = new Set<() => void>()

export class Share {
  readonly #maxBytes: number
  readonly #clock: Clock.Clock
  readonly #evict: () => void
  #bytes = 0

  /** `evict` releases the share, unless its bytes are being sent. */
  constructor(maxBytes: number, clock: Clock.Clock, evict: () => void) {
    this.#maxBytes = maxBytes
    this.#clock = clock
    this.#evict = evict
  }

  /** Adds bytes, unless the budget is used up. */
  tryAdd(bytes: number): boolean {
    const isFree = bytes === 0 || this.#bytes + bytes <= FREE_BYTES
    const fits = isFree || totalBytes < this.#limitFor(bytes)
    if (fits) this.add(bytes)
    return fits
  }

  /** Adds bytes regardless of the budget. A negative number returns them. */
  add(bytes: number): void {
    const before = holders.has(this) ? this.#bytes : 0
    this.#bytes = Math.max(0, this.#bytes + bytes)
    const after = this.#bytes > FREE_BYTES ? this.#bytes : 0
    if (after === 0) holders.delete(this)
    else if (before === 0) holders.set(this, monotonicMillis(this.#clock))
    totalBytes += after - before
    if (after < before) waiters.forEach((waiter) => waiter())
  }

  release(): void {
    this.add(-this.#bytes)
  }

  /** Waits until the bytes have been added, and evicts stalled shares meanwhile. */
  awaitAdd(bytes: number): Effect.Effect<void> {
    const added = Effect.callback<void>((resume) => {
      const waiter = () => {
        if (!this.tryAdd(bytes)) return
        waiters.delete(waiter)
        resume(Effect.void)
      }
      waiters.add(waiter)
      waiter()
      return Effect.sync(() => waiters.delete(waiter))
    })
    const evictStalled = Effect.sync(() => {
      for (const [share, sinceMillis] of holders) {
        const hasRoom = totalBytes < this.#limitFor(bytes)
        if (hasRoom) return
        const heldMillis = monotonicMillis(share.#clock) - sinceMillis
        if (heldMillis < STALL_MILLIS) return
        // A share that survives its eviction becomes the newest holder.
        holders.delete(share)
        holders.set(share, monotonicMillis(share.#clock))
        share.#evict()
      }
    })
    return Effect.raceFirst(added, Effect.forever(Effect.andThen(evictStalled, Effect.sleep(EVICTION_POLL_MILLIS))))
  }

  #limitFor(bytes: number): number {
    return bytes > LARGE_BYTES ? this.#maxBytes / 2 : this.#maxBytes
  }
}
